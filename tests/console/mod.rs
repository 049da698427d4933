//! The console, and the parts of the HTTP API that exist for it.
//!
//! Screenshots go to `target/tmp/console`. `ALLUVIUM_ALL_VIEWS=1` adds the dark scheme at desktop width.

mod administration;
pub(crate) mod browser;
mod grammar;
mod search;
mod settings;
mod statistics;
mod transactions;

use std::process::Command;

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

pub(crate) use self::browser::Demo;
use crate::support::{
    broker::{Broker, program},
    cluster::Cluster,
    http::{ok, send},
    toolchain::run_checked,
};

pub(crate) const PASSWORD: &str = "pässword";

fn get(base: &str, path: &str) -> Value {
    ok(base, &format!("GET /v1/{path}"), Value::Null)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().expect("a list")
}

fn produce(base: &str, topic: &str, records: impl IntoIterator<Item = Value>) {
    ok(base, &format!("POST /v1/topics/{topic}/records"), json!({"records": Vec::from_iter(records)}));
}

fn run(brokers: &str, line: &str, input: &str) -> String {
    run_checked(
        Command::new(program()).args(line.split(' ')).args(["-B", brokers, "--timeout", "60s"]),
        input,
    )
    .stdout
}

fn small_internal_topics() -> Vec<String> {
    [
        "offsets.topic.num.partitions=3",
        "transaction.state.log.num.partitions=1",
        "group.initial.rebalance.delay.ms=0",
    ]
    .map(|it| format!("--set={it}"))
    .into()
}

fn start(more: &[&str]) -> Broker {
    let common = small_internal_topics();
    Broker::ephemeral_with(&Vec::from_iter(common.iter().map(String::as_str).chain(more.iter().copied())))
}

fn with_http() -> Vec<String> {
    [small_internal_topics(), vec!["--set=http.listen=127.0.0.1:0".to_owned()]].concat()
}

fn base_of(cluster: &Cluster, at: usize) -> String {
    cluster.nodes[at].as_ref().expect("a running node").http.clone()
}

/// Starts a broker with ACLs whose HTTP port needs authentication. `admin` is a super user, and so is the anonymous
/// user of the Kafka listener at `Broker::bootstrap`.
pub(crate) fn start_secured(more: &[&str]) -> Broker {
    let settings = [
        "--listen",
        "PLAINTEXT://127.0.0.1:0,SASL_PLAINTEXT://127.0.0.1:0",
        "--set=http.listen=127.0.0.1:0",
        "--set=authorizer.class.name=StandardAuthorizer",
        "--set=super.users=User:ANONYMOUS;User:admin",
    ];
    let broker = start(&[&settings[..], more].concat());
    run(&broker.bootstrap, "user create admin", PASSWORD);
    broker
}

pub(crate) fn call_as(broker: &Broker, user: &str, line: &str, body: Value) -> (u16, Value) {
    let authorization = format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{PASSWORD}")));
    let body = if body.is_null() { String::new() } else { body.to_string() };
    send(&broker.http, line, &[("Authorization", &authorization)], body.as_bytes())
}
