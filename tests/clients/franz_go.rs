//! franz-go, the strictest of the clients about malformed answers.

use std::process::Command;

use super::target::{Target, fresh};
use crate::support::toolchain::{self, run_well};

/// An idempotent producer with its default pipelining, a cooperative group whose second member gets half of the first one's
/// partitions while that keeps the rest, admin requests and lag.
///
/// Proves: I1, G14, O6.
#[test]
#[ignore = ".ci/run interop"]
fn round_trip() {
    let target = Target::start();
    let program = toolchain::franz_go();
    let mut command = Command::new(program);
    command.args([&target.bootstrap, &fresh("franz"), &fresh("franz-group")]);
    let printed = run_well(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// What a group reads is transformed and written in transactions of a `GroupTransactSession`, half of which are aborted: a reader of committed
/// records finds the transformed input, once and in order.
///
/// Proves: T8, U3, U6, U9, fault T07.
#[test]
#[ignore = ".ci/run interop"]
fn records_are_copied_in_transactions() {
    let target = Target::start();
    let program = toolchain::franz_go();
    let mut command = Command::new(program);
    command.args([&target.bootstrap, &fresh("franz-in"), &fresh("franz-out"), &fresh("franz-copies")]);
    let printed = run_well(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}
