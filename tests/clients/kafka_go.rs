//! segmentio/kafka-go, which panics at a run of empty batches.

use std::process::Command;

use crate::support::{
    broker::{Broker, client_command},
    toolchain::{self, run_checked},
    wait::eventually,
};

/// Each restart and each idempotent producer leaves an empty batch behind.
#[test]
#[ignore = ".ci/run interop"]
fn reads_a_compacted_topic_after_restarts_and_short_lived_producers() {
    let data = tempfile::tempdir().expect("a directory");
    let start =
        || Broker::on(data.path(), &["--set=log.cleaner.backoff.ms=100", "--set=wal.file.bytes=4194304"]);
    let run = |broker: &Broker, line: &str| {
        run_checked(client_command().args(line.split(' ')).args(["-B", &broker.bootstrap]), "").stdout
    };

    let mut broker = start();
    run(
        &broker,
        "topic create prices -c cleanup.policy=compact -c segment.ms=1 -c min.cleanable.dirty.ratio=0",
    );
    run(&broker, "produce prices --key USD first");
    for round in 0..4 {
        run(&broker, &format!("produce prices --key EUR {round}"));
        drop(broker);
        broker = start();
    }
    run(&broker, "produce prices --key EUR latest");
    run(&broker, "produce prices --key CHF end");
    eventually("the log is compacted", || {
        run(&broker, "consume prices -e -f %v\\n") == "first\nlatest\nend\n"
    });

    let read =
        run_checked(Command::new(toolchain::kafka_go()).args([&broker.bootstrap, "prices", "end"]), "");
    assert_eq!(read.stdout, "first\nlatest\nend\n");
}
