//! Rebalancing onto new nodes, and preserving explicit replica assignments.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use kafka_protocol::messages::{
    BrokerId, CreateTopicsRequest, TopicName,
    create_topics_request::{CreatableReplicaAssignment, CreatableTopic},
};

use super::Site;
use crate::support::{
    broker::http_get,
    peer::{self, Connection},
    wait::eventually,
};

/// The relative write load of each partition of `orders`.
const WEIGHTS: [usize; 15] = [4, 1, 1, 4, 1, 1, 4, 1, 1, 4, 1, 1, 4, 1, 1];

fn produce(brokers: &str, stops: &AtomicBool) {
    while !stops.load(Relaxed) {
        for (partition, weight) in (0..).zip(WEIGHTS) {
            let batch = peer::batch(&vec!["x".repeat(2000); weight]);
            // Ignore errors, because leadership may be moving.
            let leader = peer::leader(brokers, "orders", partition).and_then(|it| Connection::open(&it));
            drop(leader.and_then(|mut leader| peer::produce(&mut leader, "orders", partition, batch)));
        }
        thread::sleep(Duration::from_millis(100));
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn new_nodes_get_their_share_and_explicit_assignments_stay() {
    let mut site = Site::of(3);
    site.run("topic create orders -p 15 -r 3").succeeds();
    site.run("produce orders first --tx=a").succeeds();
    site.run("consume orders -g billing -o start -n 1").succeeds();
    let (stops, brokers) = (AtomicBool::new(false), site.brokers());
    let deviation = |placed: &[Vec<usize>], weights: &[usize], take: usize| {
        let load = |node| {
            placed
                .iter()
                .zip(weights)
                .filter(|(it, _)| it[..take].contains(&node))
                .map(|it| it.1)
                .sum::<usize>()
        };
        let mean = (1..=5).map(load).sum::<usize>() as f64 / 5.0;
        (1..=5).map(|node| (load(node) as f64 / mean - 1.0).abs()).fold(0.0, f64::max)
    };
    let is_even = |placed: &[Vec<usize>]| {
        let all = [(&[1; 15], 3), (&WEIGHTS, 3), (&WEIGHTS, 1)];
        placed.iter().all(|it| it.len() == 3)
            && all.iter().all(|(weights, take)| deviation(placed, *weights, *take) <= 0.2)
    };
    let rested = thread::scope(|scope| {
        scope.spawn(|| produce(&brokers, &stops));
        let rested = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            site.start(&[4, 5]);
            // Wait until the assignment is balanced and has been stable for longer than the balancer's measurement
            // interval.
            let mut last = (Vec::new(), Instant::now());
            crate::support::wait::poll(|| {
                let placed = site.assignment("orders");
                if placed != last.0 {
                    last = (placed, Instant::now());
                }
                (is_even(&last.0) && last.1.elapsed() > Duration::from_secs(12)).then_some(())
            })
        }));
        stops.store(true, Relaxed);
        rested
    });
    assert!(matches!(rested, Ok(Some(()))), "{:?}", site.assignment("orders"));
    let internal = ["__consumer_offsets", "__transaction_state"].map(|it| site.assignment(it)).concat();
    assert_eq!(Vec::from_iter(internal.iter().map(Vec::len)), [5; 10]);
    assert!(internal.iter().filter(|nodes| nodes[0] > 3).count() <= 2, "idle coordinators stay");

    let explicit = |index| {
        CreatableReplicaAssignment::default()
            .with_partition_index(index)
            .with_broker_ids([3, 1, 2].map(BrokerId).into())
    };
    let topic = CreatableTopic::default()
        .with_name(TopicName("mine".into()))
        .with_num_partitions(-1)
        .with_replication_factor(-1)
        .with_assignments((0..5).map(explicit).collect());
    let request = CreateTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(30_000);
    let created = Connection::open(&site.nodes[&1].bootstrap)
        .and_then(|mut it| it.call(&request, 7))
        .expect("a response");
    assert_eq!(created.topics[0].error_code, 0);
    site.run("cluster release mine:4").succeeds();
    eventually("the released partition moves", || site.assignment("mine")[4].iter().any(|node| *node > 3));
    site.wait_until_healthy();
    assert_eq!(site.assignment("mine")[..4], [[3, 1, 2]; 4]);
    // Decommissioning overrides explicit assignments, and works with the balancer off.
    site.run("cluster balance off").succeeds();
    site.run("cluster decommission 2 --wait").succeeds();
    assert!(site.assignment("mine").iter().all(|nodes| nodes.len() == 3 && !nodes.contains(&2)));
}

#[test]
#[ignore = ".ci/run long"]
fn a_grown_cluster_is_healthy_only_once_it_survives_its_first_node() {
    let mut site = Site { cuts_power: false, ..Site::new() };
    site.seeds = site.hosts[&1].peer.clone();
    site.start(&[1]);
    site.run("topic create orders -p 1").succeeds();
    site.run("produce orders first").succeeds();

    // This limit extends the moment before growth begins.
    site.run("cluster config set replica.moves.disk.max.percent=0").succeeds();
    site.start(&[2, 3]);
    eventually("all nodes have joined", || {
        site.run("cluster info -O json").rows().iter().filter(|row| row["state"] == "up").count() == 3
    });
    site.run("cluster health").fails(6, "orders-0");
    assert!(http_get(&site.nodes[&1].admin, "/readyz?strict=1").starts_with("HTTP/1.1 503"));
    eventually("the wait is reported", || site.run("cluster moves").stdout.contains("no broker has room"));

    // Without automatic moves, no growth is pending.
    site.run("cluster balance off").succeeds();
    site.wait_until_healthy();

    site.run("cluster config unset replica.moves.disk.max.percent").succeeds();
    site.run("cluster balance on").succeeds();
    super::run(&site.nodes[&1].bootstrap, "cluster health --wait", "").succeeds();
    site.lose(&[1]);
    site.run("produce orders second --timeout 30s").succeeds();
    assert_eq!(site.run("consume orders -o start -e -f %v,").succeeds().stdout, "first,second,");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_partition_is_never_reported_offline_while_it_gets_replicas() {
    let site = Site::of(3);
    site.run("topic create orders -p 6 -r 1").succeeds();
    site.wait_until_healthy();
    for factor in [2, 3] {
        thread::scope(|scope| {
            let line = format!("topic set-replication orders -r {factor} --wait");
            let (brokers, mut done) = (site.brokers(), None::<Instant>);
            let change = scope.spawn(move || super::run(&brokers, &line, "").succeeds());
            while done.is_none_or(|it| it.elapsed() < Duration::from_secs(1)) {
                for node in site.nodes.values() {
                    let health = http_get(&node.admin, "/healthz");
                    assert!(!health.contains("offline partitions"), "{health}");
                }
                done = done.or(change.is_finished().then(Instant::now));
                thread::sleep(Duration::from_millis(20));
            }
        });
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_first_transaction_and_queue_need_only_a_majority() {
    let mut site = Site::of(3);
    site.run("topic create orders -p 1 -r 3").succeeds();
    site.lose(&[1]);
    site.run("produce orders first --tx=a --timeout 30s").succeeds();
    site.run("group config workers share.auto.offset.reset=earliest").succeeds();
    assert_eq!(site.run("consume orders --share-group=workers -n 1 -f%v").succeeds().stdout, "first");
}
