//! Exchanges, bindings and the life of queues.

use std::{
    thread,
    time::{Duration, Instant},
};

use alluvium_formats::amqp::{
    properties::Properties,
    table::{Table, Value},
};
use serde_json::json;

use super::{
    assert_closed,
    client::{AUTO_DELETE, Client, DURABLE, EXCLUSIVE, Field::*, PASSIVE},
    run_ok, start,
};
use crate::support::{
    http::{ok, send_json},
    wait::{eventually, with_lifetime},
};

fn with_headers(headers: impl Into<Table>) -> Properties {
    Properties { headers: Some(headers.into()), ..Properties::default() }
}

#[test]
fn each_type_of_exchange_routes_one_copy_to_each_queue() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    for queue in ["a", "b", "rest"] {
        client.queue(queue, []);
    }
    client.exchange("front", "topic", 0, [("alternate-exchange", "amq.fanout".into())]).unwrap();
    for (queue, exchange, key) in [
        ("a", "front", "eu.#"),
        ("a", "front", "*.paid"),
        ("b", "amq.direct", "us.paid"),
        ("rest", "amq.fanout", ""),
    ] {
        client.bind(queue, exchange, key, []).unwrap();
    }
    client
        .bind("b", "amq.match", "", [("x-match", "any".into()), ("size", 2.into()), ("kind", "pdf".into())])
        .unwrap();
    // A cycle between exchanges.
    for (to, from) in [("amq.direct", "front"), ("front", "amq.direct")] {
        client
            .call(
                (40, 30),
                &[Short(0), Text(to), Text(from), Text("us.paid"), Bits(0), Arguments(&[].into())],
            )
            .unwrap();
    }
    for key in ["eu.paid", "us.paid", "eu", "asia.open"] {
        client.publish(["front", key], key);
    }
    let sized = with_headers([("size", Value::Integer { tag: b'b', value: 2 })]);
    client.try_publish(["amq.match", ""], &sized, "sized").unwrap();
    client
        .try_publish(
            ["", "a"],
            &with_headers([("BCC", Value::Array(["b", "a"].into_iter().map(Value::from).collect()))]),
            "copied",
        )
        .unwrap();
    let first = client.get("b");
    assert_eq!((first.route, &*first.body), (["front", "us.paid"].map(str::to_owned), "us.paid"));
    assert_eq!(["a", "rest"].map(|queue| client.drain(queue)), ["eu.paid us.paid eu copied", "asia.open"]);
    assert_eq!(client.get("b").properties, sized);
    assert_eq!(client.get("b").properties, with_headers([]), "BCC is removed");
}

#[test]
fn an_unroutable_message_is_returned_before_its_confirm() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.select_confirms().unwrap();
    client.publish(["amq.direct", "nowhere"], "lost");
    let [returned, confirm] = [(); 2].map(|()| client.next().unwrap());
    assert_eq!([(returned.id, &*returned.body), (confirm.id, "")], [((60, 50), "lost"), ((60, 80), "")]);
    client.publish(["missing", ""], "x");
    assert_closed(client.next(), 404, "NOT_FOUND - no exchange 'missing' in vhost '/'");
}

#[test]
fn a_wrong_declaration_closes_only_its_channel_and_changes_nothing() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("q", [("x-message-ttl", 60_000.into())]);
    client.exchange("e", "direct", 0, []).unwrap();
    client.bind("q", "e", "", []).unwrap();
    client.publish(["e", ""], "kept");
    assert_closed(
        client.declare("q", DURABLE, []),
        406,
        "'x-message-ttl' for queue 'q' in vhost '/': received none but current is '60000'",
    );
    assert_closed(client.declare("amq.q", 0, []), 403, "reserved prefix");
    assert_closed(client.declare("new", PASSIVE, []), 404, "no queue 'new'");
    for (name, value) in [
        ("x-message-ttl", "soon".into()),
        ("x-queue-type", "stream".into()),
        ("x-max-length-bytes", (-1).into()),
    ] {
        assert_closed(
            client.declare("new", 0, [(name, value)]),
            406,
            &format!("invalid arg '{name}' for queue 'new'"),
        );
    }
    assert_closed(client.declare("new", 0, [("note", (*"x".repeat(5000)).into())]), 406, "4 KiB");
    assert_closed(client.exchange("e", "fanout", 0, []), 406, "received 'fanout' but current is 'direct'");
    assert_closed(client.exchange("new", "x-consistent-hash", 0, []), 406, "unknown exchange type");
    assert_closed(client.bind("q", "", "q", []), 403, "default exchange");
    assert_closed(client.call((40, 20), &[Short(0), Text("e"), Bits(1)]), 406, "in use");
    assert_closed(client.call((50, 40), &[Short(0), Text("q"), Bits(2)]), 406, "not empty");
    assert_eq!(send_json(&broker.http, "DELETE /v1/groups/q", serde_json::Value::Null).0, 409);
    assert_eq!(client.drain("q"), "kept");
    eventually("only the queue has a topic", || run_ok(&broker.bootstrap, "topic list -O name", "") == "q\n");
}

#[test]
fn temporary_queues_end_with_their_users_and_leave_nothing() {
    let broker = start();
    let [mut owner, mut other] = [(); 2].map(|()| Client::open(&broker.amqp));
    let (private, ..) = owner.declare("", EXCLUSIVE, []).unwrap();
    owner.declare("shared", AUTO_DELETE, []).unwrap();
    owner.queue("idle", [("x-expires", 100.into())]);
    owner.exchange("short-lived", "fanout", 4, []).unwrap();
    owner.bind(&private, "short-lived", "", []).unwrap();
    assert_closed(other.consume(&private, 0), 405, "exclusive access");
    for client in [&mut owner, &mut other] {
        client.consume("shared", 0).unwrap();
    }
    drop(owner);
    eventually("the exclusive queue is deleted", || other.exchange("short-lived", "", PASSIVE, []).is_err());
    // The error has closed the channel of the last consumer.
    assert_closed(other.declare("shared", PASSIVE, []), 404, "no queue");
    eventually("the topics and groups are deleted", || {
        ["topic list -O name", "group list -O name"].map(|line| run_ok(&broker.bootstrap, line, ""))
            == ["", ""]
    });
}

#[test]
fn a_queue_does_not_expire_while_short_lived_consumers_use_it() {
    with_lifetime(3, |seconds| {
        let lifetime = Duration::from_secs(seconds.into());
        let broker = start();
        let mut client = Client::open(&broker.amqp);
        let mut last_use = Instant::now();
        client.queue("q", [("x-expires", (i64::from(seconds) * 1000).into())]);

        for _ in 0..5 {
            thread::sleep(lifetime * 3 / 10);
            let this_use = Instant::now();
            let used = client.consume("q", 0).and_then(|()| client.call((60, 30), &[Text("q"), Bits(0)]));
            if last_use.elapsed() >= lifetime {
                return false;
            }
            used.unwrap();
            last_use = this_use;
        }
        true
    });
}

#[test]
fn consumers_are_cancelled_when_their_queue_or_its_topic_is_deleted() {
    let broker = start();
    let [mut consumer, mut other] = [(); 2].map(|()| Client::open(&broker.amqp));
    for by_amqp in [true, false] {
        assert_eq!(
            consumer.declare("q", DURABLE, []).unwrap().1,
            0,
            "a new queue has nothing of the old one"
        );
        consumer.consume("q", 0).unwrap();
        other.publish(["", "q"], "held");
        let held = consumer.receive();
        if by_amqp {
            other.call((50, 40), &[Short(0), Text("q"), Bits(0)]).unwrap();
        } else {
            run_ok(&broker.bootstrap, "topic delete q --yes", "");
        }
        assert_eq!(consumer.next().unwrap().id, (60, 30));
        consumer.ack(held.tag, false).and(consumer.sync()).unwrap();
    }
}

#[test]
fn every_name_and_virtual_host_gets_a_topic_of_its_own() {
    let broker = start();
    run_ok(&broker.bootstrap, "topic create other", "");
    run_ok(&broker.bootstrap, "produce other x", "");
    run_ok(&broker.bootstrap, "consume other -g billing -o start -n 1", "");
    let long = "n".repeat(255);
    let names = [
        ("/", "a.b"),
        ("/", "a_b"),
        ("a", "b"),
        ("/", "grüße @ home"),
        ("/", "__consumer_offsets"),
        ("/", "billing"),
        ("/", &long),
    ];
    let mut clients = names.map(|(vhost, _)| Client::open_as(&broker.amqp, "", "", vhost).unwrap());
    for (at, (client, (_, queue))) in clients.iter_mut().zip(names).enumerate() {
        client.queue(queue, []);
        client.publish(["", queue], &at.to_string());
    }
    for (at, (client, (_, queue))) in clients.iter_mut().zip(names).enumerate() {
        assert_eq!(client.drain(queue), at.to_string());
    }
    assert!(
        run_ok(&broker.bootstrap, "group describe billing", "").contains("other"),
        "the consumer group is untouched"
    );
}

#[test]
fn kafka_and_amqp_clients_read_each_others_messages() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("q", []);
    let headers = Some([("tenant", "ann".into()), ("size", 2.into())].into());
    let properties = Properties { content_type: Some("text/plain".into()), headers, ..Properties::default() };
    client.try_publish(["", "q"], &properties, "by-amqp").and(client.sync()).unwrap();
    let record: serde_json::Value =
        serde_json::from_str(&run_ok(&broker.bootstrap, "consume q -o start -n 1 -O jsonl", ""))
            .expect("a record");
    assert_eq!(
        [&record["key"], &record["value"], &record["headers"][0], &record["headers"][1]],
        [&json!("q"), &json!("by-amqp"), &json!(["content-type", "text/plain"]), &json!(["tenant", "ann"])]
    );

    run_ok(&broker.bootstrap, "topic create orders -p 3", "");
    for partition in 0..3 {
        run_ok(
            &broker.bootstrap,
            &format!("produce orders by-kafka --partition {partition} --header content-type=text/csv"),
            "",
        );
    }
    assert_eq!(client.declare("orders", DURABLE, []).unwrap().1, 3);
    client.consume("orders", 2).unwrap();
    for delivery in [(); 3].map(|()| client.receive()) {
        assert_eq!((&*delivery.route[1], &*delivery.body), ("orders", "by-kafka"));
        assert_eq!(delivery.properties.content_type, Some("text/csv".into()));
    }
    client.call((50, 40), &[Short(0), Text("orders"), Bits(0)]).unwrap();
    assert_eq!(client.declare("orders", DURABLE, []).unwrap().1, 0, "the progress outlives the queue");
    assert_eq!(client.drain("orders"), "");
    let mut other = Client::open(&broker.amqp);
    other
        .call((50, 40), &[Short(0), Text("orders"), Bits(0)])
        .and(other.declare("orders", EXCLUSIVE, []))
        .unwrap();
    assert_closed(client.try_get("orders", true), 405, "locked");
    let kept = ok(&broker.http, "GET /v1/topics/orders/records", serde_json::Value::Null);
    assert!(kept["records"][2].is_object(), "an adopted topic outlives its queue");
}
