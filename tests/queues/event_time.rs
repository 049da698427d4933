//! A record's time to live counts from its append, whatever its timestamp is.

use serde_json::{Value, json};

use crate::{
    amqp, sqs,
    support::{
        broker::{Broker, client_command},
        http::ok,
        peer::{self, Connection},
        wait::eventually,
    },
};

const SETTINGS: [&str; 3] = [
    "--set=offsets.topic.num.partitions=1",
    "--set=http.listen=127.0.0.1:0",
    "--set=amqp.listen=127.0.0.1:0",
];
const HOUR_MS: i64 = 3_600_000;

fn produce_old_event(broker: &Broker, topic: &str, value: &str) {
    let batch = peer::batch_at(&[value.to_owned()], peer::now_ms() - 5 * 24 * HOUR_MS);
    let mut connection = Connection::open(&broker.bootstrap).expect("a connection");
    eventually("the record is stored", || {
        let (code, _) = peer::produce(&mut connection, topic, 0, batch.clone()).expect("a response");
        code == 0
    });
}

fn assert_each_queue_delivers(broker: &Broker, value: &str) {
    assert_eq!(amqp::client::Client::open(&broker.amqp).drain("amqp"), value);

    let queue = sqs::Queue::at(&broker.http, "sqs");
    let messages = queue.poll();
    assert_eq!(sqs::bodies(&messages), value);
    queue.delete(&messages[0]).expect("a deletion");

    let received = ok(&broker.http, "POST /v1/queues/named/receive?wait=20s", Value::Null);
    assert!(received.to_string().contains(value), "{received}");
}

#[test]
fn old_events_are_delivered_also_after_a_restart() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &SETTINGS);
    amqp::client::Client::open(&broker.amqp).queue("amqp", [("x-message-ttl", HOUR_MS.into())]);
    sqs::Queue::create(&broker.http, "sqs", json!({}));
    ok(&broker.http, "PUT /v1/queues/named", json!({}));
    ok(&broker.http, "PATCH /v1/groups/named/settings", json!({"share.record.ttl.ms": HOUR_MS.to_string()}));

    for topic in ["amqp", "sqs", "named"] {
        produce_old_event(&broker, topic, "first-event");
    }
    assert_each_queue_delivers(&broker, "first-event");

    for topic in ["amqp", "sqs", "named"] {
        produce_old_event(&broker, topic, "second-event");
    }
    broker.terminate();
    broker.wait();
    assert_each_queue_delivers(&Broker::on(data.path(), &SETTINGS), "second-event");
}

#[test]
fn an_old_copy_of_another_protocols_message_is_delivered_also_after_a_restart() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &SETTINGS);
    ok(&broker.http, "PUT /v1/queues/named", json!({"ttl": "1h"}));

    let timestamp = peer::now_ms() - 5 * 24 * HOUR_MS;
    let copy = json!({"value": "old-copy", "timestamp": timestamp, "headers": {"mqtt": ""}});
    ok(&broker.http, "POST /v1/topics/named/records", json!([copy]));

    let received = ok(&broker.http, "POST /v1/queues/named/receive?wait=20s", Value::Null);
    assert!(received.to_string().contains("old-copy"), "{received}");

    ok(&broker.http, "PUT /v1/queues/second", json!({"ttl": "1h"}));
    let copy = ["topic", "copy", "named", "second", "--brokers", &broker.bootstrap];
    assert!(client_command().args(copy).output().expect("the command").status.success());
    broker.terminate();
    broker.wait();

    let broker = Broker::on(data.path(), &SETTINGS);
    let received = ok(&broker.http, "POST /v1/queues/second/receive?wait=20s", Value::Null);
    assert!(received.to_string().contains("old-copy"), "{received}");
}

#[test]
fn an_old_event_expires_when_its_time_to_live_has_passed_since_the_append() {
    const TTL_MS: i64 = 500;
    let broker = Broker::ephemeral_with(&SETTINGS);
    let mut client = amqp::client::Client::open(&broker.amqp);
    client.queue("expired", []);
    let arguments = [
        ("x-message-ttl", TTL_MS.into()),
        ("x-dead-letter-exchange", "".into()),
        ("x-dead-letter-routing-key", "expired".into()),
    ];
    client.queue("events", arguments);

    let sent_ms = peer::now_ms();
    produce_old_event(&broker, "events", "event");
    eventually("it has expired", || client.count("expired") == 1);

    let dead_letters = ok(&broker.http, "GET /v1/topics/expired/records?offset=start", Value::Null);
    let expired_ms = dead_letters["records"][0]["timestamp"].as_i64().expect("a timestamp");
    assert!(expired_ms >= sent_ms + TTL_MS, "after {} ms", expired_ms - sent_ms);
}
