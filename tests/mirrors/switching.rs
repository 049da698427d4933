//! Promotion and failover on one node.

use std::time::Instant;

use log_store::batch::BatchBuilder;
use serde_json::json;

use super::{NOT_ENOUGH_REPLICAS, POLICY_VIOLATION, Running, batch, batch_with, site::Node};
use crate::support::{http::send_json, wait::eventually, wire::Wire};

#[test]
#[ignore = ".ci/run long"]
fn a_promotion_waits_for_transactions_consumers_and_producers() {
    let source = Node::start(&["group.initial.rebalance.delay.ms=0"]);
    let target = Node::start(&[]);
    source.ok("topic create open consumed written quiet");
    let mut producer = source.producer("p");
    assert_eq!(source.write_in(&mut producer, "open", "a"), 0);
    source.write("consumed", "a");
    source.commit("g", "consumed", 0);
    let _member = Running::start(&mut source.command("consume consumed -g g"));
    eventually("the group has a member", || source.ok("group list").contains("Stable"));
    target.mirror(&source);
    let blocked = ["open", "consumed", "written"];
    for topic in blocked {
        target.wait_for_copy(&source, topic, 1);
    }

    for topic in blocked {
        let body = json!({"topics": [topic], "timeout_ms": 8000});
        assert_eq!(send_json(&target.urls[0], "POST /v1/mirrors/m/promote", body).0, 202);
        eventually("producers may retry", || {
            target.produce(topic, 0, &batch("early")).0 == NOT_ENOUGH_REPLICAS
        });
        let status = target.wait_for_topic(topic, |it| {
            source.write("written", "more");
            it["state"] != "promoting"
        });
        assert!(status["state"] == "mirroring" && status["note"].is_string(), "{status}");
        eventually("producers are rejected", || {
            target.produce(topic, 0, &batch("late")).0 == POLICY_VIOLATION
        });
    }

    source.end(&producer, true);
    target.ok("mirror promote m open written --wait 60s");
    target.wait_for_copy(&source, "written", 1);
    assert!(target.wait_until_stable("open").aborted.is_empty());
    assert_eq!(target.produce("quiet", 0, &batch("a")).0, POLICY_VIOLATION);
    source.write("open", "too late");
    target.wait_for_topic("open", |it| it["state"] == "stopped" && it["lag"] == 2);
    assert_eq!(target.read("open").listing(), "0:a");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_copied_producer_id_starts_again_at_sequence_0_after_a_failover() {
    let mut source = Node::start(&[]);
    let mut target = Node::start(&[]);
    let first_batch = |value| batch_with(BatchBuilder::default().producer(7, 0, 0), value);
    let topics = ["running", "killed", "stopped"];
    source.ok("topic create running killed stopped");
    for topic in topics {
        assert_eq!(source.produce(topic, 0, &first_batch("theirs")), (0, 0));
    }
    target.mirror(&source);
    for topic in topics {
        target.wait_for_copy(&source, topic, 1);
    }
    assert!(target.producer("new").producer_id >= 1 << 40);
    source.broker.kill();
    target.ok("mirror failover m --dry-run");
    assert_eq!(target.produce("running", 0, &batch("early")).0, POLICY_VIOLATION);
    target.fail_over();

    for topic in topics {
        if topic == "stopped" {
            // A clean shutdown writes snapshots of the producer state.
            target.broker.terminate();
            assert!(target.broker.wait().success());
        }
        if topic != "running" {
            target.restart();
        }
        let ours = first_batch("ours");
        assert_eq!(
            [(); 2].map(|()| target.produce(topic, 0, &ours)),
            [(0, 1); 2],
            "{topic}: a write and its retry"
        );
        assert_eq!(target.read(topic).listing(), "0:theirs 1:ours");
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_thousand_partitions_fail_over() {
    let mut source = Node::start(&[]);
    let target = Node::start(&[]);
    let sample = || (0..1000).step_by(37);
    source.ok("topic create t -p 1000");
    for partition in sample() {
        assert_eq!(source.produce("t", partition, &batch("theirs")), (0, 0));
    }
    target.mirror(&source);
    target.wait_for_topic("t", |it| it["partitions"] == 1000 && it["lag"] == 0);
    source.broker.kill();
    let started = Instant::now();
    target.fail_over();
    println!("1,000 partitions failed over in {:?}", started.elapsed());
    for partition in sample() {
        assert_eq!(target.produce("t", partition, &batch("ours")), (0, 1));
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_whole_promotion_leaves_no_topic_behind() {
    let mut source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create old taken");
    target.ok("topic create taken");
    target.run(&format!("mirror create m --from {}", source.bootstrap()));
    target.wait_for_copy(&source, "old", 1);
    let blocked = target.run("mirror promote m --wait 8s");
    assert!(!blocked.success && blocked.stderr.contains("topic 'taken' is not copied"), "{}", blocked.stderr);

    target.ok("topic delete taken --yes");
    // A client must not take the name again.
    let topics = vec![make!(metadata::MetadataRequestTopic { name: Some("taken".into()) })];
    let request = make!(metadata::MetadataRequest { topics: Some(topics), allow_auto_topic_creation: true });
    Wire::open(&target.brokers[0]).call(&request, 9);
    source.ok("topic create new");
    source.write("new", "a");
    assert_eq!(target.ok("mirror promote m -O name"), "new\nold\ntaken\n");
    assert_eq!(target.read("new").listing(), "0:a");

    // The same holds if all the known topics are stopped already.
    source.ok("topic create other-a other-b");
    target.ok("topic create other-b");
    target.ok(&format!("mirror create n --from {} --topics other-.*", source.bootstrap()));
    eventually("the copy is promoted", || target.run("mirror promote n other-a").success);
    let assert_blocked = |words| {
        let blocked = target.run("mirror promote n");
        assert!(!blocked.success && blocked.stderr.contains(words), "{}", blocked.stderr);
    };
    assert_blocked("'other-b' is not copied yet");
    target.ok("mirror pause n");
    assert_blocked("is paused");
    target.ok("mirror resume n");
    // Another cluster takes the source's address.
    source.broker.kill();
    std::fs::remove_dir_all(&source.data).expect("the data directory");
    source.restart();
    assert_blocked("leads to cluster");
}
