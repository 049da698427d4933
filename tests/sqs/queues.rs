//! Queues, their attributes and tags, and their topics.

use std::thread;

use serde_json::{Value, json};

use super::{Queue, assert_fails, bodies, start};
use crate::support::http::{ok, send_json};

#[test]
fn creating_is_idempotent_and_deleting_removes_the_messages() {
    let (broker, queue) = start();
    let create = |name: &str, attributes: Value| {
        queue.call("CreateQueue", json!({"QueueName": name, "Attributes": attributes}))
    };
    create("q", json!({"VisibilityTimeout": "30", "MessageRetentionPeriod": "345600"})).unwrap();
    for (name, attributes, error) in [
        ("q", json!({"VisibilityTimeout": "5"}), "QueueNameExists"),
        ("a b", json!({}), "1 to 80 in length"),
        ("r.fifo", json!({}), "FifoQueue"),
        ("r", json!({"DelaySeconds": "901"}), "InvalidAttributeValue"),
        ("r", json!({"Colour": "red"}), "InvalidAttributeName"),
        ("r", json!({"KmsMasterKeyId": "key"}), "UnsupportedOperation"),
        ("__consumer_offsets", json!({}), "is internal"),
    ] {
        assert_fails(create(name, attributes), error);
    }
    for name in ["r1", "r2"] {
        Queue::create(&broker.http, name, json!({}));
    }
    let list = |request| queue.ok("ListQueues", request);
    let first = list(json!({"QueueNamePrefix": "r", "MaxResults": 1}));
    assert_eq!(first["QueueUrls"], json!([Queue::at(&broker.http, "r1").url()]));
    assert_eq!(
        list(json!({"MaxResults": 1, "NextToken": first["NextToken"]})),
        json!({"QueueUrls": [Queue::at(&broker.http, "r2").url()]})
    );

    queue.send("a");
    queue.ok("DeleteQueue", json!({}));
    assert_fails(queue.call("ReceiveMessage", json!({})), "QueueDoesNotExist");
    assert_eq!(send_json(&broker.http, "GET /v1/topics/q", Value::Null).0, 404);
    Queue::create(&broker.http, "q", json!({})).send("b");
    assert_eq!(bodies(&queue.receive()), "b");
}

#[test]
fn concurrent_changes_of_tags_and_attributes_all_count() {
    let (_broker, queue) = start();
    let queue = &queue;
    thread::scope(|scope| {
        for name in ["a", "b", "c", "d"] {
            scope.spawn(move || queue.ok("TagQueue", json!({"Tags": {name: "1"}})));
        }
        queue.ok("SetQueueAttributes", json!({"Attributes": {"DelaySeconds": "600"}}));
    });
    queue.ok("UntagQueue", json!({"TagKeys": ["b"]}));
    assert_eq!(queue.ok("ListQueueTags", json!({})), json!({"Tags": {"a": "1", "c": "1", "d": "1"}}));
    queue.send("delayed");
    queue.ok("SendMessage", json!({"MessageBody": "now", "DelaySeconds": 0}));
    assert_eq!((bodies(&queue.receive()), queue.counts()), ("now".into(), [0, 1, 1]));
}

#[test]
fn an_existing_topic_is_consumed_from_its_start_and_outlives_the_queue() {
    let (broker, _) = start();
    let old = json!([{"value": "old", "headers": {"sqs": "{}"}, "timestamp": "2001-01-01T00:00:00Z"}, {"value": "new"}]);
    for name in ["t", "u"] {
        ok(&broker.http, &format!("POST /v1/topics/{name}/records"), old.clone());
    }
    let queue = Queue::create(&broker.http, "t", json!({}));
    assert_eq!(bodies(&queue.receive()), "old new");
    assert_eq!(
        bodies(&Queue::create(&broker.http, "u", json!({"MessageRetentionPeriod": "60"})).receive()),
        "new"
    );
    queue.ok("DeleteQueue", json!({}));
    assert_fails(queue.call("GetQueueUrl", json!({"QueueName": "t"})), "QueueDoesNotExist");
    assert_eq!(ok(&broker.http, "GET /v1/topics/t/records", Value::Null)["records"][1]["value"], "new");
}
