//! The link to the source is slow.

use std::time::{Duration, Instant};

use super::{batch, site::Node};
use crate::support::{gate::Gate, ports::free_addresses, wait::eventually};

/// A source that its clients reach only through the gate.
fn source_behind_gate() -> (Node, Gate) {
    let address = free_addresses(1).remove(0);
    let source = Node::start(&[&format!("advertised.listeners=PLAINTEXT://{address}")]);
    let gate = Gate::open(&address, &source.brokers[0]);
    (source, gate)
}

#[test]
#[ignore = ".ci/run long"]
fn a_batch_that_outlasts_every_timeout_is_copied_and_verified() {
    let (source, gate) = source_behind_gate();
    let target = Node::start(&[]);
    source.ok("topic create t");
    source.write("t", &"x".repeat(1_000_000));

    // The batch takes 12.5 s, and a call between nodes may take 10 s.
    gate.limit_bandwidth(80_000);
    target.ok(&format!("mirror create m --from {} --set request.timeout.ms=3000", source.bootstrap()));
    target.wait_for_topic("t", |topic| topic["problems"][0].is_null());
    target.wait_for_topic("t", |topic| {
        assert!(topic["problems"][0].is_null(), "{topic}");
        topic["lag"] == 0
    });
    assert_eq!(target.read("t").end, 1);
    assert!(target.ok("mirror verify m -O json").contains(r#""equal":1"#));

    gate.shut(true);
    target.wait_for_problem("t", "retrying", "");
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_backlog_delays_no_other_partition_and_a_faster_link_is_used() {
    let (source, gate) = source_behind_gate();
    let target = Node::start(&[]);
    source.ok("topic create backlog live");
    for _ in 0..600 {
        assert_eq!(source.produce("backlog", 0, &batch(&"x".repeat(50_000))).0, 0);
    }

    // The backlog would take 100 s.
    gate.limit_bandwidth(300_000);
    target.mirror(&source);
    target.wait_for_topic("backlog", |topic| topic["lag"].as_i64().is_some_and(|lag| lag < 580));
    for offset in 0..3 {
        let written = Instant::now();
        source.write("live", "a");
        eventually("the record is copied", || target.read("live").end > offset);
        assert!(written.elapsed() < Duration::from_secs(10), "{:?}", written.elapsed());
    }
    target.ok("mirror status m");

    gate.limit_bandwidth(0);
    target.wait_for_copy(&source, "backlog", 1);
}
