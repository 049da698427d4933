//! Faults to inject into one broker process, and admin operations to run during a fault. Each fault lasts until the
//! test heals it.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    thread::sleep,
    time::Duration,
};

use rustix::process::Signal;

use super::{
    growth::wait_until_in_sync,
    probes::RECENT,
    random::Random,
    router::{self, text},
    thresholds,
    transactions::{BALANCES, LEDGER},
};
use crate::support::{
    broker::{Broker, program, try_http_get},
    cluster::{Cluster, StopMode, copy},
    peer,
    ports::free_addresses,
    wait::{eventually, poll},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// The network link between this node and the next node in the list is cut in both directions. All other links
    /// work.
    Bridge,
    PowerCut,
    Paused,
    Isolated,
    /// The node's outbound connections drop all traffic. Inbound connections work.
    NoOutbound,
    NoInbound,
    /// Simulates stale DNS: for three seconds after the node restarts, connections to its address reach a different
    /// node.
    StaleName,
    HungDisk,
    SlowDisk,
    FullDisk,
    /// One byte of a segment is corrupted. The test may run `doctor --repair` before restarting the node.
    CorruptByte,
    /// The node restarts from a backup of its data directory.
    OldDirectory,
    EmptyDirectory,
}

impl Fault {
    pub(super) const ALL: [Self; 13] = [
        Self::Bridge,
        Self::PowerCut,
        Self::Paused,
        Self::Isolated,
        Self::NoOutbound,
        Self::NoInbound,
        Self::StaleName,
        Self::HungDisk,
        Self::SlowDisk,
        Self::FullDisk,
        Self::CorruptByte,
        Self::OldDirectory,
        Self::EmptyDirectory,
    ];
}

const SETTINGS: [&str; 3] = [
    "offsets.topic.num.partitions=3",
    "transaction.state.log.num.partitions=3",
    "group.share.min.record.lock.duration.ms=1000",
];

/// The cluster under test: three nodes, plus a fourth that occasionally joins and leaves. The disks are simulated, so
/// killing a node loses unsynced data as a power cut would.
pub(super) struct Nodes {
    pub(super) cluster: Cluster,
    /// Each node's `http.listen`.
    pub(super) http: Vec<String>,
    /// A temporary directory for data directory backups, and for one control file per node that selects its simulated
    /// disk fault.
    folder: tempfile::TempDir,
    fourth: Vec<String>,
    is_fourth_leaving: bool,
    /// The path and contents of the corrupted segment.
    corrupt: Option<(PathBuf, Vec<u8>)>,
    random: Random,
}

fn arguments(at: usize, http: &[String], folder: &Path, random: &mut Random) -> Vec<String> {
    let switch = folder.join(at.to_string());
    let own = [
        format!("--set=http.listen={}", http[at]),
        format!("--simulate-power-cuts=seed={},switch={}", random.next().max(1), switch.display()),
    ];
    SETTINGS.iter().map(|it| format!("--set={it}")).chain(own).chain(thresholds::arguments(random)).collect()
}

impl Nodes {
    pub(super) fn start(mut random: Random) -> Self {
        let (http, folder, mut at) = (free_addresses(4), tempfile::tempdir().expect("a directory"), 0..);
        let cluster = Cluster::behind_gates(&mut || {
            arguments(at.next().expect("a node"), &http, folder.path(), &mut random)
        });
        cluster.ignore_disk_use();

        Self {
            cluster,
            http,
            folder,
            fourth: free_addresses(1),
            is_fourth_leaving: false,
            corrupt: None,
            random,
        }
    }

    /// The client addresses of all nodes, including the fourth.
    pub(super) fn brokers(&self) -> Vec<String> {
        [&self.cluster.bootstrap[..3], &self.fourth].concat()
    }

    fn start_all(&mut self) {
        let Self { cluster, http, folder, random, .. } = self;
        let mut missing =
            Vec::from_iter((0..cluster.nodes.len()).filter(|at| cluster.nodes[*at].is_none())).into_iter();
        cluster.start_all(&mut || arguments(missing.next().expect("a node"), http, folder.path(), random));
    }

    pub(super) fn restart_all(&mut self) {
        for at in 0..self.cluster.nodes.len() {
            self.cluster.end(at, StopMode::Killed);
        }
        self.start_all();
    }

    fn node(&self, at: usize) -> &Broker {
        self.cluster.nodes[at].as_ref().expect("a running node")
    }

    /// Recent log lines from all nodes in time order, excluding retention messages.
    pub(super) fn recent_logs(&self) -> String {
        let mut lines = Vec::new();
        for (at, log) in
            self.cluster.nodes.iter().enumerate().filter_map(|(at, it)| Some((at, it.as_ref()?.log())))
        {
            let events = log.lines().rev().filter(|line| !line.contains("::retention"));
            lines.extend(events.take(20).map(|line| format!("{line:.260} (node {})", at + 1)));
        }
        lines.sort();
        lines.join("\n")
    }

    fn data(&self, at: usize) -> PathBuf {
        self.cluster.folder.path().join((at + 1).to_string())
    }

    /// Runs a command line against one node.
    pub(super) fn command(&self, at: usize, line: &str) -> Output {
        let mut command = Command::new(program());
        command
            .args(line.split(' '))
            .args(["--brokers", &self.cluster.bootstrap[at]])
            .output()
            .expect("the command")
    }

    fn cut(&self, from: usize, to: usize) {
        self.cluster.gates[to].block(self.node(from).pid());
    }

    fn switch_disk(&self, at: usize, fault: &str) {
        fs::write(self.folder.path().join(at.to_string()), fault).expect("writing the fault switch file");
    }

    /// Injects a fault. If it involves a restart, waits until the node has started.
    pub(super) fn inject(&mut self, fault: Fault, at: usize) {
        let count = self.cluster.nodes.len();
        let (next, others) = ((at + 1) % count, (0..count).filter(move |other| *other != at));
        match fault {
            Fault::Bridge => {
                for (from, to) in [(at, next), (next, at)] {
                    self.cut(from, to);
                }
            }
            Fault::PowerCut => self.cluster.end(at, StopMode::Killed),
            Fault::Paused => self.node(at).signal(Signal::STOP),
            Fault::Isolated => {
                for part in [Fault::NoOutbound, Fault::NoInbound] {
                    self.inject(part, at);
                }
            }
            Fault::NoOutbound => {
                for other in others {
                    self.cut(at, other);
                }
            }
            Fault::NoInbound => {
                for other in others {
                    self.cut(other, at);
                }
            }
            Fault::StaleName => {
                self.cluster.end(at, StopMode::Killed);
                self.cluster.gates[at].misdirect(&self.cluster.gates[next], Duration::from_secs(3));
                self.start_all();
            }
            Fault::HungDisk => self.switch_disk(at, "hung"),
            Fault::SlowDisk => self.switch_disk(at, "slow"),
            Fault::FullDisk => self.switch_disk(at, "full"),
            Fault::CorruptByte => {
                self.cluster.end(at, StopMode::Killed);
                self.corrupt_a_segment(at);
                if self.random.below(2) == 0 {
                    let mut doctor = Command::new(program());
                    doctor.args(["doctor", "--repair", "--yes", "--data-dir"]).arg(self.data(at));
                    println!("doctor --repair: {}", doctor.output().expect("the command").status);
                }
                self.start_all();
            }
            Fault::OldDirectory => {
                let backup = self.folder.path().join("backup");
                self.node(at).signal(Signal::STOP);
                copy(&self.data(at), &backup);
                self.node(at).signal(Signal::CONT);
                sleep(Duration::from_secs(3));
                self.cluster.end(at, StopMode::Killed);
                fs::remove_dir_all(self.data(at)).expect("removing the directory");
                fs::rename(backup, self.data(at)).expect("restoring the backup");
                self.start_all();
            }
            Fault::EmptyDirectory => {
                self.cluster.end(at, StopMode::Killed);
                fs::remove_dir_all(self.data(at)).expect("removing a directory");
                self.start_all();
            }
        }
    }

    /// Changes the last byte of a closed segment of the `LEDGER` topic, if the node has one.
    fn corrupt_a_segment(&mut self, at: usize) {
        let partition = self.data(at).join(format!("{LEDGER}-{}", self.random.below(3)));
        let files =
            fs::read_dir(partition).into_iter().flatten().map(|entry| entry.expect("an entry").path());
        let mut closed: Vec<_> =
            files.filter(|path| path.extension().is_some_and(|it| it == "log")).collect();
        closed.sort();
        closed.pop();
        if closed.is_empty() {
            return;
        }
        let segment = closed.swap_remove(self.random.below(closed.len() as u64) as usize);
        let mut bytes = fs::read(&segment).expect("a segment");
        if let Some(last) = bytes.last_mut() {
            *last ^= 4;
            fs::write(&segment, &bytes).expect("writing the segment");
            self.corrupt = Some((segment, bytes));
        }
    }

    /// Requests a partition reassignment or the decommissioning of the fourth node. The request goes to a node other
    /// than `faulty`, and is allowed to fail.
    pub(super) fn operate(&mut self, faulty: usize) {
        let count = self.cluster.nodes.len();
        let line = if count == 4 && faulty < 3 && self.random.below(3) == 0 {
            self.is_fourth_leaving = true;
            "cluster decommission 4".to_owned()
        } else {
            let topics =
                [LEDGER, RECENT, "jobs", "crashes", "__consumer_offsets", "__transaction_state", BALANCES];
            let topic = topics[self.random.below(topics.len() as u64) as usize];
            let mut nodes = Vec::from_iter(1..=count);
            let [a, b, c] = [(); 3].map(|()| nodes.remove(self.random.below(nodes.len() as u64) as usize));
            format!(
                "cluster reassign {topic} {}:{a},{b},{c}",
                if topic == BALANCES { 0 } else { self.random.below(3) }
            )
        };
        println!("{line}: {}", self.command((faulty + 2) % 3, &line).status);
    }

    /// Removes the injected fault and waits until every replica is intact and in sync. Occasionally also adds a fourth
    /// node to the cluster.
    pub(super) fn heal(&mut self, faulty: usize) {
        for gate in self.cluster.gates.iter() {
            gate.unblock();
        }
        self.switch_disk(faulty, "");
        for node in self.cluster.nodes.iter().flatten() {
            node.signal(Signal::CONT);
        }
        self.start_all();
        if let Some((segment, bytes)) = self.corrupt.take() {
            let number =
                |name: Option<&std::ffi::OsStr>| name?.to_str()?.rsplit('-').next()?.parse::<i64>().ok();
            let partition = number(segment.parent().and_then(Path::file_name)).expect("a partition");
            let offset = number(segment.file_stem()).expect("a base offset");
            let fetch = peer::fetch_request(LEDGER, partition as i32, offset, 0).with_rack_id(text("a"));
            eventually("a corrupt segment that a consumer reads is replaced", || {
                _ = router::call(&self.cluster.bootstrap[faulty], &fetch, 11);
                !fs::read(&segment).is_ok_and(|now| now == bytes)
            });
        }
        if std::mem::take(&mut self.is_fourth_leaving) {
            // Repeat the decommission request, because the first may have failed.
            self.command(0, "cluster decommission 4");
            let mut fourth = self.cluster.nodes.pop().flatten().expect("the fourth node");
            eventually("the fourth node is decommissioned", || !fourth.is_running());
            self.cluster.remove_decommissioned();
        } else if self.cluster.nodes.len() == 3 && self.random.below(6) == 0 {
            let Self { cluster, http, folder, fourth, random, .. } = self;
            cluster.add(fourth, &mut || arguments(3, http, folder.path(), random));
        }
        self.wait_until_healthy();
    }

    pub(super) fn wait_until_healthy(&self) {
        wait_until_in_sync(&self.cluster, "after a fault");
        let mut health_responses = Vec::new();
        let is_healthy = poll(|| {
            let nodes = self.cluster.nodes.iter().flatten();
            health_responses = nodes
                .map(|node| try_http_get(&node.current_admin(), "/healthz").unwrap_or_default())
                .collect();
            health_responses.iter().all(|it| it.starts_with("HTTP/1.1 200")).then_some(())
        });
        assert!(is_healthy.is_some(), "{health_responses:#?}");
    }
}
