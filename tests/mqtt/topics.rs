//! MQTT's topics, if a client of another protocol asks for them first.

use serde_json::{Value, json};

use super::{SETTINGS, client::*};
use crate::{
    amqp, sqs,
    support::{broker::Broker, http::ok, peer, wait::wait_for},
};

const MORE_SETTINGS: [&str; 2] = ["--set=amqp.listen=127.0.0.1:0", "--set=num.partitions=2"];

fn assert_devices_work(broker: &Broker) {
    let mut device = Client::persistent(&broker.mqtt, "device");
    device.publish(QOS_1 | RETAIN, "retained", "hello");
    device.subscribe("retained", 1);
    assert_eq!(device.payloads(1), "hello");
}

#[test]
fn devices_connect_after_a_client_has_created_their_topics() {
    let broker = Broker::ephemeral_with(&[&SETTINGS[..], &MORE_SETTINGS].concat());
    ok(&broker.http, "POST /v1/topics/mqtt/records", json!([{"key": "command", "value": "early"}]));
    ok(&broker.http, "POST /v1/topics", json!({"name": "mqtt.retained"}));
    ok(&broker.http, "POST /v1/topics", json!({"name": "__mqtt_sessions"}));

    assert_devices_work(&broker);
}

#[test]
fn a_queue_that_is_declared_before_the_first_device_consumes_mqtts_topic() {
    let declarations: [fn(&Broker); 3] = [
        |broker| amqp::client::Client::open(&broker.amqp).queue("mqtt", []),
        |broker| drop(sqs::Queue::create(&broker.http, "mqtt", json!({}))),
        |broker| drop(ok(&broker.http, "PUT /v1/queues/mqtt", json!({}))),
    ];
    for declare in declarations {
        let broker = Broker::ephemeral_with(&[&SETTINGS[..], &MORE_SETTINGS].concat());
        declare(&broker);
        assert_devices_work(&broker);

        let received = ok(&broker.http, "POST /v1/queues/mqtt/receive?wait=20s", Value::Null);
        assert!(received.to_string().contains("hello"), "{received}");

        let queue = ok(&broker.http, "GET /v1/queues/mqtt", Value::Null);
        assert!(!queue["owned_topics"].as_array().unwrap().contains(&json!("mqtt")), "{queue}");
    }
}

/// Without `mqtt.listen`, the topics get the same settings as from an older version.
#[test]
fn empty_topics_that_were_created_without_mqtts_settings_get_them() {
    let without_mqtt = [SETTINGS[0], SETTINGS[1], MORE_SETTINGS[0]];
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &without_mqtt);
    amqp::client::Client::open(&broker.amqp).queue("mqtt", []);
    for topic in ["mqtt.retained", "__mqtt_sessions"] {
        wait_for(|| peer::leader(&broker.bootstrap, topic, 0).ok());
    }
    broker.kill();

    let broker = Broker::on(data.path(), &[&SETTINGS[..], &MORE_SETTINGS[..1]].concat());
    assert_devices_work(&broker);
    assert_eq!(amqp::client::Client::open(&broker.amqp).drain("mqtt"), "hello");
}
