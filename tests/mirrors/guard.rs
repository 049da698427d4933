//! Only the mirror writes to its topics, and only an administrator changes the mirror.

use alluvium_formats::amqp::properties::Properties;
use serde_json::{Value, json};

use super::{POLICY_VIOLATION, batch, site::Node};
use crate::{
    amqp, grpc,
    mqtt::client::{self as mqtt, QOS_1},
    sqs,
    support::http::{ok, send_json},
};

/// MQTT writes to the topic of this name.
const TOPIC: &str = "mqtt";

#[test]
fn other_writers_are_rejected_and_secrets_are_hidden() {
    let source = Node::start(&[]);
    let target = Node::start(&[
        "amqp.listen=127.0.0.1:0",
        "mqtt.listen=127.0.0.1:0",
        "authorizer.class.name=StandardAuthorizer",
        "allow.everyone.if.no.acl.found=true",
    ]);
    let url = &target.urls[0];
    source.ok("topic create mqtt -c key.index.enable=true");
    source.ok("topic create plain");
    source.write(TOPIC, "k=a k=b");
    assert!(!source.run(&format!("mirror create m --from {}", source.bootstrap())).success, "its own source");
    target.mirror(&source);
    for topic in [TOPIC, "plain"] {
        target.wait_for_copy(&source, topic, 1);
    }

    assert_eq!(target.produce(TOPIC, 0, &batch("kafka")).0, POLICY_VIOLATION);
    let mut producer = target.producer("local");
    assert_eq!(target.write_in(&mut producer, "plain", "transactional"), POLICY_VIOLATION);
    target.end(&producer, false);
    // A new epoch is granted only when the abort is complete.
    assert!(target.producer("local").epoch > producer.epoch);
    for (line, body) in [
        ("POST /v1/topics/mqtt/records", json!([{"key": "k", "value": "http"}])),
        ("GET /v1/topics/mqtt/records?key=k", Value::Null),
    ] {
        let (code, response) = send_json(url, line, body);
        assert!((400..500).contains(&code), "{line}: {code} {response}");
    }
    let request = json!({"topic": TOPIC, "records": [{"value": grpc::bytes("grpc")}]});
    assert!(grpc::client::Client::open(url).call("Topics/Produce", request).is_err());
    let published = mqtt::Client::open(&target.broker.mqtt, "").publish_with(QOS_1, "q", &[], "mqtt");
    assert!(!published.is_ok_and(|code| code < 0x80));
    let mut publisher = amqp::client::Client::open(&target.broker.amqp);
    publisher.queue(TOPIC, []);
    publisher.select_confirms().expect("confirms");
    publisher.try_publish(["", TOPIC], &Properties::default(), "amqp").expect("a connection");
    assert!(!publisher.next().is_ok_and(|confirm| confirm.id == (60, 80)), "basic.ack");
    let queue = sqs::Queue::at(url, TOPIC);
    let sent = queue
        .call("CreateQueue", json!({"QueueName": TOPIC}))
        .and_then(|_| queue.call("SendMessage", json!({"MessageBody": "sqs"})));
    assert!(sent.is_err());
    for line in [
        "topic trim mqtt --before 1 --yes",
        "topic add-partitions mqtt --partitions 2",
        "topic config set mqtt cleanup.policy=compact",
        "topic config set mqtt internal.mirror.state=stopped",
        "topic create forged -c internal.mirror.name=m",
    ] {
        assert!(!target.run(line).success, "{line}");
    }
    source.write(TOPIC, "k=c");
    target.wait_for_copy(&source, TOPIC, 1);
    assert_eq!(target.read(TOPIC).listing(), "0:a 1:b 2:c");

    ok(url, "PATCH /v1/mirrors/m", json!({"settings": {"sasl.password": "canary"}}));
    target.wait_for_status(|it| it["settings"]["sasl.password"] == "[hidden]");
    let listed = ok(url, "GET /v1/mirrors", Value::Null).to_string();
    for shown in
        [listed, target.ok("mirror status m -O json"), target.ok("cluster export"), target.broker.log()]
    {
        assert!(!shown.contains("canary"), "{shown}");
    }

    // The cluster's first ACL ends the access that everyone had to it.
    target.ok("acl create ANONYMOUS describe cluster");
    for (line, body) in [
        (
            "PUT /v1/mirrors/other?dry_run=true",
            json!({"settings": {"bootstrap.servers": source.bootstrap()}}),
        ),
        ("PATCH /v1/mirrors/m", json!({"settings": {"topics": "none"}})),
        ("POST /v1/mirrors/m/pause", Value::Null),
        ("POST /v1/mirrors/m/resume", Value::Null),
        ("POST /v1/mirrors/m/promote", json!({"topics": [], "timeout_ms": 1000})),
        ("POST /v1/mirrors/m/failover", json!({"topics": []})),
        ("GET /v1/mirrors/m/topics/mqtt/partitions/0/comparison", Value::Null),
        ("DELETE /v1/mirrors/m", Value::Null),
    ] {
        assert_eq!(send_json(url, line, body).0, 403, "{line}");
    }
    assert_eq!(target.status()["topics"][0]["state"], "mirroring");
}
