//! franz-go, the strictest of the clients about malformed responses.

use std::process::Command;

use super::target::{Target, fresh};
use crate::support::toolchain::{self, run_checked};

/// Covers an idempotent producer with default pipelining, admin requests, lag, and a cooperative rebalance that moves
/// only half of the partitions to a second member.
#[test]
#[ignore = ".ci/run interop"]
fn round_trip() {
    let target = Target::start();
    let program = toolchain::franz_go();
    let mut command = Command::new(program);
    command.args([&target.bootstrap, &fresh("franz"), &fresh("franz-group")]);
    let printed = run_checked(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// A `GroupTransactSession` runs a consume-transform-produce loop and aborts half of its transactions. A
/// `read_committed` consumer sees each output once and in order.
#[test]
#[ignore = ".ci/run interop"]
fn records_are_copied_in_transactions() {
    let target = Target::start();
    let program = toolchain::franz_go();
    let mut command = Command::new(program);
    command.args([&target.bootstrap, &fresh("franz-in"), &fresh("franz-out"), &fresh("franz-copies")]);
    let printed = run_checked(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}
