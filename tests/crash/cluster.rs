//! Three nodes with three replicas of everything, of which one at a time is killed, stopped, paused, or cut off from the power or from the
//! others: nothing acknowledged is lost, nothing appears twice, order holds, and the others go on.

use std::{
    path::PathBuf,
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{Disk, clients, history::History, judge, print_outages, random::Random, rounds, router};
use crate::support::{
    broker::program,
    cluster::{Cluster, Fall},
    peer,
    seed::seed,
};

/// Each partition has producers and a reader of its own, which follow its leader.
const PARTITIONS: i32 = 3;

/// What happens to nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trouble {
    /// They end.
    Falls,
    /// They run, and are not heard for a time.
    Silence,
    /// They stop in good order.
    Stops,
    /// They stop in good order, and go on as another version of the program.
    Upgrades,
    /// The leader of a partition is killed.
    Leaders,
}

/// Builds the last landed version, or that of the given commit.
fn earlier(commit: Option<&str>) -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/upgrade/earlier");
    let built = Command::new(script).args(commit).output().expect("tests/upgrade/earlier");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    String::from_utf8(built.stdout).expect("a path in UTF-8").trim_end().into()
}

/// The last commit that knows no feature levels.
const BEFORE_LEVELS: &str = "3cb94c7";

/// Lets a node fall, and now and then all.
fn fall(cluster: &mut Cluster, round: u64, disk: Disk, random: &mut Random) {
    let fall = if random.below(4) == 0 { Fall::Stopped } else { Fall::Killed };
    let at = random.below(3) as usize;
    cluster.end(at, fall);
    if round % 6 == 5 {
        (0..3).for_each(|at| cluster.end(at, Fall::Killed));
    } else {
        // long enough for the others to notice, or not
        thread::sleep(Duration::from_millis(random.below(3000)));
    }
    cluster.start_all(&mut || disk.arguments(random));
}

/// Pauses a node, or cuts what the others send to it, or what it sends to them, or both. Or pauses all but one, which is killed.
pub(crate) fn silence(cluster: &mut Cluster, more: &mut dyn FnMut() -> Vec<String>, random: &mut Random) {
    let count = cluster.nodes.len();
    let at = random.below(count as u64) as usize;
    let time = Duration::from_millis(random.below(4000));
    let signal = |cluster: &Cluster, paused: &dyn Fn(usize) -> bool, signal: Signal| {
        let nodes = cluster.nodes.iter().enumerate().filter(|(node, _)| paused(*node));
        nodes.for_each(|(_, node)| node.as_ref().expect("a node").signal(signal));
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
        cluster.end(at, Fall::Killed);
        signal(cluster, &|node| node != at, Signal::CONT);
        thread::sleep(time / 2);
        return cluster.start_all(more);
    }
    let is_cut = |gate: usize| if gate == at { kind & 1 == 1 } else { kind & 2 == 2 };
    (0..count).filter(|gate| is_cut(*gate)).for_each(|gate| cluster.gates[gate].shut(true));
    thread::sleep(time);
    cluster.gates.iter().for_each(|gate| gate.shut(false));
}

/// Clients that work all the time: producers, readers, and groups that commit.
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

    /// Ends the clients. Then `restart` ends all nodes and starts them again, and what everybody saw is judged. Returns how many records were
    /// acknowledged; `falls` says when nodes had trouble.
    pub(crate) fn judge(self, falls: &[(Instant, Instant)], restart: impl FnOnce()) -> usize {
        thread::sleep(Duration::from_millis(200));
        self.stop.store(true, Ordering::Relaxed);
        self.running.into_iter().for_each(|client| client.join().expect("a client"));
        restart();
        let acked = judge(self.history, &self.brokers, (200, PARTITIONS), self.seed);
        for acks in self.acks {
            print_outages(std::mem::take(&mut acks.lock().expect("the acknowledgements")), falls);
        }
        acked
    }
}

/// Gives nodes trouble under producers and readers. Then reads everything and judges the history.
fn cluster_run(disk: Disk, trouble: Trouble) {
    let seed = seed();
    let mut random = Random::new(seed);
    let mut more = || disk.arguments(&mut random);
    let mut cluster = match trouble {
        Trouble::Silence => Cluster::behind_gates(&mut more),
        Trouble::Falls | Trouble::Stops | Trouble::Leaders => Cluster::start(&mut more),
        Trouble::Upgrades => Cluster::start_as(earlier(None)),
    };
    let brokers = cluster.brokers();
    // a long run has to fit the disk
    let pause = Duration::from_millis(if rounds() > 200 { 40 } else { 0 });
    let load = Load::start(brokers.clone(), seed, &mut random, pause);
    // a stop in good order takes longer than the others
    let rounds = match trouble {
        Trouble::Stops | Trouble::Leaders => rounds().div_ceil(6),
        Trouble::Upgrades => rounds().next_multiple_of(6),
        Trouble::Falls | Trouble::Silence => rounds(),
    };
    let mut falls = Vec::new();
    for round in 0..rounds {
        thread::sleep(Duration::from_millis(100 + random.below(400)));
        let fell = Instant::now();
        match trouble {
            Trouble::Falls => fall(&mut cluster, round, disk, &mut random),
            Trouble::Silence => silence(&mut cluster, &mut Vec::new, &mut random),
            Trouble::Leaders => {
                let leader = peer::leader(&brokers, "crashes", 0).expect("a leader");
                let at = cluster.bootstrap.iter().position(|broker| *broker == leader).expect("its number");
                cluster.end(at, Fall::Killed);
                thread::sleep(Duration::from_secs(2));
                cluster.start_all(&mut Vec::new);
                thread::sleep(Duration::from_secs(1));
            }
            Trouble::Upgrades => {
                cluster.end((round % 3) as usize, Fall::Stopped);
                let is_newer = round % 6 < 3;
                cluster.program = if is_newer { program() } else { earlier(None) };
                cluster.start_all(&mut Vec::new);
                thread::sleep(Duration::from_secs(1));
            }
            Trouble::Stops => {
                cluster.end((round % 3) as usize, Fall::Stopped);
                cluster.start_all(&mut Vec::new);
                // leaders move back to it
                thread::sleep(Duration::from_secs(6));
            }
        }
        falls.push((fell, Instant::now()));
    }
    let acked = load.judge(&falls, || {
        (0..3).for_each(|at| cluster.end(at, Fall::Killed));
        cluster.start_all(&mut || disk.arguments(&mut random));
    });
    println!("{acked} records acknowledged while nodes had trouble {rounds} times");
}

/// Proves: fault K01, fault K03, fault T01.
#[test]
#[ignore = ".ci/run cluster"]
fn a_cluster_survives_the_end_of_any_node() {
    cluster_run(Disk::Real, Trouble::Falls);
}

/// Proves: R4, fault P01, fault P02.
#[test]
#[ignore = ".ci/run cluster"]
fn a_cluster_survives_power_cuts() {
    cluster_run(Disk::PowerCuts, Trouble::Falls);
}

/// Proves: fault K05, fault K06, fault N01, fault N04.
#[test]
#[ignore = ".ci/run cluster"]
fn a_cluster_survives_silent_nodes() {
    cluster_run(Disk::Real, Trouble::Silence);
}

/// The leader of a partition is killed, and another one takes records soon: the run prints how soon.
#[test]
fn another_leader_is_there_soon() {
    cluster_run(Disk::Real, Trouble::Leaders);
}

/// Producers that never pause cause no election.
#[test]
#[ignore = ".ci/run timing"]
fn a_loaded_cluster_holds_no_election() {
    let (seed, cluster) = (seed(), Cluster::start(&mut Vec::new));
    let load = Load::start(cluster.brokers(), seed, &mut Random::new(seed), Duration::ZERO);
    let epochs = || {
        let topics = router::metadata(&cluster.bootstrap[0]).expect("the metadata").topics;
        Vec::from_iter(topics.iter().flat_map(|it| &it.partitions).map(|it| it.leader_epoch))
    };
    // the offsets topic is created, and leaders are balanced
    thread::sleep(Duration::from_secs(8));
    let (before, begun) = (epochs(), Instant::now());
    thread::sleep(Duration::from_secs(20));
    assert_eq!(epochs(), before);
    println!("{} records acknowledged", load.judge(&[(begun, Instant::now())], || {}));
}

/// Each node in turn hands its leaders over and stops, and gets them back.
///
/// Proves: fault O01, fault R12.
#[test]
#[ignore = ".ci/run cluster"]
fn leaders_move_in_good_order() {
    cluster_run(Disk::Real, Trouble::Stops);
}

/// A cluster of the last version becomes one of this version, node by node, and one of the last version again.
///
/// Proves: fault O02.
#[test]
#[ignore = ".ci/run system"]
fn nodes_of_two_versions_work_together() {
    cluster_run(Disk::Real, Trouble::Upgrades);
}

/// A feature's level rises once all nodes know it. From then on a node that does not is refused; until then it can come back.
///
/// Proves: A18, V12.
#[test]
#[ignore = ".ci/run system"]
fn nodes_of_two_versions_until_a_level_is_raised() {
    let earlier = earlier(Some(BEFORE_LEVELS));
    let mut cluster = Cluster::start_as(earlier.clone());
    let brokers = cluster.brokers();
    let raise = || {
        let mut command = Command::new(program());
        command.args(["cluster", "features", "alluvium.version=1", "--brokers", &brokers]);
        command.output().expect("the command")
    };
    cluster.program = program();
    for at in [0, 1, 2] {
        let raised = raise();
        assert!(!raised.status.success(), "{at} nodes are new: {raised:?}");
        cluster.end(at, Fall::Stopped);
        cluster.start_all(&mut Vec::new);
    }
    let begun = Instant::now();
    loop {
        let raised = raise();
        if raised.status.success() {
            break;
        }
        assert!(begun.elapsed() < Duration::from_secs(30), "{raised:?}");
        thread::sleep(Duration::from_millis(200));
    }
    cluster.end(0, Fall::Stopped);
    let refused = Command::new(earlier)
        .args(["server", "--port", "0", "--admin-listen", "127.0.0.1:0", "--data-dir"])
        .arg(cluster.folder.path().join("1"))
        .args(cluster.arguments(0))
        .output()
        .expect("the earlier program");
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    cluster.start_all(&mut Vec::new);
    assert!(raise().status.success(), "it stays as it is");
}
