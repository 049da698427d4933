//! A confirmed message is dropped only if its queue's policy says so, and then it is counted and logged.

use alluvium_formats::amqp::properties::Properties;
use serde_json::json;

use super::{client::Client, dead_letters_to, describe, run_ok, start};
use crate::support::{
    broker::http_get,
    http::send_json,
    wait::{eventually, wait_for},
};

fn reject(client: &mut Client, queue: &str, bodies: &str) {
    client.publish(["", queue], bodies);
    for _ in bodies.split(' ') {
        let tag = client.get(queue).tag;
        client.reject(tag, false);
    }
    client.sync().expect("an open channel");
}

#[test]
fn only_the_deaths_since_the_last_publish_make_a_cycle() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("work", []);
    for (queue, target) in [("wait2", "wait1"), ("wait1", "work"), ("ping", "pong"), ("pong", "ping")] {
        client.queue(queue, dead_letters_to(target, &[("x-message-ttl", 1.into())]));
    }
    client.publish(["", "ping"], "ball");
    let mut properties = Properties::default();
    for _ in 0..3 {
        client.try_publish(["", "wait2"], &properties, "task").unwrap();
        properties = wait_for(|| client.try_get("work", true).unwrap()).properties;
    }
    broker.wait_for_log("dead-lettered in a cycle");
    assert_eq!(describe(&broker, "pong")["dropped"], json!({"cycle": 1}));
    assert!(
        http_get(&broker.admin, "/metrics")
            .contains(r#"alluvium_queue_drops_total{group="pong",topic="pong",reason="cycle"} 1"#)
    );
}

#[test]
fn at_least_once_waits_for_a_route_and_for_room() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("lossy", dead_letters_to("small", &[]));
    reject(&mut client, "lossy", "x");
    client.queue(
        "q",
        [("x-dead-letter-exchange", "amq.fanout".into()), ("x-dead-letter-strategy", "at-least-once".into())],
    );
    reject(&mut client, "q", "a");
    broker.wait_for_log("will retry: the dead-letter exchange has no route");
    broker.wait_for_log("dropped: the dead-letter exchange has no route");
    client.queue("small", [("x-max-length", 1.into()), ("x-overflow", "reject-publish".into())]);
    client.bind("small", "amq.fanout", "", []).unwrap();
    eventually("the first has a route", || client.count("small") == 1);
    client.queue("large", []);
    client.bind("large", "amq.fanout", "", []).unwrap();
    reject(&mut client, "q", "b c");
    reject(&mut client, "lossy", "y");
    eventually("both are counted", || {
        describe(&broker, "lossy")["dropped"] == json!({"unroutable": 1, "dead_letter_refused": 1})
    });
    let mut arrived = [(); 3].map(|()| wait_for(|| client.try_get("small", true).unwrap()).body);
    arrived.sort();
    assert_eq!(arrived, ["a", "b", "c"]);
    assert_eq!(client.drain("large"), "b c", "a retry repeats no copy");
}

#[test]
#[ignore = ".ci/run long"]
fn a_queue_expires_after_its_dead_letters_have_left() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("work", []);
    client.queue(
        "delay",
        dead_letters_to("work", &[("x-message-ttl", 3000.into()), ("x-expires", 3001.into())]),
    );
    std::thread::sleep(std::time::Duration::from_millis(1500));
    client.publish(["", "delay"], "late");
    eventually("the queue expires", || send_json(&broker.http, "GET /v1/queues/delay", json!(null)).0 == 404);
    assert_eq!(client.drain("work"), "late");
}

#[test]
fn a_redrive_moves_only_its_own_letters_out_of_a_shared_queue() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("parked", []);
    for (queue, bodies) in [("other", "x y"), ("q", "first second")] {
        client.queue(queue, dead_letters_to("parked", &[]));
        reject(&mut client, queue, bodies);
    }
    eventually("all are parked", || client.count("parked") == 4);
    assert!(
        run_ok(&broker.bootstrap, "queue describe q", "")
            .contains("exchange amq.default with the key parked, to parked")
    );
    run_ok(&broker.bootstrap, "queue redrive q --filter second", "");
    let again = client.get("q");
    assert_eq!([&again.body, &again.route[1]], ["second", "q"]);
    run_ok(&broker.bootstrap, "queue redrive q", "");
    assert!(!client.get("parked").flag);
    assert_eq!(["q", "parked"].map(|it| client.drain(it)), ["first", "y"]);
}

#[test]
fn the_dead_letters_of_a_temporary_queue_leave_before_it_ends() {
    let broker = start();
    let [mut owner, mut other] = [(); 2].map(|()| Client::open(&broker.amqp));
    let arguments = dead_letters_to("parked", &[("x-dead-letter-strategy", "at-least-once".into())]);
    owner.declare("mine", super::client::EXCLUSIVE, arguments).unwrap();
    reject(&mut owner, "mine", "last");
    drop(owner);
    other.queue("parked", []);
    eventually("it arrives", || other.drain("parked") == "last");
}
