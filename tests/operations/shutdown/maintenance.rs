//! Exit status 0 of `cluster maintenance on` means that the broker can be stopped.

use std::thread;

use serde_json::{Value, json};

use super::{Site, run};
use crate::support::{
    broker::Broker,
    cluster::{Cluster, StopMode},
    http,
    wait::eventually,
};

impl Site {
    fn states(&self) -> Vec<Value> {
        let rows = self.run("cluster info -O json").succeeds().rows();
        rows.iter().map(|row| row["state"].clone()).collect()
    }
}

#[test]
fn a_single_broker_enters_maintenance_only_by_force() {
    let broker = Broker::ephemeral();
    let cli = |line: &str| run(&broker.bootstrap, line, "");
    let state = || cli("cluster info -O json").rows()[0]["state"].clone();
    cli("topic create orders -p 1").succeeds();

    cli("cluster maintenance on 1").fails(6, "metadata quorum");
    cli("cluster maintenance on 1 --wait").fails(6, "orders-0");
    cli("cluster maintenance on 1 --dry-run").fails(6, "orders-0");
    cli("cluster maintenance on 9 --wait").fails(1, "there is no broker '9'");
    assert_eq!(state(), "up");

    let forced = cli("cluster maintenance on 1 --wait --force").succeeds();
    assert!(forced.stderr.contains("do not stop broker 1"), "{forced:?}");
    assert_eq!(state(), "maintenance");
}

#[test]
#[ignore = ".ci/run long"]
fn all_nodes_know_of_a_data_directory_that_is_gone() {
    let cluster = Cluster::start(&mut Vec::new);
    let cli = |line: &str| run(&cluster.bootstrap[0], line, "");
    cli("cluster health --wait").succeeds();
    cli("cluster maintenance on 1 --dry-run").succeeds();

    let folder = cluster.folder.path();
    std::fs::rename(folder.join("2"), folder.join("moved")).expect("moving it");
    eventually("node 1 reports it", || {
        cli("cluster health").stdout.contains("2 (its data directory is missing")
    });
    cli("cluster maintenance on 1 --dry-run").fails(6, "has lost its data directory");
    cluster.nodes[1].as_ref().expect("a node").wait_for_log("replace-a-disk.md");

    std::fs::rename(folder.join("moved"), folder.join("2")).expect("moving it back");
    cli("cluster health --wait").succeeds();
}

#[test]
#[ignore = ".ci/run long"]
fn maintenance_is_rejected_for_topics_that_need_every_replica() {
    let site = Site::of(3);
    site.create_on("pair", &[1, 2]);
    assert!(site.nodes.values().any(|node| node.log().contains("two replicas tolerate no failure")));

    let health = site.run("cluster health -O json").succeeds();
    assert!(health.stderr.contains("two replicas") && health.stderr.contains("pair"), "{health:?}");
    assert!(health.rows()[2]["warnings"][0].as_str().is_some_and(|text| text.contains("pair")));

    // Broker 2 only follows.
    site.run("cluster maintenance on 2 --wait").fails(6, "pair-0");
    let (_, stats) = http::send(&site.nodes[&1].http, "GET /v1/stats/cluster?stop=2", &[], b"");
    assert!(stats["stop_risks"].to_string().contains("pair-0"), "{stats}");
    site.run("cluster maintenance on 3 --wait").succeeds();
    site.run("cluster maintenance off 3").succeeds();

    site.run("topic create strict -p 1 -r 3 --config min.insync.replicas=3").succeeds();
    site.wait_until_healthy();
    site.run("cluster maintenance on 3 --wait").fails(6, "min.insync.replicas needs all replicas");
    assert_eq!(site.states(), ["up"; 3]);
}

#[test]
#[ignore = ".ci/run long"]
fn maintenance_waits_for_brokers_that_are_down_or_in_maintenance() {
    let mut site = Site::of(3);
    site.create_on("orders", &[1, 2, 3]);

    let brokers = &site.brokers();
    thread::scope(|scope| {
        for id in 1..=3 {
            scope.spawn(move || run(brokers, &format!("cluster maintenance on {id}"), ""));
        }
    });
    eventually("at most one of three simultaneous commands wins", || {
        site.states().iter().filter(|state| *state == "maintenance").count() <= 1
    });
    for id in 1..=3 {
        site.run(&format!("cluster maintenance off {id}")).succeeds();
    }

    site.run("cluster maintenance on 3 --wait").succeeds();
    site.run("cluster maintenance on 1").fails(6, "broker 3 is in maintenance");
    site.run("cluster maintenance off 3").succeeds();

    site.end(&[3], StopMode::Killed);
    assert_eq!(site.run("cluster health").code, 6, "before the heartbeats show it");
    site.run("cluster maintenance on 1").fails(6, "broker 3 is down");

    let brokers = site.brokers();
    let waiting = thread::spawn(move || run(&brokers, "cluster maintenance on 1 --wait", ""));
    eventually("the failure is known", || site.states() == [json!("up"), json!("up"), json!("down")]);
    assert!(!waiting.is_finished());
    site.start(&[3]);
    waiting.join().expect("the command").succeeds();

    site.end(&[1], StopMode::Stopped);
    site.run("produce orders x").succeeds();
}
