//! What the bucket keeps and brings back after `doctor --repair`.

use std::fs;

use super::{
    clients::assert_unreadable,
    harness::{Tiered, entries},
    operator::{MANUAL_UPLOADS, fails, offline, wait_for_state},
};
use crate::support::{cluster::StopMode, toolchain::run_checked, wait::eventually};

fn recover(tiered: &Tiered) {
    let data = tiered.data(0);
    let url = tiered.url();
    offline(tiered)
        .ok(&format!("recover --data-dir {} --set remote.log.storage.url={url} --yes", data.display()));
}

pub(super) fn repair_without_checkpoint(tiered: &Tiered) {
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

    let manifest = tiered.prefix("t").join("manifest");
    tiered.stop(0, StopMode::Stopped);
    fs::remove_file(manifest).unwrap();
    tiered.start_all();
    wait_for_state(&tiered, "t", "conflict");
    fails(&tiered, "tier reset t --yes", 1, "set cleanup.policy=delete");
    tiered.ok("topic config set t cleanup.policy=delete retention.ms=-1");
    tiered.ok("tier reset t --yes");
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
    tiered.stop_without_flush(0);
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
    for topic in ["frozen", "waits"] {
        tiered.assert_log(topic, 0..25);
    }
    // No local batch tells where this log ended.
    wait_for_state(&tiered, "quiet", "conflict");
    tiered.stop(0, StopMode::Stopped);
    recover(&tiered);
    tiered.start_all();
    tiered.ok("tier flush");
    for topic in ["frozen", "waits", "quiet"] {
        tiered.assert_log(topic, 0..25);
    }
}

pub(super) const EAGER_CLEANER: [&str; 2] = [MANUAL_UPLOADS, "log.cleaner.backoff.ms=100"];

/// Uploads four records. The last is in a segment that is too large to be merged with the first.
pub(super) fn create_two_segments(tiered: &Tiered, topic: &str, policy: &str) {
    let eager = "-c delete.retention.ms=1 -c min.cleanable.dirty.ratio=0 -c min.compaction.lag.ms=900000";
    tiered.ok(&format!(
        "topic create {topic} -p 1 -r 1 -c cleanup.policy={policy} -c segment.bytes=1048576 {eager}"
    ));
    tiered.write(topic, "deleted=secret kept=1");
    for key in ["a", "b"] {
        write_large(tiered, topic, key);
    }
    tiered.ok("tier flush");
}

pub(super) fn write_large(tiered: &Tiered, topic: &str, key: &str) {
    tiered.write(topic, &format!("{key}={}", "x".repeat(600_000)));
}

fn delete_key(tiered: &Tiered, topic: &str) {
    run_checked(&mut tiered.command(&format!("produce {topic} --key deleted --tombstone")), "\n");
}

/// Waits until the deleted key and its tombstone are gone. Compaction removes no other record.
fn compact(tiered: &Tiered, topic: &str) {
    tiered.ok(&format!("topic config set {topic} min.compaction.lag.ms=0 segment.ms=500"));
    eventually("the value and its tombstone are gone", || {
        let log = tiered.read(topic);
        tiered.write(topic, &format!("{}=x", log.end));
        log.records().iter().all(|(offset, _)| ![0, 4].contains(offset))
    });
}

fn trim_lost_start(tiered: &Tiered) {
    tiered.ok("topic config set t cleanup.policy=compact,delete retention.ms=-1");
    tiered.ok("topic trim t --before 3 --yes");
}

pub(super) fn lose_segment(tiered: &Tiered, at: usize, topic: &str, base: i64) {
    fs::remove_file(tiered.data(at).join(format!("{topic}-0/{base:020}.log"))).expect("a segment");
}

#[test]
#[ignore = ".ci/run long"]
fn a_compacted_topic_gets_its_lost_first_segment_back_and_no_deleted_key() {
    let mut tiered = Tiered::one_node(&EAGER_CLEANER);
    let topics = ["uploaded", "t"];
    for topic in topics {
        create_two_segments(&tiered, topic, "compact");
        delete_key(&tiered, topic);
        tiered.ok("tier flush");
        compact(&tiered, topic);
    }
    let last = tiered.write("t", "last=2");
    tiered.stop(0, StopMode::Killed);
    for topic in topics {
        lose_segment(&tiered, 0, topic, 0);
    }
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

#[test]
#[ignore = ".ci/run long"]
fn a_lost_start_is_not_joined_to_a_log_whose_tombstone_was_never_uploaded() {
    let mut tiered = Tiered::one_node(&EAGER_CLEANER);
    create_two_segments(&tiered, "t", "compact");
    tiered.begin_outage();
    delete_key(&tiered, "t");
    compact(&tiered, "t");
    tiered.stop(0, StopMode::Killed);
    tiered.end_outage();
    lose_segment(&tiered, 0, "t", 0);
    repair_without_checkpoint(&tiered);
    tiered.start_all();
    fails(&tiered, "tier flush t", 1, "may lack tombstones");
    assert_unreadable(&tiered, 0);
    trim_lost_start(&tiered);
    tiered.ok("tier flush t");
    wait_for_state(&tiered, "t", "backup");
}

#[test]
#[ignore = ".ci/run long"]
fn recover_does_not_take_a_trim_for_a_lost_start() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    create_two_segments(&tiered, "t", "compact,delete");
    tiered.ok("topic trim t --before 3 --yes");
    tiered.wait_until_first_segment_is_deleted(0, "t");
    tiered.stop(0, StopMode::Killed);
    recover(&tiered);
    tiered.start_all();
    assert_eq!(tiered.read("t").records().len(), 1);
}

#[test]
#[ignore = ".ci/run long"]
fn a_conflict_with_a_lost_start_stays_until_a_trim_and_a_reset() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    create_two_segments(&tiered, "t", "compact");
    write_large(&tiered, "t", "c");
    tiered.ok("tier flush");
    tiered.stop(0, StopMode::Stopped);
    for base in [0, 4] {
        lose_segment(&tiered, 0, "t", base);
    }
    repair_without_checkpoint(&tiered);
    tiered.start_all();
    assert_eq!(tiered.write("t", "new=2"), 4);
    tiered.stop(0, StopMode::Stopped);
    recover(&tiered);
    tiered.start_all();
    wait_for_state(&tiered, "t", "conflict");

    fails(&tiered, "tier reset t --yes", 1, "are not local. Copy what you need");
    fs::remove_file(tiered.prefix("t").join("manifest")).unwrap();
    fails(&tiered, "tier reset t --yes", 1, "could bring back deleted keys");
    trim_lost_start(&tiered);
    tiered.ok("tier reset t --yes");
    tiered.ok("tier flush t");
    assert_eq!(tiered.read("t").records()[1..], [(4, "2".to_owned())]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_repair_in_a_cluster_reads_a_lost_start_from_the_bucket() {
    let mut tiered = Tiered::three_nodes(&[]);
    create_two_segments(&tiered, "t", "delete");
    let at = tiered.leader_at("t");
    for at in 0..3 {
        tiered.stop(at, StopMode::Stopped);
    }
    lose_segment(&tiered, at, "t", 0);
    offline(&tiered).ok(&format!("doctor --data-dir {} --repair --yes", tiered.data(at).display()));
    tiered.start_all();
    tiered.write("t", "new=2");
    tiered.ok("tier flush t");
    assert_eq!(tiered.read("t").records().len(), 5);
}
