//! Acknowledgements, prefetch, transactions and the arguments of queues.

use std::{
    thread,
    time::{Duration, Instant},
};

use alluvium_formats::amqp::{properties::Properties, table::Value};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::json;

use super::{
    SETTINGS, assert_closed,
    client::{Client, Field::*, Incoming, PASSIVE},
    start,
};
use crate::support::{broker::Broker, http::ok, wait::eventually};

fn expiring(ms: &'static str) -> Properties {
    Properties { expiration: Some(ms.into()), ..Properties::default() }
}

/// The queue, reason and count of each entry of `x-death`.
fn deaths(message: &Incoming) -> Vec<String> {
    let Some(Value::Array(deaths)) = message.properties.header("x-death") else { return Vec::new() };
    let shown = |death: Value| match death {
        Value::Table(it) => {
            ["queue", "reason", "count"].map(|name| it.get(name).expect(name).to_string()).join(" ")
        }
        other => panic!("{other}"),
    };
    deaths.iter().map(shown).collect()
}

#[test]
fn a_message_that_is_not_acknowledged_returns_to_its_place_as_redelivered() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("q", []);
    client.publish(["", "q"], "a b c d e");
    client.prefetch(3, false).and(client.consume("q", 0)).unwrap();
    let held = [(); 3].map(|()| client.receive());
    assert!(held.iter().all(|it| !it.flag) && client.count("q") == 2, "prefetch limits the consumer");
    // More often than a share group's default delivery limit.
    let mut tag = held[1].tag;
    for _ in 0..12 {
        client.reject(tag, true);
        client.sync().unwrap();
        let mut again = client.receive();
        if again.body != "b" {
            client.reject(again.tag, true);
            again = client.receive();
        }
        tag = again.tag;
    }
    client.ack(held[0].tag, false).unwrap();
    client.ack(held[0].tag, false).unwrap();
    assert_closed(client.sync(), 406, "unknown delivery tag 1");
    let rest = [(); 4].map(|()| client.get("q"));
    assert_eq!(rest.each_ref().map(|it| &*it.body), ["b", "c", "d", "e"]);
    assert!(rest[0].flag && rest[1].flag);
}

#[test]
fn consumers_share_a_queue_and_a_global_prefetch() {
    let broker = start();
    let mut clients = [(); 2].map(|()| Client::open(&broker.amqp));
    for queue in ["q", "other"] {
        clients[0].queue(queue, []);
    }
    for client in clients.iter_mut() {
        client.prefetch(1, true).and(client.consume("q", 0)).unwrap();
    }
    clients[0].publish(["", "q"], "a b c");
    let held = clients.each_mut().map(Client::receive);
    let [first, _] = &mut clients;
    first.publish(["", "other"], "x");
    first.consume("other", 0).unwrap();
    assert_eq!(
        ["q", "other"].map(|queue| first.declare(queue, PASSIVE, []).map(|it| (it.1, it.2)).unwrap()),
        [(1, 2), (1, 1)]
    );
    first.ack(held[0].tag, false).unwrap();
    let next = first.receive();
    first.ack(next.tag, false).unwrap();
    assert_eq!(
        [next.body, first.receive().body],
        ["x", "c"],
        "the consumer that has waited longest comes first"
    );
}

#[test]
fn an_exclusive_or_single_active_consumer_is_alone() {
    let broker = start();
    let [mut first, mut second] = [(); 2].map(|()| Client::open(&broker.amqp));
    first.queue("exclusive", []);
    first.consume("exclusive", 4).unwrap();
    assert_closed(second.consume("exclusive", 0), 403, "in exclusive use");
    first.queue("single", [("x-single-active-consumer", Value::Bool(true))]);
    first.consume("single", 0).and(second.consume("single", 0)).unwrap();
    second.publish(["", "single"], "a b c");
    assert_eq!([(); 3].map(|()| first.receive().body), ["a", "b", "c"]);
    first.ack(1, false).and(first.close()).unwrap();
    assert_eq!([(); 2].map(|()| second.receive().body), ["b", "c"]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_message_stays_locked_for_as_long_as_its_consumer_holds_it() {
    let broker = start();
    let [mut slow, mut other] = [(); 2].map(|()| Client::open(&broker.amqp));
    slow.queue("q", []);
    slow.publish(["", "q"], "a");
    let held = slow.get("q");
    // A lock lasts ten seconds.
    thread::sleep(Duration::from_secs(11));
    assert_eq!(other.drain("q"), "");
    slow.ack(held.tag, false).and(slow.close()).unwrap();
    assert_eq!(other.drain("q"), "");
}

#[test]
fn confirmed_messages_and_stored_acknowledgements_survive_a_crash() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &SETTINGS);
    let mut client = Client::open(&broker.amqp);
    client.queue("q", []);
    let (temporary, ..) = client.declare("", 4, []).unwrap();
    client.bind("q", "amq.topic", "#", []).unwrap();
    client.publish(["amq.topic", "k"], "done held new");
    let [done, _] = [(); 2].map(|()| client.get("q"));
    client.ack(done.tag, false).and(client.sync()).unwrap();
    broker.kill();
    let broker = Broker::on(data.path(), &SETTINGS);
    let mut client = Client::open(&broker.amqp);
    eventually("the exclusive queue is deleted", || {
        client.declare(&temporary, PASSIVE, []).is_err_and(|it| it.0 == 404)
    });
    client.publish(["amq.topic", "k"], "later");
    client.consume("q", 0).unwrap();
    let mut all = [(); 3].map(|()| client.receive()).map(|it| (it.body, it.flag));
    all.sort();
    assert_eq!(all, [("held".into(), true), ("later".into(), false), ("new".into(), false)]);
}

#[test]
fn a_transaction_holds_back_publishes_and_acknowledgements() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("q", []);
    client.publish(["", "q"], "first");
    assert_closed(client.call((90, 20), &[]), 406, "not transactional");
    client.call((90, 10), &[]).unwrap();
    let held = client.get("q");
    for (end, count) in [((90, 30), 0), ((90, 20), 1)] {
        client.publish(["", "q"], "second");
        client.ack(held.tag, false).unwrap();
        assert_eq!(client.count("q"), 0);
        client.call(end, &[]).unwrap();
        assert_eq!(client.count("q"), count);
    }
    client.call((60, 110), &[Bits(1)]).unwrap();
    assert_eq!(client.drain("q"), "second");
}

#[test]
fn a_retry_queue_returns_rejected_messages_after_its_ttl() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    let to =
        |queue: &str| [("x-dead-letter-exchange", "".into()), ("x-dead-letter-routing-key", queue.into())];
    client.queue("work", to("retry"));
    let [exchange, key] = to("work");
    client.queue("retry", [exchange, key, ("x-message-ttl", 100.into())]);
    client.consume("work", 0).unwrap();
    client.try_publish(["", "work"], &expiring("60000"), "job").unwrap();
    for _ in 0..2 {
        let delivery = client.receive();
        client.reject(delivery.tag, false);
    }
    let third = client.receive();
    assert_eq!(deaths(&third), ["retry expired 2", "work rejected 2"]);
    assert_eq!(
        (third.properties.header("x-first-death-reason"), &third.properties.expiration),
        (Some("rejected".into()), &None)
    );
}

#[test]
fn messages_die_of_age_length_and_failed_deliveries_but_do_not_circle() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("dead", []);
    client.bind("dead", "amq.fanout", "", []).unwrap();
    for (queue, argument) in [
        ("old", ("note", 0.into())),
        ("long", ("x-max-length", 2.into())),
        ("poison", ("x-delivery-limit", 1.into())),
    ] {
        client.queue(queue, [("x-dead-letter-exchange", "amq.fanout".into()), argument]);
    }
    client.queue("circle", [("x-dead-letter-exchange", "".into()), ("x-message-ttl", 1.into())]);
    client.publish(["", "circle"], "x");
    client.try_publish(["", "old"], &expiring("1"), "old").unwrap();
    client.publish(["", "long"], "head a b");
    client.publish(["", "poison"], "poison");
    for count in [None, Some(1.into())] {
        let delivery = client.get("poison");
        assert_eq!(delivery.properties.header("x-delivery-count"), count);
        client.reject(delivery.tag, true);
    }
    client.consume("dead", 2).unwrap();
    let mut all =
        [(); 3].map(|()| client.receive()).map(|it| format!("{}: {}", it.body, deaths(&it).concat()));
    all.sort();
    assert_eq!(all, ["head: long maxlen 1", "old: old expired 1", "poison: poison delivery_limit 1"]);
    assert_eq!(["long", "circle"].map(|queue| client.drain(queue)), ["a b", ""]);
    assert_eq!(super::run_ok(&broker.bootstrap, "consume circle -o start -e -f %v\\n", ""), "x\n");
    client.try_publish(["", "old"], &expiring("soon"), "").unwrap();
    assert_closed(client.next(), 406, "invalid expiration 'soon'");
}

#[test]
fn a_dead_letter_reaches_the_queues_that_take_it_and_no_forged_one() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    super::run_ok(&broker.bootstrap, "topic create small -c max.message.bytes=100", "");
    for queue in ["small", "dead", "victim"] {
        client.queue(queue, []);
        client.bind(queue, "amq.direct", if queue == "victim" { queue } else { "dead" }, []).unwrap();
    }
    client.queue(
        "q",
        [("x-dead-letter-exchange", "amq.direct".into()), ("x-dead-letter-routing-key", "dead".into())],
    );
    // An envelope for the default exchange, with the header BCC = ["victim"].
    let envelope = BASE64_STANDARD.encode(b"\0\0\x20\0\0\0\0\x14\x03BCCA\0\0\0\x0bS\0\0\0\x06victim");
    let record = json!({"value": "forged", "headers": [["amqp", {"base64": envelope}]]});
    ok(&broker.http, "POST /v1/topics/q/records", json!({"records": [record]}));
    let forged = client.get("q");
    assert!(forged.properties.header("BCC").is_some());
    client.reject(forged.tag, false);
    eventually("the dead letter arrives", || client.count("dead") == 1);
    assert_eq!(client.count("victim"), 0);
}

#[test]
fn priorities_and_delays_decide_the_order() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("q", [("x-max-priority", 5.into())]);
    for (priority, body) in [(1, "low"), (5, "high"), (200, "capped")] {
        client
            .try_publish(["", "q"], &Properties { priority: Some(priority), ..Properties::default() }, body)
            .unwrap();
    }
    // What is ready when a consumer starts arrives before its cancellation is answered.
    client.consume("q", 2).and(client.call((60, 30), &[Text("q"), Bits(0)])).unwrap();
    assert_eq!([(); 3].map(|()| client.receive().body), ["high", "capped", "low"]);
    client.exchange("later", "x-delayed-message", 0, [("x-delayed-type", "fanout".into())]).unwrap();
    client.bind("q", "later", "", []).and(client.consume("q", 2)).unwrap();
    let (delayed, begun) = (
        Properties { headers: Some([("x-delay", 500.into())].into()), ..Properties::default() },
        Instant::now(),
    );
    client.try_publish(["later", ""], &delayed, "delayed").unwrap();
    assert!(client.receive().body == "delayed" && begun.elapsed() >= Duration::from_millis(490));
}

#[test]
fn a_purge_spares_the_messages_that_consumers_hold() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("q", []);
    client.publish(["", "q"], "held a b");
    let held = client.get("q");
    assert_eq!(client.call((50, 30), &[Short(0), Text("q"), Bits(0)]).unwrap().fields[..], [0, 0, 0, 2]);
    client.reject(held.tag, true);
    assert_eq!(client.drain("q"), "held");
}

#[test]
fn a_consumer_timeout_closes_the_channel_and_returns_the_message() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("q", [("x-consumer-timeout", 1500.into())]);
    let begun = Instant::now();
    client.publish(["", "q"], "slow");
    client.consume("q", 0).unwrap();
    client.receive();
    assert_closed(client.next(), 406, "delivery acknowledgement on channel 1 timed out");
    assert!(begun.elapsed() >= Duration::from_millis(1500) && client.get("q").flag);
}
