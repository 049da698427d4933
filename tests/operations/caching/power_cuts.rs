//! What a power cut or a stop leaves of a cached tail, and how a loss is reported.

use bytes::Bytes;
use serde_json::Value;

use super::{CACHING, EPOCH_STEP, LOSS_REPORT, Nodes, Site};
use crate::support::{
    broker::{Broker, http_get},
    cluster::StopMode,
    http::ok,
    peer::{self, Connection},
    wait::{eventually, wait_for},
};

fn assert_loses_only_the_tail(count: usize) -> Nodes {
    let mut nodes = Nodes::start(count);
    nodes.create("cached", CACHING);
    // Without `write.caching`, the interval changes nothing.
    nodes.create("plain", "flush.ms=3600000");
    nodes.write("cached", "before");
    nodes.sync("cached");
    nodes.write("cached", "lost too");
    nodes.write("plain", "a b c");
    assert_eq!(nodes.read("cached"), "before synced lost too");

    nodes.kill_and_restart_all();
    assert_eq!(nodes.read("cached"), "before synced");
    assert_eq!(nodes.read("plain"), "a b c");
    assert!(nodes.leader("cached").epoch > EPOCH_STEP && nodes.leader("plain").epoch < EPOCH_STEP);

    let running = || nodes.site.nodes.values();
    let is_warning = |line: &str| line.contains("WARN") && line.contains(LOSS_REPORT);
    eventually("the loss is logged", || running().any(|node| node.log().lines().any(is_warning)));
    eventually("the loss is an event", || {
        let mut events = running().map(|node| http_get(&node.admin, "/events"));
        events.any(|events| events.contains(LOSS_REPORT) && events.contains("cached-0"))
    });
    let sum = |metric: &str| running().map(|node| node.metric(metric)).sum::<u64>();
    for metric in ["alluvium_possible_record_losses_total", "alluvium_possible_record_loss_timestamp_seconds"]
    {
        assert!(sum(metric) > 0, "{metric}");
    }

    nodes.write("cached", "new");
    assert_eq!(nodes.read("cached"), "before synced new");
    nodes
}

#[test]
fn a_power_cut_of_a_single_node_takes_only_the_cached_tail() {
    assert_loses_only_the_tail(1);
}

/// The row of an offline command's report about the partition `cached-0` of node 1.
fn offline_row(nodes: &Nodes, command: &str) -> Value {
    let line = format!("{command} --data-dir {} -O json", nodes.site.data(1).display());
    let rows = nodes.ok(&line).rows();
    rows.into_iter().find(|row| row["topic"] == "cached").expect("a row")
}

#[test]
#[ignore = ".ci/run long"]
fn offline_recovery_says_that_a_cached_tail_may_be_lost() {
    let mut nodes = Nodes::start(1);
    nodes.create("cached", CACHING);
    nodes.write("cached", "first");
    nodes.write("cached", "lost too");
    nodes.kill(&[1]);

    assert_eq!(offline_row(&nodes, "recover --new-cluster --dry-run")["loss"], "possible");
}

#[test]
#[ignore = ".ci/run long"]
fn offline_commands_count_the_tail_of_a_killed_process() {
    let mut nodes = Nodes::start_at(Site { cuts_power: false, ..Site::new() }, 1);
    nodes.create("cached", CACHING);
    nodes.write("cached", "first");
    nodes.write("cached", "kept too");
    nodes.kill(&[1]);

    assert_eq!(offline_row(&nodes, "doctor")["end_offset"], 3);
    let recovered = offline_row(&nodes, "recover --new-cluster --dry-run");
    assert_eq!(recovered["end_offset"], 3);
    assert_eq!(recovered["loss"], "none");
}

/// The batches that one replica serves, once its high watermark is `end`.
fn batches_on(node: &Broker, topic: &str, end: i64) -> Bytes {
    // A follower serves only consumers that have a rack.
    let request = peer::fetch_request(topic, 0, 0, 0).with_rack_id("any".into());
    wait_for(|| {
        let response = Connection::open(&node.bootstrap).ok()?.call(&request, 11).ok()?;
        let partition = &response.responses[0].partitions[0];
        if partition.error_code != 0 || partition.high_watermark != end {
            return None;
        }
        partition.records.clone()
    })
}

fn assert_replicas_agree(nodes: &Nodes, topic: &str) {
    nodes.site.wait_until_healthy();
    let end = nodes.end(topic);
    let [first, second, third] = [1, 2, 3].map(|id| batches_on(nodes.node(id), topic, end));
    assert!(!first.is_empty() && first == second && second == third, "{first:?} {second:?} {third:?}");
}

#[test]
#[ignore = ".ci/run long"]
fn a_power_cut_of_all_nodes_takes_only_the_cached_tail() {
    let nodes = assert_loses_only_the_tail(3);
    assert_replicas_agree(&nodes, "cached");
    eventually("the console has the event", || {
        ok(&nodes.node(1).http, "GET /v1/events", Value::Null).to_string().contains(LOSS_REPORT)
    });
}

#[test]
#[ignore = ".ci/run long"]
fn the_one_replica_that_keeps_its_power_keeps_the_tail() {
    let mut nodes = Nodes::start(3);
    nodes.create("cached", CACHING);
    nodes.write("cached", "a b c");
    let leader = nodes.leader("cached").id;
    let survivor = leader % 3 + 1;
    batches_on(nodes.node(survivor), "cached", 3);

    nodes.kill_and_restart(&[leader, survivor % 3 + 1]);
    assert_eq!(nodes.read("cached"), "a b c");
    assert_replicas_agree(&nodes, "cached");
}

#[test]
#[ignore = ".ci/run long"]
fn a_clean_stop_syncs_the_tail() {
    for count in [1, 3] {
        let mut nodes = Nodes::start(count);
        nodes.create("cached", CACHING);
        nodes.write("cached", "a b c");

        nodes.site.end(&nodes.ids.clone(), StopMode::Stopped);
        nodes.start_missing();
        assert_eq!(nodes.read("cached"), "a b c");
        assert!(nodes.leader("cached").epoch < EPOCH_STEP && !nodes.reports_loss());
    }
}

#[test]
#[ignore = ".ci/run long"]
fn records_are_synced_again_once_the_setting_allows_no_tail() {
    let mut nodes = Nodes::start(1);
    let changes = [
        ("off", "set off write.caching=false"),
        ("unset", "unset unset write.caching"),
        ("at-once", "set at-once flush.ms=0"),
        ("each", "set each flush.messages=1"),
    ];
    for (topic, _) in changes {
        nodes.create(topic, CACHING);
    }
    for (topic, change) in changes {
        nodes.write(topic, "first cached");
        nodes.ok(&format!("topic config {change}"));
        nodes.write(topic, "synced");
    }

    nodes.kill_and_restart_all();
    for (topic, _) in changes {
        assert_eq!(nodes.read(topic), "first cached synced", "{topic}");
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_mirror_syncs_its_copy_unless_told_otherwise_and_fetches_a_lost_tail_again() {
    let source = Nodes::start(1);
    source.create("chosen", CACHING);
    source.create("default", CACHING);
    let mut target = Nodes::start(1);
    target.ok(&format!("mirror create m --from {}", source.site.brokers()));
    eventually("the topics are copied", || target.site.run("topic describe chosen default").code == 0);
    target.ok(&format!("topic config set chosen {CACHING}"));
    for (value, end) in [("a", 1), ("b", 2)] {
        for topic in ["chosen", "default"] {
            source.write(topic, value);
            eventually("the record is copied", || target.end(topic) == end);
        }
    }
    eventually("the mirror says what it has not copied", || {
        let status = ok(&target.node(1).http, "GET /v1/mirrors/m", Value::Null);
        status["topics"][1]["note"].as_str().is_some_and(|note| note.contains("write.caching=true"))
    });

    target.ok("mirror pause m");
    target.kill_and_restart_all();
    assert_eq!([target.end("chosen"), target.end("default")], [1, 2]);

    target.ok("mirror resume m");
    source.write("chosen", "c");
    eventually("the mirror continues", || target.read("chosen") == "a b c");
}
