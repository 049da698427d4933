//! The seed of a random test.

/// Returns `ALLUVIUM_SEED`, which the tiers `cluster` and `long` randomize, or a fixed default. Prints the command that
/// reproduces the test.
pub(crate) fn seed() -> u64 {
    let seed =
        std::env::var("ALLUVIUM_SEED").map_or(1, |text| text.parse().expect("a number in ALLUVIUM_SEED"));
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    println!("repeat: ALLUVIUM_SEED={seed} cargo test --test suites -- --include-ignored --exact {test}");
    seed
}
