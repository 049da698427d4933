//! Runs the same steps against RabbitMQ and Alluvium, and compares what a client sees.

use std::{thread, time::Duration};

use alluvium_formats::amqp::{
    properties::Properties,
    table::{Table, Value},
};

use super::{
    client::{AUTO_DELETE, Client, DURABLE, EXCLUSIVE, Field::*, Outcome, PASSIVE},
    start,
};
use crate::{
    queues::model::check_over_amqp,
    support::{rabbitmq::RabbitMq, seed::seed, wait::wait_for},
};

/// The reply code of an error, and the name with which its text begins.
fn code<T>(outcome: Outcome<T>) -> String {
    outcome.map_or_else(
        |(code, text)| format!("{code} {}", text.split(' ').next().unwrap_or_default()),
        |_| "ok".into(),
    )
}

fn errors(url: &str) -> Vec<String> {
    let [mut one, mut other] = [(); 2].map(|()| Client::open(url));
    one.queue("q", []);
    one.publish(["", "q"], "a");
    one.declare("mine", EXCLUSIVE, []).and(one.exchange("internal", "fanout", 8, [])).expect("declaring");
    let publish = |client: &mut Client, exchange| {
        client.publish([exchange, ""], "x");
        code(client.next())
    };
    vec![
        code(one.declare("missing", PASSIVE, [])),
        code(one.declare("amq.q", DURABLE, [])),
        code(one.declare("q", DURABLE | AUTO_DELETE, [])),
        code(one.declare("q", DURABLE, [("x-max-length-bytes", 5.into())])),
        code(one.declare("new", DURABLE, [("x-message-ttl", (-1).into())])),
        code(one.declare("new", DURABLE, [("x-dead-letter-routing-key", "k".into())])),
        code(other.declare("mine", PASSIVE, [])),
        code(other.consume("mine", 0)),
        code(one.exchange("amq.new", "direct", 0, [])),
        code(one.exchange("internal", "direct", 8, [])),
        code(one.bind("q", "", "k", [])),
        code(one.bind("q", "missing", "k", [])),
        code(one.call((50, 40), &[Short(0), Text("q"), Bits(2)])),
        code(one.call((50, 40), &[Short(0), Text("missing"), Bits(0)])),
        code(one.call((90, 20), &[])),
        code(one.ack(7, false).and_then(|()| one.next())),
        publish(&mut one, "missing"),
        publish(&mut one, "internal"),
    ]
}

fn routing(url: &str) -> Vec<String> {
    let mut client = Client::open(url);
    let patterns = ["#", "*", "a.#", "#.b", "a.*.c", "*.#.*", "a.#.#.c", "", "a..c"];
    let modes = ["all", "any", "all-with-x", "any-with-x"];
    for pattern in patterns {
        client.queue(&format!("t{pattern}"), []);
        client.bind(&format!("t{pattern}"), "amq.topic", pattern, []).expect("a binding");
    }
    let fields = [("a", Value::from(1)), ("b", "two".into()), ("x-c", 3.into())];
    for mode in modes {
        let mut arguments = Table::from(fields.clone());
        arguments.set("x-match", mode);
        client.queue(mode, []);
        client.bind(mode, "amq.headers", "", arguments).expect("a binding");
    }
    for key in ["", "a", "b", "a.b", "a.c", "a.b.c", "a..c", ".", "a.b.b.c"] {
        client.publish(["amq.topic", key], &format!("[{key}]"));
    }
    for subset in 0..8 {
        let mut headers = Table::default();
        let chosen = fields.iter().enumerate().filter(|(at, _)| subset >> at & 1 == 1);
        for (_, (name, value)) in chosen {
            headers.set(name, value.clone());
        }
        let properties = Properties { headers: Some(headers), ..Properties::default() };
        client.try_publish(["amq.headers", ""], &properties, &subset.to_string()).expect("publishing");
    }
    let queues = patterns.map(|it| format!("t{it}")).into_iter().chain(modes.map(str::to_owned));
    queues.map(|queue| format!("{queue}: {}", client.drain(&queue))).collect()
}

fn limits(url: &str) -> Vec<String> {
    let (mut client, mut seen) = (Client::open(url), Vec::new());
    client.queue("dead", []);
    client.bind("dead", "amq.fanout", "", []).expect("a binding");
    for (name, limit) in [("x-max-length", 2), ("x-max-length-bytes", 6), ("x-message-ttl", 1)] {
        client.queue(name, [(name, limit.into()), ("x-dead-letter-exchange", "amq.fanout".into())]);
        client.publish(["", name], "aaa bb cccc");
        let letter = wait_for(|| client.try_get("dead", true).expect("an answer"));
        let header = |name| letter.properties.header(name).map(|it| it.to_string());
        let death = ["x-first-death-reason", "x-first-death-queue", "x-last-death-exchange"].map(header);
        thread::sleep(Duration::from_millis(10));
        seen.push(format!("{} {:?} {death:?}, then {}", letter.body, letter.route, client.drain(name)));
    }
    seen
}

#[test]
#[ignore = ".ci/run interop"]
fn rabbitmq_does_the_same() {
    let (theirs, ours) = (RabbitMq::start(), start());
    for steps in [errors, routing, limits] {
        assert_eq!(steps(&ours.amqp), steps(&theirs.url));
    }
    let seed = seed();
    check_over_amqp(&theirs.url, seed);
    check_over_amqp(&ours.amqp, seed);
}
