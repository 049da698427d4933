//! DeleteRecords, retention, and topics that are switched off or deleted.

use log_store::RecordBatch;

use super::{
    clients::{OFFSET_OUT_OF_RANGE, fetch, wait_for_health},
    harness::{EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING_UPLOAD, LATEST_TIERED, RELEASING, Tiered, entries},
};
use crate::support::{peer, wait::eventually};

const SHORT_DELAY: &str = "remote.log.delete.delay.ms=500";

#[test]
#[ignore = ".ci/run cluster"]
fn records_are_deleted_inside_an_object_and_beyond_the_uploaded_end() {
    let mut tiered = Tiered::one_node(&[SHORT_DELAY]);
    tiered.create_released("t", 30, 1);
    tiered.ok("topic trim t --before 15 --yes");
    tiered.restart();
    tiered.assert_log("t", 15..30);
    assert_eq!(fetch(&tiered, 14).error_code, OFFSET_OUT_OF_RANGE);
    assert_eq!(tiered.offset("t", 0), 15);

    let old = tiered.objects("t");
    tiered.begin_outage();
    tiered.append("t", 30..60, 1);
    assert!(tiered.run("topic trim t --before 45 --yes").stderr.contains("add --purge"));
    assert_eq!(tiered.offset("t", EARLIEST), 15);
    // The trim goes ahead, and then the command reports that it cannot purge the bucket.
    tiered.run("topic trim t --before 45 --yes --purge");
    tiered.assert_log("t", 45..60);
    tiered.end_outage();
    tiered.wait_until_released("t", 60);
    eventually("the old objects are deleted", || old.iter().all(|it| !it.exists()));
    tiered.restart();
    tiered.assert_log("t", 45..60);
}

/// Three objects of 0.5 MB are released, and 1.5 MB are in both tiers.
#[test]
#[ignore = ".ci/run long"]
fn retention_by_size_counts_each_record_once() {
    let tiered = Tiered::one_node(&[SHORT_DELAY]);
    tiered.ok(&format!("topic create t -p 1 {RELEASING} -c segment.bytes=1048576"));
    for end in [10, 20, 30] {
        tiered.append("t", end - 10..end, 50_000);
        tiered.wait_until_released("t", end);
    }
    let released = tiered.objects("t");
    tiered.ok("topic config unset t local.retention.ms");
    tiered.append("t", 30..60, 50_000);
    tiered.wait_until_uploaded("t", 60);
    for (bytes, start, objects) in [(2_400_000, 10, 2), (1_400_000, 30, 0)] {
        tiered.ok(&format!("topic config set t retention.bytes={bytes}"));
        tiered.wait_until_reached("t", EARLIEST, start);
        eventually("the objects are deleted", || released.iter().filter(|it| it.exists()).count() <= objects);
        tiered.assert_log("t", start..60);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn retention_by_time_deletes_in_order_across_both_tiers() {
    let mut tiered = Tiered::one_node(&[SHORT_DELAY]);
    tiered.create_released("t", 10, 1);
    tiered.ok("topic config set t local.retention.ms=-2 local.retention.bytes=1 segment.bytes=1048576");
    let mut future = peer::batch_at(&[format!("10{}", " ".repeat(900_000))], peer::now_ms() + 1_800_000);
    assert_eq!(tiered.produce("t", 0, &RecordBatch::take_first(&mut future).unwrap().unwrap()), (0, 10));
    // These will expire, but the released record before them will not. Without the manifest, its age is unknown.
    tiered.append("t", 11..20, 50_000);
    tiered.wait_until_released("t", 11);
    tiered.begin_outage();
    tiered.restart();
    tiered.ok("topic config set t retention.ms=1");
    wait_for_health(&tiered, false);
    tiered.end_outage();
    tiered.wait_until_reached("t", EARLIEST, 10);
    tiered.assert_log("t", 10..20);
    tiered.ok("topic trim t --before 11 --yes");
    tiered.wait_until_reached("t", EARLIEST, 20);
    eventually("the bucket has no records", || tiered.objects("t").is_empty());
}

#[test]
#[ignore = ".ci/run long"]
fn tiering_is_switched_on_off_and_on() {
    let mut tiered = Tiered::one_node(&[SHORT_DELAY]);
    tiered.ok("topic create t -p 1 -c retention.ms=-1 -c remote.storage.enable=false");
    tiered.append("t", 0..10, 1);
    assert_eq!(tiered.offset("t", EARLIEST_PENDING_UPLOAD), -1);
    tiered.ok("topic create held -p 1 -c retention.ms=-1 -c remote.log.copy.disable=true");
    tiered.append("held", 0..3, 1);
    assert_eq!(tiered.offset("held", EARLIEST_PENDING_UPLOAD), 0);
    tiered.ok("topic config set t remote.storage.enable=true local.retention.ms=100");
    tiered.wait_until_released("t", 10);

    tiered.ok("topic config set t remote.log.copy.disable=true local.retention.ms=-2");
    tiered.append("t", 10..20, 1);
    tiered.restart();
    tiered.create_released("later", 1, 1);
    assert_eq!([EARLIEST_LOCAL, LATEST_TIERED].map(|it| tiered.offset("t", it)), [10, 9]);
    assert_eq!(tiered.offset("t", EARLIEST_PENDING_UPLOAD), 10);
    tiered.assert_log("t", 0..20);

    tiered.ok("topic config set t remote.storage.enable=false remote.log.delete.on.disable=true");
    eventually("the bucket has no records", || tiered.objects("t").is_empty());
    tiered.assert_log("t", 10..20);

    tiered.append("t", 20..30, 1);
    tiered.ok(
        "topic config set t remote.storage.enable=true remote.log.copy.disable=false local.retention.ms=100",
    );
    tiered.wait_until_released("t", 30);
    tiered.restart();
    tiered.assert_log("t", 10..30);
    wait_for_health(&tiered, true);
}

#[test]
#[ignore = ".ci/run long"]
fn a_topic_that_is_recreated_during_uploads_leaves_the_bucket_after_the_delay() {
    let tiered = Tiered::one_node(&[]);
    let mut prefixes = Vec::new();
    for _ in 0..4 {
        tiered.ok(&format!("topic create t -p 1 {RELEASING}"));
        prefixes.push(tiered.prefix("t"));
        tiered.write("t", "old");
        tiered.wait_until_uploaded("t", 1);
        tiered.append("t", 1..400, 50_000);
        tiered.ok("topic delete t --yes");
    }
    tiered.create_released("t", 20, 1);
    assert!(prefixes.iter().all(|it| it.join("manifest").exists()));
    tiered.ok("cluster config set remote.log.delete.delay.ms=1000");
    eventually("the old topics leave the bucket", || prefixes.iter().all(|it| entries(it).is_empty()));
    tiered.assert_log("t", 0..20);
    wait_for_health(&tiered, true);
}

#[test]
#[ignore = ".ci/run long"]
fn records_that_compaction_removed_do_not_return_from_the_bucket() {
    let tiered = Tiered::one_node(&["log.cleaner.backoff.ms=100"]);
    tiered
        .ok("topic create t -p 1 -c cleanup.policy=compact -c segment.ms=1 -c min.compaction.lag.ms=3600000");
    for line in ["produce t old --key a", "produce t new --key a", "produce t last --key b"] {
        tiered.ok(line);
    }
    tiered.wait_until_uploaded("t", 3);
    tiered.ok("topic config unset t min.compaction.lag.ms");
    eventually("the log is compacted", || tiered.read("t").listing() == "1:new 2:last");
    tiered.ok("topic config set t cleanup.policy=delete local.retention.ms=100");
    tiered.wait_until_released("t", 3);
    assert_eq!(tiered.read("t").listing(), "1:new 2:last");
}

#[test]
#[ignore = ".ci/run long"]
fn only_what_expires_as_usual_leaves_the_bucket_before_the_delay() {
    let mut tiered = Tiered::one_node(&[]);
    let mut kept = Vec::new();
    for (topic, mistake) in [
        ("trimmed", "topic trim trimmed --before 30"),
        ("lowered", "topic config set lowered retention.ms=1"),
    ] {
        tiered.create_released(topic, 30, 1);
        kept.extend(tiered.objects(topic));
        tiered.ok(&format!("{mistake} --yes"));
        tiered.wait_until_reached(topic, EARLIEST, 30);
    }
    tiered.ok("topic config set lowered retention.ms=-1");
    tiered.ok("tier flush");

    // A new leader finds the objects in its listing, and must not take them for leftovers.
    tiered.restart();
    tiered.ok("topic create usual -p 1 -c retention.ms=3000");
    tiered.append("usual", 0..10, 1);
    tiered.ok("tier flush");
    tiered.wait_until_reached("usual", EARLIEST, 10);
    eventually("the expired records leave", || tiered.objects("usual").is_empty());
    assert!(kept.len() >= 2 && kept.iter().all(|object| object.exists()), "{kept:?}");

    tiered.ok(&format!("cluster config set {SHORT_DELAY}"));
    eventually("the others leave after the delay", || kept.iter().all(|object| !object.exists()));
}
