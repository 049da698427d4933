//! Grows a cluster from one node to three and five, then shrinks it to three, under load and with crashes and network
//! partitions.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use kafka_protocol::messages::MetadataRequest;

use super::{
    Disk,
    cluster::{Load, silence},
    minutes,
    random::Random,
};
use crate::support::{
    broker::client_command,
    cluster::{Cluster, StopMode},
    peer,
    ports::free_addresses,
    seed::seed,
};

/// The time limit for all replica moves to finish.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Kills, stops, pauses or isolates a random node three times, restoring it shortly after each fault.
fn inject_faults(
    cluster: &mut Cluster,
    disk: Disk,
    fault_times: &mut Vec<(Instant, Instant)>,
    random: &mut Random,
) {
    // The closure below needs its own random generator, because it cannot borrow `random` while the loop uses it.
    let mut disks = Random::new(random.next());
    let mut more = || disk.arguments(&mut disks);
    for _ in 0..3 {
        thread::sleep(Duration::from_millis(random.below(1500)));
        let at = random.below(cluster.nodes.len() as u64) as usize;
        let fault_start = Instant::now();
        match random.below(6) {
            0 | 1 => silence(cluster, &mut more, random),
            2 => cluster.end(at, StopMode::Stopped),
            _ => cluster.end(at, StopMode::Killed),
        }
        thread::sleep(Duration::from_millis(random.below(1500)));
        cluster.start_all(&mut more);
        fault_times.push((fault_start, Instant::now()));
    }
}

/// The partitions that lack a leader or do not have three replicas, all in sync. Those of internal topics may have five.
fn unsettled(cluster: &Cluster) -> Vec<String> {
    let metadata = peer::Connection::open(&cluster.bootstrap[0])
        .and_then(|mut connection| connection.call(&MetadataRequest::default().with_topics(None), 9));
    let Ok(metadata) = metadata else { return vec!["no response".to_owned()] };
    let mut unsettled = Vec::new();
    for topic in &metadata.topics {
        for it in &topic.partitions {
            let replicas = it.replica_nodes.len();
            let is_complete = replicas == 3 || (topic.is_internal && replicas == 5);
            if !is_complete || it.isr_nodes.len() != replicas || it.leader_id.0 < 0 {
                unsettled.push(format!("{:?} {it:?}", topic.name));
            }
        }
    }
    unsettled
}

pub(super) fn wait_until_in_sync(cluster: &Cluster, what: &str) {
    wait_while_copying(cluster, what, || false);
}

/// Like [`wait_until_in_sync`], but waits again after a timeout at which `is_copying` holds.
pub(super) fn wait_while_copying(cluster: &Cluster, what: &str, is_copying: impl Fn() -> bool) {
    let mut begun = Instant::now();
    loop {
        let unsettled = unsettled(cluster);
        if unsettled.is_empty() {
            return;
        }
        if begun.elapsed() >= TIMEOUT {
            assert!(is_copying(), "{what}: partitions still unsettled after {TIMEOUT:?}: {unsettled:?}");
            begun = Instant::now();
        }
        thread::sleep(Duration::from_millis(200));
    }
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_cluster_grows_and_shrinks() {
    let seed = seed();
    let mut random = Random::new(seed);
    let disk = if random.below(2) == 0 { Disk::Real } else { Disk::PowerCuts };
    let mut disks = Random::new(random.next());
    let mut more = || disk.arguments(&mut disks);
    let mut cluster = Cluster::alone(&mut more);
    let later = free_addresses(4);
    let brokers = [&cluster.bootstrap[..], &later].concat().join(",");
    // Each replica move copies the whole log. At full speed the producers would write gigabytes, which a busy machine
    // cannot copy before the test times out, so throttle them.
    let pause = Duration::from_millis(50);
    let load = Load::start(brokers.clone(), seed, &mut random, pause);
    let mut fault_times = Vec::new();
    cluster.add(&later[..2], &mut more);
    inject_faults(&mut cluster, disk, &mut fault_times, &mut random);
    wait_until_in_sync(&cluster, "three nodes");
    let all = MetadataRequest::default().with_topics(None);
    let metadata = peer::Connection::open(&cluster.bootstrap[0]).and_then(|mut it| it.call(&all, 9));
    for topic in metadata.expect("a response").topics {
        let first: BTreeSet<_> = topic.partitions.iter().map(|it| it.replica_nodes[0]).collect();
        assert_eq!(first.len(), 3, "each node must lead some of {:?}", topic.name);
    }
    let (begun, mut times) = (Instant::now(), 0);
    while times == 0 || begun.elapsed() < Duration::from_secs(60 * minutes()) {
        times += 1;
        cluster.add(&later[2..], &mut more);
        inject_faults(&mut cluster, disk, &mut fault_times, &mut random);
        wait_until_in_sync(&cluster, "five nodes");
        // Decommission both nodes at once. Each process exits when it has no replicas left.
        for node in ["4", "5"] {
            let arguments = ["cluster", "decommission", node, "--brokers", &brokers];
            let output = client_command().args(arguments).output().expect("the command");
            assert!(output.status.success(), "{output:?}");
        }
        let leaving = cluster.nodes.split_off(3);
        inject_faults(&mut cluster, disk, &mut fault_times, &mut random);
        let begun = Instant::now();
        for mut node in leaving.into_iter().flatten() {
            while node.is_running() {
                assert!(
                    begun.elapsed() < TIMEOUT,
                    "a node is still being decommissioned after {TIMEOUT:?}:\n{}",
                    node.log()
                );
                thread::sleep(Duration::from_millis(200));
            }
        }
        wait_until_in_sync(&cluster, "three nodes again");
        cluster.remove_decommissioned();
    }
    let acked = load.verify(&fault_times, || {
        for at in 0..3 {
            cluster.end(at, StopMode::Killed);
        }
        cluster.start_all(&mut more);
    });
    println!(
        "{acked} records acknowledged during {times} grow-and-shrink cycles and {} faults",
        fault_times.len()
    );
}
