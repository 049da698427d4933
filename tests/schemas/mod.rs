//! Tests the schema registry against the real binary. `broker/schemas/tests` has the formats and the registry's rules, and
//! `tests/clients/schemas.rs` third-party serializers.

mod api;
mod cluster;
mod commands;
mod metadata;
mod migration;
mod moving;
mod protobuf;
mod records;
mod validation;

use std::process::Command;

use serde_json::{Value, json};

use crate::support::{
    broker::{Broker, program},
    http::{ok, send_json},
    toolchain::{self, Printed},
};

const SETTINGS: [&str; 3] = [
    "--set=offsets.topic.num.partitions=1",
    "--set=transaction.state.log.num.partitions=1",
    "--set=http.listen=127.0.0.1:0",
];
const VALIDATED: &str = "--config confluent.value.schema.validation=true";
const ORDER: &str = r#"{"type":"record","name":"shop.Order","fields":[{"name":"id","type":"long"},{"name":"note","type":["null","string"],"default":null}]}"#;

fn start() -> Broker {
    Broker::ephemeral_with(&SETTINGS)
}

/// Runs the command `line`, whose words are separated by spaces.
fn run(at: &str, line: &str, input: &str) -> Printed {
    toolchain::run(
        Command::new(program()).args(["--brokers", at, "--timeout", "60s"]).args(line.split(' ')),
        input,
    )
}

#[track_caller]
fn run_ok(at: &str, line: &str, input: &str) -> String {
    let ran = run(at, line, input);
    assert!(ran.success, "{line}: {}{}", ran.stdout, ran.stderr);
    ran.stdout
}

#[track_caller]
fn assert_fails(ran: Printed, code: i32, words: &str) {
    assert!(
        ran.code == Some(code) && ran.stderr.contains(words),
        "{:?} {}{}",
        ran.code,
        ran.stdout,
        ran.stderr
    );
}

/// An Avro record whose fields are `NAME` with a default, or `NAME:TYPE` without one.
fn avro(fields: &[&str]) -> String {
    let field = |it: &&str| match it.split_once(':') {
        Some((name, of)) => json!({"name": name, "type": of}),
        None => json!({"name": it, "type": "int", "default": 0}),
    };
    json!({"type": "record", "name": "R", "fields": Value::from_iter(fields.iter().map(field))}).to_string()
}

fn try_register(base: &str, subject: &str, schema: &str) -> (u16, Value) {
    send_json(base, &format!("POST /subjects/{subject}/versions"), json!({"schema": schema}))
}

#[track_caller]
fn register(base: &str, subject: &str, schema: &str) -> i32 {
    let (status, body) = try_register(base, subject, schema);
    assert_eq!(status, 200, "{body}");
    serde_json::from_value(body["id"].clone()).expect("an ID")
}

#[track_caller]
fn get(base: &str, path: &str) -> Value {
    ok(base, &format!("GET /{path}"), Value::Null)
}

/// The registry's error code for a request without a body.
fn code(base: &str, line: &str) -> Value {
    send_json(base, line, Value::Null).1["error_code"].take()
}

fn framed(id: i32, payload: &[u8]) -> Vec<u8> {
    [&[0][..], &id.to_be_bytes(), payload].concat()
}

/// Appends one value over HTTP.
fn append(base: &str, topic: &str, value: &[u8]) -> (u16, Value) {
    crate::support::http::send(
        base,
        &format!("POST /v1/topics/{topic}/records"),
        &[("Content-Type", "application/octet-stream")],
        value,
    )
}
