//! Filters, QoS, retained messages and shared subscriptions.

use std::time::Duration;

use serde_json::{Value, json};

use super::{client::*, start};
use crate::support::{
    http::{each, ok},
    wait::eventually,
};

#[test]
fn each_message_comes_once_with_the_highest_qos_of_its_filters() {
    let (broker, mut publisher) = start(&[]);
    publisher.publish(QOS_1, "a/b", "before");
    for is_v3 in [true, false] {
        let mut client = Client::with(&broker.mqtt, &Connect { is_v3, ..Connect::default() });
        let granted = [("a/+", 1), ("+/b/#", 2), ("z", 0), ("a/#/b", 0)]
            .map(|(filter, qos)| client.subscribe(filter, qos));
        assert_eq!(granted, [1, 2, 0, if is_v3 { 0x80 } else { 0x8f }]);
        for (flags, topic) in
            [(QOS_2, "a/b"), (QOS_2, "$a/b"), (QOS_2, "a/c"), (0, "a/b"), (QOS_1, "a"), (QOS_1, "z")]
        {
            publisher.publish(flags, topic, topic);
        }
        let received = [(); 4].map(|()| client.take()).map(|it| (it.flags, it.payload));
        assert_eq!(
            received,
            [(QOS_2, "a/b"), (QOS_1, "a/c"), (0, "a/b"), (0, "z")].map(|(flags, it)| (flags, it.to_owned()))
        );
        client.unsubscribe("a/+");
        for topic in ["a/c", "z"] {
            publisher.publish(QOS_1, topic, topic);
        }
        assert_eq!(client.payloads(1), "z");
    }
}

#[test]
fn retained_messages_follow_the_subscription_options() {
    let (broker, mut client) = start(&[]);
    for (topic, payload) in
        [("r/1", "old"), ("r/1", "one"), ("r/2", "gone"), ("r/2", ""), ("r", "root"), ("rr", "other")]
    {
        client.publish(RETAIN, topic, payload);
    }
    client.subscribe("r/#", 1);
    assert_eq!(
        [(); 2].map(|()| client.take()).map(|it| (it.flags, it.payload)),
        [(RETAIN, "root".into()), (RETAIN, "one".into())]
    );
    let (no_local, as_published, if_new) = (4, 8, 0x10);
    client.subscribe("r/#", 1 | no_local | as_published | if_new);
    client.publish(QOS_1, "r/1", "own");
    let mut other = Client::open(&broker.mqtt, "other");
    other.subscribe("r/+", 0x20);
    other.publish(QOS_1 | RETAIN, "r/1", "live");
    assert_eq!(
        [client.take(), other.take()].map(|it| (it.flags, it.payload)),
        [(QOS_1 | RETAIN, "live".into()), (0, "live".into())]
    );
}

#[test]
fn properties_pass_and_the_limits_of_a_client_hold() {
    let (broker, mut publisher) = start(&[]);
    let limits = [vec![33, 0, 1], number(39, 200)].concat();
    let mut client = Client::with(&broker.mqtt, &Connect { properties: limits, ..Connect::default() });
    client.subscribe("t", 1);
    let properties = [
        vec![1, 1, 3],
        string("text/plain"),
        vec![8],
        string("replies"),
        vec![9],
        string("7"),
        user_property("alluvium-expect", "5"),
    ]
    .concat();
    publisher.publish(QOS_1, "t", &"x".repeat(200));
    assert_eq!(publisher.publish_with(QOS_1, "t", &properties, "first").unwrap(), 0);
    ok(
        &broker.http,
        "POST /v1/topics/mqtt/records",
        json!([{"value": "no key"}, {"key": "t", "value": "expired", "timestamp": "2001-01-01T00:00:00Z", "headers": {"mqtt": "expiry=60"}}]),
    );
    publisher.publish(QOS_1, "t", "second");
    let first = client.peek();
    assert_eq!((&*first.payload, first.properties), ("first", properties));
    client.send(0xc0, &[]).unwrap();
    assert_eq!(client.next().unwrap().0, 0xd0);
    client.ack(PUBACK, first.id).unwrap();
    assert_eq!(client.payloads(1), "second");
}

#[test]
fn a_client_that_stalls_delays_nobody_and_loses_nothing() {
    let (broker, mut publisher) = start(&[]);
    let [mut stalled, mut quick] = ["stalled", "quick"].map(|id| Client::open(&broker.mqtt, id));
    let payloads = Vec::from_iter((0..700).map(|it| format!("{it:8000}")));
    assert_eq!([&mut stalled, &mut quick].map(|it| it.subscribe("t/#", 1)), [1, 1]);
    for chunk in payloads.chunks(100) {
        for (id, payload) in (1..).zip(chunk) {
            publisher
                .start_publish((QOS_1, id), "t/x", &[], payload)
                .and_then(|()| publisher.start_publish((0, 0), "other", &[], ""))
                .unwrap();
        }
        assert!(
            chunk.iter().all(|it| publisher.code_of(PUBACK).unwrap() == 0 && quick.take().payload == *it)
        );
    }
    assert!(payloads.iter().all(|it| stalled.take().payload == *it));
    publisher.publish(QOS_1, "t", "live");
    assert_eq!(stalled.payloads(1), "live");
}

#[test]
fn a_shared_subscription_gives_each_message_to_one_member() {
    const SHARED: &str = "$share/g/jobs/+";
    let (broker, mut publisher) = start(&[]);
    publisher.publish(QOS_1, "jobs/a", "before");
    let [mut one, mut two] = ["one", "two"].map(|id| Client::open(&broker.mqtt, id));
    assert_eq!(one.subscribe(SHARED, 2), 1);
    for (topic, payload) in [("other", "other"), ("jobs/a", "done"), ("jobs/b", "dropped")] {
        publisher.publish(QOS_1, topic, payload);
    }
    assert_eq!([one.take().payload, one.peek().payload], ["done", "dropped"]);
    two.subscribe(SHARED, 1);
    one.disconnect();
    assert_eq!(two.payloads(1), "dropped");
    let groups = || each(&ok(&broker.http, "GET /v1/groups", Value::Null)["groups"], "name");
    assert_eq!(groups(), json!([SHARED]));
    two.unsubscribe(SHARED);
    eventually("the group is deleted", || groups() == json!([]));
}

#[test]
fn members_that_acknowledge_nothing_do_not_stop_the_others() {
    const SHARED: &str = "$share/g/jobs";
    let (broker, mut publisher) = start(&[]);
    let mut stalled = [(); 8].map(|()| Client::open(&broker.mqtt, ""));
    for client in stalled.iter_mut() {
        client.subscribe(SHARED, 1);
    }
    // Together, they hold more than an ordinary share group's 2,000 locks, and less than all.
    for id in 1..=3000 {
        publisher.start_publish((QOS_1, id), "jobs", &[], "job").unwrap();
    }
    for client in stalled.iter_mut() {
        for _ in 0..256 {
            client.peek();
        }
    }
    publisher.subscribe(SHARED, 1);
    assert_eq!(publisher.payloads(1), "job");
}

/// Creates a persistent session with a receive maximum of 1, and returns what resumes it.
fn offline_worker(url: &str, filters: &[&str]) -> Connect<'static> {
    let connect = Connect { id: "w", expiry: 3600, properties: vec![33, 0, 1], ..Connect::default() };
    let mut worker = Client::with(url, &connect);
    for filter in filters.iter() {
        worker.subscribe(filter, 1);
    }
    worker.disconnect();
    connect
}

/// Resumes an offline worker, and checks that "stop" is among its next `count` messages, with `work` before each.
#[track_caller]
fn assert_stops(url: &str, connect: &Connect<'_>, count: usize, work: Duration) {
    let mut worker = Client::with(url, connect);
    let take = |_| {
        std::thread::sleep(work);
        worker.take().payload
    };
    assert!((0..count).map(take).any(|it| it == "stop"));
}

#[test]
#[ignore = ".ci/run long"]
fn the_backlogs_of_a_clients_subscriptions_take_turns() {
    let (broker, mut publisher) = start(&[]);
    let connect = offline_worker(&broker.mqtt, &["own", "$share/g/a", "$share/g/b"]);
    // The worker's own messages take several reads of the log.
    for topic in ["own", "a", "b"].repeat(40) {
        publisher.publish(QOS_1, topic, &"x".repeat(20_000));
    }
    let mut worker = Client::with(&broker.mqtt, &connect);
    worker.assert_takes_turns(&["own", "a", "b"], 60, Duration::from_millis(150));
}

#[test]
fn messages_that_are_skipped_do_not_use_up_a_subscriptions_turns() {
    let (broker, mut publisher) = start(&[]);
    let connect = offline_worker(&broker.mqtt, &["control", "$share/g/jobs"]);
    for _ in 0..500 {
        publisher.publish(0, "control", "missed");
    }
    for _ in 0..300 {
        publisher.publish(QOS_1, "jobs", "job");
    }
    publisher.publish(QOS_1, "control", "stop");
    assert_stops(&broker.mqtt, &connect, 300, Duration::from_millis(100));
}

/// A scan goes on for a second, so this needs a machine that manages several reads in that time.
#[test]
#[ignore = ".ci/run timing"]
fn a_scan_of_the_log_goes_on_while_the_client_works() {
    let (broker, mut publisher) = start(&[]);
    // Without a wildcard, the key index would replace the scan.
    let connect = offline_worker(&broker.mqtt, &["control/#", "$share/g/jobs"]);
    for _ in 0..8 {
        publisher.publish(QOS_1, "jobs", "job");
    }
    // A read covers 8 MiB.
    for _ in 0..72 {
        publisher.publish(QOS_1, "other", &"x".repeat(1_000_000));
    }
    publisher.publish(QOS_1, "control", "stop");
    assert_stops(&broker.mqtt, &connect, 8, Duration::from_secs(1));
}

#[test]
fn a_session_catches_up_while_it_adds_subscriptions_and_misses_none_of_their_messages() {
    let (broker, mut publisher) = start(&[]);
    let mut client = Client::persistent(&broker.mqtt, "c");
    client.subscribe("own/#", 1);
    client.disconnect();
    for _ in 0..72 {
        publisher.publish(QOS_1, "other", &"x".repeat(1_000_000));
    }
    publisher.publish(QOS_1, "own", "old");
    let (mut client, mut expected) = (Client::persistent(&broker.mqtt, "c"), vec!["old".to_owned()]);
    while !client.has_message() {
        let topic = format!("reply/{}", expected.len());
        assert_eq!(client.subscribe(&topic, 1), 1);
        publisher.publish(QOS_1, &topic, &topic);
        expected.push(topic);
        std::thread::sleep(Duration::from_millis(60));
    }
    assert_eq!(client.payloads(expected.len()), expected.join(" "));
}
