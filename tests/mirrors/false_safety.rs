//! Cases in which the mirror sees nothing wrong at first sight, and a cutover would still skip or repeat records.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::{acls::Secured, cutover::expect, site::Node};
use crate::support::{
    http::{each, ok},
    wait::eventually,
};

#[test]
#[ignore = ".ci/run long"]
fn a_source_that_is_up_and_cannot_be_checked_for_late_writes_fails_the_status() {
    let source = Secured::start();
    let target = Secured::start();
    source.ok("topic create t -p 1");
    target.follow(&source);
    target.wait_for_copy(&source, "t", 1);
    target.fail_over();
    target.wait_for_topic("t", |topic| topic["lag"] == 0);

    source.ok("user delete mirror --yes");
    target.wait_for_topic("t", |topic| topic["lag"].is_null());
    expect(&target, "mirror status m", 6, "cannot be checked for late writes");

    drop(source);
    target.wait_for_topic("t", |topic| topic["note"].is_null());
    target.ok("mirror status m");
}

#[test]
#[ignore = ".ci/run long"]
fn a_group_behind_the_start_position_is_not_ready_to_move() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create t -p 1");
    source.write("t", "a b c");
    source.commit("slow", "t", 1);
    target.ok(&format!("mirror create m --from {} --start end", source.bootstrap()));
    eventually("the group is at the start position", || target.committed("slow", "t").0 == 3);

    expect(&target, "mirror wait m --group slow --wait 8s", 6, "has yet to read 2 offsets");
    expect(&target, "mirror promote m --dry-run", 6, "behind_start");
    source.commit("slow", "t", 3);
    target.ok("mirror wait m --group slow");
}

#[test]
#[ignore = ".ci/run long"]
fn a_consumer_that_is_no_member_counts_as_running_while_it_commits() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create t -p 1");
    source.write("t", &["x"; 50].join(" "));
    source.commit("assigned", "t", 0);
    target.mirror(&source);
    target.wait_for_offset("assigned", "t", 0);

    let has_waited = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for offset in (1..20).take_while(|_| !has_waited.load(Ordering::Relaxed)) {
                source.commit("assigned", "t", offset);
                thread::sleep(Duration::from_secs(2));
            }
        });
        thread::sleep(Duration::from_secs(1));
        expect(&target, "mirror wait m --group assigned --wait 8s", 6, "without commits");
        has_waited.store(true, Ordering::Relaxed);
    });
    target.ok("mirror wait m --group assigned");
}

#[test]
#[ignore = ".ci/run long"]
fn a_mirror_that_may_not_see_the_groups_is_not_ready() {
    let source = Secured::start();
    let target = Secured::start();
    source.ok("topic create t -p 1");
    source.write("t", "a");
    source.commit("hidden", "t", 1);
    target.follow(&source);
    target.ok("mirror set m acls.enable=false");
    target.ok("mirror wait m");

    source.ok("acl create mirror all group:* cluster --deny --yes");
    expect(&target, "mirror wait m --wait 3s", 6, "the source lists no group");
}

#[test]
#[ignore = ".ci/run long"]
fn a_promotion_waits_for_schedules_to_pause_and_names_the_records_that_repeat() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    let call = |line: &str, body: Value| ok(&source.urls[0], line, body);
    source.ok("job schedule set reports tick @yearly");
    source.ok("queue create tasks --partitions 1");
    call(
        "POST /v1/topics/tasks/records",
        json!({"records": [{"value": "later", "headers": {"alluvium-delay": "1h"}}]}),
    );
    source.write("tasks", "a b c");
    let received = call("POST /v1/queues/tasks/receive?wait=20&limit=3", Value::Null);
    call("POST /v1/queues/tasks/ack", json!({"receipts": each(&received["records"], "receipt")}));
    target.mirror(&source);
    target.wait_for_copy(&source, "tasks", 1);
    target.wait_for_status(|status| status["groups"] == 2);

    let planned = target.run("mirror promote m --dry-run");
    let printed = planned.stdout + &planned.stderr;
    assert!(!planned.success && printed.contains("queue pause reports"), "{printed}");

    source.ok("queue pause reports");
    let promoted = target.run("mirror promote m --wait 90s");
    let warning = "queue 'tasks' delivers up to 3 finished records again";
    assert!(promoted.success && promoted.stderr.contains(warning), "{}", promoted.stderr);
}

#[test]
fn the_lag_of_a_paused_or_cut_off_mirror_is_unknown() {
    let mut source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create t -p 1");
    source.write("t", "a");
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);
    eventually("the metric has the lag", || target.metric("lag_offsets") == Some(0.0));

    target.ok("mirror pause m");
    source.write("t", "b c");
    let topic = target.status()["topics"][0].take();
    assert!(topic["lag"].is_null() && topic["lag_at_least"].is_i64(), "{topic}");
    assert!(target.ok("mirror status m -O json").contains(r#""lag":null"#));
    assert_eq!(target.metric("lag_offsets"), None);
    assert!(target.metric("lag_seconds").is_some(), "the alert needs this series");

    target.ok("mirror resume m");
    target.wait_for_copy(&source, "t", 1);
    source.broker.kill();
    target.wait_for_topic("t", |topic| topic["lag"].is_null() && topic["lag_at_least"] == 0);
    assert_eq!(target.metric("lag_offsets"), None);
    assert!(target.ok("mirror failover m --dry-run -O json").contains(r#""lag":0"#));
}
