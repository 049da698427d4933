//! What holds across all protocols: each reads the records of the others, and a trace follows them.

mod clients;
mod embedded;
mod limits;
mod threads;
mod traces;

use alluvium_formats::amqp::{properties::Properties, table::Table};
use log_store::batch::BatchBuilder;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::{
    amqp,
    conformance::requests,
    grpc::{self, bytes},
    mqtt::client::{self as mqtt, QOS_1, user_property},
    sqs,
    support::{
        broker::{Broker, client_command},
        http::ok,
        toolchain::run_checked,
        wire::Wire,
    },
};

const PROTOCOLS: [&str; 6] = ["amqp", "grpc", "http", "kafka", "mqtt", "sqs"];
const SETTINGS: [&str; 4] = [
    "--set=offsets.topic.num.partitions=1",
    "--set=http.listen=127.0.0.1:0",
    "--set=amqp.listen=127.0.0.1:0",
    "--set=mqtt.listen=127.0.0.1:0",
];

/// Sends a message with the key `q`, the protocol's name as its body, and one header.
pub(crate) fn send(broker: &Broker, protocol: &str, topic: &str, (name, value): (&'static str, &str)) {
    match protocol {
        "amqp" => {
            let mut publisher = amqp::client::Client::open(&broker.amqp);
            let properties =
                Properties { headers: Some(Table::from([(name, value.into())])), ..Properties::default() };
            publisher
                .select_confirms()
                .and_then(|_| publisher.try_publish(["", topic], &properties, protocol))
                .expect("a publish");
            assert_eq!(publisher.confirms(1), [true]);
        }
        "grpc" => {
            let record = json!({"key": bytes("q"), "value": bytes(protocol), "headers": [{"name": name, "value": bytes(value)}]});
            grpc::client::Client::open(&broker.http)
                .call("Topics/Produce", json!({"topic": topic, "records": [record]}))
                .expect("a call");
        }
        "http" => {
            _ = ok(
                &broker.http,
                &format!("POST /v1/topics/{topic}/records"),
                json!([{"key": "q", "value": protocol, "headers": {name: value}}]),
            )
        }
        "kafka" => {
            let mut batch = BatchBuilder::default();
            batch.append(-1, Some(b"q"), Some(b"kafka"), &[(name.as_bytes(), Some(value.as_bytes()))]);
            let produced = requests::produce(
                &mut Wire::open(&broker.bootstrap),
                9,
                topic,
                Uuid::nil(),
                0,
                batch.build().to_bytes(),
            );
            assert_eq!(produced.error_code, 0);
        }
        "mqtt" => assert_eq!(
            mqtt::Client::open(&broker.mqtt, "")
                .publish_with(QOS_1, "q", &user_property(name, value), protocol)
                .ok(),
            Some(0)
        ),
        _ => {
            let attributes = json!({name: {"DataType": "String", "StringValue": value}});
            sqs::Queue::at(&broker.http, topic).ok(
                "SendMessage",
                json!({"MessageBody": protocol, "MessageGroupId": "q", "MessageAttributes": attributes}),
            );
        }
    }
}

#[test]
fn each_protocol_reads_what_each_other_sent_before_a_kill() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &SETTINGS);
    mqtt::Client::persistent(&broker.mqtt, "reader").subscribe("#", 1);
    sqs::Queue::create(&broker.http, "mqtt", json!({}));
    amqp::client::Client::open(&broker.amqp).queue("mqtt", []);
    for protocol in PROTOCOLS {
        send(&broker, protocol, "mqtt", ("from", protocol));
    }
    broker.kill();

    let broker = Broker::on(data.path(), &SETTINGS);
    let by_kafka = run_checked(
        client_command().args(["consume", "mqtt", "-e", "--jsonl", "--brokers", &broker.bootstrap]),
        "",
    )
    .stdout;
    let by_kafka = Value::from_iter(by_kafka.lines().map(|it| serde_json::from_str::<Value>(it).unwrap()));
    let by_http = ok(&broker.http, "GET /v1/topics/mqtt/records", Value::Null)["records"].take();
    let by_grpc = grpc::read(&grpc::client::Client::open(&broker.http), json!({"topic": "mqtt"})).unwrap();
    // The AMQP queue and the SQS queue are one share group, so SQS leaves the messages visible.
    let by_sqs = sqs::Queue::at(&broker.http, "mqtt").receive_with(json!({"VisibilityTimeout": 0}));
    let (mut by_amqp, mut by_mqtt) =
        (amqp::client::Client::open(&broker.amqp), mqtt::Client::persistent(&broker.mqtt, "reader"));
    for (at, sender) in PROTOCOLS.into_iter().enumerate() {
        let is = |record: &Value, value: Value, header: Value| {
            record["value"] == value && record["headers"].as_array().unwrap().contains(&header)
        };
        assert!(
            [&by_kafka, &by_http].iter().all(|all| is(&all[at], sender.into(), json!(["from", sender]))),
            "{sender}"
        );
        assert!(is(&by_grpc[at], bytes(sender), json!({"name": "from", "value": bytes(sender)})), "{sender}");
        assert_eq!(
            [&by_sqs[at]["Body"], &by_sqs[at]["MessageAttributes"]["from"]["StringValue"]],
            [sender; 2]
        );
        let message = by_amqp.get("mqtt");
        assert_eq!(
            (&*message.body, message.properties.headers.as_ref().and_then(|it| it.text("from"))),
            (sender, Some(sender))
        );
        let message = by_mqtt.take();
        assert!(message.payload == sender && message.has(&user_property("from", sender)), "{message:?}");
    }
}
