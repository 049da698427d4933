//! Records, topics and settings are copied.

use std::time::{Duration, Instant};

use log_store::batch::{BatchBuilder, compression::Codec};
use serde_json::{Value, json};

use super::{batch, batch_with, scripted::Scripted, site::Node};
use crate::support::{
    http::{each, ok},
    wait::eventually,
};

#[test]
fn topics_and_groups_are_copied_at_their_offsets_and_promoted() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create codecs paid taken -p 2 -c retention.ms=7200000");
    source.ok("topic create stamped -c message.timestamp.type=LogAppendTime");
    target.ok("topic create taken");
    for (codec, partition) in Codec::ALL.into_iter().flat_map(|it| [(it, 0), (it, 1)]) {
        assert_eq!(
            source.produce("codecs", partition, &batch_with(BatchBuilder::new(codec), "k=keyed bare")).0,
            0
        );
    }
    source.write("stamped", "a b");
    source.write("taken", "theirs");
    source.write_transactions("paid");
    source.commit("billing", "codecs", 7);

    let plan = target.run(&format!("mirror create m --from {} --dry-run", source.bootstrap()));
    assert!(
        plan.code == Some(6) && plan.stdout.contains("would be skipped"),
        "{}{}",
        plan.stdout,
        plan.stderr
    );
    assert_eq!(ok(&target.urls[0], "GET /v1/mirrors", Value::Null), json!({"mirrors": []}));
    target.mirror(&source);
    for (topic, partitions) in [("codecs", 2), ("paid", 2), ("stamped", 1)] {
        target.wait_for_copy(&source, topic, partitions);
    }
    assert_eq!(target.wait_until_stable("paid").aborted.len(), 1);
    target.wait_for_offset("billing", "codecs", 7);
    assert!(target.ok("topic config get codecs retention.ms").contains("7200000"));
    assert!(target.status()["skipped"]["taken"].is_string() && target.read("taken").end == 0);
    assert!(target.metric("copied_bytes_total") > Some(0.0));
    assert_eq!(target.run("mirror status m").code, Some(6), "a topic is skipped");
    target.ok("mirror set m topics.exclude=taken");
    assert!(target.ok("mirror status m").contains("stamped"));
    target.ok("mirror verify m");
    assert!(!target.run("mirror delete m").success, "its topics are not stopped");

    source.commit("billing", "codecs", 9);
    target.ok("mirror promote m --wait 60s");
    assert_eq!(each(&target.status()["topics"], "state"), json!(["stopped", "stopped", "stopped"]));
    assert_eq!(target.committed("billing", "codecs").0, 9);
    assert_eq!(target.write("codecs", "ours"), 10);
    target.ok("mirror delete m");
    assert_eq!(target.read("codecs").records().len(), 11);
}

#[test]
#[ignore = ".ci/run cluster"]
fn high_start_offsets_and_holes_survive_a_restart_and_a_chain_of_mirrors() {
    let source = Scripted::start();
    source.script().topic("high").start_at(5 << 32).write("a b");
    source.script().topic("empty").start_at(700);
    source.script().topic("holes").write_with_holes().committed = Some(6);
    let mut middle = Node::start(&[]);
    // It may fetch before the middle's log start has moved, and then follows that at a retention check.
    let last = Node::start(&["log.retention.check.interval.ms=200"]);
    middle.mirror(&source);
    // Until its start has moved, a copy begins with empty batches, which the next mirror would keep for a while.
    for topic in ["high", "empty"] {
        middle.wait_for_copy(&source, topic, 1);
    }
    last.mirror(&middle);
    for round in 0..2 {
        for topic in ["high", "empty", "holes"] {
            middle.wait_for_copy(&source, topic, 1);
        }
        last.ok("mirror resume m");
        for topic in ["high", "empty", "holes"] {
            last.wait_for_copy(&source, topic, 1);
        }
        if round == 0 {
            middle.restart();
            for topic in ["high", "empty", "holes"] {
                source.script().topic(topic).write("e=5");
            }
        }
    }
    assert_eq!(last.read("empty").listing(), "700:5");
    assert_eq!(last.read("holes").listing(), "5:1 6:2 6442450951:3 6442450956:4 6442450960:5");
    last.wait_for_offset("g", "holes", 6);
    middle.ok("mirror verify m");
    last.ok("mirror verify m");
}

#[test]
#[ignore = ".ci/run long"]
fn new_topics_partitions_and_settings_follow_until_a_topic_is_stopped() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create eu-old eu-private us-old");
    target.ok(&format!(
        "mirror create m --from {} --topics eu-.* --set topics.exclude=.*private",
        source.bootstrap()
    ));
    target.wait_for_copy(&source, "eu-old", 1);
    source.ok("topic create eu-new");
    source.ok("topic add-partitions eu-old --partitions 3");
    source.ok("topic config set eu-old max.message.bytes=3000000");
    assert_eq!(source.produce("eu-old", 2, &batch(&"x".repeat(2_000_000))), (0, 0));
    target.wait_for_copy(&source, "eu-old", 3);
    target.wait_for_copy(&source, "eu-new", 1);
    eventually("the setting follows", || {
        target.ok("topic config get eu-old max.message.bytes").contains("3000000")
    });
    assert_eq!(each(&target.status()["topics"], "name"), json!(["eu-new", "eu-old"]));

    target.ok("mirror failover m eu-new --yes");
    target.wait_for_topic("eu-new", |it| it["state"] == "stopped");
    target.ok("topic delete eu-new eu-old --yes");
    target.ok("mirror set m topics=eu-.*,us-.*");
    target.wait_for_copy(&source, "eu-old", 3);
    target.wait_for_copy(&source, "us-old", 1);
    assert_eq!(target.ok("topic list -O name"), "eu-old\nus-old\n");
}

#[test]
#[ignore = ".ci/run long"]
fn the_log_start_follows_the_source_and_not_the_local_retention() {
    let source = Node::start(&["log.retention.check.interval.ms=3600000"]);
    let target = Node::start(&["log.retention.check.interval.ms=100"]);
    source.ok("topic create t -c retention.ms=1 -c retention.bytes=1");
    for value in ["a", "b", "c"] {
        source.write("t", value);
    }
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);
    for start in 1..3 {
        source.ok(&format!("topic trim t --before {start} --yes"));
        target.wait_for_copy(&source, "t", 1);
    }
    assert_eq!(target.read("t").listing(), "2:c");
    assert_eq!(target.wait_for_topic("t", |_| true)["missed"], 0);
}

#[test]
#[ignore = ".ci/run long"]
fn copying_keeps_to_its_byte_rate() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create t");
    for _ in 0..100 {
        source.write("t", &"x".repeat(100_000));
    }
    let started = Instant::now();
    target.ok(&format!("mirror create m --from {} --set max.bytes.per.second=1000000", source.bootstrap()));
    target.wait_for_topic("t", |it| it["lag"] == 0);
    assert!(started.elapsed() > Duration::from_secs(5), "10 MB took {:?}", started.elapsed());
    target.wait_for_copy(&source, "t", 1);
}
