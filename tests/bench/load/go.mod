module alluvium.invalid/bench/load

go 1.27.0
