//! Tests with the KafkaJS client, which is unmaintained but still common, and strict about old API versions.

use std::process::Command;

use super::target::{Target, fresh};
use crate::support::toolchain::{self, run_checked};

/// Produce with gzip and headers, read in a group, seek, admin offsets and group deletion.
#[test]
#[ignore = ".ci/run interop"]
fn round_trip() {
    let target = Target::start();
    let folder = toolchain::kafkajs();
    let mut command = Command::new("node");
    command
        .arg(toolchain::sources().join("js/round_trip.cjs"))
        .args([&target.bootstrap, &fresh("kafkajs"), &fresh("kafkajs-group")])
        .env("NODE_PATH", folder.join("node_modules"))
        .env("KAFKAJS_NO_PARTITIONER_WARNING", "1");
    let printed = run_checked(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}
