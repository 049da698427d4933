//! confluent-kafka for Python (librdkafka): the scripts are in `python/`.

use std::{path::PathBuf, process::Command};

use super::target::{Target, fresh};
use crate::support::{
    machine::heavy_test,
    toolchain::{self, run_checked},
};

/// Runs a test script with the given Python interpreter and returns its stdout.
pub(crate) fn script(target: &Target, python: PathBuf, name: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(python);
    command.arg(toolchain::sources().join("python").join(name)).arg(&target.bootstrap).args(arguments);
    run_checked(&mut command, "").stdout
}

/// An idempotent producer writes 20,000 records with five requests in flight. Two group members, each owning half of
/// the partitions, read them once and in order. Their committed offsets can be fetched.
#[test]
#[ignore = ".ci/run interop"]
fn idempotent_producer_and_group() {
    let target = Target::start();
    let printed =
        script(&target, toolchain::python(), "group.py", &[&fresh("python"), &fresh("python-group")]);
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// While 50 members join, leave and time out, only a partition's owner can commit its offset, and committed offsets
/// never decrease.
#[test]
#[ignore = ".ci/run interop"]
fn a_storm_of_rebalances_moves_no_offset_back() {
    let _turn = heavy_test();
    let target = Target::start();
    let arguments = [&*fresh("python-storm"), &*fresh("python-storm-group")];
    let printed = script(&target, toolchain::python(), "storm.py", &arguments);
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// offsets_for_times finds the first record at or after a time, and seeking there reads from it.
#[test]
#[ignore = ".ci/run interop"]
fn seeks_by_time() {
    let target = Target::start();
    let printed = script(&target, toolchain::python(), "seek_by_time.py", &[&fresh("python-time")]);
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// The admin client creates, lists, describes and deletes topics and groups.
#[test]
#[ignore = ".ci/run interop"]
fn admin_client() {
    let target = Target::start();
    let printed = script(
        &target,
        toolchain::python(),
        "admin.py",
        &[&fresh("python-admin"), &fresh("python-admin-group")],
    );
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// Repeats the Java client's transaction tests with librdkafka, whose producers keep their epoch across transactions
/// and send AddPartitionsToTxn explicitly.
#[test]
#[ignore = ".ci/run interop"]
fn transactions() {
    let target = Target::start();
    let name = fresh("transactions");
    let printed = script(&target, toolchain::python(), "transactions.py", &[&name]);
    assert!(printed.ends_with("ok\n"), "{printed}");
}
