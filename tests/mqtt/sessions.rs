//! Persistent sessions, takeovers and wills.

use std::{
    io::Write,
    thread,
    time::{Duration, Instant},
};

use super::{SETTINGS, client::*, start, subscriptions::sessions_end};
use crate::support::{
    broker::{Broker, client_command},
    toolchain::run_checked,
    wait::{eventually, with_lifetime},
};

#[test]
fn a_session_gets_what_it_has_missed_until_it_is_cleaned_or_expires() {
    let (broker, mut publisher) = start(&["--set=mqtt.max.session.expiry.seconds=600"]);
    let connect = Connect { id: "device", is_v3: true, expiry: 1, ..Connect::default() };
    let mut device = Client::with(&broker.mqtt, &connect);
    device.subscribe("t", 1);
    for payload in ["taken", "unacknowledged"] {
        publisher.publish(QOS_1, "t", payload);
    }
    let (_, unacknowledged) = (device.take(), device.peek());
    device.disconnect();
    for (flags, payload) in [(0, "stale"), (QOS_1, "missed")] {
        publisher.publish(flags, "t", payload);
    }
    let mut device = Client::with(&broker.mqtt, &connect);
    assert_eq!((device.is_resumed, device.take()), (true, Publish { flags: QOS_1 | DUP, ..unacknowledged }));
    assert_eq!(device.payloads(1), "missed");

    assert!(!Client::open(&broker.mqtt, "device").is_resumed);
    let brief = Connect { is_v3: false, ..connect };
    // A slow broker starts the second late, and each look at the session renews it.
    eventually("the session expires", || {
        Client::with(&broker.mqtt, &brief).disconnect();
        thread::sleep(Duration::from_secs(2));
        !Client::with(&broker.mqtt, &brief).is_resumed
    });
}

#[test]
fn a_will_is_published_unless_its_client_leaves_in_order_or_is_back_in_time() {
    with_lifetime(2, |seconds| {
        let (broker, mut watcher) = start(&[]);
        watcher.subscribe("#", 1);
        let with_will = |id, delay| Connect { id, will: Some((id, delay)), expiry: 60, ..Connect::default() };
        Client::with(&broker.mqtt, &with_will("polite", 0)).disconnect();

        let begun = Instant::now();
        drop(Client::with(&broker.mqtt, &with_will("back", seconds)));
        let _back = Client::persistent(&broker.mqtt, "back");
        if begun.elapsed() >= Duration::from_secs(seconds.into()) {
            return false;
        }

        let replaced = Client::with(&broker.mqtt, &with_will("replaced", 0));
        Client::persistent(&broker.mqtt, "replaced").publish(QOS_1, "t", "successor");
        assert_eq!((replaced.ending(), watcher.payloads(2)), (0x8e, "replaced successor".into()));
        assert_eq!(
            Client::with(&broker.mqtt, &Connect { keep_alive: 1, ..with_will("silent", 0) }).ending(),
            0x8d
        );
        drop(Client::with(&broker.mqtt, &with_will("delayed", seconds - 1)));
        assert_eq!(watcher.payloads(2), "silent delayed");
        true
    });
}

#[test]
fn qos_2_is_exact_and_wills_are_published_across_a_kill() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &SETTINGS);
    let [mut publisher, mut device] = ["publisher", "device"].map(|id| Client::persistent(&broker.mqtt, id));
    let _doomed = Client::with(&broker.mqtt, &Connect { will: Some(("will", 0)), ..Connect::default() });
    device.subscribe("t", 2);
    for (id, payload) in [(7, "released"), (8, "sent")] {
        publisher
            .start_publish((QOS_2, id), "t", &[], payload)
            .and_then(|()| publisher.expect(PUBREC))
            .unwrap();
    }
    let (released, sent) = (device.peek(), device.peek());
    device.ack(PUBREC, released.id).and_then(|()| device.expect(PUBREL)).unwrap();
    publisher.ack(PUBREL, 7).and_then(|()| publisher.expect(PUBCOMP)).unwrap();
    publisher.start_publish((QOS_2, 9), "t", &[], "last").and_then(|()| publisher.expect(PUBREC)).unwrap();
    broker.kill();

    let broker = Broker::on(data.path(), &SETTINGS);
    let [mut publisher, mut device] = ["publisher", "device"].map(|id| Client::persistent(&broker.mqtt, id));
    for (flags, id, payload) in [(DUP, 8, "sent"), (DUP, 9, "last"), (0, 7, "new")] {
        publisher
            .start_publish((QOS_2 | flags, id), "t", &[], payload)
            .and_then(|()| publisher.expect(PUBREC))
            .unwrap();
    }
    assert_eq!(device.next().unwrap(), (PUBREL, released.id.to_be_bytes().into()));
    assert_eq!(device.take(), Publish { flags: QOS_2 | DUP, ..sent });
    assert_eq!(device.payloads(2), "last new");
    device.subscribe("will", 1);
    assert_eq!(device.payloads(1), "will");
}

#[test]
fn qos_2_messages_that_arrive_together_share_a_write_of_the_session() {
    let (broker, mut watcher) = start(&[]);
    watcher.subscribe("t", 0);
    let mut publisher = Client::persistent(&broker.mqtt, "publisher");
    let packets = (1..=200).flat_map(|id| publisher.publish_packet((QOS_2, id), "t", &[], &id.to_string()));
    let packets: Vec<_> = packets.collect();
    publisher.socket.write_all(&packets).unwrap();
    for id in 1..=200_u16 {
        assert_eq!(publisher.expect(PUBREC).unwrap().1[..2], id.to_be_bytes());
        assert_eq!(watcher.take().payload, id.to_string());
    }

    let writes = sessions_end(&broker);
    assert!(writes < 100, "{writes}");
}

#[test]
fn packets_that_arrive_with_qos_2_messages_keep_their_order() {
    let (broker, mut watcher) = start(&[]);
    watcher.subscribe("t", 0);
    for last in [[DISCONNECT, 0], [0x10, 0]] {
        let mut publisher = Client::persistent(&broker.mqtt, &format!("publisher{}", last[0]));
        let publish = |flags, id, topic, payload| publisher.publish_packet((flags, id), topic, &[], payload);
        let packets = [
            publish(QOS_1, 1, "t", "a"),
            publish(QOS_2 | RETAIN, 2, "t", "b"),
            publish(QOS_2 | RETAIN, 3, "t", "c"),
            publish(QOS_2 | RETAIN | DUP, 3, "t", "c"),
            publish(QOS_2, 4, "t", "d"),
            publish(0, 0, "t", "e"),
            publish(QOS_2, 5, "t", "f"),
            publish(QOS_2, 6, "$SYS/denied", "x"),
            publish(QOS_2, 7, "t", "g"),
            vec![PUBREL, 2, 0, 7],
            publish(QOS_2, 7, "t", "h"),
            last.into(),
        ];
        publisher.socket.write_all(&packets.concat()).unwrap();

        let received = [(); 8].map(|()| publisher.expect(PUBREC).unwrap().1[1]);
        assert_eq!(received, [2, 3, 3, 4, 5, 6, 7, 7]);
        assert_eq!(watcher.payloads(8), "a b c d e f g h");
    }
    watcher.subscribe("t", 0);
    assert_eq!(watcher.payloads(1), "c");
}

#[test]
fn a_quick_reconnect_loses_nothing_that_the_earlier_connection_has_sent() {
    let (broker, mut watcher) = start(&[]);
    watcher.subscribe("#", 0);
    let mut earlier =
        Client::with(&broker.mqtt, &Connect { id: "device", will: Some(("will", 0)), ..Connect::default() });
    for number in 0..500 {
        earlier.publish(0, "t", &format!("{number:200}"));
    }
    earlier.send(DISCONNECT, &[]).unwrap();
    Client::open(&broker.mqtt, "device").publish(QOS_1, "t", "end");
    assert!((0..500).all(|it| watcher.take().payload == format!("{it:200}")));
    assert_eq!(watcher.payloads(1), "end");
}

#[test]
fn a_message_that_was_sent_no_longer_expires() {
    with_lifetime(2, |seconds| {
        let (broker, mut publisher) = start(&[]);
        let mut device = Client::persistent(&broker.mqtt, "device");
        device.subscribe("t", 2);
        publisher.publish_with(QOS_2, "t", &number(2, seconds), "brief").unwrap();
        publisher.publish(QOS_2, "t", "lasting");
        if device.peek().payload == "lasting" {
            // The first message expired before it was sent.
            return false;
        }

        thread::sleep(Duration::from_secs(seconds.into()));
        assert_eq!(Client::persistent(&broker.mqtt, "device").payloads(1), "brief");
        true
    });
}

#[test]
fn messages_that_are_deleted_before_a_session_resumes_are_counted_once() {
    let (broker, mut publisher) = start(&[]);
    let mut device = Client::persistent(&broker.mqtt, "device");
    device.subscribe("t", 1);
    device.disconnect();
    let mut display = Client::persistent(&broker.mqtt, "display");
    display.subscribe("t", 0);
    display.disconnect();
    for payload in ["a", "b", "c", "d", "e"] {
        publisher.publish(QOS_1, "t", payload);
    }
    run_checked(
        client_command().args(["topic", "trim", "mqtt", "--before=3", "-y", "-B", &broker.bootstrap]),
        "",
    );
    assert_eq!(Client::persistent(&broker.mqtt, "device").payloads(2), "d e");
    // With QoS 0, it was not due any of them.
    let mut display = Client::persistent(&broker.mqtt, "display");
    publisher.publish(QOS_1, "t", "f");
    assert_eq!(display.payloads(1), "f");
    assert_eq!(broker.metric("alluvium_mqtt_expired_total"), 3);
}
