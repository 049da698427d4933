//! Tests with the Kafka Streams applications in `java/Streams.java`.

use std::{thread, time::Duration};

use super::{
    background::BackgroundProgram,
    java::program,
    target::{Target, fresh},
};
use crate::support::{machine::heavy_test, toolchain::run_checked};

/// A Kafka Streams word count uses a plain and a windowed state store. After losing its state directory, it restores
/// both stores from their changelog topics and continues.
#[test]
#[ignore = ".ci/run interop"]
fn word_count_restores_its_state_from_changelogs() {
    let target = Target::start();
    let state = tempfile::tempdir().expect("a directory");
    let state = state.path().to_str().expect("its name");
    let mut command = program("Streams.java", &["count", &target.bootstrap, &fresh("words"), state]);
    assert_eq!(run_checked(&mut command, "").stdout, "ok 52\n");
}

/// A program that adds up numbers with `exactly_once_v2` is killed with -9 and started again: each number is counted once, and each sum is
/// written once.
#[test]
#[ignore = ".ci/run interop"]
fn each_number_is_counted_once_across_a_kill() {
    let _turn = heavy_test();
    let (target, name) = (Target::start(), fresh("sums"));
    let state = tempfile::tempdir().expect("a directory");
    let state = state.path().to_str().expect("its name");
    let feed = program("Streams.java", &["feed", &target.bootstrap, &name]);
    let feed = BackgroundProgram::start("the source", feed);
    let start = || {
        let sum = program("Streams.java", &["sum", &target.bootstrap, &name, state]);
        let sum = BackgroundProgram::start("the sums", sum);
        thread::sleep(Duration::from_secs(2));
        sum
    };
    drop(start());
    let again = start();
    let count = feed.finish();
    println!("{count} numbers were counted");
    assert!(count > 500, "{count} numbers");
    again.finish();
}
