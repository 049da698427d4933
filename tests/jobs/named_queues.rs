//! Queues for long work: locks that outlive the leader, retention that waits, time to live, purging, limits and order.

use std::thread;

use serde_json::{Value, json};

use super::{append, assert_rejected, get, receive, run, run_ok, settle, start, start_on, take};
use crate::support::{
    broker::http_get,
    http::{each, ok, send_json},
    wait::{eventually, wait_for},
};

fn values(records: &[Value]) -> Value {
    each(&records.into(), "value")
}

fn create(base: &str, settings: Value) -> (u16, Value) {
    send_json(base, "PUT /v1/queues/q", settings)
}

#[test]
fn a_queue_is_created_whole_or_not_at_all() {
    let broker = start();
    let (base, at) = (&broker.http, &broker.bootstrap);
    assert_rejected(create(base, json!({"lock": "13h"})), 400, "share.record.lock.duration.ms");
    assert_rejected(create(base, json!({"order": "time"})), 400, "share.order");
    assert_rejected(create(base, json!({"ttl": "soon"})), 400, "the ttl 'soon'");
    assert_rejected(create(base, json!({"partitions": 0})), 400, "0 partitions");
    assert_eq!(get(base, "topics")["topics"], json!([]));
    let created = run_ok(at, "queue create q --attempts 2 --lock 12h -O csv", "");
    assert_eq!(created, "name,jobs,partitions,dead_letters\nq,false,1,q.dead\n");
    assert_eq!(create(base, json!({"attempts": 1})).0, 200);
    assert_rejected(create(base, json!({"jobs": true})), 409, "only a new topic can hold jobs");
    assert!(!run(at, "group config other share.record.lock.duration.ms=43200000", "").success);
    append(base, "q", json!([{"value": "a"}]));
    assert!(!run(at, "consume q --group q -o start -n 1", "").success, "the group's ID is reserved");
    run_ok(at, "queue create bare --no-dead-letters", "");
    assert!(run_ok(at, "queue create bare --attempts 2 -O csv", "").ends_with("bare,false,1,\n"));
    let record = take(base, "");
    assert_eq!(record["lock_ms"], 12 * 3_600_000);
    assert_eq!(settle(base, "release", &record, json!({})).0, 200);
    assert_eq!(get(base, "topics/q.dead/records?wait=60")["records"][0]["value"], "a");
}

#[test]
fn locks_outlive_a_restart() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = start_on(data.path());
    create(&broker.http, json!({"lock": "10m"}));
    append(&broker.http, "q", json!([{"value": "a"}, {"value": "b"}, {"value": "c"}, {"value": "d"}]));
    let [first, second, third] = ["", "lock=1h", "lock=1h"].map(|query| take(&broker.http, query));
    assert_eq!(settle(&broker.http, "renew", &third, json!({"lock": 1})).0, 200);
    assert_rejected(settle(&broker.http, "renew", &first, json!({"lock": "13h"})), 400, "1 s to 12 h");
    broker.kill();
    let broker = start_on(data.path());
    let base = &broker.http;
    // The acknowledgement comes first, so it must load the queue.
    eventually("the receipt is honoured", || settle(base, "ack", &first, json!({})).0 == 200);
    let mut delivered =
        [take(base, ""), take(base, "")].map(|it| (it["value"].to_string(), it["delivery_count"].as_i64()));
    delivered.sort();
    assert_eq!(delivered, [("\"c\"".to_owned(), Some(2)), ("\"d\"".to_owned(), Some(1))]);
    assert_eq!(receive(base, "limit=9"), [(); 0].map(|()| Value::Null));
    assert_eq!(settle(base, "ack", &second, json!({})).0, 200);
}

#[test]
fn a_short_lock_of_a_named_queue_is_stored_before_the_delivery() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = start_on(data.path());
    create(&broker.http, json!({"lock": "1m"}));
    append(&broker.http, "q", json!([{"value": "a"}, {"value": "b"}]));
    settle(&broker.http, "ack", &take(&broker.http, ""), json!({}));
    let held = take(&broker.http, "");
    broker.kill();
    let broker = start_on(data.path());
    assert_eq!(settle(&broker.http, "ack", &held, json!({})).0, 200);
}

#[test]
fn a_redrive_that_finds_a_partition_full_does_not_repeat_the_others() {
    let broker = start();
    let base = &broker.http;
    let fill = |partition: i32| append(base, "q", json!([{"partition": partition, "value": partition}]));
    create(base, json!({"partitions": 2, "max_records": 1}));
    for partition in 0..2 {
        eventually("the queue is loaded", || fill(partition).0 == 200);
        settle(base, "reject", &take(base, ""), json!({}));
    }
    eventually("both are dead-lettered", || get(base, "topics/q.dead/records")["records"][1].is_object());
    eventually("the second partition has room", || fill(1).0 == 200);
    let redrive = || send_json(base, "POST /v1/queues/q/redrive", Value::Null);
    assert_rejected(redrive(), 429, "is full");
    let taken = [take(base, ""), take(base, "")];
    for record in taken.iter() {
        settle(base, "ack", record, json!({}));
    }
    assert_eq!((redrive().1["sent"].take(), take(base, "")["value"].take()), (json!(1), json!("1")));
}

#[test]
fn retention_waits_for_share_groups_and_consumer_groups() {
    let broker = start();
    let (base, at) = (&broker.http, &broker.bootstrap);
    let small = "-c retention.ms=1 -c segment.bytes=1048576";
    run_ok(at, &format!("topic create q {small}"), "");
    run_ok(at, "topic config set q retention.wait.for.groups=q,audit", "");
    run_ok(at, &format!("topic create control {small}"), "");
    let start_of =
        |topic: &str| get(base, &format!("topics/{topic}/records?limit=1"))["records"][0]["offset"].as_i64();
    let retention_runs = || {
        append(base, "control", json!([{"value": "x"}]));
        eventually("retention runs", || start_of("control").is_none());
    };
    for _ in 0..3 {
        append(base, "q", json!([{"value": "x".repeat(700_000)}]));
    }
    let records = [(); 3].map(|()| take(base, ""));
    for at in [0, 2] {
        assert_eq!(settle(base, "ack", &records[at], json!({})).0, 200);
    }
    for _ in 0..2 {
        retention_runs();
    }
    assert_eq!(start_of("q"), Some(0), "the group audit has no offsets");
    assert!(
        http_get(&broker.admin, "/metrics").contains("alluvium_topic_unfinished_bytes{topic=\"q\"} 2100")
    );
    run_ok(at, "consume q -g audit -o start -e", "");
    eventually("the finished record is deleted", || start_of("q") != Some(0));
    retention_runs();
    assert_eq!(start_of("q"), Some(1));
    settle(base, "ack", &records[1], json!({}));
    eventually("all records are deleted", || start_of("q").is_none());
}

#[test]
fn records_expire_without_a_consumer() {
    let broker = start();
    let base = &broker.http;
    create(base, json!({"ttl": "100ms"}));
    assert_rejected(
        append(base, "q", json!([{"value": "", "headers": {"alluvium-ttl": "0"}}])),
        400,
        "alluvium-ttl",
    );
    append(base, "q", json!([{"value": "short"}, {"value": "long", "headers": {"alluvium-ttl": "1h"}}]));
    let dead = get(base, "topics/q.dead/records?wait=60");
    assert!(dead["records"][0]["value"] == "short" && dead.to_string().contains("time to live"), "{dead}");
    assert_eq!(values(&receive(base, "limit=9")), json!(["long"]));
}

#[test]
fn a_full_queue_rejects_appends_until_it_is_purged() {
    let broker = start();
    let (base, at) = (&broker.http, &broker.bootstrap);
    create(base, json!({"max_records": 3}));
    assert_eq!(
        append(
            base,
            "q",
            json!([{"value": "a"}, {"value": "b"}, {"value": "c", "headers": {"alluvium-delay": "1h"}}])
        )
        .0,
        200
    );
    assert_rejected(append(base, "q", json!([{"value": "d"}])), 429, "share.max.records=3");
    let held = take(base, "");
    assert_eq!(run(at, "queue purge q", "").code, Some(2), "it needs a confirmation");
    assert_eq!(run_ok(at, "queue purge q --yes -O csv", ""), "queue,purged,result\nq,2,purged\n");
    assert_eq!(append(base, "q", json!([{"value": "e"}])).0, 200);
    assert_eq!(values(&receive(base, "limit=9&wait=20")), json!(["e"]));
    assert_eq!(settle(base, "ack", &held, json!({})).0, 200);
}

#[test]
fn a_purge_that_is_repeated_or_delayed_spares_newer_records() {
    for jobs in [false, true] {
        let broker = start();
        let base = &broker.http;
        let purge =
            |cursor: &str| send_json(base, &format!("POST /v1/queues/q/purge?cursor={cursor}"), Value::Null);
        create(base, json!({"jobs": jobs}));
        append(base, "q", json!([{"value": "a"}, {"value": "b"}]));
        let begun = purge("start").1;
        append(base, "q", json!([{"value": "newer"}]));
        let next = begun["next"].as_str().expect("a cursor");
        assert_eq!(
            [purge(next).1, purge(next).1],
            [2, 0].map(|count| json!({"purged": count, "next": null}))
        );
        assert_rejected(purge("0:1"), 400, "cursor=0:1");
        assert_eq!(purge("7:0-1").0, 404);
        assert_eq!(values(&receive(base, "limit=9&wait=20")), json!(["newer"]));
    }
}

#[test]
fn a_key_is_delivered_one_record_at_a_time() {
    let broker = start();
    let base = &broker.http;
    create(base, json!({"order": "key"}));
    append(base, "q", ["a1", "a2", "b1", "a3", "b2"].map(|it| json!({"key": it[..1], "value": it})).into());
    let heads = receive(base, "limit=9&wait=20");
    assert_eq!(values(&heads), json!(["a1", "b1"]));
    settle(base, "release", &heads[0], json!({}));
    let again = receive(base, "limit=9&wait=20");
    assert_eq!(values(&again), json!(["a1"]));
    settle(base, "ack", &again[0], json!({}));
    settle(base, "reject", &heads[1], json!({}));
    let mut next = Vec::new();
    wait_for(|| {
        next.extend(receive(base, "limit=9&wait=5"));
        (next.len() >= 2).then_some(())
    });
    assert_eq!(values(&next), json!(["a2", "b2"]));
}

#[test]
fn each_waiting_consumer_gets_a_record_within_its_one_request() {
    let broker = start();
    let base = &broker.http;
    ok(base, "PUT /v1/queues/q", json!({"partitions": 2}));
    let mut offsets: Vec<_> = thread::scope(|scope| {
        let waiting = [(); 8].map(|()| scope.spawn(|| receive(base, "wait=60")));
        for at in 0..8 {
            append(base, "q", json!([{"value": at.to_string(), "partition": at % 2}]));
        }
        waiting
            .into_iter()
            .flat_map(|it| it.join().expect("a response"))
            .map(|it| it["value"].to_string())
            .collect()
    });
    offsets.sort();
    assert_eq!(offsets, Vec::from_iter((0..8).map(|it| format!("\"{it}\""))));
}

#[test]
fn an_urgent_job_overtakes_a_backlog() {
    let broker = start();
    run_ok(&broker.bootstrap, "queue create q --jobs", "");
    for batch in 0..8 {
        let jobs = (0..1000).map(|it| json!({"key": format!("{batch}-{it}"), "value": "x".repeat(200)}));
        assert_eq!(append(&broker.http, "q", jobs.collect()).0, 200);
    }
    super::submit(&broker.http, "id=urgent&priority=1", "now");
    assert_eq!(super::get(&broker.http, "groups/q")["counts"]["ready"], 8001);
    assert_eq!([(); 2].map(|()| take(&broker.http, "")["job"].take()), ["urgent", "0-0"]);
}
