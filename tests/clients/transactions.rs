//! Inspects and aborts transactions with Kafka's own tools.

use serde_json::{Deserializer, Value, json};

use super::{
    java::{formatted, program, tool},
    target::{Target, fresh},
};
use crate::support::{broker::Broker, toolchain::run_checked};

/// kafka-transactions lists and describes an open transaction. After `__transaction_state` is deleted, the tool detects
/// the transaction as hanging and aborts it.
#[test]
#[ignore = ".ci/run interop"]
fn kafka_transactions() {
    // Use a separate broker, because this test deletes `__transaction_state`.
    let broker = Broker::ephemeral();
    let server = ["--bootstrap-server", &broker.bootstrap];
    let mut open = program("OpenTransaction.java", &[&broker.bootstrap, "written", "writer"]);
    run_checked(&mut open, "");
    // The rows that the tool prints below its headings, each as a list of columns.
    let transactions = |arguments: &str| -> Vec<Vec<String>> {
        let arguments: Vec<&str> = server.into_iter().chain(arguments.split(' ')).collect();
        let mut command = tool("TransactionsCommand", &arguments);
        let rows = run_checked(&mut command, "").stdout;
        rows.lines().skip(1).map(|row| row.split_whitespace().map(str::to_owned).collect()).collect()
    };
    // By default the tool looks only for transactions older than 15 minutes.
    let hanging = || transactions("find-hanging --topic written --max-transaction-timeout 0");
    let producers = || transactions("describe-producers --topic written --partition 0");

    let listed = transactions("list");
    let producer = listed[0][2].as_str();
    assert_eq!(listed, [["writer", "1", producer, "Ongoing"]]);
    let described = transactions("describe --transactional-id writer");
    assert_eq!(described[0][..6], ["1", "writer", producer, "0", "Ongoing", "900000"]);
    assert_eq!(described[0][8], "written-0");
    assert_eq!(producers()[0][..4], [producer, "0", "-1", "0"]);
    assert_eq!(producers()[0][5], "0", "the offset where the transaction starts");
    assert!(hanging().is_empty());

    let delete = [&server[..], &["--delete", "--topic", "__transaction_state"]].concat();
    run_checked(&mut tool("TopicCommand", &delete), "");
    assert_eq!(hanging()[0][..6], ["written", "0", producer, "0", "-1", "0"]);
    transactions("abort --topic written --partition 0 --start-offset 0");
    assert!(hanging().is_empty());
    assert_eq!(producers()[0][5], "None");
}

/// Kafka's formatter reads the states of a transaction in `__transaction_state`, up to its commit.
#[test]
#[ignore = ".ci/run interop"]
fn kafkas_formatter_reads_the_states_of_transactions() {
    let target = Target::start();
    let name = fresh("formatted");
    let mut produce = tool(
        "ProducerPerformance",
        &[
            &["--bootstrap-server", &target.bootstrap, "--topic", &name, "--num-records", "10"][..],
            &["--record-size", "10", "--throughput", "-1"],
            &["--transactional-id", &name, "--transaction-duration-ms", "60000"],
        ]
        .concat(),
    );
    run_checked(&mut produce, "");
    let printed = formatted(&target, "__transaction_state", "TransactionLogMessageFormatter");
    let records = Deserializer::from_str(&printed).into_iter().map(|record| record.expect("JSON"));
    let of_ours = records.filter(|record: &Value| record["key"]["data"]["transactionalId"] == name);
    let states: Vec<Value> = of_ours.map(|record| record["value"]["data"].clone()).collect();
    let all = |field: &str| states.iter().map(|state| &state[field]).collect::<Vec<_>>();
    assert_eq!(all("transactionStatus"), ["Empty", "Ongoing", "PrepareCommit", "CompleteCommit"]);
    assert_eq!(all("producerEpoch"), [0, 0, 1, 1]);
    assert_eq!(states[1]["transactionPartitions"], json!([{ "topic": name, "partitionIds": [0] }]));
}
