//! The source loses or changes records. Nothing here is deleted or appended to a log that differs.

use std::{thread, time::Duration};

use super::{scripted::Scripted, site::Node};
use crate::support::{cluster::copy, wait::eventually};

#[test]
#[ignore = ".ci/run cluster"]
fn a_truncated_or_recreated_topic_stops_and_the_others_continue() {
    let mut source = Node::start(&[]);
    let mut target = Node::start(&[]);
    let changed = ["regrown", "shorter", "recreated", "deleted"];
    source.ok("topic create regrown shorter recreated deleted intact");
    for topic in changed {
        source.write(topic, "a");
    }
    let backup = source.folder.path().join("backup");
    source.broker.kill();
    copy(&source.data, &backup);
    source.restart();
    for topic in changed {
        source.write(topic, "b");
    }
    target.mirror(&source);
    for topic in changed {
        target.wait_for_copy(&source, topic, 1);
    }

    target.pause();
    source.broker.kill();
    copy(&backup, &source.data);
    source.restart();
    source.write("regrown", "x y z");
    source.ok("topic delete recreated deleted --yes");
    source.ok("topic create recreated");
    source.write("recreated", "a b c");
    source.write("intact", "a");
    target.ok("mirror resume m");
    target.wait_for_problem("regrown", "diverged", "differs");
    target.wait_for_problem("shorter", "diverged", "ends at");
    target.wait_for_problem("recreated", "diverged", "recreated");
    target.wait_for_problem("deleted", "failed", "no such topic");
    target.wait_for_copy(&source, "intact", 1);
    eventually("the metric counts them", || target.metric("failed_partitions") == Some(4.0));
    assert_eq!(["mirror status m", "mirror verify m"].map(|line| target.run(line).code), [Some(6); 2]);

    // The verdict is stored, although the last record is equal again.
    source.write("shorter", "b c");
    target.restart();
    target.wait_for_problem("shorter", "diverged", "ends at");
    for topic in changed {
        assert_eq!(target.read(topic).listing(), "0:a 1:b", "{topic}");
    }
    target.ok("topic delete regrown --yes");
    target.wait_for_copy(&source, "regrown", 1);
    target.fail_over();
    assert_eq!(target.write("shorter", "ours"), 2);
}

#[test]
#[ignore = ".ci/run long"]
fn nothing_is_copied_from_another_cluster_at_the_same_address() {
    let mut source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create t");
    source.write("t", "a");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);

    let other = source.folder.path().join("other");
    let original = std::mem::replace(&mut source.data, other);
    source.restart();
    source.ok("topic create t foreign");
    source.write("t", "x y z");
    target.wait_for_status(|it| it["source_error"].as_str().is_some_and(|it| it.contains("another cluster")));
    target.wait_for_topic("t", |it| !it["problems"][0].is_null());
    assert_eq!(target.read("t").listing(), "0:a");

    source.data = original;
    source.restart();
    source.write("t", "b");
    target.wait_for_copy(&source, "t", 1);
    assert_eq!(target.ok("topic list -O name"), "t\n");
}

#[test]
#[ignore = ".ci/run long"]
fn a_missing_last_record_fails_until_compaction_explains_it() {
    let source = Scripted::start();
    let target = Node::start(&[]);
    let topics = ["plain", "compacted"];
    source.script().topic("compacted").settings.push(("cleanup.policy", "compact"));
    for topic in topics {
        source.script().topic(topic).write("a=1").write("b=2");
    }
    target.mirror(&source);
    for topic in topics {
        target.wait_for_copy(&source, topic, 1);
    }
    {
        let mut script = source.script();
        script.restarts += 1;
        for topic in topics {
            script.topic(topic).write("b=3").batches.remove(1);
        }
    }
    target.wait_for_problem("plain", "failed", "is missing");
    eventually("the compacted topic continues", || target.read("compacted").listing() == "0:1 1:2 2:3");
    assert_eq!(target.read("plain").listing(), "0:1 1:2");

    source.script().topic("plain").settings.push(("cleanup.policy", "compact"));
    eventually("the other topic continues", || target.read("plain").listing() == "0:1 1:2 2:3");
}

#[test]
fn offset_out_of_range_within_the_source_log_is_retried() {
    let source = Scripted::start();
    let target = Node::start(&[]);
    source.script().topic("t").write("a");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);

    source.script().topic("t").write("b").error_code = 1;
    target.wait_for_problem("t", "retrying", "OFFSET_OUT_OF_RANGE");
    source.script().topic("t").error_code = 0;
    target.wait_for_copy(&source, "t", 1);
}

#[test]
#[ignore = ".ci/run long"]
fn a_broker_with_stale_metadata_proves_no_divergence() {
    let stale = Scripted::start();
    let current = Scripted::start();
    let target = Node::start(&[]);
    stale.script().topic("t").write("a").write("b");
    current.script().topic("t");
    current.script().is_hung = true;
    target.ok(&format!("mirror create m --from {},{}", stale.bootstrap(), current.bootstrap()));
    target.wait_for_copy(&stale, "t", 1);
    current.script().is_hung = false;

    {
        let mut script = stale.script();
        script.topic("t").id = uuid::Uuid::from_u128(1);
        script.topic("t").error_code = 6;
    }
    target.wait_for_problem("t", "retrying", "disagree");
}

#[test]
#[ignore = ".ci/run cluster"]
fn retention_that_overtakes_a_paused_mirror_is_counted_and_leaves_no_transaction_open() {
    let source = Node::start(&[]);
    let mut target = Node::start(&[]);
    source.ok("topic create t");
    let mut producer = source.producer("p");
    assert_eq!(source.write_in(&mut producer, "t", "open"), 0);
    target.mirror(&source);
    target.wait_for_topic("t", |it| it["open_transactions"] == 1);

    target.pause();
    source.end(&producer, true);
    source.wait_until_stable("t");
    source.write("t", "lost lost");
    source.write("t", "kept");
    source.ok("topic trim t --before 4 --yes");
    target.ok("mirror resume m");
    target.wait_for_copy(&source, "t", 1);
    assert_eq!(target.wait_until_stable("t").listing(), "4:kept");
    eventually("the metric counts them", || target.metric("missed_offsets") == Some(3.0));
    target.restart();
    target.wait_for_topic("t", |it| it["missed"] == 3 && it["open_transactions"] == 0);
    target.wait_for_copy(&source, "t", 1);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_protected_topic_that_missed_the_end_of_a_transaction_delays_no_other_topic() {
    let source = Node::start(&[]);
    let mut target = Node::start(&[]);
    source.ok("topic create t other");
    let mut producer = source.producer("p");
    source.write("other", "a b");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);
    source.commit("g", "other", 1);
    target.wait_for_offset("g", "other", 1);
    target.ok("topic config set t deletion.protection=true");
    assert_eq!(source.write_in(&mut producer, "t", "open"), 0);
    target.wait_for_topic("t", |it| it["open_transactions"] == 1);

    target.pause();
    source.end(&producer, true);
    source.wait_until_stable("t");
    source.write("t", "lost");
    source.ok("topic trim t --before 3 --yes");
    source.commit("g", "other", 2);
    target.ok("mirror resume m");
    target.wait_for_problem("t", "failed", "protected");
    target.wait_for_offset("g", "other", 2);
    assert_eq!(target.read("t").listing(), "0:open");
    target.ok("topic config set t deletion.protection=false");
    target.wait_for_copy(&source, "t", 1);
}

#[test]
#[ignore = ".ci/run long"]
fn a_hole_after_a_pause_longer_than_the_tombstones_retention_fails() {
    let source = Scripted::start();
    let target = Node::start(&[]);
    for (topic, retention) in [("brief", "1000"), ("lasting", "86400000")] {
        source.script().topic(topic).write("a=1").settings =
            vec![("cleanup.policy", "compact"), ("delete.retention.ms", retention)];
    }
    target.mirror(&source);
    for topic in ["brief", "lasting"] {
        target.wait_for_copy(&source, topic, 1);
    }
    target.ok("mirror pause m");
    thread::sleep(Duration::from_secs(4));
    for topic in ["brief", "lasting"] {
        source.script().topic(topic).skip(1).write("b=2");
    }
    target.ok("mirror resume m");
    target.wait_for_problem("brief", "failed", "tombstones");
    target.wait_for_copy(&source, "lasting", 1);
    assert_eq!(target.read("brief").end, 1);
}

#[test]
#[ignore = ".ci/run long"]
fn a_first_copy_that_outlasts_the_tombstones_retention_fails_unless_that_is_accepted() {
    let source = Scripted::start();
    let target = Node::start(&[]);
    let settings = vec![("cleanup.policy", "compact"), ("delete.retention.ms", "1000")];
    // The high watermark is ahead of the fetched records, so the copy never catches up.
    source.script().topic("t").write("a=1").skip(1).settings = settings;
    target.mirror(&source);
    eventually("the first record is copied", || target.read("t").end == 1);
    thread::sleep(Duration::from_secs(2));
    source.script().topic("t").write("b=2");
    target.wait_for_problem("t", "failed", "tombstones");
    target.ok("mirror set m tombstone.check.enable=false");
    target.wait_for_copy(&source, "t", 1);
}
