//! Redrive policies.

use serde_json::{Value, json};

use super::{Queue, assert_fails, bodies, ids, redrive_to, start};
use crate::support::{
    http::{each, ok},
    wait::eventually,
};

#[test]
fn messages_move_in_order_with_their_ids_and_can_be_redriven() {
    let (broker, standard) = start();
    let dead = Queue::create(&broker.http, "dead.fifo", json!({}));
    let queue = Queue::create(&broker.http, "q.fifo", redrive_to("dead.fifo", 1));
    assert_fails(
        standard.call("SetQueueAttributes", json!({"Attributes": redrive_to("dead.fifo", 1)})),
        "same type",
    );
    assert_fails(
        standard.call("SetQueueAttributes", json!({"Attributes": redrive_to("missing", 1)})),
        "does not exist",
    );
    assert_eq!(dead.ok("ListDeadLetterSourceQueues", json!({})), json!({"queueUrls": [queue.url()]}));
    let sent = queue.send("a1 a2 a3");
    for message in queue.receive().iter().rev() {
        queue.hide(message, 0).unwrap();
    }
    eventually("all have moved", || dead.counts() == [3, 0, 0]);
    let letters = dead.receive();
    assert_eq!((bodies(&letters), ids(&letters)), ("a1 a2 a3".into(), each(&sent, "MessageId")));
    assert_eq!(letters[0]["Attributes"]["DeadLetterQueueSourceArn"], queue.attributes()["QueueArn"]);
    assert_eq!(letters[0]["MessageAttributes"], Value::Null);
    dead.delete(&letters[0]).unwrap();
    for letter in &letters[1..] {
        dead.hide(letter, 0).unwrap();
    }
    ok(&broker.http, "POST /v1/queues/q.fifo/redrive", json!({}));
    assert_eq!(bodies(&queue.poll()), "a2 a3");
    eventually("they have left the dead-letter queue", || dead.counts() == [0, 0, 0]);
}

#[test]
fn a_message_that_cannot_move_stays_and_blocks_no_other() {
    let (broker, queue) = start();
    ok(&broker.http, "POST /v1/topics", json!({"name": "dead", "settings": {"max.message.bytes": "2000"}}));
    let dead = Queue::create(&broker.http, "dead", json!({}));
    queue.ok("SetQueueAttributes", json!({"Attributes": redrive_to("dead", 1)}));
    let large = "x".repeat(3000);
    queue.send(&format!("{large} small"));
    queue.receive_with(json!({"VisibilityTimeout": 0}));
    assert_eq!(bodies(&dead.poll()), "small");
    dead.ok("DeleteQueue", json!({}));
    for _ in 0..2 {
        assert_eq!(
            bodies(&queue.receive_with(json!({"VisibilityTimeout": 0, "WaitTimeSeconds": 20}))),
            large
        );
    }
}

#[test]
fn an_expired_message_gets_no_dead_letter() {
    let (broker, dead) = start();
    let queue = Queue::create(&broker.http, "source", redrive_to("q", 1));
    queue.ok("SetQueueAttributes", json!({"Attributes": {"MessageRetentionPeriod": "345600"}}));
    // With the header of SQS, the timestamp counts as the time at which the message was sent.
    ok(
        &broker.http,
        "POST /v1/topics/source/records",
        json!([{"value": "expired", "headers": {"sqs": "{}"}, "timestamp": "2001-01-01T00:00:00Z"}, {"value": "failed"}]),
    );
    assert_eq!(bodies(&queue.receive_with(json!({"VisibilityTimeout": 0}))), "failed");
    assert_eq!(bodies(&dead.poll()), "failed");
}

#[test]
fn a_policy_does_not_redirect_the_dead_letters_of_other_topics() {
    let (broker, target) = start();
    ok(&broker.http, "PUT /v1/queues/workers", json!({}));
    ok(&broker.http, "POST /v1/topics/other/records", json!([{"value": "private"}]));
    let second = json!({"QueueName": "workers", "Attributes": redrive_to("q", 1)});
    super::assert_fails(target.call("CreateQueue", second), "workers.dead");
    Queue::create(&broker.http, "workers", json!({}))
        .ok("SetQueueAttributes", json!({"Attributes": redrive_to("q", 1)}));
    let received = ok(&broker.http, "POST /v1/queues/workers/receive?topic=other&wait=20s", Value::Null);
    ok(
        &broker.http,
        "POST /v1/queues/workers/reject",
        json!({"receipts": each(&received["records"], "receipt")}),
    );
    broker.wait_for_log("records were dropped");
    assert_eq!(target.counts(), [0, 0, 0]);
}
