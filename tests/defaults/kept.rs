//! What was accepted for a consumer stays until it is consumed, or until a limit that somebody set.

use serde_json::json;

use super::{SETTINGS, assert_all, receive, request, run, start, stop, succeed, values};
use crate::{
    amqp,
    mqtt::client::{self as mqtt, Connect, QOS_1},
    sqs,
    support::{
        broker::Broker,
        http::{each, ok},
        wait::eventually,
    },
};

fn device(broker: &Broker, id: &str) -> mqtt::Client {
    mqtt::Client::with(&broker.mqtt, &Connect { id, expiry: u32::MAX, ..Connect::default() })
}

fn stored(broker: &Broker, topic: &str) -> String {
    values(&request(broker, &format!("GET /v1/topics/{topic}/records"))["records"])
}

fn reject_all(broker: &Broker, queue: &str, topic: &str) {
    let receipts = each(&receive(broker, queue, topic), "receipt");
    ok(&broker.http, &format!("POST /v1/queues/{queue}/reject"), json!({"receipts": receipts}));
}

fn redriven(broker: &Broker, queue: &str, topic: &str) -> String {
    run(broker, &format!("queue redrive {queue}"), "");
    values(&receive(broker, queue, topic))
}

#[test]
fn what_was_accepted_for_a_consumer_outlasts_the_default_retention() {
    let data = tempfile::tempdir().expect("a directory");
    let broker = start(data.path());
    succeed(&broker, "topic create plain amqp-adopted sqs-adopted http source tasks left");
    succeed(&broker, "topic create limited -c retention.ms=1d");
    succeed(&broker, "queue create named");
    succeed(&broker, "queue create strict");
    request(&broker, "POST /v1/queues/http/receive");
    request(&broker, "POST /v1/queues/workers/receive?topic=tasks");
    request(&broker, "POST /v1/queues/gone/receive?topic=left");
    succeed(&broker, "group delete gone --yes");
    for topic in [
        "plain",
        "amqp-adopted",
        "sqs-adopted",
        "http",
        "source",
        "tasks",
        "left",
        "limited",
        "named",
        "strict",
    ] {
        succeed(&broker, &format!("produce {topic} kept"));
    }
    let mut amqp = amqp::client::Client::open(&broker.amqp);
    amqp.queue("amqp-adopted", []);
    amqp.queue("limited", []);
    sqs::Queue::create(&broker.http, "sqs-adopted", json!({}));
    sqs::Queue::create(&broker.http, "sqs", json!({})).send("kept");

    reject_all(&broker, "named", "named");
    reject_all(&broker, "worker", "source");
    reject_all(&broker, "strict", "strict");
    eventually("the dead letters are written", || {
        ["named.dead", "strict.dead"].iter().all(|topic| stored(&broker, topic) == "kept")
    });
    succeed(&broker, "topic config set strict max.message.bytes=20");
    assert_eq!(redriven(&broker, "strict", "strict"), "");
    succeed(&broker, "topic config unset strict max.message.bytes");

    for (id, filter) in [("own", "own"), ("member", "$share/group/shared")] {
        let mut subscriber = device(&broker, id);
        subscriber.subscribe(filter, 1);
        subscriber.disconnect();
    }
    let mut publisher = mqtt::Client::open(&broker.mqtt, "");
    publisher.publish(QOS_1, "shared", "kept");
    publisher.publish(QOS_1, "own", "kept");
    drop((amqp, publisher));
    stop(broker);

    let broker = &Broker::days_later(data.path(), 8, &SETTINGS);
    eventually("retention has run", || {
        ["plain", "limited", "left"].iter().all(|topic| stored(broker, topic).is_empty())
    });
    let next_message = |id: &str| {
        let mut subscriber = device(broker, id);
        mqtt::Client::open(&broker.mqtt, "").publish(QOS_1, if id == "own" { id } else { "shared" }, "later");
        subscriber.payloads(1)
    };
    assert_all(
        "kept",
        [
            ("AMQP on an existing topic", amqp::client::Client::open(&broker.amqp).drain("amqp-adopted")),
            ("SQS on an existing topic", sqs::bodies(&sqs::Queue::at(&broker.http, "sqs-adopted").receive())),
            ("SQS", sqs::bodies(&sqs::Queue::at(&broker.http, "sqs").receive())),
            ("HTTP queue", values(&receive(broker, "http", "http"))),
            ("HTTP queue of another name", values(&receive(broker, "workers", "tasks"))),
            ("dead letter that a redrive has rejected", redriven(broker, "strict", "strict")),
            ("dead letter of a named queue", redriven(broker, "named", "named")),
            ("dead letter of an HTTP worker", redriven(broker, "worker", "source")),
            ("MQTT session", next_message("own")),
            ("MQTT shared subscription", next_message("member")),
        ],
    );

    eventually("what is consumed goes", || {
        ["amqp-adopted", "named.dead"].iter().all(|topic| stored(broker, topic).is_empty())
    });
}

#[test]
fn a_dead_letter_has_its_record_even_if_that_only_just_fitted_into_the_queue() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    succeed(&broker, "queue create q");
    let value = "x".repeat((1 << 20) - 100);
    ok(&broker.http, "POST /v1/topics/q/records", json!([{"value": value}]));

    reject_all(&broker, "q", "q");
    eventually("the dead letter is written", || !stored(&broker, "q.dead").is_empty());
    assert!(stored(&broker, "q.dead") == value);
}
