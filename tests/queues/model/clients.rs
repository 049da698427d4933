//! Declares, sends and receives through each protocol. Each operation has its own connection.

use alluvium_formats::amqp::table::Table;
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use super::{DECLARED_ATTEMPTS, Kind, Protocol, Run, Target, Verdict, kafka};
use crate::{
    amqp, grpc, mqtt, sqs,
    support::{http::ok, wait::wait_for},
};

/// Where the dead letters go, unless `queue create` chooses that.
pub(super) const DEAD: &str = "model-letters";

pub(super) struct Delivery {
    pub(super) body: String,
    /// The number of this attempt. For AMQP, 2 stands for any redelivery.
    pub(super) count: u64,
    pub(super) settle: Box<dyn FnOnce(Verdict)>,
}

fn text(value: &Value) -> String {
    value.as_str().expect("text").to_owned()
}

fn verb(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Accept => "ack",
        Verdict::Release => "release",
        Verdict::Reject => "reject",
    }
}

impl Run {
    pub(super) fn amqp(&self) -> amqp::client::Client {
        amqp::client::Client::open(match &self.target {
            Target::Amqp(url) => url,
            Target::Cluster(_) => &self.node().amqp,
        })
    }

    pub(super) fn sqs(&self) -> sqs::Queue {
        sqs::Queue::at(&self.node().http, self.name())
    }

    /// Clients repeat their declaration before each use. Only the queue's creator states a policy.
    pub(super) fn declare(&self, protocol: Protocol) {
        match (protocol, self.kind) {
            (Protocol::Amqp, Kind::Amqp | Kind::Mqtt) => {
                let mut arguments = Table::default();
                arguments.set("x-queue-type", "quorum");
                arguments.set("x-delivery-limit", DECLARED_ATTEMPTS.cast_signed() - 1);
                arguments.set("x-dead-letter-exchange", "");
                arguments.set("x-dead-letter-routing-key", DEAD);
                self.amqp().queue(self.name(), arguments);
            }
            (Protocol::Amqp, _) => self.amqp().queue(self.name(), []),
            (Protocol::Sqs, kind) => {
                let attributes = if kind == Kind::Sqs {
                    sqs::redrive_to(DEAD, DECLARED_ATTEMPTS as u32)
                } else {
                    json!({})
                };
                sqs::Queue::create(&self.node().http, self.name(), attributes);
            }
            _ => {}
        }
    }

    /// The body is also the key, which a job needs as its ID.
    pub(super) fn publish(&self, protocol: Protocol, body: &str) {
        let name = self.name();
        self.declare(protocol);
        match protocol {
            Protocol::Kafka => kafka::produce(&self.node().bootstrap, name, body),
            Protocol::Http => {
                self.http(&format!("POST /v1/topics/{name}/records"), json!([{"key": body, "value": body}]));
            }
            Protocol::Grpc => {
                let record = json!({"key": grpc::bytes(body), "value": grpc::bytes(body)});
                let client = grpc::client::Client::open(&self.node().http);
                client
                    .call("Topics/Produce", json!({"topic": name, "records": [record]}))
                    .expect("producing");
            }
            Protocol::Amqp => {
                let mut client = self.amqp();
                client.select_confirms().expect("confirms");
                client.publish(["", name], body);
                assert_eq!(client.confirms(1), [true]);
            }
            Protocol::Sqs => {
                self.sqs().ok("SendMessage", json!({"MessageBody": body, "MessageGroupId": body}));
            }
            Protocol::Mqtt => {
                mqtt::client::Client::open(&self.node().mqtt, "").publish(mqtt::client::QOS_1, body, body)
            }
        }
    }

    pub(super) fn receive(&self, protocol: Protocol) -> Delivery {
        self.declare(protocol);
        match protocol {
            Protocol::Kafka => kafka::receive(&self.node().bootstrap, self.name()),
            Protocol::Http => receive_http(self.node().http.clone(), self.name()),
            Protocol::Grpc => receive_grpc(grpc::client::Client::open(&self.node().http), self.name()),
            Protocol::Amqp => receive_amqp(self.amqp(), self.name()),
            Protocol::Sqs => receive_sqs(self.sqs()),
            Protocol::Mqtt => panic!("MQTT only publishes"),
        }
    }
}

fn receive_http(base: String, name: &'static str) -> Delivery {
    let line = format!("POST /v1/queues/{name}/receive?wait=1");
    let record = wait_for(|| ok(&base, &line, Value::Null)["records"].get(0).cloned());
    Delivery {
        body: text(&record["value"]),
        count: record["delivery_count"].as_u64().expect("a count"),
        settle: Box::new(move |verdict| {
            ok(
                &base,
                &format!("POST /v1/queues/{name}/{}", verb(verdict)),
                json!({"receipts": [record["receipt"]]}),
            );
        }),
    }
}

fn receive_grpc(client: grpc::client::Client, name: &'static str) -> Delivery {
    let delivery = wait_for(|| {
        let received = client.call("Queues/Receive", json!({"queue": name, "limit": 1, "wait_ms": 1000}));
        received.expect("receiving")["deliveries"].get(0).cloned()
    });
    let body = BASE64_STANDARD.decode(text(&delivery["record"]["value"])).expect("base64");
    Delivery {
        body: String::from_utf8(body).expect("text"),
        count: delivery["delivery_count"].as_u64().expect("a count"),
        settle: Box::new(move |verdict| {
            let verdict = json!({"receipt": delivery["receipt"], "action": verb(verdict).to_uppercase()});
            let settled = client.call("Queues/Settle", json!({"queue": name, "verdicts": [verdict]}));
            assert_eq!(settled, Ok(json!({})));
        }),
    }
}

fn receive_amqp(mut client: amqp::client::Client, name: &str) -> Delivery {
    let message = wait_for(|| client.try_get(name, false).expect("an answer"));
    let tag = message.tag;
    Delivery {
        count: 1 + u64::from(message.flag),
        body: message.body,
        settle: Box::new(move |verdict| {
            match verdict {
                Verdict::Accept => client.ack(tag, false).expect("acknowledging"),
                _ => client.reject(tag, verdict == Verdict::Release),
            }
            client.sync().and_then(|()| client.close()).expect("closing");
        }),
    }
}

fn receive_sqs(queue: sqs::Queue) -> Delivery {
    let message =
        wait_for(|| queue.receive_with(json!({"MaxNumberOfMessages": 1, "WaitTimeSeconds": 1})).pop());
    Delivery {
        body: text(&message["Body"]),
        count: text(&message["Attributes"]["ApproximateReceiveCount"]).parse().expect("a count"),
        settle: Box::new(move |verdict| {
            let settled =
                if verdict == Verdict::Accept { queue.delete(&message) } else { queue.hide(&message, 0) };
            settled.expect("settling");
        }),
    }
}
