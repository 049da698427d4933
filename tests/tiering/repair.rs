//! A single broker with a bucket, after `doctor --repair` without a checkpoint.

use std::fs;

use super::{
    clients::assert_unreadable,
    harness::{Tiered, entries},
    operator::{MANUAL_UPLOADS, offline, wait_for_state},
};
use crate::support::{cluster::StopMode, toolchain::run_checked, wait::eventually};

fn recover(tiered: &Tiered) {
    let data = tiered.data(0);
    let url = tiered.url();
    offline(tiered)
        .ok(&format!("recover --data-dir {} --set remote.log.storage.url={url} --yes", data.display()));
}

fn repair_without_checkpoint(tiered: &Tiered) {
    let data = tiered.data(0);
    for path in entries(&data) {
        if path.file_name().is_some_and(|it| it.to_string_lossy().starts_with("checkpoint")) {
            fs::remove_file(path).expect("removing a checkpoint");
        }
    }
    offline(tiered).ok(&format!("doctor --data-dir {} --repair --yes", data.display()));
}

#[test]
#[ignore = ".ci/run long"]
fn a_repair_keeps_the_released_records_of_a_topic_that_has_become_compacted() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 20, 10);
    tiered.ok("topic config set t local.retention.ms=-2");
    tiered.append("t", 20..25, 10);
    tiered.wait_until_first_segment_is_deleted(0, "t");
    tiered.arguments.push("--set=log.cleanup.policy=compact".to_owned());
    tiered.restart();
    tiered.ok("topic config set t cleanup.policy=compact");
    tiered.stop(0, StopMode::Stopped);
    repair_without_checkpoint(&tiered);
    tiered.start_all();
    tiered.assert_log("t", 0..25);
}

#[test]
#[ignore = ".ci/run long"]
fn a_repair_keeps_what_the_bucket_has_of_a_compacted_topic() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    for topic in ["trimmed", "unknown"] {
        tiered.ok(&format!("topic create {topic} -p 1 -c cleanup.policy=compact,delete"));
        tiered.write(topic, "a=1");
        tiered.ok("tier flush");
        tiered.ok(&format!("topic trim {topic} --before end --yes"));
        tiered.wait_until_first_segment_is_deleted(0, topic);
        tiered.write(topic, "b=2");
    }
    tiered.stop(0, StopMode::Stopped);
    repair_without_checkpoint(&tiered);
    tiered.start_all();
    tiered.ok("tier flush");
    assert_eq!(tiered.read("trimmed").listing(), "1:2");
    wait_for_state(&tiered, "trimmed", "backup");

    // The last trim was not uploaded, so its segment may as well have been lost. The operator decides.
    wait_for_state(&tiered, "unknown", "failing");
    tiered.ok("topic trim unknown --before 1 --yes");
    wait_for_state(&tiered, "unknown", "backup");
    assert_eq!(tiered.read("unknown").listing(), "1:2");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_repair_without_a_checkpoint_keeps_the_released_records() {
    let mut tiered = Tiered::one_node(&[]);
    for (topic, setting) in
        [("frozen", "remote.log.copy.disable=true"), ("waits", "retention.wait.for.groups=g")]
    {
        tiered.create_released(topic, 20, 10);
        tiered.ok(&format!("topic config set {topic} {setting}"));
        tiered.append(topic, 20..25, 10);
    }
    tiered.create_released("quiet", 25, 10);
    let data = tiered.data(0);
    eventually("the released segments are deleted", || {
        ["frozen", "waits", "quiet"].iter().all(|it| !data.join(format!("{it}-0/{:020}.log", 0)).exists())
    });
    tiered.stop(0, StopMode::Stopped);
    repair_without_checkpoint(&tiered);
    tiered.start_all();
    ["frozen", "waits"].into_iter().for_each(|it| tiered.assert_log(it, 0..25));
    // No local batch tells where this log ended.
    wait_for_state(&tiered, "quiet", "conflict");
    tiered.stop(0, StopMode::Stopped);
    recover(&tiered);
    tiered.start_all();
    tiered.ok("tier flush");
    ["frozen", "waits", "quiet"].into_iter().for_each(|it| tiered.assert_log(it, 0..25));
}

#[test]
#[ignore = ".ci/run long"]
fn a_compacted_topic_gets_its_lost_first_segment_back_and_no_deleted_key() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS, "log.cleaner.backoff.ms=100"]);
    let topics = ["uploaded", "t"];
    let first_segment = |tiered: &Tiered, topic| tiered.data(0).join(format!("{topic}-0/{:020}.log", 0));
    let compact = |tiered: &Tiered, topic| {
        tiered.ok(&format!("topic config set {topic} min.compaction.lag.ms=0"));
        eventually("the value and its tombstone are gone", || {
            tiered.write(topic, "filler=x");
            tiered.ok("tier flush");
            tiered.read(topic).records().iter().all(|(offset, _)| ![0, 4].contains(offset))
        });
    };
    for topic in topics {
        let eager = "-c delete.retention.ms=1 -c segment.ms=1000 -c min.cleanable.dirty.ratio=0";
        tiered.ok(&format!(
            "topic create {topic} -p 1 -c cleanup.policy=compact -c segment.bytes=1048576 -c min.compaction.lag.ms=900000 {eager}"
        ));
        tiered.write(topic, "deleted=secret kept=1");
        // The segments of these two are too large to be merged.
        for key in ["a", "b"] {
            tiered.write(topic, &format!("{key}={}", "x".repeat(600_000)));
        }
        run_checked(&mut tiered.command(&format!("produce {topic} --key deleted --tombstone")), "\n");
        tiered.ok("tier flush");
        compact(&tiered, topic);
    }
    let last = tiered.write("t", "last=2");
    tiered.stop(0, StopMode::Killed);
    topics.into_iter().for_each(|it| fs::remove_file(first_segment(&tiered, it)).unwrap());
    repair_without_checkpoint(&tiered);
    recover(&tiered);
    tiered.start_all();
    wait_for_state(&tiered, "uploaded", "backup");
    wait_for_state(&tiered, "t", "failing");
    tiered.ok("tier flush");
    assert!(tiered.run("tier status").stderr.contains("run 'alluvium recover'"));
    assert_unreadable(&tiered, 0);
    tiered.stop(0, StopMode::Stopped);
    recover(&tiered);
    tiered.start_all();
    for topic in topics {
        wait_for_state(&tiered, topic, "backup");
        compact(&tiered, topic);
        assert_eq!(tiered.read(topic).records()[0], (1, "1".to_owned()), "{topic}");
    }
    assert!(tiered.read("t").records().contains(&(last, "2".to_owned())));
}
