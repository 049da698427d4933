//! `controlled.shutdown.max.wait.ms`: a node that gets SIGTERM waits until the cluster can do without it.

mod maintenance;

use std::{
    net::TcpStream,
    process::{Command, Stdio},
    thread,
};

use rustix::process::{Pid, Signal, kill_process};

use super::{Site, run};
use crate::{
    conformance::requests::named,
    support::{
        broker::{Broker, http_get, program, try_http_get},
        cluster::StopMode,
        ports::free_addresses,
        wait::{eventually, wait_for},
        wire::Wire,
    },
};

const HOUR: &str = "--set=controlled.shutdown.max.wait.ms=3600000";
const STAYS: &str = "--set=decommission.exit.enable=false";

fn start(site: &mut Site, ids: &[usize], wait: &str) {
    let shared = &*site;
    let started: Vec<_> = thread::scope(|scope| {
        let starting: Vec<_> =
            ids.iter().map(|id| scope.spawn(move || shared.try_start(*id, &[wait]))).collect();
        starting.into_iter().map(|it| it.join().expect("a start")).collect()
    });
    for (id, broker) in ids.iter().zip(started) {
        site.nodes.insert(*id, broker.unwrap_or_else(|it| panic!("{}", it.log)));
    }
}

/// Waits until a node has exited successfully, and returns its ID.
fn next_exit(site: &mut Site) -> usize {
    let id = wait_for(|| site.nodes.iter_mut().find_map(|(id, node)| (!node.is_running()).then_some(*id)));
    assert!(site.nodes.remove(&id).expect("the node").wait().success());
    id
}

#[test]
fn a_single_broker_does_not_wait() {
    let mut broker = Broker::ephemeral_with(&[HOUR]);
    broker.terminate();
    eventually("the broker exits", || !broker.is_running());
    assert!(broker.wait().success());
}

#[test]
#[ignore = ".ci/run cluster"]
fn metadata_names_a_leader_throughout_a_clean_stop() {
    let mut site = Site::new();
    start(&mut site, &[1, 2, 3], HOUR);
    site.run("topic create orders -p 24 -r 3").succeeds();
    site.wait_until_healthy();
    let mut wires = [2, 3].map(|id| Wire::open(&site.nodes[&id].bootstrap));
    let all_topics = make!(metadata::MetadataRequest { topics: None });

    let mut stopping = site.nodes.remove(&1).expect("the node");
    stopping.terminate();
    loop {
        for (wire, request) in wires.iter_mut().zip([&all_topics, &named(&["orders"])]) {
            let topics = wire.call(request, 12).topics;
            let orders = topics.iter().find(|it| it.name.as_deref() == Some("orders")).expect("the topic");
            assert!(orders.partitions.iter().all(|it| it.leader_id > 0), "{orders:?}");
        }
        if !stopping.is_running() {
            break;
        }
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn nodes_that_wait_for_the_same_node_stop_one_at_a_time() {
    let mut site = Site::new();
    start(&mut site, &[1, 2, 3], HOUR);
    site.create_on("orders", &[2, 3, 1]);
    site.end(&[1], StopMode::Killed);
    for node in site.nodes.values() {
        node.terminate();
        node.wait_for_log("because node 1 is down");
    }
    run(&site.brokers(), "produce orders", "while both wait\n").succeeds();

    start(&mut site, &[1], HOUR);
    let first = next_exit(&mut site);
    let second = 5 - first;
    site.nodes[&second].wait_for_log(&format!("because node {first} is down"));
    run(&site.brokers(), "produce orders", "while one waits\n").succeeds();
    start(&mut site, &[first], HOUR);
    assert_eq!(next_exit(&mut site), second);

    // The whole cluster can stop, even if one node is gone before the others get their signals.
    start(&mut site, &[second], HOUR);
    site.wait_until_healthy();
    site.nodes[&1].terminate();
    assert_eq!(next_exit(&mut site), 1);
    for node in site.nodes.values() {
        node.terminate();
    }
    assert_eq!(next_exit(&mut site) + next_exit(&mut site), 2 + 3);
}

#[test]
#[ignore = ".ci/run long"]
fn the_wait_ends_at_its_limit_and_without_a_quorum() {
    let second = "--set=controlled.shutdown.max.wait.ms=1000";
    for (wait, down, reason) in [
        (second, &[1][..], "controlled.shutdown.max.wait.ms has passed"),
        (HOUR, &[1, 2], "without a quorum"),
    ] {
        let mut site = Site::new();
        start(&mut site, &[1, 2, 3], wait);
        site.wait_until_healthy();
        site.end(down, StopMode::Killed);
        site.nodes[&3].terminate();
        site.nodes[&3].wait_for_log(reason);
        assert_eq!(next_exit(&mut site), 3);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_node_that_is_down_delays_no_shutdown_once_its_replicas_are_rebuilt() {
    let mut site = Site::new();
    start(&mut site, &[1, 2, 3], HOUR);
    start(&mut site, &[4], HOUR);
    site.create_on("orders", &[1, 2, 4]);
    site.end(&[4], StopMode::Killed);
    site.nodes[&2].terminate();
    site.nodes[&2].wait_for_log("because node 4 is down");

    site.run("cluster config set replica.absence.max.ms=1000 --yes").succeeds();
    assert_eq!(next_exit(&mut site), 2);
    site.run("produce orders first").succeeds();
}

#[test]
#[ignore = ".ci/run long"]
fn a_decommissioned_node_can_stay_until_it_is_stopped() {
    let mut site = Site::of(3);
    start(&mut site, &[4], STAYS);
    site.create_on("orders", &[4, 1, 2]);
    site.run("cluster decommission 4 --wait").succeeds();

    let mut node = site.nodes.remove(&4).expect("the node");
    node.wait_for_log("waiting for a signal to exit");
    for (path, status) in [("/livez", 200), ("/metrics", 200), ("/readyz", 503), ("/healthz", 503)] {
        let response = http_get(&node.admin, path);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{path}: {response}");
    }
    site.wait_until_healthy();

    node.terminate();
    assert!(node.wait().success());

    // Kubernetes restarts its pod after an eviction.
    let admin = free_addresses(1).remove(0);
    let mut restarted = Command::new("timeout")
        .arg("90")
        .arg(program())
        .args(["server", STAYS, "--admin-listen", &admin])
        .args(site.arguments(4))
        .stderr(Stdio::null())
        .spawn()
        .expect("starting alluvium");
    eventually("it waits again", || {
        try_http_get(&admin, "/readyz").is_ok_and(|it| it.contains("decommissioned"))
    });
    assert!(TcpStream::connect(&site.hosts[&4].client).is_err(), "clients must go elsewhere");
    kill_process(Pid::from_child(&restarted), Signal::TERM).expect("a signal");
    assert!(restarted.wait().expect("an exit status").success());
}
