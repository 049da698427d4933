//! Share groups used as HTTP job queues skip no record and report correct counts. A receipt (the token for
//! acknowledging a record) is valid only for the delivery that returned it.

use serde_json::{Value, json};

use super::{configure, run, run_ok, start};
use crate::support::{
    broker::{Broker, http_get},
    cluster::Cluster,
    http::{each, ok, send_json},
    ports::free_addresses,
    wait::{eventually, wait_for},
};

fn receive(base: &str, limit: usize) -> Value {
    ok(base, &format!("POST /v1/queues/g/receive?topic=jobs&limit={limit}&wait=20"), Value::Null)["records"]
        .take()
}

fn settle(base: &str, verb: &str, body: Value) -> (u16, Value) {
    send_json(base, &format!("POST /v1/queues/g/{verb}"), body)
}

/// The numbers of ready, in-flight, delayed and dead-lettered records.
fn counts(base: &str) -> Value {
    let group = ok(base, "GET /v1/groups/g", Value::Null);
    ["ready", "in_flight", "delayed", "dead_lettered"].map(|state| group["counts"][state].clone()).into()
}

fn with_jobs(records: Value) -> Broker {
    let broker = start(&[]);
    ok(&broker.http, "POST /v1/topics/jobs/records", json!({ "records": records }));
    broker
}

fn keep_dead_letters(at: &str) {
    run_ok(at, "topic create dead --config errors.deadletterqueue.group.enable=true", "");
    configure(at, "g", "errors.deadletterqueue.topic.name=dead");
}

#[test]
fn a_queue_has_one_start_position_on_all_nodes() {
    let (addresses, mut at) = (free_addresses(3), 0..);
    let mut settings = || {
        [
            "offsets.topic.num.partitions=1".to_owned(),
            format!("http.listen={}", addresses[at.next().expect("a node")]),
        ]
        .map(|it| format!("--set={it}"))
        .into()
    };
    let cluster = Cluster::start(&mut settings);
    let (brokers, base) = (&cluster.brokers(), &format!("http://{}", addresses[0]));
    run_ok(brokers, "topic create jobs -p 6", "");
    run_ok(
        brokers,
        "produce jobs -f%k:%v\\n",
        &(0..60).map(|job| format!("{job}:{job}\n")).collect::<String>(),
    );
    assert_eq!(settle(base, "ack", json!({"receipts": each(&receive(base, 1), "receipt")})).0, 200);
    eventually("all partitions are counted", || counts(base) == json!([59, 0, 0, 0]));
    run_ok(brokers, "topic add-partitions jobs -p 7", "");
    run_ok(brokers, "produce jobs -p 6 added", "");
    let printed = run_ok(brokers, "consume jobs --share-group g -n 60 -f%v\\n", "");
    assert!(printed.lines().count() == 60 && printed.contains("added"), "{printed}");

    run_ok(&cluster.bootstrap[1], "group config early share.auto.offset.reset=earliest", "");
    assert_eq!(run_ok(brokers, "consume jobs --share-group early -n 61 -f%v\\n", "").lines().count(), 61);
}

#[test]
fn records_are_counted_by_state_everywhere() {
    let later = json!({"value": "later", "headers": {"alluvium-delay": "1h"}});
    let broker = with_jobs(json!([{"value": "held", "timestamp": "2026-01-01T00:00Z"}]));
    let (base, at) = (&broker.http, &broker.bootstrap);
    ok(
        base,
        "POST /v1/topics/jobs/records",
        json!([{"value": "bad"}, {"value": "a"}, {"value": "b"}, later]),
    );
    keep_dead_letters(at);
    let acquired = receive(base, 2);
    assert_eq!(counts(base), json!([2, 2, 1, 0]));
    assert_eq!(
        settle(base, "reject", json!({"receipts": [acquired[1]["receipt"]], "reason": "no such user"})).0,
        200
    );
    assert_eq!(counts(base), json!([2, 1, 1, 1]));
    let dead_letters = ok(base, "GET /v1/topics/dead/records?wait=20", Value::Null);
    assert!(
        dead_letters["records"][0]["headers"].to_string().contains("rejected by its reader: no such user"),
        "{dead_letters}"
    );
    let listed = wait_for(|| {
        Some(run_ok(at, "queue list -O csv", "")).filter(|it| it.contains("g,jobs,Stable,2,1,1,1,"))
    });
    assert!(
        listed.trim().rsplit(',').next().and_then(|ms| ms.parse::<i64>().ok()) > Some(3_600_000),
        "{listed}"
    );
    assert!(run_ok(at, "queue describe g -O json", "").contains(r#""in_flight":1"#));
    assert_eq!(
        run_ok(at, "queue describe g -O csv", "").lines().next(),
        Some("topic,partition,start,unfinished")
    );
    let metrics = http_get(&broker.admin, "/metrics");
    for line in [
        r#"alluvium_queue_records{group="g",topic="jobs",state="delayed"} 1"#,
        r#"alluvium_queue_dead_lettered_total{group="g",topic="jobs"} 1"#,
    ] {
        assert!(metrics.contains(line), "{line}: {metrics}");
    }
    assert_eq!(settle(base, "release", json!({"receipts": [acquired[0]["receipt"]], "delay": "1h"})).0, 200);
    assert_eq!(counts(base), json!([2, 0, 2, 1]));
    run_ok(at, "group delete g --yes", "");
    assert_eq!(run(at, "queue describe g", "").code, Some(3));
    assert!(!http_get(&broker.admin, "/metrics").contains("alluvium_queue_records"));
}

/// Delayed records and transaction markers are not counted as ready. This holds even when they are behind a large
/// backlog, beyond the share group's read-ahead.
#[test]
fn delayed_records_and_markers_behind_a_backlog_are_not_ready() {
    let broker = with_jobs(vec![json!({"value": "x".repeat(200)}); 5000].into());
    let (base, at) = (&broker.http, &broker.bootstrap);
    receive(base, 1);
    let later = json!({"value": "later", "headers": {"alluvium-delay": "1h"}});
    ok(base, "POST /v1/topics/jobs/records", vec![later; 30].into());
    run_ok(at, "produce jobs last --tx=writer", "");
    eventually("the backlog is counted", || counts(base) == json!([5000, 1, 30, 0]));
    configure(at, "g", "share.delivery.delay.ms=3600000");
    eventually("the count is updated", || counts(base) == json!([0, 1, 5030, 0]));
}

/// The first leader loads all records in one log read, and persists which records are delayed. The delayed records lie
/// beyond the next leader's read-ahead range. That leader must still count them, using the persisted share group state.
#[test]
fn delayed_records_are_counted_after_a_leader_change() {
    let (data, http) =
        (tempfile::tempdir().expect("a directory"), format!("--set=http.listen={}", free_addresses(1)[0]));
    let start = || Broker::on(data.path(), &[&http, "--set=offsets.topic.num.partitions=1"]);
    let mut broker = start();
    let later = json!({"value": "", "headers": {"alluvium-delay": "1h"}});
    ok(
        &broker.http,
        "POST /v1/topics/jobs/records",
        [vec![json!({"value": ""}); 6000], vec![later; 500]].concat().into(),
    );
    assert_eq!(
        settle(&broker.http, "ack", json!({"receipts": each(&receive(&broker.http, 1), "receipt")})).0,
        200
    );
    broker.kill();
    let broker = start();
    receive(&broker.http, 1);
    eventually("all are counted", || counts(&broker.http) == json!([5998, 1, 500, 0]));
}

#[test]
fn a_receipt_whose_lock_has_ended_fails_alone() {
    let broker = with_jobs(json!([{"value": "rejected"}, {"value": "accepted"}]));
    let base = &broker.http;
    let receipts = each(&receive(base, 2), "receipt");
    assert_eq!(settle(base, "reject", json!({"receipts": [receipts[0]]})).0, 200);
    for verb in ["renew", "ack", "ack"] {
        let (status, response) = settle(base, verb, json!({"receipts": receipts}));
        assert_eq!((status, &response["failed"]), (409, &json!([receipts[0]])), "{verb}");
    }
    let again = ["ack", "renew", "release", "reject"]
        .map(|verb| settle(base, verb, json!({"receipts": [receipts[1]]})).0);
    assert_eq!(again, [200, 409, 409, 409]);
    eventually("one is a dead letter", || counts(base) == json!([0, 0, 0, 1]));
    assert_eq!(settle(base, "ack", json!({"receipts": receipts, "delay": 5})).0, 400);
    assert!(http_get(&broker.admin, "/metrics").contains("alluvium_queue_dropped_total 0"));
}

#[test]
fn the_acknowledgement_of_a_slow_job_can_be_repeated() {
    let broker = with_jobs(json!(vec![json!({"value": ""}); 10_100]));
    let base = &broker.http;
    run_ok(&broker.bootstrap, "group config g share.record.lock.duration.ms=60000", "");
    let (slow, mut left) = (json!({"receipts": each(&receive(base, 1), "receipt")}), 10_099);
    while left > 0 {
        let receipts = each(&receive(base, 1000), "receipt");
        left -= receipts.as_array().map(Vec::len).filter(|count| *count > 0).expect("records");
        assert_eq!(settle(base, "ack", json!({"receipts": receipts})).0, 200);
    }
    assert_eq!([slow.clone(), slow].map(|body| settle(base, "ack", body).0), [200, 200]);
}

#[test]
fn a_redrive_sends_a_selection_once() {
    let broker = with_jobs(["a", "b", "c", "d"].map(|it| json!({"value": format!("job-{it}")})).into());
    let (base, at) = (&broker.http, &broker.bootstrap);
    keep_dead_letters(at);
    settle(base, "reject", json!({"receipts": each(&receive(base, 4), "receipt")}));
    eventually("four dead letters are written", || {
        ok(base, "GET /v1/topics/dead/records?offset=start", Value::Null)["records"][3].is_object()
    });
    let sent = |body| settle(base, "redrive", body).1["sent"].clone();
    assert_eq!(
        [json!({"letters": ["0:2"]}), json!({"letters": ["0:2"]}), json!({"letters": []})].map(sent),
        [1, 0, 0]
    );
    assert!(run_ok(at, "queue redrive g --filter job-b -O csv", "").contains("dead,1,"));
    assert_eq!(run(at, "queue redrive g --letters 2", "").code, Some(2));
    assert_eq!(run(at, "queue redrive g --letters 0:99", "").code, Some(2));
    assert_eq!(settle(base, "redrive", json!({"letters": ["7:0"]})).0, 400);
    assert_eq!(sent(Value::Null), 2);
    let again = ok(base, "GET /v1/topics/jobs/records?offset=4", Value::Null);
    assert_eq!(each(&again["records"], "value"), json!(["job-c", "job-b", "job-a", "job-d"]));
}

#[test]
fn a_new_isolation_level_applies_to_released_and_waiting_records() {
    let broker = with_jobs(json!([{"value": "plain"}]));
    let (base, at) = (&broker.http, &broker.bootstrap);
    // The last input line is malformed, so the transaction aborts.
    let aborted =
        run(at, "produce jobs --jsonl --tx=t", "{\"value\":\"aborted\"}\n{\"value\":\"aborted\"}\nwrong");
    assert!(aborted.stderr.contains("was aborted"), "{}", aborted.stderr);
    run_ok(at, "produce jobs last", "");
    configure(at, "g", "share.isolation.level=read_uncommitted");
    let acquired = receive(base, 2);
    assert_eq!(each(&acquired, "value"), json!(["plain", "aborted"]));
    configure(at, "g", "share.isolation.level=read_committed");
    assert_eq!(settle(base, "release", json!({"receipts": each(&acquired, "receipt")})).0, 200);
    eventually("two records are left", || counts(base) == json!([2, 0, 0, 0]));
    assert_eq!(each(&receive(base, 9), "value"), json!(["plain", "last"]));
}
