//! Programs over Kafka Streams: `java/Streams.java`.

use std::{thread, time::Duration};

use super::{
    java::program,
    target::{Target, fresh},
    working::Working,
};
use crate::support::toolchain::run_well;

/// Words are counted in a store and in one with windows. The program loses its directory, restores both stores from their changelogs, and
/// counts on.
#[test]
#[ignore = ".ci/run interop"]
fn words_are_counted_on_after_the_directory_is_lost() {
    let target = Target::start();
    let state = tempfile::tempdir().expect("a directory");
    let state = state.path().to_str().expect("its name");
    let mut command = program("Streams.java", &["count", &target.bootstrap, &fresh("words"), state]);
    assert_eq!(run_well(&mut command, "").stdout, "ok 52\n");
}

/// A program that adds up numbers with `exactly_once_v2` is killed with -9 and started again: each number is counted once, and each sum is
/// written once.
///
/// Proves: T15, fault T06, fault T07.
#[test]
#[ignore = ".ci/run interop"]
fn each_number_is_counted_once_over_a_kill() {
    let (target, name) = (Target::start(), fresh("sums"));
    let state = tempfile::tempdir().expect("a directory");
    let state = state.path().to_str().expect("its name");
    let feed = program("Streams.java", &["feed", &target.bootstrap, &name]);
    let feed = Working::start("the source", feed);
    let start = || {
        let sum = program("Streams.java", &["sum", &target.bootstrap, &name, state]);
        let sum = Working::start("the sums", sum);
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
