//! Crash tests on three nodes with replication factor 3. One node at a time is killed, stopped, paused, powered off or
//! isolated. The cluster must stay available, with no lost, duplicated or reordered records.

use std::{
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{Disk, clients, history::History, print_outages, random::Random, rounds, router, verify};
use crate::support::{
    broker::{LAST_RELEASE, client_command, earlier, program},
    cluster::{Cluster, StopMode},
    machine::heavy_test,
    peer,
    seed::seed,
    toolchain,
    wait::{eventually, wait_for},
};

/// Each partition has its own producers and consumer, which follow leader changes.
const PARTITIONS: i32 = 3;

/// The kind of fault that a run injects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scenario {
    /// Nodes are killed or stopped, then restarted.
    Crashes,
    /// Nodes are temporarily paused or partitioned from the network.
    Silence,
    /// Nodes shut down gracefully.
    Stops,
    /// Nodes shut down gracefully and restart with a different version: this one or the given commit.
    Upgrades,
    /// The leader of a partition is killed.
    Leaders,
}

/// Kills or stops a random node, then restarts it. Every sixth iteration kills all nodes.
fn crash(cluster: &mut Cluster, round: u64, disk: Disk, random: &mut Random) {
    let crash = if random.below(4) == 0 { StopMode::Stopped } else { StopMode::Killed };
    let at = random.below(3) as usize;
    cluster.end(at, crash);
    if round % 6 == 5 {
        for at in 0..3 {
            cluster.end(at, StopMode::Killed);
        }
    } else {
        // Randomize the downtime. The other nodes then detect the failure before some restarts, but not before others.
        thread::sleep(Duration::from_millis(random.below(3000)));
    }
    cluster.start_all(&mut || disk.arguments(random));
}

/// Pauses a node, or blocks its inbound traffic, outbound traffic or both. Alternatively, kills one node while all
/// others are paused.
pub(crate) fn silence(cluster: &mut Cluster, more: &mut dyn FnMut() -> Vec<String>, random: &mut Random) {
    let count = cluster.nodes.len();
    let at = random.below(count as u64) as usize;
    let time = Duration::from_millis(random.below(4000));
    let signal = |cluster: &Cluster, paused: &dyn Fn(usize) -> bool, signal: Signal| {
        let nodes = cluster.nodes.iter().enumerate().filter(|(node, _)| paused(*node));
        for (_, node) in nodes {
            node.as_ref().expect("a node").signal(signal);
        }
    };
    let kind = random.below(5);
    if kind == 0 {
        signal(cluster, &|node| node == at, Signal::STOP);
        thread::sleep(time);
        signal(cluster, &|node| node == at, Signal::CONT);
        return;
    }
    if kind == 4 {
        signal(cluster, &|node| node != at, Signal::STOP);
        thread::sleep(time / 2);
        cluster.end(at, StopMode::Killed);
        signal(cluster, &|node| node != at, Signal::CONT);
        thread::sleep(time / 2);
        return cluster.start_all(more);
    }
    let is_cut = |gate: usize| if gate == at { kind & 1 == 1 } else { kind & 2 == 2 };
    for gate in (0..count).filter(|gate| is_cut(*gate)) {
        cluster.gates[gate].shut(true);
    }
    thread::sleep(time);
    for gate in cluster.gates.iter() {
        gate.shut(false);
    }
}

/// The background workload: producers, consumers and groups that commit offsets.
pub(crate) struct Load {
    brokers: String,
    seed: u64,
    history: Arc<Mutex<History>>,
    stop: Arc<AtomicBool>,
    running: Vec<thread::JoinHandle<()>>,
    /// When each partition's records were acknowledged.
    acks: Vec<Arc<Mutex<Vec<Instant>>>>,
}

impl Load {
    /// Creates the topic and starts the clients. Producers pause before each batch.
    pub(crate) fn start(brokers: String, seed: u64, random: &mut Random, pause: Duration) -> Self {
        clients::create_topic(&brokers, PARTITIONS);
        let history = Arc::new(Mutex::new(History::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let acks: Vec<_> = (0..PARTITIONS).map(|_| Arc::new(Mutex::new(Vec::new()))).collect();
        let mut running = Vec::new();
        for partition in 0..PARTITIONS {
            let acks = &acks[partition as usize];
            for producer in [2 * partition as u32, 2 * partition as u32 + 1] {
                let (brokers, stop, history, seed) =
                    (brokers.clone(), Arc::clone(&stop), Arc::clone(&history), random.next());
                let acks = Arc::clone(acks);
                running.push(thread::spawn(move || {
                    let partitions = partition..partition + 1;
                    clients::produce(&brokers, producer, partitions, seed, &stop, (&history, &acks), pause);
                }));
            }
            let (brokers, stop, history) = (brokers.clone(), Arc::clone(&stop), Arc::clone(&history));
            running.push(thread::spawn(move || {
                clients::follow(&brokers, 100 + partition as u32, partition..partition + 1, &stop, &history);
            }));
        }
        for group in ["one", "two", "three"] {
            let (brokers, stop) = (brokers.clone(), Arc::clone(&stop));
            running.push(thread::spawn(move || clients::commit(&brokers, group, pause, &stop)));
        }
        Self { brokers, seed, history, stop, running, acks }
    }

    /// Stops the clients, calls `restart` to restart all nodes, and checks the history. `fault_times` holds the start and end
    /// time of each fault. Returns the number of acknowledged records.
    pub(crate) fn verify(self, fault_times: &[(Instant, Instant)], restart: impl FnOnce()) -> usize {
        thread::sleep(Duration::from_millis(200));
        self.stop.store(true, Ordering::Relaxed);
        for client in self.running {
            client.join().expect("a client");
        }
        restart();
        let acked = verify(self.history, &self.brokers, (200, PARTITIONS), self.seed);
        for acks in self.acks {
            print_outages(std::mem::take(&mut acks.lock().expect("the acknowledgements")), fault_times);
        }
        acked
    }
}

/// Injects faults under load, then reads all records and checks the history.
fn cluster_run(disk: Disk, scenario: Scenario) {
    let seed = seed();
    let mut random = Random::new(seed);
    let mut more = || disk.arguments(&mut random);
    let mut cluster = match scenario {
        Scenario::Silence => Cluster::behind_gates(&mut more),
        Scenario::Crashes | Scenario::Stops | Scenario::Leaders => Cluster::start(&mut more),
        Scenario::Upgrades => Cluster::start_as(earlier(LAST_RELEASE)),
    };
    let brokers = cluster.brokers();
    // Throttle long runs, so that they do not fill the disk.
    let pause = Duration::from_millis(if rounds() > 200 { 40 } else { 0 });
    let load = Load::start(brokers.clone(), seed, &mut random, pause);
    // Run fewer iterations of slow scenarios such as graceful shutdown.
    let rounds = match scenario {
        Scenario::Stops | Scenario::Leaders => rounds().div_ceil(6),
        Scenario::Upgrades => rounds().next_multiple_of(6),
        Scenario::Crashes | Scenario::Silence => rounds(),
    };
    let mut fault_times = Vec::new();
    for round in 0..rounds {
        thread::sleep(Duration::from_millis(100 + random.below(400)));
        let fault_start = Instant::now();
        match scenario {
            Scenario::Crashes => crash(&mut cluster, round, disk, &mut random),
            Scenario::Silence => silence(&mut cluster, &mut Vec::new, &mut random),
            Scenario::Leaders => {
                // There is none for a moment while leadership returns to the node of the last round.
                let leader = wait_for(|| peer::leader(&brokers, "crashes", 0).ok());
                let at = cluster
                    .bootstrap
                    .iter()
                    .position(|broker| *broker == leader)
                    .expect("the leader's index");
                cluster.end(at, StopMode::Killed);
                thread::sleep(Duration::from_secs(2));
                cluster.start_all(&mut Vec::new);
                thread::sleep(Duration::from_secs(1));
            }
            Scenario::Upgrades => {
                cluster.end((round % 3) as usize, StopMode::Stopped);
                let is_newer = round % 6 < 3;
                cluster.program = if is_newer { program() } else { earlier(LAST_RELEASE) };
                cluster.start_all(&mut Vec::new);
                thread::sleep(Duration::from_secs(1));
            }
            Scenario::Stops => {
                cluster.end((round % 3) as usize, StopMode::Stopped);
                cluster.start_all(&mut Vec::new);
                // Give leadership time to move back to the restarted node.
                thread::sleep(Duration::from_secs(6));
            }
        }
        fault_times.push((fault_start, Instant::now()));
    }
    let acked = load.verify(&fault_times, || {
        for at in 0..3 {
            cluster.end(at, StopMode::Killed);
        }
        cluster.start_all(&mut || disk.arguments(&mut random));
    });
    println!("{acked} records acknowledged during {rounds} node faults");
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_cluster_survives_node_crashes() {
    cluster_run(Disk::Real, Scenario::Crashes);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_cluster_survives_power_cuts() {
    let _turn = heavy_test();
    cluster_run(Disk::PowerCuts, Scenario::Crashes);
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_cluster_survives_silent_nodes() {
    cluster_run(Disk::Real, Scenario::Silence);
}

/// After a partition's leader is killed, a new leader accepts writes. The test prints the failover time.
#[test]
fn leader_failover_is_fast() {
    cluster_run(Disk::Real, Scenario::Leaders);
}

/// Sustained produce load causes no elections.
#[test]
#[ignore = ".ci/run timing"]
fn a_loaded_cluster_holds_no_election() {
    let (seed, cluster) = (seed(), Cluster::start(&mut Vec::new));
    let load = Load::start(cluster.brokers(), seed, &mut Random::new(seed), Duration::ZERO);
    let epochs = || {
        let topics = router::metadata(&cluster.bootstrap[0]).expect("the metadata").topics;
        Vec::from_iter(topics.iter().flat_map(|it| &it.partitions).map(|it| it.leader_epoch))
    };
    // Wait for the offsets topic to be created and leaders to be balanced.
    thread::sleep(Duration::from_secs(8));
    let (before, begun) = (epochs(), Instant::now());
    thread::sleep(Duration::from_secs(20));
    assert_eq!(epochs(), before);
    println!("{} records acknowledged", load.verify(&[(begun, Instant::now())], || {}));
}

/// In a rolling restart, each node transfers its leaderships before stopping and regains them afterwards.
#[test]
#[ignore = ".ci/run cluster"]
fn rolling_restart_transfers_leadership() {
    cluster_run(Disk::Real, Scenario::Stops);
}

/// A rolling upgrade from the previous version, followed by a rolling downgrade.
#[test]
#[ignore = ".ci/run system"]
fn nodes_of_two_versions_work_together() {
    cluster_run(Disk::Real, Scenario::Upgrades);
}

/// A feature level can be raised once all nodes support it. A node that runs an older release can rejoin until the
/// level is raised. After that, such a node is rejected.
#[test]
#[ignore = ".ci/run system"]
fn nodes_of_two_versions_until_a_level_is_raised() {
    // That release has no config.version.
    let earlier = earlier(LAST_RELEASE);
    let mut cluster = Cluster::start_as(earlier.clone());
    let brokers = cluster.brokers();
    let raise = || {
        let mut command = client_command();
        command.args(["cluster", "features", "config.version=1", "--brokers", &brokers]);
        command.output().expect("the command")
    };
    cluster.program = program();
    for at in [0, 1, 2] {
        let raised = raise();
        assert!(!raised.status.success(), "{at} nodes are upgraded: {raised:?}");
        cluster.end(at, StopMode::Stopped);
        cluster.start_all(&mut Vec::new);
    }
    eventually("the level is raised", || raise().status.success());

    cluster.end(0, StopMode::Stopped);
    cluster.program = earlier.clone();
    let mut older_node = Command::new(earlier);
    older_node
        .args(["server", "--port", "0", "--admin-listen", "127.0.0.1:0", "--data-dir"])
        .arg(cluster.folder.path().join("1"))
        .args(cluster.arguments(0));
    let rejected = toolchain::run(&mut older_node, "");
    assert_eq!(rejected.code, Some(1), "{}", rejected.stderr);
    assert!(rejected.stderr.contains("upgrade that node"), "{}", rejected.stderr);

    cluster.program = program();
    cluster.start_all(&mut Vec::new);
    assert!(raise().status.success(), "raising the feature level is idempotent");
}
