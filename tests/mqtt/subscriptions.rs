//! Sessions with many subscriptions, and bridges.

use std::ops::Range;

use serde_json::Value;

use super::{SETTINGS, client::*, start};
use crate::support::{broker::Broker, http::ok};

/// 12,000 of these exceed the largest record.
fn entity(at: usize) -> String {
    format!("home/sensor/{at:090}/state")
}

/// Sends 500 filters in a packet, as Home Assistant does. Returns how many are granted.
pub(super) fn subscribe_all(client: &mut Client, entities: Range<usize>) -> usize {
    let filters = Vec::from_iter(entities.map(|at| [string(&entity(at)), vec![2]].concat()));
    let mut granted = 0;
    for some in filters.chunks(500) {
        client.send(0x82, &[vec![0, 1, 0], some.concat()].concat()).expect("SUBSCRIBE");
        granted += client.expect(0x90).expect("SUBACK").1[3..].iter().filter(|it| **it == 2).count();
    }
    granted
}

pub(super) fn sessions_end(broker: &Broker) -> u64 {
    ok(&broker.http, "GET /v1/topics/__mqtt_sessions", Value::Null)["partitions"][0]["end"]
        .as_u64()
        .expect("an offset")
}

fn session_records(broker: &Broker, from: u64) -> Value {
    ok(&broker.http, &format!("GET /v1/topics/__mqtt_sessions/records?offset={from}&limit=1000"), Value::Null)
        ["records"]
        .clone()
}

#[test]
fn a_setting_limits_the_subscriptions_and_a_clean_session_stores_none() {
    let (broker, mut watcher) = start(&["--set=mqtt.max.subscriptions=1500"]);
    let mut home = Client::with(&broker.mqtt, &Connect { will: Some(("will", 0)), ..Connect::default() });
    assert_eq!(subscribe_all(&mut home, 0..2000), 1500);
    assert_eq!([home.subscribe("more", 1), home.subscribe(&entity(7), 1)], [0x97, 1]);
    watcher.subscribe("will", 1);
    drop(home);
    assert_eq!(watcher.payloads(1), "will");
    assert!(session_records(&broker, 0).to_string().len() < 10_000);
}

#[test]
#[ignore = ".ci/run long"]
fn twelve_thousand_subscriptions_survive_a_kill_and_are_not_stored_with_each_message() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &SETTINGS);
    let mut home = Client::persistent(&broker.mqtt, "home");
    home.publish(QOS_1 | RETAIN, &entity(11_998), "retained");
    assert_eq!(subscribe_all(&mut home, 0..12_000), 12_000);
    assert_eq!(home.payloads(1), "retained");
    home.subscribe("+/light/#", 1);
    // This changes every page, which takes two batches.
    let removed = Vec::from_iter((0..12_000).step_by(100).flat_map(|at| string(&entity(at))));
    home.send(0xa2, &[vec![0, 1, 0], removed].concat()).unwrap();
    home.expect(0xb0).unwrap();
    broker.kill();

    let broker = Broker::on(data.path(), &SETTINGS);
    let mut publisher = Client::open(&broker.mqtt, "");
    for at in [0, 1, 11_900, 11_999, 12_000] {
        publisher.publish(QOS_2, &entity(at), &at.to_string());
    }
    let before = sessions_end(&broker);
    let mut home = Client::persistent(&broker.mqtt, "home");
    publisher.publish(QOS_1, "home/light/1", "on");
    assert_eq!(home.payloads(3), "1 11999 on");
    assert!(session_records(&broker, before).to_string().len() < 50_000);

    assert!(!Client::open(&broker.mqtt, "home").is_resumed);
    let records = session_records(&broker, before);
    let deleted = records.as_array().unwrap().iter().filter(|it| it["value"].is_null()).count();
    assert!(deleted > 94, "the session has 94 pages, but {deleted} records were deleted");
}

#[test]
fn a_bridge_reports_its_state_gets_no_echo_and_sees_the_retain_flag() {
    let (broker, mut other) = start(&[]);
    let state = "$SYS/broker/connection/edge.up/state";
    other.subscribe(state, 1);
    let connect =
        Connect { id: "edge.up", is_v3: true, is_bridge: true, will: Some((state, 0)), ..Connect::default() };
    let mut bridge = Client::with(&broker.mqtt, &connect);
    bridge.publish(QOS_1 | RETAIN, state, "1");
    bridge.subscribe("t", 1);
    bridge.publish(QOS_1, "t", "own");
    other.publish(QOS_1 | RETAIN, "t", "other");
    let message = bridge.take();
    assert_eq!((message.flags, message.payload.as_str()), (QOS_1 | RETAIN, "other"));
    drop(bridge);
    assert_eq!(other.payloads(2), format!("1 {state}"));
    assert_eq!(other.publish_with(QOS_1, "$SYS/broker/uptime", &[], "").unwrap(), 0x87);
}
