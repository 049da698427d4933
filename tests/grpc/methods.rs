//! Each method, on one node.

use serde_json::{Value, json};

use super::{assert_fails, bytes, produce, read, start, text, values, verdict};
use crate::support::http::{each, ok};

#[test]
fn records_keep_their_parts_and_a_repeated_request_is_stored_once() {
    let (_broker, client) = start();
    let headers = json!([{"name": "h", "value": "/w=="}, {"name": "h"}, {"name": "é", "value": ""}]);
    let records = json!([{"key": "", "headers": headers, "timestamp": 0}, {"value": "", "timestamp": 7}]);
    let request = json!({"topic": "t", "records": records, "idempotency_key": "once"});
    for _ in 0..2 {
        assert_eq!(
            client.call("Topics/Produce", request.clone()),
            Ok(json!({"partitions": [0, 0], "offsets": [0, 1]}))
        );
    }
    let mut expected = records;
    for at in 0..2 {
        (expected[at]["partition"], expected[at]["offset"]) = (0.into(), at.into());
    }
    assert_eq!(read(&client, json!({"topic": "t"})).map(Value::from), Ok(expected));
    assert_fails(
        client.call("Topics/Produce", json!({"topic": "t", "records": [{}, {"partition": 1}]})),
        5,
        "records[1]",
    );
    assert_fails(read(&client, json!({"topic": "missing"})), 5, "no such topic");
    assert_fails(read(&client, json!({"topic": "t", "offset": "soon"})), 3, "soon");
}

#[test]
fn streams_produce_in_order_and_reads_follow_filter_and_resume() {
    let (broker, client) = start();
    let mut producer = client.start("Topics/ProduceStream").unwrap();
    for value in ["a b", "ab", "c"] {
        producer.send(produce("t", value));
    }
    assert_eq!([(); 3].map(|()| producer.until("offsets")), [json!([0, 1]), json!([2]), json!([3])]);
    let page = client.call("Topics/Read", json!({"topic": "t", "limit": 2, "filter": "b"})).unwrap();
    assert_eq!(values(page["records"].as_array().unwrap()), "b ab");
    let mut follower =
        client.stream("Topics/Read", json!({"topic": "t", "offset": page["next"], "follow": true})).unwrap();
    assert_eq!(text(&follower.until("records")[0]["value"]), "c");
    producer.send(produce("t", "d"));
    assert_eq!(text(&follower.until("records")[0]["value"]), "d");
    broker.terminate();
    assert_fails(follower.next(), 14, "stopping");
    producer.until("offsets");
    assert_fails(producer.next(), 14, "stopping");
}

#[test]
fn conditions_and_schemas_apply() {
    let (broker, client) = start();
    ok(
        &broker.http,
        "POST /v1/topics",
        json!({"name": "t", "settings": {"key.index.enable": "true", "schema.validation.payload": "true"}}),
    );
    ok(&broker.http, "POST /subjects/t-value/versions", json!({"schema": "\"int\""}));
    let first = |value| json!({"topic": "t", "records": [{"key": bytes("k"), "value": bytes(value), "headers": [{"name": "alluvium-expect", "value": bytes("-1")}]}]});
    assert_fails(client.call("Topics/Produce", first("text")), 3, "magic byte");
    client.call("Topics/Produce", first("\0\0\0\0\x01\x0e")).unwrap();
    assert_fails(client.call("Topics/Produce", first("\0\0\0\0\x01\x0e")), 9, "");
    let records = read(&client, json!({"topic": "t", "decode": true})).unwrap();
    assert_eq!((values(&records), &records[0]["value_schema_id"]), ("7".to_owned(), &json!(1)));
}

#[test]
fn received_records_are_settled_with_different_verdicts_at_once() {
    let (_broker, client) = start();
    client.call("Topics/Produce", produce("q", "a b c")).unwrap();
    let receive = |wait_ms| {
        client.call("Queues/Receive", json!({"queue": "q", "limit": 9, "wait_ms": wait_ms})).unwrap()["deliveries"].take()
    };
    let settle = |verdicts: Value| client.call("Queues/Settle", json!({"queue": "q", "verdicts": verdicts}));
    let held = receive(30_000);
    assert_fails(
        settle(json!([verdict(&held[0], "REJECT"), {"receipt": "x", "action": "ACK"}])),
        3,
        "verdicts[1]",
    );
    assert_eq!(
        settle(json!([verdict(&held[0], "ACK"), verdict(&held[1], "RELEASE"), verdict(&held[2], "RENEW")])),
        Ok(json!({}))
    );
    let again = receive(30_000);
    assert_eq!(
        (each(&again, "delivery_count"), text(&again[0]["record"]["value"])),
        (json!([2]), "b".to_owned())
    );
    let late = settle(json!([verdict(&held[1], "ACK"), verdict(&held[2], "ACK")])).unwrap();
    assert_eq!((each(&late["failures"], "receipt"), receive(0)), (json!([held[1]["receipt"]]), Value::Null));
}

#[test]
fn jobs_are_submitted_worked_cancelled_retried_and_listed() {
    let (_broker, client) = start();
    let job = |method: &str, id| client.call(&format!("Jobs/{method}"), json!({"queue": "q", "id": id}));
    let submit = |id| {
        client
            .call("Jobs/Submit", json!({"queue": "q", "id": id, "payload": bytes(id), "priority": 1}))
            .unwrap()
    };
    assert_eq!(
        ["one", "two", "one"].map(|id| submit(id)["created"].take()),
        [json!(true), json!(true), Value::Null]
    );
    let mut worker = client.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "q", "credit": 2}));
    let held = worker.until("deliveries");
    worker.send(
        json!({"verdicts": [{"receipt": held[0]["receipt"], "action": "ACK", "result": bytes("done")}]}),
    );
    let done = client.call("Jobs/Get", json!({"queue": "q", "id": "one", "wait_ms": 30_000})).unwrap();
    assert_eq!(
        (&done["state"], text(&done["result"]), text(&done["payload"])),
        (&json!("COMPLETED"), "done".into(), "one".into())
    );
    assert_eq!(job("Cancel", "two").unwrap()["state"], "CANCELLED");
    let failure = worker.until("failures")[0].take();
    assert_eq!((&failure["receipt"], &failure["cancelled"]), (&held[1]["receipt"], &json!(true)));
    assert_fails(job("Cancel", "one"), 9, "already completed");
    assert_fails(job("Get", "three"), 5, "three");
    assert_eq!(job("Retry", "two").unwrap()["state"], "PENDING");
    let listed = client.call("Jobs/List", json!({"queue": "q", "state": "PENDING"})).unwrap();
    assert_eq!((each(&listed["jobs"], "id"), &listed["completed"]), (json!(["two"]), &json!(1)));
}

#[test]
fn health_is_reported_until_the_broker_stops() {
    let (broker, client) = start();
    assert_fails(client.call("Health/Check", json!({"service": "other"})), 5, "other");
    let mut watch = client.stream("Health/Watch", json!({"service": "alluvium.v1.Topics"})).unwrap();
    assert_eq!(watch.until("status"), "SERVING");
    broker.terminate();
    assert_eq!(watch.until("status"), "NOT_SERVING");
}
