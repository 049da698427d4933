//! Tests gRPC against the real binary. `tests/clients/grpc.rs` has `grpcurl` and generated clients.

pub(crate) mod client;
mod cluster;
mod leader_changes;
mod limits;
mod methods;
mod work;

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use self::client::{Client, Outcome};
use crate::support::broker::Broker;

const SETTINGS: [&str; 2] = ["--set=offsets.topic.num.partitions=1", "--set=http.listen=127.0.0.1:0"];

fn start() -> (Broker, Client) {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let client = Client::open(&broker.http);
    (broker, client)
}

/// A `bytes` field in JSON.
pub(crate) fn bytes(text: &str) -> Value {
    BASE64_STANDARD.encode(text).into()
}

fn text(bytes: &Value) -> String {
    String::from_utf8_lossy(&BASE64_STANDARD.decode(bytes.as_str().unwrap_or_default()).expect("base64"))
        .into()
}

/// A request with a record for each word.
pub(crate) fn produce(topic: &str, values: &str) -> Value {
    json!({"topic": topic, "records": Value::from_iter(values.split(' ').map(|it| json!({"value": bytes(it)})))})
}

/// The records of all responses to a read.
pub(crate) fn read(client: &Client, request: Value) -> Outcome<Vec<Value>> {
    Ok(client
        .all("Topics/Read", request)?
        .iter()
        .filter_map(|it| it["records"].as_array())
        .flatten()
        .cloned()
        .collect())
}

pub(crate) fn values(records: &[Value]) -> String {
    Vec::from_iter(records.iter().map(|it| text(&it["value"]))).join(" ")
}

fn verdict(delivery: &Value, action: &str) -> Value {
    json!({"receipt": delivery["receipt"], "action": action})
}

#[track_caller]
pub(crate) fn assert_fails<T: std::fmt::Debug>(outcome: Outcome<T>, code: u8, words: &str) {
    assert!(outcome.as_ref().is_err_and(|it| it.0 == code && it.1.contains(words)), "{outcome:?}");
}
