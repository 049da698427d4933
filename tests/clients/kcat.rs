//! kcat, which is librdkafka on the command line.

use std::process::Command;

use super::{
    follower_reads::rack_setting,
    target::{Target, fresh},
};
use crate::support::toolchain::{self, run_checked};

/// A kcat command with the broker's address.
fn kcat(target: &Target, arguments: &[&str]) -> Command {
    let mut command = Command::new(toolchain::kcat());
    command.args(["-b", &target.bootstrap, "-X", &rack_setting()]).args(arguments);
    command
}

fn lines(count: usize) -> String {
    (0..count)
        .map(|number| format!("key{}|value {number} {}\n", number % 7, "x".repeat(number % 50)))
        .collect()
}

/// For each compression codec, kcat consumes the same keys and values that it produced, in the same order.
#[test]
#[ignore = ".ci/run interop"]
fn produces_and_consumes_with_every_codec() {
    let target = Target::start();
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        let topic = fresh(codec);
        let sent = lines(1000);
        let mut produce = kcat(&target, &["-P", "-t", &topic, "-z", codec, "-K", "|"]);
        run_checked(&mut produce, &sent);
        let mut consume = kcat(&target, &["-C", "-t", &topic, "-o", "beginning", "-e", "-q", "-K", "|"]);
        assert_eq!(run_checked(&mut consume, "").stdout, sent, "codec {codec}");
    }
}

/// Headers with null values, empty values and duplicate keys are returned in order.
#[test]
#[ignore = ".ci/run interop"]
fn headers_survive() {
    let target = Target::start();
    let topic = fresh("headers");
    let produce = ["-P", "-t", &topic, "-H", "a=1", "-H", "a=2", "-H", "empty=", "-H", "null"];
    let mut produce = kcat(&target, &produce);
    run_checked(&mut produce, "value\n");
    let mut consume = kcat(&target, &["-C", "-t", &topic, "-e", "-q", "-f", "%h %s\\n"]);
    assert_eq!(run_checked(&mut consume, "").stdout, "a=1,a=2,empty=,null=NULL value\n");
}

/// `kcat -L` lists the broker and the topic's partition.
#[test]
#[ignore = ".ci/run interop"]
fn lists_metadata() {
    let target = Target::start();
    let topic = fresh("list");
    let mut produce = kcat(&target, &["-P", "-t", &topic]);
    run_checked(&mut produce, "value\n");
    let mut list = kcat(&target, &["-L"]);
    let printed = run_checked(&mut list, "").stdout;
    assert!(printed.contains(&format!("at {}", target.bootstrap)), "{printed}");
    assert!(printed.contains(&format!("topic \"{topic}\" with 1 partitions")), "{printed}");
    let placed = target.placed("partition 0, leader 1, replicas: 1, isrs: 1", "partition 0, leader ");
    assert!(printed.contains(placed), "{printed}");
}

/// `kcat -Q` returns the start offset, the end offset and the offset for a timestamp.
#[test]
#[ignore = ".ci/run interop"]
fn queries_offsets() {
    let target = Target::start();
    let topic = fresh("query");
    let mut produce = kcat(&target, &["-P", "-t", &topic]);
    run_checked(&mut produce, "a\nb\nc\n");
    for (query, expected) in [("-1", "offset 3"), ("-2", "offset 0"), ("1000", "offset 0")] {
        let mut ask = kcat(&target, &["-Q", "-t", &format!("{topic}:0:{query}")]);
        let printed = run_checked(&mut ask, "").stdout;
        assert!(printed.trim().ends_with(expected), "{query}: {printed}");
    }
}

/// `kcat -G` joins a group, consumes and commits. A second run resumes there and reads to the end; a third reads
/// nothing.
#[test]
#[ignore = ".ci/run interop"]
fn consumes_in_a_group() {
    let target = Target::start();
    let (topic, group) = (fresh("grouped"), fresh("group"));
    let sent = lines(200);
    let mut produce = kcat(&target, &["-P", "-t", &topic, "-K", "|"]);
    run_checked(&mut produce, &sent);
    let read = |until: &[&str]| {
        let settings = ["-X", "auto.offset.reset=earliest", "-X", "session.timeout.ms=6000"];
        let arguments = [&["-G", &group, "-q", "-K", "|"][..], until, &settings, &[&topic]].concat();
        run_checked(&mut kcat(&target, &arguments), "").stdout
    };
    let first = read(&["-c", "150"]);
    let rest = read(&["-e"]);
    assert_eq!(first.lines().count(), 150);
    assert_eq!(first + &rest, sent);
    assert_eq!(read(&["-e"]), "");
}
