//! `deletion.protection` holds against every protocol.

use kafka_protocol::messages::{
    AlterConfigsRequest, DeleteRecordsRequest, DeleteTopicsRequest, TopicName,
    alter_configs_request::AlterConfigsResource,
    delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
};
use serde_json::json;

use super::run;
use crate::{
    amqp::client::{Client, EXCLUSIVE, Field::*},
    sqs,
    support::{
        broker::Broker,
        http::{ok, send_json},
        peer::Connection,
    },
};

const SETTINGS: [&str; 3] = [
    "--set=offsets.topic.num.partitions=1",
    "--set=http.listen=127.0.0.1:0",
    "--set=amqp.listen=127.0.0.1:0",
];
const POLICY_VIOLATION: i16 = 44;

#[track_caller]
fn assert_refused(broker: &Broker, line: &str, body: serde_json::Value) {
    let (status, body) = send_json(&broker.http, line, body);
    assert!(status == 403 && body.to_string().contains("is protected"), "{line}: {status} {body}");
}

#[test]
fn a_protected_topic_keeps_its_records_until_the_protection_is_lifted() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let cli = |line: &str| run(&broker.bootstrap, line, "a\nb\n");
    cli("topic create t -p 1 --config deletion.protection=true").succeeds();
    cli("produce t").succeeds();

    let mut wire = Connection::open(&broker.bootstrap).expect("a connection");
    let name = TopicName("t".into());
    let without_settings =
        AlterConfigsResource::default().with_resource_type(2).with_resource_name("t".into());
    let replace = AlterConfigsRequest::default().with_resources(vec![without_settings]);
    assert_eq!(wire.call(&replace, 1).expect("a response").responses[0].error_code, 0);
    let delete = DeleteTopicsRequest::default().with_topic_names(vec![name.clone()]).with_timeout_ms(30_000);
    assert_eq!(wire.call(&delete, 5).expect("a response").responses[0].error_code, POLICY_VIOLATION);
    let partitions = vec![DeleteRecordsPartition::default().with_offset(1)];
    let topics = vec![DeleteRecordsTopic::default().with_name(name).with_partitions(partitions)];
    let trimmed = wire.call(&DeleteRecordsRequest::default().with_topics(topics), 2).expect("a response");
    assert_eq!(trimmed.topics[0].partitions[0].error_code, POLICY_VIOLATION);

    assert_refused(&broker, "DELETE /v1/topics/t", json!({}));
    assert_refused(&broker, "POST /v1/topics/t/trim", json!({"before": "end"}));
    for line in [
        "topic delete t --dry-run",
        "topic trim t --before end --dry-run",
        "topic config set t retention.ms=1",
        "topic config set t retention.bytes=1 --dry-run",
        "topic config set t cleanup.policy=compact",
        "topic config set t disk.target.enable=true",
        "cluster config set log.retention.ms=1",
    ] {
        let output = cli(line);
        assert!(output.code != 0 && output.stderr.contains("deletion.protection"), "{line}: {output:?}");
    }
    cli("topic config set t retention.ms=-1").succeeds();
    cli("cluster config set log.retention.ms=1").succeeds();
    assert_eq!(cli("consume t -o start -e -f %v").stdout, "ab");
    cli("topic config set t deletion.protection=false").succeeds();
    cli("topic delete t --yes").succeeds();
}

#[test]
fn a_protected_queue_keeps_its_messages() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let cli = |line: &str| run(&broker.bootstrap, line, "");
    let protect = |topic: &str| cli(&format!("topic config set {topic} deletion.protection=true")).succeeds();

    let queue = sqs::Queue::create(&broker.http, "s", json!({}));
    queue.send("a b");
    protect("s");
    for action in ["PurgeQueue", "DeleteQueue"] {
        sqs::assert_fails(queue.call(action, json!({})), "is protected");
    }
    assert_refused(&broker, "POST /v1/queues/s/purge", json!({}));
    assert_refused(&broker, "POST /v1/groups/s/seek", json!({"topic": "s", "to": "end"}));
    ok(&broker.http, "POST /v1/groups/s/seek", json!({"topic": "s", "to": "start"}));
    assert_eq!(queue.counts(), [2, 0, 0]);

    cli(&format!("queue create n --url {}", broker.http)).succeeds();
    protect("n");
    assert_refused(&broker, "DELETE /v1/queues/n", json!({}));
    cli("topic describe n n.dead").succeeds();

    let mut client = Client::open(&broker.amqp);
    client.queue("q", []);
    client.declare("temporary", EXCLUSIVE, []).expect("a queue");
    client.select_confirms().expect("confirms");
    for queue in ["q", "temporary"] {
        client.publish(["", queue], "a");
        protect(queue);
    }
    assert_eq!(client.confirms(2), [true; 2]);
    client.close().expect("a close");
    for purge_or_delete in [(50, 30), (50, 40)] {
        let outcome = Client::open(&broker.amqp).call(purge_or_delete, &[Short(0), Text("q"), Bits(0)]);
        assert!(outcome.is_err_and(|(code, text)| code == 406 && text.contains("is protected")));
    }
    broker.wait_for_log("its topic stays, because it is protected");
    let mut client = Client::open(&broker.amqp);
    client.queue("temporary", []);
    assert_eq!([client.drain("q"), client.drain("temporary")], ["a", "a"]);
}
