//! Tests named queues, the key index, jobs, schedules and `alluvium work` against the real binary.

mod cluster;
mod commands;
mod keys;
mod lifecycle;
mod named_queues;
mod schedules;

use std::{
    path::Path,
    process::{Child, Command, Stdio},
};

use serde_json::{Value, json};

use crate::support::{
    broker::{Broker, program},
    http::{ok, send, send_json},
    toolchain::{self, Printed},
    wait::wait_for,
};

const SETTINGS: [&str; 3] = [
    "--set=offsets.topic.num.partitions=1",
    "--set=http.listen=127.0.0.1:0",
    "--set=log.retention.check.interval.ms=100",
];

fn start() -> Broker {
    Broker::ephemeral_with(&SETTINGS)
}

fn start_on(data: &Path) -> Broker {
    Broker::on(data, &SETTINGS)
}

/// The command for `line`, whose words are separated by spaces, followed by `more`.
fn command(at: &str, line: &str, more: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.args(["--brokers", at, "--timeout", "60s"]).args(line.split(' ')).args(more);
    command
}

fn run(at: &str, line: &str, input: &str) -> Printed {
    toolchain::run(&mut command(at, line, &[]), input)
}

#[track_caller]
fn run_ok(at: &str, line: &str, input: &str) -> String {
    let ran = run(at, line, input);
    assert!(ran.success, "{line}: {}{}", ran.stdout, ran.stderr);
    ran.stdout
}

/// An `alluvium work` process, which is killed on drop.
struct Worker(Child);

impl Worker {
    /// Runs `script` in a shell whose working directory is `folder`.
    fn start(at: &str, line: &str, folder: &Path, script: &str) -> Self {
        let mut command = command(at, &format!("work {line}"), &["--", "sh", "-c", script]);
        Self(
            command.current_dir(folder).stdin(Stdio::null()).stderr(Stdio::null()).spawn().expect("a worker"),
        )
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

fn get(base: &str, path: &str) -> Value {
    ok(base, &format!("GET /v1/{path}"), Value::Null)
}

/// Submits a job to the queue `q`, and returns the status and the response.
fn submit(base: &str, query: &str, payload: &str) -> (u16, Value) {
    send(base, &format!("POST /v1/jobs/q?{query}"), &[], payload.as_bytes())
}

fn append(base: &str, topic: &str, records: Value) -> (u16, Value) {
    send_json(base, &format!("POST /v1/topics/{topic}/records"), json!({ "records": records }))
}

/// The records that the queue `q` delivers now.
fn receive(base: &str, query: &str) -> Vec<Value> {
    let mut received = ok(base, &format!("POST /v1/queues/q/receive?{query}"), Value::Null);
    serde_json::from_value(received["records"].take()).expect("records")
}

/// Waits for one record of the queue `q`.
fn take(base: &str, query: &str) -> Value {
    wait_for(|| receive(base, &format!("wait=5&{query}")).pop())
}

fn settle(base: &str, verb: &str, record: &Value, mut body: Value) -> (u16, Value) {
    body["receipts"] = json!([record["receipt"]]);
    send_json(base, &format!("POST /v1/queues/q/{verb}"), body)
}

/// Waits until a job of the queue `q` is in this state, and returns it.
#[track_caller]
fn when(base: &str, id: &str, state: &str) -> Value {
    wait_for(|| {
        Some(send_json(base, &format!("GET /v1/jobs/q/{id}"), Value::Null).1)
            .filter(|job| job["state"] == state)
    })
}

#[track_caller]
fn assert_rejected((status, body): (u16, Value), expected: u16, words: &str) {
    assert!(
        status == expected && body["message"].as_str().is_some_and(|it| it.contains(words)),
        "{status} {body}"
    );
}
