//! The fuzz target, built by the `run` script. `ALLUVIUM_FUZZ` names the parser, and `ALLUVIUM_CORPUS` the directory
//! for its seeds.
#![no_main]

use std::{env, fs, path::Path, sync::LazyLock};

use alluvium::fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = env::var("ALLUVIUM_FUZZ").expect("ALLUVIUM_FUZZ");
    TARGETS.into_iter().find(|it| it.name == name).expect("the name of a parser")
});

fn write_seeds() {
    let corpus = env::var("ALLUVIUM_CORPUS").expect("ALLUVIUM_CORPUS");
    for (number, seed) in TARGET.seeds.iter().enumerate() {
        fs::write(Path::new(&corpus).join(format!("seed-{number}")), seed).expect("writing a seed");
    }
}

fn init() {
    // libFuzzer's hook aborts also on a library's panic that the parser catches. Any other still ends the run.
    drop(std::panic::take_hook());
    write_seeds();
}

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| (TARGET.parse)(input));
