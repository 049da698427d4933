//! Extensions to share groups: dead-letter topics, delays and priorities.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{run, run_ok, start};
use crate::support::{
    broker::{Broker, http_get, program},
    http::{each, ok, send_json},
    toolchain::run_checked,
    wait::wait_for,
};

fn receive(broker: &Broker, group: &str, wait: u32) -> Value {
    ok(&broker.http, &format!("POST /v1/queues/{group}/receive?topic=jobs&limit=99&wait={wait}"), Value::Null)
        ["records"]
        .take()
}

/// Receives records over HTTP and acknowledges them at the endpoint named by `verb`, such as `ack` or `reject`. Returns
/// their values.
fn handle(broker: &Broker, group: &str, wait: u32, verb: &str) -> Value {
    let records = receive(broker, group, wait);
    ok(
        &broker.http,
        &format!("POST /v1/queues/{group}/{verb}"),
        json!({"receipts": each(&records, "receipt")}),
    );
    each(&records, "value")
}

fn send(broker: &Broker, records: Value) {
    ok(&broker.http, "POST /v1/topics/jobs/records", json!({"records": records}));
}

/// Dead-letter records carry their origin and failure reason. A redrive sends them back to the source topic. Each
/// record is then delivered once, and only to the group that dead-lettered it.
#[test]
fn dead_letters_are_stored_and_redriven() {
    let broker = start(&[]);
    let at = &broker.bootstrap;
    send(
        &broker,
        json!([{"key": "k", "value": "rejected", "headers": {"own": "1"}}, {"value": "released"}, {"value": "fine"}]),
    );
    assert!(
        run(at, "group config a errors.deadletterqueue.topic.name=jobs", "")
            .stderr
            .contains("errors.deadletterqueue.group.enable=true")
    );
    run_ok(at, "topic create dead --config errors.deadletterqueue.group.enable=true", "");
    run_ok(
        at,
        "group config a errors.deadletterqueue.topic.name=dead share.delivery.count.limit=2 share.auto.offset.reset=earliest",
        "",
    );
    let consumed = ["--reject -n 1", "--release -n 1", "--release -n 1", "--ack -e"]
        .map(|how| run_ok(at, &format!("consume jobs --share-group a -f %v {how}"), ""));
    assert_eq!(consumed, ["rejected", "released", "released", "fine"]);
    let origin = "topic=jobs,partition=0,offset";
    assert_eq!(
        run_ok(at, "consume dead -n 2 -f %k:%v:%h{%k=%v,}\\n", "")
            .replace("__dlq.errors.", "")
            .lines()
            .collect::<Vec<_>>(),
        [
            format!("k:rejected:own=1,{origin}=0,group=a,delivery.count=1,message=rejected by its reader,"),
            format!(
                ":released:{origin}=1,group=a,delivery.count=2,message=delivery limit reached: released by its reader,"
            ),
        ]
    );
    for row in ["dead,2,0", "dead,0,0"] {
        assert!(run_ok(at, "queue redrive a -O csv", "").contains(row));
    }
    assert_eq!(handle(&broker, "b", 9, "ack"), json!(["rejected", "released", "fine"]));

    // While the dead-letter topic is missing, rejected records stay in the queue.
    run_ok(at, "topic delete dead --yes", "");
    assert_eq!(handle(&broker, "a", 9, "reject"), json!(["rejected", "released"]));
    broker.wait_for_log("failed to write dead-letter records");
    run_ok(at, "topic create dead --config errors.deadletterqueue.group.enable=true", "");
    wait_for(|| (ok(&broker.http, "POST /v1/queues/a/redrive", Value::Null)["sent"] == 2).then_some(()));
    assert_eq!(each(&receive(&broker, "a", 9), "delivery_count"), json!([1, 1]));
}

#[test]
fn the_commands_of_the_manual_work() {
    let broker = start(&[]);
    let script = include_str!("../../deploy/manual/guides/queues.md").split("```").nth(1).expect("commands");
    let script = script.strip_prefix("sh").expect("a shell example");
    let script = format!("alluvium() {{ \"$0\" \"$@\" --brokers {}; }}{script}", broker.bootstrap);
    let printed = run_checked(Command::new("sh").args(["-ec", &script]).arg(program()), "").stdout;
    assert_eq!(printed.matches("resize cat.png").count(), 3, "{printed}");
}

#[test]
fn a_failed_redrive_does_not_block_other_records() {
    let broker = start(&[]);
    let (at, agrees) = (&broker.bootstrap, "--config errors.deadletterqueue.group.enable=true");
    run_ok(at, &format!("topic create keyed --config cleanup.policy=compact {agrees}"), "");
    assert!(
        run(at, "group config a errors.deadletterqueue.topic.name=keyed", "")
            .stderr
            .contains("not compacted")
    );
    run_ok(at, &format!("topic create dead {agrees}"), "");
    send(&broker, json!([{"value": "x".repeat(9000)}, {"value": "small"}]));
    for group in ["a", "b"] {
        run_ok(at, &format!("group config {group} errors.deadletterqueue.topic.name=dead"), "");
        handle(&broker, group, 9, "reject");
    }
    run_ok(at, "consume dead -n 4", "");
    ok(&broker.http, "PATCH /v1/topics/jobs/settings", json!({"max.message.bytes": 1000}));
    let ran = run(at, "queue redrive a -O csv", "");
    assert!(!ran.success && ran.stdout.contains("dead,1,0,1"), "{}{}", ran.stdout, ran.stderr);
    assert_eq!(
        ok(&broker.http, "POST /v1/queues/b/redrive", Value::Null),
        json!({"sent": 1, "omitted": 0, "refused": 1})
    );
}

/// Dead-letter records cannot be sent back (redriven) to a compacted topic, where an old record would overwrite newer
/// values of its key.
#[test]
fn no_redrive_to_a_compacted_topic() {
    let broker = start(&[]);
    let at = &broker.bootstrap;
    run_ok(at, "topic create jobs --config cleanup.policy=compact", "");
    run_ok(at, "topic create dead --config errors.deadletterqueue.group.enable=true", "");
    send(&broker, json!([{"key": "k", "value": "old"}]));
    for group in ["a", "b"] {
        run_ok(at, &format!("group config {group} errors.deadletterqueue.topic.name=dead"), "");
        handle(&broker, group, 9, "reject");
    }
    run_ok(at, "consume dead -n 2", "");
    assert!(run(at, "queue redrive a -O csv", "").stdout.contains("dead,0,0,1"));
    assert_eq!(ok(&broker.http, "POST /v1/queues/b/redrive", Value::Null)["refused"], 1);
}

#[test]
fn a_longer_delay_applies_immediately_and_deleted_records_are_counted() {
    let broker = start(&[]);
    send(&broker, Value::from_iter((0..3000).map(|value| json!({"value": value}))));
    assert_eq!(handle(&broker, "g", 9, "ack").as_array().map(Vec::len), Some(99));
    run_ok(&broker.bootstrap, "group config g share.delivery.delay.ms=3600000", "");
    assert_eq!(receive(&broker, "g", 0), json!([]));
    run_ok(&broker.bootstrap, "topic trim jobs --before 1000 --yes", "");
    broker.wait_for_log("deleted before their queue had finished processing them");
    assert!(http_get(&broker.admin, "/metrics").contains("alluvium_queue_expired_total 901"));
}

#[test]
fn a_late_receipt_creates_no_queue() {
    let broker = start(&[]);
    send(&broker, json!([{"value": "job"}]));
    let receipts = json!({"receipts": each(&receive(&broker, "a", 9), "receipt")});
    ok(&broker.http, "DELETE /v1/groups/a", Value::Null);
    assert_eq!(send_json(&broker.http, "POST /v1/queues/a/ack", receipts).0, 409);
    assert_eq!(handle(&broker, "a", 9, "ack"), json!(["job"]));
}

#[test]
fn delays_and_pauses_survive_a_power_cut() {
    let data = tempfile::tempdir().expect("a data directory");
    let start = || {
        Broker::on(
            data.path(),
            &[
                "--simulate-power-cuts",
                "seed=1",
                "--set=offsets.topic.num.partitions=1",
                "--set=wal.file.bytes=4194304",
            ],
        )
    };
    let (mut broker, begun) = (start(), Instant::now());
    ok(&broker.http, "PATCH /v1/groups/a/settings", json!({"share.retry.backoff.ms": 3000}));
    send(
        &broker,
        json!([{"value": "never", "headers": {"alluvium-deliver-at": "2200-01-01T00:00Z"}}, {"value": "done"}]),
    );
    assert_eq!(handle(&broker, "a", 9, "ack"), json!(["done"]));
    send(&broker, json!([{"value": "again"}]));
    assert_eq!(handle(&broker, "a", 9, "release"), json!(["again"]));
    send(&broker, json!([{"value": "later", "headers": {"alluvium-delay": "3s"}}]));
    broker.kill();
    let (broker, mut seen) = (start(), Vec::new());
    while seen.len() < 2 {
        let records = receive(&broker, "a", 20);
        assert!(begun.elapsed() >= Duration::from_secs(3) && records != json!([]));
        seen.extend(
            records.as_array().expect("records").iter().map(|it| json!([it["value"], it["delivery_count"]])),
        );
    }
    assert_eq!(json!(seen), json!([["again", 2], ["later", 1]]));
}

#[test]
fn settings_delay_and_headers_go_first() {
    let broker = start(&[]);
    ok(
        &broker.http,
        "POST /v1/topics",
        json!({"name": "jobs", "settings": {"delivery.delay.ms": 3_600_000}}),
    );
    assert!(run_ok(&broker.bootstrap, "cluster features -O csv", "").contains("share.version,1"));
    send(
        &broker,
        json!([{"value": "low"}, {"value": "now", "headers": {"alluvium-delay": "0"}}, {"value": "high", "headers": {"alluvium-priority": "9"}}]),
    );
    assert_eq!(handle(&broker, "a", 9, "ack"), json!(["now"]));
    ok(&broker.http, "PATCH /v1/groups/a/settings", json!({"share.delivery.delay.ms": 0}));
    assert_eq!(handle(&broker, "a", 9, "ack"), json!(["high"]));
    let receipts = json!({"receipts": each(&receive(&broker, "a", 9), "receipt")});
    let settled = ["renew", "release", "ack", "eat"]
        .map(|verb| send_json(&broker.http, &format!("POST /v1/queues/a/{verb}"), receipts.clone()).0);
    assert_eq!(settled, [200, 200, 409, 400]);
    assert_eq!(handle(&broker, "a", 9, "ack"), json!(["low"]));
    assert_eq!(
        ok(&broker.http, "POST /v1/groups/a/seek", json!({"topic": "jobs", "by": -1}))["partitions"][0]["lag"],
        1
    );
    assert_eq!(handle(&broker, "a", 0, "ack"), json!(["high"]));
    // A recreated topic starts with fresh queue state.
    ok(&broker.http, "DELETE /v1/topics/jobs", Value::Null);
    send(&broker, json!([{"value": "new"}]));
    assert_eq!(handle(&broker, "a", 9, "ack"), json!(["new"]));
}
