//! Sending, receiving and deleting.

use std::time::{Duration, Instant};

use std::{io::Write, net::TcpStream, thread};

use serde_json::json;

use super::{Queue, assert_fails, bodies, call_with, ids, start};
use crate::support::{
    http::{each, ok},
    wait::with_lifetime,
};

#[test]
fn a_message_keeps_its_id_body_and_attributes() {
    let (broker, queue) = start();
    let attributes = json!({
        "alluvium-delay": {"DataType": "Number.int", "StringValue": "900000"},
        "blob": {"DataType": "Binary", "BinaryValue": "AP8="},
        "from": {"DataType": "String", "StringValue": "Zoë"},
    });
    let sent = queue.ok("SendMessage", json!({"MessageBody": "hello", "MessageAttributes": attributes}));
    let received = queue.receive();
    assert_eq!(sent["MD5OfMessageBody"], "5d41402abc4b2a76b9719d911017c592");
    for (field, expected) in [
        ("MessageId", &sent["MessageId"]),
        ("MD5OfBody", &sent["MD5OfMessageBody"]),
        ("MessageAttributes", &attributes),
    ] {
        assert_eq!(received[0][field], *expected);
    }
    assert_eq!(received[0]["MD5OfMessageAttributes"], sent["MD5OfMessageAttributes"]);
    queue.delete(&received[0]).and_then(|_| queue.delete(&received[0])).unwrap();

    ok(
        &broker.http,
        "POST /v1/topics/q/records",
        json!([{"value": {"base64": "/w=="}, "headers": {"empty": "", "a.b": "1", "c": "2"}}]),
    );
    let other =
        queue.ok("ReceiveMessage", json!({"MessageAttributeNames": ["a.*", "empty"]}))["Messages"][0].take();
    assert_eq!(other["Body"], "/w==");
    assert_eq!(
        Vec::from_iter(other["MessageAttributes"].as_object().unwrap().keys()),
        ["a.b", "alluvium-encoding"]
    );
    assert_eq!(queue.counts(), [0, 1, 0]);
}

#[test]
fn visibility_timeouts_delays_and_late_deletes() {
    with_lifetime(2, |seconds| {
        let (_broker, queue) = start();
        queue.send("a b");
        queue.ok("SendMessage", json!({"MessageBody": "later", "DelaySeconds": 900}));
        let peeked = queue.receive_with(json!({"VisibilityTimeout": 0}));
        assert_fails(queue.hide(&peeked[0], 5), "MessageNotInflight");

        let begun = Instant::now();
        let first = queue.receive_with(json!({"VisibilityTimeout": seconds}));
        let extended = queue.hide(&first[1], 43_200);
        if begun.elapsed() >= Duration::from_secs(seconds.into()) {
            return false;
        }
        extended.unwrap();

        let second = queue.poll();
        assert_eq!((bodies(&first), bodies(&second)), ("a b".into(), "a".into()));
        assert_eq!(
            (second[0]["Attributes"]["ApproximateReceiveCount"].as_str(), queue.counts()),
            (Some("3"), [0, 2, 1])
        );
        queue.delete(&peeked[0]).and_then(|_| queue.hide(&first[1], 0)).unwrap();
        assert_eq!(queue.counts(), [1, 0, 1]);
        queue.send("c");
        assert_eq!(bodies(&queue.receive_with(json!({"MaxNumberOfMessages": 1}))), "b");
        queue.ok("PurgeQueue", json!({}));
        assert_eq!(queue.counts(), [0, 0, 0]);
        true
    });
}

#[test]
fn a_long_poll_ends_with_a_message_and_one_that_is_abandoned_takes_none() {
    let (broker, queue) = start();
    let body = json!({"QueueUrl": "q", "WaitTimeSeconds": 20}).to_string();
    let mut abandoned = TcpStream::connect(&broker.http[7..]).unwrap();
    write!(abandoned, "POST / HTTP/1.1\r\nhost: h\r\nx-amz-target: AmazonSQS.ReceiveMessage\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    assert!(queue.receive_with(json!({"WaitTimeSeconds": 1})).is_empty());
    drop(abandoned);
    let received = thread::scope(|scope| {
        let poll = scope.spawn(|| queue.poll());
        assert_eq!(queue.counts(), [0, 0, 0]);
        queue.send("a");
        poll.join().unwrap()
    });
    assert_eq!(
        (bodies(&received), received[0]["Attributes"]["ApproximateReceiveCount"].as_str()),
        ("a".into(), Some("1"))
    );
}

#[test]
fn a_fifo_queue_deduplicates_and_blocks_a_group_that_is_in_flight() {
    let (broker, _) = start();
    let queue = Queue::create(&broker.http, "q.fifo", json!({}));
    let sent = queue.send("a1 a2 a1 a3 b1");
    assert_eq!(queue.send("a2")[0]["MessageId"], sent[1]["MessageId"]);
    assert_eq!(sent[0]["SequenceNumber"], sent[2]["SequenceNumber"]);
    let run = queue.receive_with(json!({"MaxNumberOfMessages": 2}));
    assert_eq!(
        (bodies(&run), ids(&run)),
        ("a1 a2".into(), json!([sent[0]["MessageId"], sent[1]["MessageId"]]))
    );
    queue.hide(&run[0], 0).unwrap();
    assert_eq!(bodies(&queue.receive()), "b1");
    queue.hide(&run[1], 0).unwrap();
    assert_eq!(bodies(&queue.receive()), "a1 a2 a3");
    assert_fails(queue.delete(&run[0]), "has expired");
    assert_fails(queue.call("SendMessage", json!({"MessageBody": "x"})), "MissingParameter");

    queue.ok("SetQueueAttributes", json!({"Attributes": {"DeduplicationScope": "messageGroup"}}));
    for group in ["c", "d", "c"] {
        queue.ok(
            "SendMessage",
            json!({"MessageBody": group, "MessageGroupId": group, "MessageDeduplicationId": "same"}),
        );
    }
    let received = queue.receive();
    assert_eq!(
        (bodies(&received), received[1]["Attributes"]["MessageDeduplicationId"].as_str()),
        ("c d".into(), Some("same"))
    );
}

#[test]
fn invalid_input_fails_only_its_entry_or_its_request() {
    let (broker, queue) = start();
    let entry = |id: &str, body: &str| json!({"Id": id, "MessageBody": body});
    let mixed = queue
        .ok("SendMessageBatch", json!({"Entries": [entry("a", "\0"), entry("b", "ok"), entry("c", "")]}));
    assert_eq!(
        (each(&mixed["Successful"], "Id"), each(&mixed["Failed"], "Code")),
        (json!(["b"]), json!(["InvalidMessageContents", "MissingParameter"]))
    );
    let large = "x".repeat(1 << 20);
    let attribute = |name: &str, kind: &str| json!({"MessageBody": "x", "MessageAttributes": {name: {"DataType": kind, "StringValue": "x"}}});
    for (action, body, error) in [
        ("SendMessageBatch", json!({"Entries": []}), "EmptyBatchRequest"),
        ("SendMessageBatch", json!({"Entries": vec![entry("a", "x"); 2]}), "BatchEntryIdsNotDistinct"),
        ("SendMessageBatch", json!({"Entries": vec![entry("a", "x"); 11]}), "TooManyEntriesInBatchRequest"),
        (
            "SendMessageBatch",
            json!({"Entries": [entry("a", &large), entry("b", "x")]}),
            "BatchRequestTooLong",
        ),
        ("SendMessageBatch", json!({"Entries": vec![json!({}); 100_000]}), "more than 5000 values"),
        ("SendMessage", entry("a", &format!("{large}x")), "must be shorter than 1048576"),
        ("SendMessage", attribute("AWS.x", "String"), "invalid name"),
        ("SendMessage", attribute("n", "Number"), "not a number"),
        ("ReceiveMessage", json!({"WaitTimeSeconds": 21}), "WaitTimeSeconds"),
        ("ReceiveMessage", json!({"MaxNumberOfMessages": "ten"}), "InvalidParameterValue"),
        ("DeleteMessage", json!({"ReceiptHandle": format!("m.{:032}.0.0", 1)}), "ReceiptHandleIsInvalid"),
        ("AddPermission", json!({}), "UnsupportedOperation"),
        ("Dance", json!({}), "InvalidAction"),
    ] {
        assert_fails(queue.call(action, body), error);
    }
    assert_fails(call_with(&broker.http, "SendMessage", "{"), "line 1 column 1");
    queue.ok("SendMessage", json!({"MessageBody": ",\"\\x".repeat(1 << 18)}));
    let next = || bodies(&queue.receive_with(json!({"MaxNumberOfMessages": 1}))).len();
    assert_eq!([next(), next()], [2, 1 << 20]);
}
