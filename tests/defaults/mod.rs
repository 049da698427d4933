//! What no default may do, in any protocol. Each file has one rule, and one table of the readers or writers that obey it.

mod aborted;
mod bounded;
mod honoured;
mod kept;
mod positions;

use std::{fmt::Debug, path::Path};

use serde_json::Value;

use crate::support::{
    broker::{Broker, client_command},
    http::{each, ok},
    toolchain::{self, Printed},
    wire::Wire,
};

/// None of these changes what is kept or delivered.
const SETTINGS: [&str; 10] = [
    "--set=wal.file.bytes=4194304",
    "--set=offsets.topic.num.partitions=1",
    "--set=transaction.state.log.num.partitions=1",
    "--set=group.initial.rebalance.delay.ms=0",
    "--set=log.retention.check.interval.ms=100",
    "--set=offsets.retention.check.interval.ms=100",
    "--set=log.cleaner.backoff.ms=100",
    "--set=http.listen=127.0.0.1:0",
    "--set=amqp.listen=127.0.0.1:0",
    "--set=mqtt.listen=127.0.0.1:0",
];

fn start(data: &Path) -> Broker {
    Broker::on(data, &SETTINGS)
}

fn stop(mut broker: Broker) {
    broker.terminate();
    assert!(broker.wait().success());
}

fn run(broker: &Broker, line: &str, input: &str) -> Printed {
    toolchain::run(client_command().args(line.split(' ')).args(["--brokers", &broker.bootstrap]), input)
}

/// Returns the words of the output.
#[track_caller]
fn succeed(broker: &Broker, line: &str) -> String {
    let printed = run(broker, line, "");
    assert!(printed.success, "{line}: {}", printed.stderr);
    printed.stdout.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn request(broker: &Broker, line: &str) -> Value {
    ok(&broker.http, line, Value::Null)
}

/// The values of the `records` in an HTTP response, as words.
fn values(records: &Value) -> String {
    let values = each(records, "value");
    let words = values.as_array().into_iter().flatten().map(|value| value.as_str().unwrap_or("?"));
    words.collect::<Vec<_>>().join(" ")
}

fn receive(broker: &Broker, queue: &str, topic: &str) -> Value {
    request(broker, &format!("POST /v1/queues/{queue}/receive?topic={topic}&limit=10&wait=3"))["records"]
        .take()
}

/// What a Kafka consumer of the group gets from OffsetFetch.
fn fetch_offset(broker: &Broker, group: &str, topic: &str, partition: i32) -> i64 {
    let topic = make!(offset_fetch::OffsetFetchRequestTopic {
        name: topic.into(),
        partition_indexes: vec![partition]
    });
    let request =
        make!(offset_fetch::OffsetFetchRequest { group_id: group.into(), topics: Some(vec![topic]) });
    let mut wire = Wire::open(&broker.bootstrap);
    crate::support::wait::wait_for(|| {
        let response = wire.call(&request, 7);
        (response.error_code == 0).then(|| response.topics[0].partitions[0].committed_offset)
    })
}

/// Fails with all the rows that do not have the expected result.
#[track_caller]
fn assert_all<T: Debug + PartialEq<E>, E: Debug>(
    expected: E,
    table: impl IntoIterator<Item = (&'static str, T)>,
) {
    let breaches: Vec<_> = table.into_iter().filter(|(_, result)| *result != expected).collect();
    assert!(breaches.is_empty(), "expected {expected:?}, but got {breaches:#?}");
}
