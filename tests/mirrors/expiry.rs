//! A copied record expires when it would at the source.

use std::{thread, time::Duration};

use log_store::{RecordBatch, batch::BatchBuilder};

use super::{
    scripted::Scripted,
    site::{Node, Site},
};
use crate::support::{cluster::StopMode, peer::now_ms, wait::eventually};

const QUICK_CHECKS: &str = "log.retention.check.interval.ms=100";
const HOUR_MS: i64 = 3_600_000;

fn batch_of_age(age_ms: i64) -> RecordBatch {
    let mut builder = BatchBuilder::default();
    builder.append(now_ms() - age_ms, None, Some(b"v"), &[]);
    builder.build()
}

#[test]
fn a_copy_of_kafka_counts_from_the_timestamps() {
    let source = Scripted::start();
    let target = Node::start(&[QUICK_CHECKS]);
    let settings = vec![("retention.ms", "7200000"), ("segment.ms", "600000")];
    source.script().topic("t").append(batch_of_age(3 * HOUR_MS)).append(batch_of_age(HOUR_MS)).settings =
        settings;
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);

    target.fail_over();
    eventually("the older record expires", || target.read("t").listing() == "1:v");
}

#[test]
#[ignore = ".ci/run long"]
fn a_copy_of_alluvium_counts_from_the_append_there_also_after_a_restart() {
    const AGE_AT_COPY_MS: i64 = 10_000;
    const RETENTION_MS: i64 = 25_000;
    let source = Node::start(&[]);
    let mut target = Node::start(&[QUICK_CHECKS]);
    source.ok(&format!("topic create t -c retention.ms={RETENTION_MS}"));
    let before_ms = now_ms();
    assert_eq!(source.produce("t", 0, &batch_of_age(24 * HOUR_MS)).0, 0);
    let after_ms = now_ms();

    thread::sleep(Duration::from_millis(AGE_AT_COPY_MS as u64));
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);
    target.fail_over();
    target.broker.terminate();
    target.broker.wait();
    target.restart();

    eventually("the record expires", || target.read("t").start == 1);
    let expected = before_ms + RETENTION_MS..after_ms + RETENTION_MS + AGE_AT_COPY_MS;
    assert!(expected.contains(&now_ms()), "after {} ms", now_ms() - before_ms);
}

#[test]
#[ignore = ".ci/run long"]
fn a_new_leader_knows_the_age_of_the_copy() {
    let source = Scripted::start();
    let (mut nodes, target) = Site::three_nodes();
    source.script().topic("t").append(batch_of_age(3 * HOUR_MS));
    target.mirror(&source);
    target.wait_for_copy(&source, "t", 1);
    target.fail_over();

    let leader = target.leader("t", 0).expect("a leader");
    let leader = target.brokers.iter().position(|broker| *broker == leader).expect("a node");
    nodes.cluster.end(leader, StopMode::Killed);
    let rest = target.without(leader);
    // Lowering the retention causes a check.
    eventually("the setting is changed", || {
        rest.run("topic config set t retention.ms=7200000 --yes").success
    });
    eventually("the record expires", || rest.read("t").start == 1);
}
