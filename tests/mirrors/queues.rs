//! A queue keeps its backlog when its topic stops being mirrored.

use serde_json::{Value, json};

use super::site::{Node, Site};
use crate::support::{
    http::{each, ok},
    wait::eventually,
};

const QUICK_RETENTION: &str = "log.retention.check.interval.ms=100";
/// With these settings, retention deletes all records that nothing keeps.
const EXPIRING: &str = "-p 1 -c retention.ms=1";
const AWAITED: &str = "retention.wait.for.groups";

fn setting(site: &Site, topic: &str, name: &str) -> Value {
    let rows = site.ok(&format!("topic config get {topic} -O jsonl"));
    let mut rows = rows.lines().map(|row| serde_json::from_str::<Value>(row).expect("JSON"));
    rows.find(|row| row["name"] == name).map_or(Value::Null, |mut row| row["value"].take())
}

/// Waits until retention has checked all topics at least once.
fn wait_for_retention(site: &Site) {
    site.ok(&format!("topic create witness {EXPIRING}"));
    for end in 1..=2 {
        site.write("witness", "a");
        eventually("retention has run", || site.read("witness").start == end);
    }
}

#[test]
fn a_failover_keeps_the_records_that_groups_have_not_finished() {
    let mut source = Node::start(&[]);
    let target = Node::start(&[QUICK_RETENTION]);
    for topic in ["copied", "excluded"] {
        source.ok(&format!("topic create {topic} {EXPIRING} -c {AWAITED}={topic}"));
        source.write(topic, "a b");
    }
    source.ok("queue create reports --jobs --partitions 1");
    source.ok("topic create ledger -p 1 -c deletion.protection=true");

    target.ok(&format!("mirror create m --from {} --set groups.exclude=excluded", source.bootstrap()));
    for topic in ["copied", "excluded", "reports", "ledger"] {
        target.wait_for_copy(&source, topic, 1);
    }
    // Either setting would keep the copy from following the source's log start.
    assert_eq!(setting(&target, "excluded", AWAITED), Value::Null);
    assert_eq!(setting(&target, "ledger", "deletion.protection"), Value::Null);

    source.broker.kill();
    target.fail_over();
    wait_for_retention(&target);
    for topic in ["copied", "excluded"] {
        assert_eq!(target.read(topic).listing(), "0:a 1:b", "{topic}");
    }
    assert_eq!(setting(&target, "reports", AWAITED), "reports");
    assert!(!target.run("topic delete ledger --yes").success);
}

#[test]
#[ignore = ".ci/run long"]
fn awaited_groups_follow_the_source_and_those_listed_here_stay() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok(&format!("topic create t -p 1 -c {AWAITED}=first"));
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);
    assert_eq!(setting(&target, "t", AWAITED), "first");

    target.ok(&format!("topic config set t {AWAITED}=first,local"));
    source.ok(&format!("topic config set t {AWAITED}=second"));
    eventually("the source's change is merged", || setting(&target, "t", AWAITED) == "local,second");
}

#[test]
#[ignore = ".ci/run long"]
fn a_queue_without_its_dead_letter_topic_drops_nothing() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("queue create tasks --partitions 1 --attempts 1");
    source.ok("group config tasks share.record.ttl.ms=3600000 share.record.lock.duration.ms=600000");
    source.write("tasks", "a");
    target.ok(&format!("mirror create m --from {} --exclude-topics tasks.dead", source.bootstrap()));
    target.wait_for_copy(&source, "tasks", 1);
    target.wait_for_definition_problem("'tasks.dead' is not mirrored");

    let policy = |name: &str| {
        let rows = target.ok("group config tasks -O jsonl");
        let mut rows = rows.lines().map(|row| serde_json::from_str::<Value>(row).expect("JSON"));
        rows.find(|row| row["setting"] == name).map_or(Value::Null, |mut row| row["value"].take())
    };
    eventually("the settings are copied", || policy("share.delivery.count.limit") == "32767");
    assert_eq!(policy("share.record.lock.duration.ms"), "600000");
    assert_eq!(policy("share.record.ttl.ms"), "0");

    target.fail_over();
    for _ in 0..7 {
        let received = ok(&target.urls[0], "POST /v1/queues/tasks/receive?wait=20", Value::Null);
        assert_eq!(each(&received["records"], "value"), json!(["a"]));
        let receipts = each(&received["records"], "receipt");
        ok(&target.urls[0], "POST /v1/queues/tasks/release", json!({"receipts": receipts}));
    }

    target.ok("queue create tasks");
    assert_eq!(policy("share.delivery.count.limit"), "5");
}

#[test]
#[ignore = ".ci/run long"]
fn a_mirror_neither_copies_nor_ends_the_pause_of_a_queue() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("queue create tasks --lock 10m");
    source.ok("queue pause tasks");
    source.write("tasks", "a");
    target.mirror(&source);
    target.wait_for_copy(&source, "tasks", 1);

    let settings = || target.ok("group config tasks -O csv");
    eventually("the settings are copied", || settings().contains("share.record.lock.duration.ms,600000"));
    assert!(settings().contains("\npaused,,"), "{}", settings());

    eventually("the queue is copied", || target.run("queue pause tasks").success);
    target.fail_over();
    let receive = |wait: u32| {
        let received =
            ok(&target.urls[0], &format!("POST /v1/queues/tasks/receive?wait={wait}"), Value::Null);
        each(&received["records"], "value")
    };
    assert_eq!(receive(1), json!([]));
    target.ok("queue resume tasks");
    assert_eq!(receive(20), json!(["a"]));
}
