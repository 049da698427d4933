//! The offsets of consumer groups and share groups.

use std::{thread, time::Duration};

use log_store::batch::{BatchBuilder, TRANSACTIONAL_BIT, marker::Marker};
use serde_json::{Value, json};

use super::{Running, batch_with, scripted::Scripted, site::Node};
use crate::support::{
    http::{each, ok},
    peer::now_ms,
    wait::eventually,
    wire::Wire,
};

/// The group `g` reads `in` and writes `out`.
#[test]
#[ignore = ".ci/run cluster"]
fn an_input_offset_is_never_ahead_of_its_output() {
    let source = Scripted::start();
    let target = Node::start(&[]);
    source.script().topic("in").write("a b c").committed = Some(1);
    source.script().topic("out").write("A");
    target.mirror(&source);
    target.wait_for_copy(&source, "out", 1);
    target.wait_for_offset("g", "in", 1);
    let stays_at = |offset| {
        target.wait_for_status(|it| {
            it["offsets_age_ms"].as_i64() > Some(2000) && it["offsets_problem"].is_string()
        });
        assert_eq!(target.committed("g", "in").0, offset);
    };

    {
        let mut script = source.script();
        script.topic("out").write("B").is_throttled = true;
        script.topic("in").committed = Some(2);
    }
    stays_at(1);
    source.script().topic("out").is_throttled = false;
    target.wait_for_offset("g", "in", 2);

    // The source has committed the transaction, but its marker never arrives.
    let transactional = BatchBuilder::default().producer(7, 0, 0).attributes(TRANSACTIONAL_BIT);
    source.script().topic("out").append(batch_with(transactional, "C"));
    target.wait_for_topic("out", |it| it["open_transactions"] == 1);
    {
        let mut script = source.script();
        let marker = Marker { commits: true, coordinator_epoch: 0 }.into_batch(7, 0, now_ms());
        script.topic("out").append(marker).is_throttled = true;
        script.topic("in").committed = Some(3);
    }
    stays_at(2);
    target.fail_over();
    assert_eq!(target.committed("g", "in").0, 2);
    assert_eq!(target.wait_until_stable("out").aborted, [(7, 2)].into());
}

/// The group has committed offset 2 of `in` and deleted its input, as Kafka Streams does. Its output is not copied yet.
fn with_lagging_output() -> (Scripted, Node) {
    let source = Scripted::start();
    let target = Node::start(&["log.retention.check.interval.ms=100"]);
    source.script().topic("in").write("a").write("b").committed = Some(1);
    source.script().topic("out").write("A");
    target.mirror(&source);
    target.wait_for_copy(&source, "out", 1);
    target.wait_for_offset("g", "in", 1);
    {
        let mut script = source.script();
        script.topic("out").write("B").is_throttled = true;
        script.topic("in").start_at(2).write("c").committed = Some(2);
    }
    eventually("the input is copied", || target.read("in").end == 3);
    target.wait_for_status(|it| it["offsets_age_ms"].as_i64() > Some(2000));
    (source, target)
}

#[test]
#[ignore = ".ci/run long"]
fn input_stays_until_its_output_has_arrived() {
    let (source, target) = with_lagging_output();
    assert_eq!(target.read("in").listing(), "0:a 1:b 2:c");
    source.script().topic("out").is_throttled = false;
    eventually("the log start follows", || target.read("in").listing() == "2:c");
    assert_eq!(target.committed("g", "in").0, 2);
}

#[test]
#[ignore = ".ci/run long"]
fn no_input_is_skipped_by_a_late_failover_that_begins_with_the_output() {
    let (source, target) = with_lagging_output();
    drop(source);
    target.wait_for_problem("out", "failed", "");
    target.ok("mirror failover m out --yes");
    thread::sleep(Duration::from_secs(2));
    target.fail_over();
    assert_eq!(target.committed("g", "in").0, 1);
    assert_eq!(target.read("in").listing(), "0:a 1:b 2:c");
}

/// The scripted source commits with leader epoch 50, and `wait_for_offset` expects -1.
#[test]
#[ignore = ".ci/run cluster"]
fn offsets_follow_a_rewind_until_the_group_commits_here() {
    let source = Scripted::start();
    let mut target = Node::start(&[]);
    source.script().topic("moved").write("a b c d e").committed = Some(4);
    source.script().topic("witness").write("a b c d e");
    target.mirror(&source);
    target.wait_for_offset("g", "moved", 4);
    source.script().topic("moved").committed = Some(1);
    target.wait_for_offset("g", "moved", 1);

    target.commit("g", "moved", 2);
    for offset in [3, 5] {
        source.script().topic("moved").committed = Some(offset);
        source.script().topic("witness").committed = Some(offset);
        target.wait_for_offset("g", "witness", offset);
        assert_eq!(target.committed("g", "moved").0, 2);
        target.restart();
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_group_with_members_here_or_outside_the_pattern_gets_no_offsets() {
    let source = Node::start(&[]);
    let target = Node::start(&["group.initial.rebalance.delay.ms=0"]);
    source.ok("topic create t");
    source.write("t", "a b c");
    target.ok("topic create local");
    let _member = Running::start(&mut target.command("consume local -g joined"));
    eventually("the group has a member", || target.ok("group list").contains("Stable"));
    for group in ["joined", "other", "witness"] {
        source.commit(group, "t", 1);
    }
    target.ok(&format!("mirror create m --from {} --groups joined,witness", source.bootstrap()));
    target.wait_for_offset("witness", "t", 1);
    source.commit("witness", "t", 2);
    target.wait_for_offset("witness", "t", 2);
    assert_eq!(["joined", "other"].map(|group| target.committed(group, "t").0), [-1; 2]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_queue_keeps_its_backlog() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    let receive = |node: &Node, limit: u32| {
        ok(&node.urls[0], &format!("POST /v1/queues/q/receive?topic=jobs&limit={limit}&wait=20"), Value::Null)
            ["records"]
            .take()
    };
    source.ok("topic create jobs");
    source.ok("group config q share.auto.offset.reset=earliest share.record.lock.duration.ms=45000");
    source.write("jobs", "a b");
    ok(&source.urls[0], "POST /v1/queues/q/ack", json!({"receipts": each(&receive(&source, 2), "receipt")}));
    source.write("jobs", "c d e");
    target.mirror(&source);
    let groups =
        vec![make!(describe_share_group_offsets::RequestGroup { group_id: "q".into(), topics: None })];
    let request = make!(describe_share_group_offsets::DescribeShareGroupOffsetsRequest { groups });
    eventually("the start offset is copied", || {
        let response = Wire::open(&target.brokers[0]).call(&request, 0);
        response.groups[0].topics.iter().flat_map(|it| &it.partitions).any(|it| it.start_offset == 2)
    });
    eventually("the settings are copied", || target.ok("group config q").contains("45000"));
    target.fail_over();
    assert_eq!(each(&receive(&target, 10), "value"), json!(["c", "d", "e"]));
}
