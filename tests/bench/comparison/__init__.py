"""The parts of `compare`: `clusters` starts the brokers, `meter` times their work, `loads` lists it, and `table` prints the results."""
