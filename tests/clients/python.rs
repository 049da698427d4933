//! confluent-kafka for Python (librdkafka): the scripts are in `python/`.

use std::{path::PathBuf, process::Command};

use super::target::{Target, fresh};
use crate::support::toolchain::{self, run_well};

/// Runs one of the scripts; `None` where its Python is not here.
pub(crate) fn script(target: &Target, python: PathBuf, name: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(python);
    command.arg(toolchain::sources().join("python").join(name)).arg(&target.bootstrap).args(arguments);
    run_well(&mut command, "").stdout
}

/// An idempotent producer's 20,000 records with five requests in flight come back once each and in order, read by two
/// members of a group, each with half of the partitions; commits are read back.
///
/// Proves: I1, G4, O6.
#[test]
#[ignore = ".ci/run interop"]
fn idempotent_producer_and_group() {
    let target = Target::start();
    let printed =
        script(&target, toolchain::python(), "group.py", &[&fresh("python"), &fresh("python-group")]);
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// 50 members join, leave and fall silent: whoever commits a partition's offset owns it, and no offset goes back.
///
/// Proves: fault T10.
#[test]
#[ignore = ".ci/run interop"]
fn a_storm_of_rebalances_moves_no_offset_back() {
    let target = Target::start();
    let arguments = [&*fresh("python-storm"), &*fresh("python-storm-group")];
    let printed = script(&target, toolchain::python(), "storm.py", &arguments);
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// offsets_for_times finds the first record at or after a time, and seeking there reads from it.
///
/// Proves: L2.
#[test]
#[ignore = ".ci/run interop"]
fn seeks_by_time() {
    let target = Target::start();
    let printed = script(&target, toolchain::python(), "seek_by_time.py", &[&fresh("python-time")]);
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// The admin client creates, lists, describes and deletes topics and groups.
///
/// Proves: A2, A5, A7, G19.
#[test]
#[ignore = ".ci/run interop"]
fn administers() {
    let target = Target::start();
    let printed = script(
        &target,
        toolchain::python(),
        "admin.py",
        &[&fresh("python-admin"), &fresh("python-admin-group")],
    );
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// The same transactions as in Java over librdkafka, whose producers keep their epoch and add partitions themselves.
///
/// Proves: P17, F8, T1, T3, T5, T8, T18, fault T05, fault T07.
#[test]
#[ignore = ".ci/run interop"]
fn transactions() {
    let target = Target::start();
    let name = fresh("transactions");
    let printed = script(&target, toolchain::python(), "transactions.py", &[&name]);
    assert!(printed.ends_with("ok\n"), "{printed}");
}
