//! What an operator does to the queue, each time through a random one of the interfaces that can do it.

use serde_json::{Value, json};

use super::{DECLARED_ATTEMPTS, Kind, Protocol, Run, clients::DEAD};
use crate::{
    amqp::client::{
        DURABLE,
        Field::{Bits, Short, Text},
    },
    mqtt,
    queues::{run, run_ok},
    sqs,
    support::http::{ok, send_json},
};

pub(super) const ATTEMPTS: &str = "share.delivery.count.limit";
pub(super) const TTL: &str = "share.record.ttl.ms";
/// No message gets this old.
pub(super) const TTL_MS: &str = "7200000";
const QUEUE_PURGE: (u16, u16) = (50, 30);
const QUEUE_DELETE: (u16, u16) = (50, 40);

impl Run {
    #[track_caller]
    pub(super) fn http(&self, line: &str, body: Value) -> Value {
        ok(&self.node().http, line, body)
    }

    #[track_caller]
    pub(super) fn command(&self, line: &str) -> String {
        run_ok(&self.node().bootstrap, line, "")
    }

    fn call_amqp(&self, method: (u16, u16), queue: &str) {
        self.amqp().call(method, &[Short(0), Text(queue), Bits(0)]).expect("an answer");
    }

    pub(super) fn create(&self) {
        let name = self.name();
        match self.kind {
            Kind::Share => {
                self.command(&format!("topic create {name} --partitions 1"));
                self.command(&format!(
                    "topic create {DEAD} --partitions 1 --config errors.deadletterqueue.group.enable=true"
                ));
                let settings = json!({
                    ATTEMPTS: DECLARED_ATTEMPTS, "errors.deadletterqueue.topic.name": DEAD,
                    "share.isolation.level": "read_committed",
                });
                self.http(&format!("PATCH /v1/groups/{name}/settings"), settings);
                self.command(&format!("queue seek {name} {name} --to start"));
            }
            Kind::Named => {
                self.command(&format!("queue create {name} --attempts {DECLARED_ATTEMPTS}"));
            }
            Kind::Jobs => {
                let queue = json!({"jobs": true, "attempts": DECLARED_ATTEMPTS, "backoff": "0s"});
                self.http(&format!("PUT /v1/queues/{name}"), queue);
            }
            Kind::Amqp | Kind::Mqtt => {
                if self.kind == Kind::Mqtt {
                    // The first connection creates the topic.
                    mqtt::client::Client::open(&self.node().mqtt, "").disconnect();
                }
                self.amqp().queue(DEAD, []);
                self.declare(Protocol::Amqp);
            }
            Kind::Sqs => {
                sqs::Queue::create(&self.node().http, DEAD, json!({}));
                self.declare(Protocol::Sqs);
            }
        }
    }

    /// Sets a limit that leaves each message an attempt, or restores the declared one.
    pub(super) fn configure(&mut self) {
        let name = self.name();
        let used = self.model.ready.front().map_or(0, |it| it.1);
        let attempts = (used + 1).max(2 + self.random.below(3));
        let is_declared = matches!(self.kind, Kind::Amqp | Kind::Sqs | Kind::Mqtt);
        self.model.attempts = Some(attempts).filter(|it| !is_declared || *it != DECLARED_ATTEMPTS);
        self.model.has_ttl = true;
        if self.below(2) == 0 {
            let attempts = self.model.attempts.map(|it| it.to_string()).unwrap_or_default();
            self.command(&format!("queue config {name} {ATTEMPTS}={attempts} {TTL}={TTL_MS}"));
        } else {
            let settings = json!({ATTEMPTS: self.model.attempts, TTL: TTL_MS});
            self.http(&format!("PATCH /v1/groups/{name}/settings"), settings);
        }
    }

    pub(super) fn purge(&mut self) {
        let name = self.name();
        let protocols = self.protocols();
        let protocol = protocols[self.below(protocols.len())];
        println!("  purge by {protocol:?}");
        self.declare(protocol);
        match protocol {
            Protocol::Amqp => self.call_amqp(QUEUE_PURGE, name),
            // Only SQS also purges the messages in flight.
            Protocol::Sqs if self.model.held.is_none() => drop(self.sqs().ok("PurgeQueue", json!({}))),
            Protocol::Kafka => drop(self.command(&format!("queue purge {name} --yes"))),
            _ => {
                let purged = self.http(&format!("POST /v1/queues/{name}/purge"), Value::Null);
                assert_eq!(purged["purged"], self.model.ready.len());
            }
        }
        self.model.ready.clear();
    }

    pub(super) fn redrive(&mut self) {
        let name = self.name();
        let redriven: Value = match self.below(2) {
            0 => {
                serde_json::from_str(&self.command(&format!("queue redrive {name} -O jsonl"))).expect("JSON")
            }
            _ => self.http(&format!("POST /v1/queues/{name}/redrive"), Value::Null),
        };
        assert_eq!(redriven["sent"], self.model.dead.len());
        self.model.ready.extend(self.model.dead.drain(..).map(|body| (body, 0)));
    }

    /// Each of these changes must be rejected.
    pub(super) fn try_to_break_policy(&self) {
        let name = self.name();
        let rejected = |line: &str, body: Value| {
            let (status, response) = send_json(&self.node().http, line, body);
            assert!([400, 403, 409].contains(&status), "{line}: {status} {response}");
        };
        if matches!(self.kind, Kind::Named | Kind::Amqp | Kind::Sqs) {
            let compact =
                run(&self.node().bootstrap, &format!("topic config set {name} cleanup.policy=compact"), "");
            assert!(!compact.success && compact.stderr.contains("queue"), "{}", compact.stderr);
            rejected(
                &format!("PATCH /v1/topics/{name}/settings"),
                json!({"retention.wait.for.groups": null}),
            );
        }
        if matches!(self.kind, Kind::Amqp | Kind::Sqs | Kind::Mqtt) {
            rejected(&format!("DELETE /v1/groups/{name}"), Value::Null);
            // An operator's value would override the declaration instead.
            if self.model.attempts.is_none() {
                let declared = self.amqp().declare(name, DURABLE, [("x-delivery-limit", 9.into())]);
                assert!(matches!(declared, Err((406, _))), "{declared:?}");
            }
        }
    }

    pub(super) fn delete(&mut self) {
        let name = self.name();
        if self.is_amqp_only() {
            self.call_amqp(QUEUE_DELETE, name);
            self.call_amqp(QUEUE_DELETE, DEAD);
            return;
        }
        let choice = self.below(3);
        println!("delete, choice {choice}");
        match (choice, self.kind) {
            (0, Kind::Amqp) => self.call_amqp(QUEUE_DELETE, name),
            (0, Kind::Sqs) => drop(self.sqs().ok("DeleteQueue", json!({}))),
            (1, _) => drop(self.command(&format!("queue delete {name} --yes"))),
            _ => drop(self.http(&format!("DELETE /v1/queues/{name}"), Value::Null)),
        }
        // What the queue does not own must still exist.
        let others = match self.kind {
            Kind::Named | Kind::Jobs => Vec::new(),
            Kind::Share => vec![format!("DELETE /v1/topics/{name}"), format!("DELETE /v1/topics/{DEAD}")],
            Kind::Amqp | Kind::Sqs => vec![format!("DELETE /v1/queues/{DEAD}")],
            Kind::Mqtt => vec![format!("GET /v1/topics/{name}"), format!("DELETE /v1/queues/{DEAD}")],
        };
        for line in others {
            self.http(&line, Value::Null);
        }
        if matches!(self.kind, Kind::Share | Kind::Sqs | Kind::Mqtt) {
            // The progress in a dead-letter topic that outlived the queue, if there was a redrive.
            crate::support::http::send_json(
                &self.node().http,
                &format!("DELETE /v1/groups/{name}.redrive"),
                Value::Null,
            );
        }
        self.check_nothing_is_left();
    }
}
