//! A queue has one policy, whoever declares or changes it.

use alluvium_formats::amqp::properties::Properties;
use kafka_protocol::messages::{MetadataRequest, TopicName, metadata_request::MetadataRequestTopic};
use serde_json::{Value, json};

use super::{
    SETTINGS, assert_closed,
    client::{Client, DURABLE, Field::*, PASSIVE},
    dead_letters_to, describe, run_ok, start,
};
use crate::{
    sqs::{Queue, assert_fails, redrive_to},
    support::{
        broker::Broker,
        http::{each, ok, send_json},
        peer::Connection,
        wait::eventually,
    },
};

/// The value and its source.
fn setting(broker: &Broker, queue: &str, name: &str) -> String {
    let described = describe(broker, queue);
    let setting = described["settings"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|it| it["name"] == name)
        .expect("the setting");
    format!("{} {}", setting["value"], setting["source"]).replace('"', "")
}

#[track_caller]
fn assert_rejected(broker: &Broker, line: &str, body: Value, words: &str) {
    let (status, body) = send_json(&broker.http, line, body);
    assert!((400..500).contains(&status) && body.to_string().contains(words), "{status} {body}");
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_operator_overrides_a_declaration_without_breaking_it() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    let arguments =
        dead_letters_to("nowhere", &[("x-message-ttl", 600_000.into()), ("x-queue-mode", "lazy".into())]);
    client.queue("q", arguments.clone());
    client.queue("parked", []);
    assert_eq!(setting(&broker, "q", "share.record.ttl.ms"), "600000 amqp");
    assert!(
        run_ok(&broker.bootstrap, "queue describe q", "")
            .lines()
            .any(|it| it.contains("lazy") && it.contains("no effect"))
    );
    run_ok(&broker.bootstrap, "queue config q amqp.max.length=1 amqp.dead.letter.routing.key=parked", "");
    client.queue("q", arguments);
    client.publish(["", "q"], "a b");
    eventually("the first overflows", || client.count("parked") == 1);
    run_ok(&broker.bootstrap, "queue config q share.record.ttl.ms=1", "");
    eventually("the second expires", || client.count("parked") == 2);
    run_ok(&broker.bootstrap, "queue config q share.record.ttl.ms=", "");
    assert_eq!(setting(&broker, "q", "share.record.ttl.ms"), "600000 amqp");

    let sqs = Queue::create(&broker.http, "s", json!({"VisibilityTimeout": "600"}));
    run_ok(&broker.bootstrap, "queue config s share.record.lock.duration.ms=2000", "");
    Queue::create(&broker.http, "s", json!({"VisibilityTimeout": "600"}));
    assert_eq!(sqs.attributes()["VisibilityTimeout"], "2");
    sqs.ok("SetQueueAttributes", json!({"Attributes": {"VisibilityTimeout": "600"}}));
    sqs.send("x");
    assert_eq!(
        ok(&broker.http, "POST /v1/queues/s/receive?wait=9", Value::Null)["records"][0]["lock_ms"],
        600_000
    );
    assert_rejected(&broker, "PATCH /v1/groups/s/settings", json!({"amqp.max.length": 1}), "AMQP queues");
}

#[test]
fn no_default_setting_or_second_protocol_voids_a_policy() {
    let broker = Broker::ephemeral_with(&[&SETTINGS[..], &["--set=log.cleanup.policy=compact"]].concat());
    let mut client = Client::open(&broker.amqp);
    run_ok(&broker.bootstrap, "queue create named --ttl 1h", "");
    client.queue("amqp", dead_letters_to("amqp", &[]));
    Queue::create(&broker.http, "sqs", json!({}));
    for name in ["named", "amqp", "sqs"] {
        assert_eq!(describe(&broker, name)["warnings"], json!([]));
        for change in [json!({"cleanup.policy": "compact"}), json!({"retention.wait.for.groups": "audit"})] {
            assert_rejected(
                &broker,
                &format!("PATCH /v1/topics/{name}/settings"),
                change,
                "belongs to a queue",
            );
        }
        ok(
            &broker.http,
            &format!("PATCH /v1/topics/{name}/settings"),
            json!({"cleanup.policy": null, "retention.ms": 5}),
        );
        ok(&broker.http, &format!("POST /v1/topics/{name}/records"), json!([{"value": "no key"}]));
    }
    assert_closed(
        client.declare("named", DURABLE, [("x-message-ttl", 1.into())]),
        406,
        "share.record.ttl.ms='3600000'",
    );
    client.queue("named", []);
    assert_eq!(setting(&broker, "named", "share.delivery.count.limit"), "5 default");
    let second = Queue::create(&broker.http, "amqp", json!({}));
    assert_fails(
        second.call("SetQueueAttributes", json!({"Attributes": redrive_to("sqs", 1)})),
        "AMQP declaration",
    );
    assert_rejected(
        &broker,
        "PATCH /v1/groups/amqp/settings",
        json!({"errors.deadletterqueue.topic.name": "named.dead"}),
        "both the topic",
    );
    assert_rejected(&broker, "DELETE /v1/groups/sqs", Value::Null, "delete the queue");

    for name in ["named", "amqp", "sqs"] {
        run_ok(&broker.bootstrap, &format!("queue delete {name} --yes"), "");
        assert_closed(client.declare(name, PASSIVE, []), 404, "no queue");
    }
    assert_eq!(
        ["topic", "group"].map(|it| run_ok(&broker.bootstrap, &format!("{it} list -O name"), "")),
        ["", ""]
    );
    client.queue("named", []);
    assert_eq!(setting(&broker, "named", "share.record.ttl.ms"), "0 default");
}

#[test]
fn a_queue_owns_a_topic_that_was_only_looked_up_and_no_other() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    let topic = MetadataRequestTopic::default().with_name(Some(TopicName("asked".into())));
    let lookup =
        MetadataRequest::default().with_topics(Some(vec![topic])).with_allow_auto_topic_creation(true);
    Connection::open(&broker.bootstrap).unwrap().call(&lookup, 4).unwrap();
    run_ok(&broker.bootstrap, "topic create created", "");
    ok(&broker.http, "POST /v1/topics/written/records", json!([{"key": "sensors/7", "value": "21.5"}]));
    for (name, again) in [("asked", ""), ("created", "x"), ("written", "21.5 x")] {
        client.queue(name, []);
        client.publish(["", name], "x");
        client.call((50, 40), &[Short(0), Text(name), Bits(0)]).unwrap();
        client.queue(name, []);
        assert_eq!(client.drain(name), again);
    }
    run_ok(&broker.bootstrap, "queue seek written written --to start", "");
    client.consume("written", 0).unwrap();
    assert_eq!(client.receive().properties.header("x-record-key"), Some("sensors/7".into()));
    assert_eq!(each(&describe(&broker, "written")["consumers"], "protocol"), json!(["amqp"]));
    assert!(run_ok(&broker.bootstrap, "queue list", "").contains("Stable"));
    assert_rejected(
        &broker,
        "POST /v1/groups/written/seek",
        json!({"topic": "written", "to": "start"}),
        "stop them first",
    );
    assert_eq!(ok(&broker.http, "DELETE /v1/queues/written", Value::Null)["deleted_topics"], json!([]));
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn idle_queues_and_their_consumers_leave_memory_for_the_others() {
    let small = ["--set=queued.max.request.bytes=16777216", "--set=socket.request.max.bytes=1048576"];
    let broker = Broker::ephemeral_with(&[SETTINGS, small].concat());
    let mut client = Client::open(&broker.amqp);
    client.queue("busy", []);
    client.queue("delay", dead_letters_to("busy", &[]));
    // The memory holds 512 queues.
    for name in (0..560).map(|it| it.to_string()) {
        client.queue(&name, dead_letters_to("busy", &[]));
        client.consume(&name, 2).unwrap();
    }
    client.consume("busy", 2).unwrap();
    for (queue, expiration) in [("busy", None), ("0", None), ("delay", Some("1".into()))] {
        client.try_publish(["", queue], &Properties { expiration, ..Properties::default() }, queue).unwrap();
        assert_eq!(client.receive().body, queue);
    }
}

#[test]
fn a_queue_neither_inherits_a_dead_ones_settings_nor_removes_those_of_another_group() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    for line in [
        "queue create gone --attempts 2",
        "topic delete gone --yes",
        "queue seek plain gone.dead --to start --create",
        "group config plain share.delivery.count.limit=9",
    ] {
        run_ok(&broker.bootstrap, line, "");
    }
    client.queue("gone", []);
    assert_eq!(setting(&broker, "gone", "share.delivery.count.limit"), "32767 default");
    client.queue("plain", []);
    run_ok(&broker.bootstrap, "queue delete plain --yes", "");
    assert_eq!(setting(&broker, "plain", "share.delivery.count.limit"), "9 queue");
}
