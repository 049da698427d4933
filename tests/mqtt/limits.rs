//! Malformed packets, limits, and topics that MQTT cannot use.

use std::io::Write;

use serde_json::{Value, json};

use super::{SETTINGS, client::*, start};
use crate::support::{
    broker::Broker,
    http::{each, ok},
    wait::wait_for,
};

#[test]
fn a_malformed_packet_ends_only_its_connection() {
    let (broker, mut other) = start(&[]);
    other.subscribe("#", 1);
    for (bytes, code) in [
        (&b"\x36\x04\0\x01t\0"[..], 0x81),
        (b"\x30\xff\xff\xff\xff\x01", 0x81),
        (b"\x30\xff\xff\xff\x7f", 0x95),
        (b"\x30\x04\0\x01\xff\0", 0x81),
        (b"\x30\x04\0\x01#\0", 0x90),
        (b"\x30\x04\0\x09t\0", 0x81),
        (b"\x30\x07\0\x01t\x03\x23\0\x01", 0x94),
        (b"\x30\x08\0\x01t\x04\x01\x01\x01\x01", 0x82),
        (b"\x32\x06\0\x01t\0\0\0", 0x82),
        (b"\x82\x03\0\x01\0", 0x81),
        (b"\x10\0", 0x82),
    ] {
        let mut client = Client::open(&broker.mqtt, "");
        client.socket.write_all(bytes).unwrap();
        assert_eq!(client.ending(), code, "{bytes:?}");
    }
    let refusal = |connect| Client::try_with(&broker.mqtt, &connect).err().unwrap().to_string();
    assert_eq!(refusal(Connect { is_v3: true, expiry: 1, ..Connect::default() }), "0x02");
    assert_eq!(
        refusal(Connect { properties: [vec![21], string("SCRAM")].concat(), ..Connect::default() }),
        "0x8c"
    );
    let largest = "x".repeat((1 << 20) - 10);
    other.publish(QOS_1, "t", &largest);
    assert!(other.take().payload == largest);
}

#[test]
fn subscriptions_and_retained_messages_have_a_memory_limit() {
    let (broker, mut client) = start(&["--set=mqtt.max.state.bytes=65536"]);
    let granted = (0..1000).take_while(|it| client.subscribe(&format!("none/{it}"), 0) == 0).count();
    assert!((50..200).contains(&granted) && client.subscribe("none/more", 0) == 0x97, "{granted}");
    assert_eq!(broker.metric(r#"alluvium_memory_rejections_total{pool="mqtt_subscriptions"}"#), 2);
    broker.wait_for_log("rejected for lack of memory: the subscriptions exceed mqtt.max.state.bytes");
    client.unsubscribe("none/0");
    assert_eq!(client.subscribe("none/x", 0), 0);
    let large = "x".repeat(40_000);
    client.publish(QOS_1 | RETAIN, "a", &large);
    let mut retain =
        |topic: &str, payload: &str| client.publish_with(QOS_1 | RETAIN, topic, &[], payload).unwrap();
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert_eq!([retain("b", &large), retain("a", &large), retain("a", "")], [0x97, 0, 0]);
    wait_for(|| (retain("b", &large) == 0).then_some(()));
    assert_eq!(client.publish_with(QOS_1 | RETAIN, "b", &number(2, 1), &large).unwrap(), 0);
    std::thread::sleep(std::time::Duration::from_millis(300));
    wait_for(|| (client.publish_with(QOS_1 | RETAIN, "c", &[], &large).unwrap() == 0).then_some(()));
}

#[test]
fn mqtt_makes_its_topics_on_first_use_and_spares_one_that_it_cannot_use() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    assert_eq!(each(&ok(&broker.http, "GET /v1/topics", Value::Null)["topics"], "name"), json!([]));
    let unindexed = json!({"name": "mqtt", "settings": {"key.index.enable": "false"}});
    ok(&broker.http, "POST /v1/topics", unindexed);
    ok(&broker.http, "POST /v1/topics/mqtt/records", json!([{"value": "mine"}]));
    assert!(Client::try_with(&broker.mqtt, &Connect::default()).is_err());
    broker.wait_for_log("MQTT cannot use the topic 'mqtt'");
    let delete = || ok(&broker.http, "DELETE /v1/topics/mqtt", Value::Null);
    delete();
    let [mut device, mut publisher] = ["device", "publisher"].map(|id| Client::persistent(&broker.mqtt, id));
    device.subscribe("t", 1);
    publisher.publish(QOS_1, "other", "");
    delete();
    assert!(publisher.publish_with(QOS_1, "t", &[], "nowhere").is_err());
    assert_eq!(device.ending(), 0x89);
    Client::open(&broker.mqtt, "").publish(QOS_1, "t", "again");
    assert_eq!(
        wait_for(|| Client::try_with(
            &broker.mqtt,
            &Connect { id: "device", expiry: 9, ..Connect::default() }
        )
        .ok())
        .payloads(1),
        "again"
    );
}

#[test]
fn the_messages_are_compacted_only_if_their_own_topic_says_so() {
    let (broker, _client) = start(&["--set=log.cleanup.policy=compact"]);
    let policy = || {
        let all = ok(&broker.http, "GET /v1/topics/mqtt/settings", Value::Null);
        all["settings"].as_array().unwrap().iter().find(|it| it["name"] == "cleanup.policy").unwrap()["value"]
            .clone()
    };
    assert_eq!(policy(), "delete");
    for (own, expected) in [(None, "delete"), (Some("compact"), "compact")] {
        ok(&broker.http, "PATCH /v1/topics/mqtt/settings", json!({"cleanup.policy": own}));
        Client::open(&broker.mqtt, "").disconnect();
        assert_eq!(policy(), expected);
    }
}
