//! Client tests for KIP-848 consumer groups and share groups.

use std::process::Command;

use super::{
    java::program,
    target::{Target, fresh},
};
use crate::support::toolchain::{self, run_checked};

fn java(mode: &str) -> String {
    let target = Target::start();
    run_checked(&mut program("NewGroups.java", &[mode, &target.bootstrap, &fresh(mode)]), "").stdout
}

/// A group migrates to the KIP-848 protocol and back, one member at a time. Each record is read once, and no partition
/// has two owners.
#[test]
#[ignore = ".ci/run interop"]
fn java_migrates_the_group_protocol_online() {
    let printed = java("migrate");
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// Two `KafkaShareConsumer`s use every acknowledgement type (accept, release, reject and renew). The
/// `kafka-share-groups` tool then describes, resets and deletes their group.
#[test]
#[ignore = ".ci/run interop"]
fn java_shares_a_partition() {
    let printed = java("share");
    let words = printed.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in
        ["START-OFFSET LAG", " 0 300 0 ", "Empty", "NEW-OFFSET", " 0 0 300 ", "Successful", "was successful"]
    {
        assert!(words.contains(part), "{part}: {printed}");
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn franz_go_shares_a_partition() {
    let target = Target::start();
    let program = toolchain::franz_go();
    assert_eq!(
        run_checked(Command::new(program).args([&target.bootstrap, "share", &fresh("franz")]), "").stdout,
        "ok\n"
    );
}

#[test]
#[ignore = ".ci/run interop"]
fn librdkafka_reads_by_the_new_protocol() {
    let target = Target::start();
    let python = toolchain::python();
    let script = toolchain::sources().join("python/new_protocol.py");
    assert_eq!(
        run_checked(Command::new(python).arg(script).args([&target.bootstrap, &fresh("new")]), "").stdout,
        "ok\n"
    );
}
