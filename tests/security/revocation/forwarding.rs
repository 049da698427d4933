//! The effects in which the broker writes on a user's behalf.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::{Case, Effect, Fate, OPERATOR, Sender, consumers::subscribe};
use crate::{
    amqp::client::Client, mqtt::client::Connect, security::sqs::Signer, sqs::redrive_to,
    support::wait::eventually,
};

pub(super) const TO_QUEUE: &[&str] = &["write topic:@-to", "read topic:@-from", "read group:@-from"];
pub(super) const BINDS: &[&str] = &["read topic:exchange/@-in", "write topic:@-to"];

pub(super) const EFFECTS: &[Effect] = &[
    Effect { name: "dead letters of a share group", needs: TO_QUEUE, fate: Fate::Waits, start: share_group },
    Effect { name: "dead letters of a named queue", needs: TO_QUEUE, fate: Fate::Waits, start: named_queue },
    Effect { name: "dead letters of jobs", needs: TO_QUEUE, fate: Fate::Waits, start: jobs },
    Effect { name: "declared dead letters", needs: TO_QUEUE, fate: Fate::Waits, start: declared },
    Effect { name: "overridden dead letters", needs: TO_QUEUE, fate: Fate::Waits, start: overridden },
    Effect {
        name: "dead-letter exchange",
        needs: &["write topic:exchange/@-in"],
        fate: Fate::Waits,
        start: |case| dead_letter_exchange(case, "@", OPERATOR),
    },
    Effect {
        name: "binding of a dead-letter exchange",
        needs: BINDS,
        fate: Fate::Waits,
        start: |case| dead_letter_exchange(case, OPERATOR, "@"),
    },
    Effect { name: "redrive policy", needs: TO_QUEUE, fate: Fate::Waits, start: redrive_policy },
    Effect { name: "binding", needs: BINDS, fate: Fate::Nacked, start: binding },
    Effect {
        name: "binding between exchanges",
        needs: &["read topic:exchange/@-first", "write topic:exchange/@-in"],
        fate: Fate::Nacked,
        start: exchange_binding,
    },
    Effect {
        name: "alternate exchange",
        needs: &["read topic:exchange/@-first", "write topic:exchange/@-in"],
        fate: Fate::Nacked,
        start: alternate,
    },
    Effect { name: "will", needs: &["write topic:mqtt/@/*"], fate: Fate::Unseen, start: will },
];

fn set_dead_letter_topic(case: &Case) {
    case.run("topic create @-to --config errors.deadletterqueue.group.enable=true");
    case.http("@", "PATCH /v1/groups/@-from/settings", json!({"errors.deadletterqueue.topic.name": "@-to"}));
    // Another setting leaves the route to its user.
    case.run("group config @-from share.record.ttl.ms=1");
}

fn share_group(case: &Case) -> Sender {
    case.run("topic create @-from");
    set_dead_letter_topic(case);
    case.http(OPERATOR, "POST /v1/queues/@-from/receive", Value::Null);
    Box::new(Case::produce)
}

fn named_queue(case: &Case) -> Sender {
    case.http(OPERATOR, "PUT /v1/queues/@-from", json!({"dead_letters": false}));
    set_dead_letter_topic(case);
    case.http(OPERATOR, "POST /v1/queues/@-from/receive", Value::Null);
    Box::new(Case::produce)
}

fn jobs(case: &Case) -> Sender {
    case.http(OPERATOR, "PUT /v1/queues/@-from", json!({"jobs": true, "dead_letters": false}));
    set_dead_letter_topic(case);
    Box::new(|case, text| {
        _ = case.http(OPERATOR, "POST /v1/topics/@-from/records", json!([{"key": text, "value": text}]))
    })
}

/// Declares `@-from`, whose messages expire at once.
pub(super) fn declare_relay(case: &Case, user: &str, exchange: &str, key: &str) {
    let arguments = [
        ("x-message-ttl", 1.into()),
        ("x-dead-letter-exchange", case.name(exchange).as_str().into()),
        ("x-dead-letter-routing-key", case.name(key).as_str().into()),
    ];
    case.amqp(user).queue(&case.name("@-from"), arguments);
}

pub(super) fn declared(case: &Case) -> Sender {
    case.amqp(OPERATOR).queue(&case.name("@-to"), []);
    declare_relay(case, "@", "", "@-to");
    Box::new(Case::produce)
}

fn overridden(case: &Case) -> Sender {
    case.amqp(OPERATOR).queue(&case.name("@-to"), []);
    declare_relay(case, OPERATOR, "", "elsewhere");
    case.http("@", "PATCH /v1/groups/@-from/settings", json!({"amqp.dead.letter.routing.key": "@-to"}));
    Box::new(Case::produce)
}

/// Lets `user` bind the queue `@-to` to the exchange `@-in`. Returns the operator's connection.
pub(super) fn bind(case: &Case, user: &str) -> Client {
    let mut operator = case.amqp(OPERATOR);
    operator.queue(&case.name("@-to"), []);
    operator.exchange(&case.name("@-in"), "fanout", 0, []).expect("an exchange");
    case.amqp(user).bind(&case.name("@-to"), &case.name("@-in"), "", []).expect("a binding");
    operator
}

/// Returns whether the message is confirmed. It is mandatory, so it comes back before its nack if no queue has got it.
pub(super) fn publish(client: &mut Client, route: [&str; 2], text: &str) -> bool {
    client.publish(route, text);
    let first = client.next().expect("a confirm or a return").id;
    if first == (60, 50) {
        assert_eq!(client.next().expect("a confirm").id, (60, 120), "{text}");
    }
    first == (60, 80)
}

fn publisher(mut operator: Client, exchange: &'static str) -> Sender {
    operator.select_confirms().expect("confirm mode");
    Box::new(move |case, text| {
        let is_confirmed = publish(&mut operator, [&case.name(exchange), ""], text);
        assert_eq!(is_confirmed, text != "revoked", "{text}");
    })
}

fn dead_letter_exchange(case: &Case, declarer: &str, binder: &str) -> Sender {
    bind(case, binder);
    declare_relay(case, declarer, "@-in", "key");
    Box::new(Case::produce)
}

pub(super) fn binding(case: &Case) -> Sender {
    publisher(bind(case, "@"), "@-in")
}

fn exchange_binding(case: &Case) -> Sender {
    let mut operator = bind(case, OPERATOR);
    operator.exchange(&case.name("@-first"), "fanout", 0, []).expect("an exchange");
    case.http(
        "@",
        "POST /v1/amqp/bindings",
        json!({"source": "@-first", "destination": "@-in", "destination_type": "exchange"}),
    );
    publisher(operator, "@-first")
}

fn alternate(case: &Case) -> Sender {
    let arguments = [("alternate-exchange", case.name("@-in").as_str().into())];
    case.amqp("@").exchange(&case.name("@-first"), "fanout", 0, arguments).expect("an exchange");
    publisher(bind(case, OPERATOR), "@-first")
}

fn redrive_policy(case: &Case) -> Sender {
    let user = Signer::of(&case.target.http, &case.target.endpoints, &case.user);
    user.call("CreateQueue", &json!({"QueueName": case.name("@-to")})).expect("a queue");
    let source = json!({"QueueName": case.name("@-from"), "Attributes": redrive_to(&case.name("@-to"), 1)});
    user.call("CreateQueue", &source).expect("a queue");
    let fail = |case: &Case, text: &str| {
        let received = case.http(OPERATOR, "POST /v1/queues/@-from/receive?limit=9", Value::Null);
        for record in received["records"].as_array().expect("records") {
            case.http(OPERATOR, "POST /v1/queues/@-from/release", json!({"receipts": [record["receipt"]]}));
        }
        received.to_string().contains(text)
    };
    Box::new(move |case, text| {
        case.produce(text);
        eventually("the message is received", || fail(case, text));
        if text == "revoked" {
            eventually("it can be received again", || fail(case, text) || case.has_passed(text));
        }
    })
}

fn will(case: &Case) -> Sender {
    subscribe(case, OPERATOR, "@/#");
    let connect = |id| {
        (
            id,
            case.mqtt(
                "@",
                Connect { id, will: Some((&case.name(&format!("@/{id}")), 0)), ..Connect::default() },
            ),
        )
    };
    let mut devices = HashMap::from(["allowed", "revoked"].map(connect));
    Box::new(move |_, text| drop(devices.remove(text)))
}
