//! Deterministic cluster simulation in one process, on virtual time. Nodes run the real log, flusher and openraft over
//! a simulated network and disks that lose unsynced writes. One seed determines the faults, the timing and openraft's
//! randomness. One such run is called a history.
//!
//! ```text
//!  producers ── append, retrying until acknowledged ──> leader of each partition
//!  faults    ── kill, power cut, one-way link cut, message loss ──> nodes and links
//!  finally:     heal all faults, wait, compare the replicas
//! ```
//!
//! In half of the simulations, the nodes bootstrap the cluster themselves, use the real peer protocol, and start
//! elections based on node heartbeats. In the rest, a simpler transport carries openraft's requests, and openraft's own
//! timers start elections.
//!
//! These simulations heal every fault before checking the result. The `liveness` module tests faults that persist. It
//! uses a wider set of faults, which `Fault` lists.
//!
//! The `rare` module also draws the thresholds, and adds transactions, compaction and restores. `caching` lets
//! majorities lose power with write caching on.
//!
//! `ALLUVIUM_SEEDS=7` runs one seed, `ALLUVIUM_SEEDS=1000..2000` a range of them.

mod bootstrap;
mod caching;
mod commands;
pub(crate) mod costs;
mod failover;
mod faults;
mod forwarding;
mod growth;
pub(crate) mod large;
mod lasting;
mod liveness;
mod metadata_rewrite;
mod network;
pub(crate) mod rare;
mod recovery;
mod removal;
pub(crate) mod scale;
mod scenarios;
mod wires;

use std::{
    collections::BTreeMap,
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use log_store::{
    ReplicaId,
    config::LogConfig,
    disk::overlay::{OverlayDisk, OverlayFaults},
};
use tokio::{sync::oneshot, time::Instant};
use tracing_subscriber::{
    EnvFilter,
    fmt::{format::Writer, time::FormatTime},
};
use uuid::Uuid;

use self::{
    network::{Network, SimulatedTransport},
    wires::{Port, address},
};
use super::{
    disk::TestDisk,
    options_on,
    planted::{self, Bug},
    sequenced,
};
use crate::{
    Acks, ClusterOptions, Completion, Node, NodeId, NodeOptions, Partition, ReplicationError, Waiting,
    cluster::placement::{Move, Pinning},
    lock,
    metadata::{BrokerInfo, Configs, MetadataRecord, NewTopic, TopicInfo},
    raft::runtime::chance,
    replicas::Confirmation::Confirmed,
    storage::flusher::{Faults, Mutation},
    tasks,
    tests::node_ids,
};

/// A seeded, deterministic random number generator.
pub(super) struct SeededRng(u64);

impl SeededRng {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    pub(super) fn below(&mut self, end: u64) -> u64 {
        (self.next() >> 16) % end
    }

    pub(super) fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }
}

/// How a node crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashKind {
    /// The process is killed; its unsynced writes survive in the page cache.
    Killed,
    /// Some or all unsynced writes are lost.
    PowerCut,
}

struct Member {
    id: NodeId,
    dir: tempfile::TempDir,
    disk: Arc<OverlayDisk>,
    /// The wrapper around `disk` that the running node uses. It lets tests set the free space.
    limited: Mutex<Option<TestDisk>>,
    node: Option<Arc<Node>>,
    /// How far the node's wall clock is ahead of simulated time.
    ahead_ms: Arc<AtomicI64>,
    replica_limit: u64,
    rack: Option<String>,
    /// For a node that is not running: whether it may start with a replica that has lost its cached tail.
    may_lose_tail: bool,
}

impl Member {
    fn new(id: i32) -> Self {
        Self {
            id: NodeId(id),
            dir: super::memory_dir(),
            disk: Arc::new(OverlayDisk::new(OverlayFaults::default())),
            limited: Mutex::default(),
            node: None,
            ahead_ms: Arc::default(),
            replica_limit: u64::MAX,
            rack: None,
            may_lose_tail: false,
        }
    }

    fn may_lack_tail(&self) -> bool {
        let Some(node) = &self.node else { return self.may_lose_tail };
        node.context.flusher.partitions().iter().any(|replica| replica.has_lost_tail())
    }

    /// Discards the unsynced writes of a node that is not running.
    fn cut_power(&mut self, write_back_seed: u64) {
        self.disk = Arc::new(OverlayDisk::new(OverlayFaults { write_back_seed, ..Default::default() }));
    }
}

struct Cluster {
    seed: u64,
    chance: SeededRng,
    network: Arc<Network>,
    members: Vec<Member>,
    topics: Vec<TopicInfo>,
    begun: Instant,
    /// Errors after which a real node aborts.
    fatal: Arc<Mutex<Vec<String>>>,
    /// The bug planted in every node's flusher.
    mutation: Mutation,
    /// Whether the nodes bootstrap the cluster themselves and use the real peer protocol.
    uses_peer_protocol: bool,
    /// The seed nodes that every node is configured with.
    seeds: Vec<NodeId>,
    /// How long each sync takes on nodes with a slow disk.
    slow_disks: Arc<Mutex<BTreeMap<NodeId, Duration>>>,
    /// Topic, offset and value of each acknowledged record sent by `Cluster::write`.
    acknowledged: Mutex<Vec<(Uuid, i64, String)>>,
    /// The latest incarnation of each node, registered as soon as it starts serving.
    running: Arc<Mutex<BTreeMap<NodeId, Weak<Node>>>>,
    /// If set, a power cut is only a kill while another node has not got over one, so that write caching loses nothing.
    cuts_one_at_a_time: bool,
}

const TOPICS: [&str; 2] = ["orders", "events"];

impl Cluster {
    async fn start(seed: u64, nodes: i32) -> Self {
        Self::start_with(seed, nodes, Mutation::None).await
    }

    /// Creates nodes, not yet started, that will bootstrap a cluster over the real peer protocol.
    fn unstarted(seed: u64, nodes: i32, mutation: Mutation) -> Self {
        chance::seed(seed);
        Self {
            seed,
            chance: SeededRng::new(seed),
            network: Network::new(seed + 1),
            members: (1..=nodes).map(Member::new).collect(),
            topics: Vec::new(),
            begun: Instant::now(),
            fatal: Arc::default(),
            mutation,
            uses_peer_protocol: true,
            seeds: node_ids(1..=nodes),
            slow_disks: Arc::default(),
            acknowledged: Mutex::default(),
            running: Arc::default(),
            cuts_one_at_a_time: false,
        }
    }

    /// Bootstraps a cluster and creates the test topics with a replica on every node.
    async fn found(seed: u64, nodes: i32, mutation: Mutation) -> Self {
        let mut cluster = Self::unstarted(seed, nodes, mutation);
        cluster.heal().await;
        cluster.create_topics(node_ids(1..=nodes)).await;
        cluster
    }

    /// Starts a single-node cluster that other nodes can join.
    async fn alone(seed: u64) -> Self {
        Self::found(seed, 1, Mutation::None).await
    }

    /// Creates the topics with a replica on each of these nodes.
    async fn create_topics(&mut self, nodes: Vec<NodeId>) {
        let cluster = self;
        let controller = cluster
            .members
            .iter()
            .find_map(|member| member.node.clone().filter(|it| it.handles_metadata_changes()));
        let new = |name: &&str| NewTopic {
            name: name.to_string(),
            partitions: vec![nodes.clone()],
            configs: Configs::new(),
            is_pinned: nodes.len() > 1,
            is_automatic: false,
        };
        let created = controller.unwrap().create_topics(TOPICS.iter().map(new).collect(), false).await;
        cluster.topics = created.into_iter().map(|topic| (*topic.unwrap()).clone()).collect();
    }

    async fn start_with(seed: u64, nodes: i32, mutation: Mutation) -> Self {
        chance::seed(seed);
        let network = Network::new(seed + 1);
        let ids = node_ids(1..=nodes);
        let mut number = 1 << 20;
        let topics = TOPICS.iter().enumerate().map(|(at, name)| {
            let replicas: Vec<ReplicaId> = ids
                .iter()
                .map(|id| {
                    number += 1;
                    network.place(ReplicaId(number - 1), *id);
                    ReplicaId(number - 1)
                })
                .collect();
            TopicInfo {
                name: Arc::from(*name),
                id: Uuid::from_u128(100 + at as u128),
                partitions: vec![ids.clone()],
                replicas: vec![replicas],
                configs: Configs::new(),
                moves: Default::default(),
                undeleted: None,
            }
        });
        let topics = topics.collect();
        let members = (1..=nodes).map(Member::new).collect();
        let mut cluster = Self {
            seed,
            chance: SeededRng::new(seed),
            network,
            members,
            topics,
            begun: Instant::now(),
            fatal: Arc::default(),
            mutation,
            uses_peer_protocol: false,
            seeds: Vec::new(),
            slow_disks: Arc::default(),
            acknowledged: Mutex::default(),
            running: Arc::default(),
            cuts_one_at_a_time: false,
        };
        for at in 0..cluster.members.len() {
            cluster.start_node(at).await;
        }
        cluster
    }

    async fn start_node(&mut self, at: usize) {
        let node = self.boot(at).await;
        self.members[at].node = Some(node);
    }

    async fn boot(&self, at: usize) -> Arc<Node> {
        self.try_boot(at).await.unwrap()
    }

    async fn try_boot(&self, at: usize) -> Result<Arc<Node>, ReplicationError> {
        let member = &self.members[at];
        let (begun, ahead_ms) = (self.begun, Arc::clone(&member.ahead_ms));
        let defaults = LogConfig { segment_bytes: 4000, ..LogConfig::default() };
        // Each node picks a random number at startup, which its peers use to detect that it has lost acknowledged
        // writes. So use a different seed for each start.
        let own = Mutex::new(SeededRng::new(
            self.seed + 1000 * member.id.0 as u64 + (begun.elapsed().as_micros() as u64) * 10_000,
        ));
        let workers = 1 + lock(&own).below(4) as usize;
        let disk = lock(&member.limited).insert(TestDisk::over(member.disk.clone())).clone();
        let now = Arc::new(move || {
            1_700_000_000_000 + ahead_ms.load(Ordering::Relaxed) + begun.elapsed().as_millis() as i64
        });
        let options = NodeOptions {
            system_now: now.clone(),
            expiry_now: now.clone(),
            now,
            monotonic: Arc::new(move || begun.elapsed()),
            entropy: Arc::new(move || lock(&own).next()),
            // Each start has one to four workers. They share the simulation's thread, which keeps it deterministic.
            runtimes: vec![tokio::runtime::Handle::current(); workers],
            replica_limit: member.replica_limit,
            wal_file_bytes: 128 << 10,
            log_defaults: defaults,
            broker: BrokerInfo {
                id: member.id,
                endpoints: Vec::new(),
                rack: member.rack.clone(),
                peer: None,
            },
            cluster: self.uses_peer_protocol.then(|| ClusterOptions {
                is_checked: false,
                bucket_choice: None,
                net: Port::open(member.id, &self.network),
                address: address(member.id),
                seeds: self.seeds.iter().map(|node| address(*node)).collect(),
                topics_grow: true,
                requires_all_seeds: false,
            }),
            ..options_on(Arc::new(disk), member.dir.path(), &super::Clock::new())
        };
        let options = rare::with_drawn_settings(options);
        let fatal = Arc::clone(&self.fatal);
        let mut faults = Faults::new(Arc::new(move |error| lock(&fatal).push(error.to_string())));
        faults.mutation = self.mutation;
        let slow = self.seed.is_multiple_of(3);
        let syncs = Mutex::new(SeededRng::new(self.seed + 77));
        let (slow_disks, id) = (Arc::clone(&self.slow_disks), member.id);
        faults.simulated = Some(Arc::new(move || {
            if let Some(takes) = lock(&slow_disks).get(&id) {
                return *takes;
            }
            let mut syncs = lock(&syncs);
            let longest = if syncs.one_in(100) {
                100_000
            } else if slow {
                20_000
            } else {
                500
            };
            Duration::from_micros(50 + syncs.below(longest))
        }));
        let peer_transport = SimulatedTransport { node: member.id, network: Arc::clone(&self.network) };
        let node = Node::start_with(options, faults, Arc::new(peer_transport)).await?;
        self.network.join(member.id, &node.context.replicas);
        lock(&self.running).insert(member.id, Arc::downgrade(&node));
        tracing::info!(node = at + 1, "started");
        if self.uses_peer_protocol {
            return Ok(node);
        }
        let known = node.metadata();
        let new: Vec<_> =
            self.topics.iter().filter(|topic| !known.topics_by_id.contains_key(&topic.id)).cloned().collect();
        node.adopt(new.into_iter().map(MetadataRecord::Topic).collect()).await;
        Ok(node)
    }

    async fn crash_node(&mut self, at: usize, crash_kind: CrashKind) {
        let is_second_cut =
            (0..self.members.len()).any(|other| other != at && self.members[other].may_lack_tail());
        let crash_kind =
            if self.cuts_one_at_a_time && is_second_cut { CrashKind::Killed } else { crash_kind };

        let member = &mut self.members[at];
        let may_lose_tail = member.may_lack_tail() || crash_kind == CrashKind::PowerCut;
        let Some(node) = member.node.take() else { return };
        member.may_lose_tail = may_lose_tail;
        tracing::info!(node = member.id.0, fall = ?crash_kind, "ends");
        self.network.leave(member.id);
        lock(&self.running).remove(&member.id);
        let mut partitions = node.context.replicas.partitions();
        partitions.push(Arc::clone(&node.context.metadata));
        if let Some(peer_transport) = &node.context.peer_transport {
            peer_transport.stop();
        }
        // nothing more reaches the disk from here on
        for partition in &partitions {
            *lock(partition.directory_owner()) = false;
        }
        node.abandon();
        crate::partition::raft_task::stop_raft_tasks(&partitions).await;
        let gone = Arc::downgrade(&node.context);
        let replicas: Vec<_> = partitions.iter().map(Arc::downgrade).collect();
        drop((partitions, node));
        // Tasks that call other nodes keep the node alive until their requests time out.
        let crashed = Instant::now();
        while gone.strong_count() > 0 {
            if crashed.elapsed() > Duration::from_secs(6) {
                // A leader starts new requests for as long as it has a completed reassignment to report.
                for replica in replicas.iter().filter_map(Weak::upgrade) {
                    replica.stop();
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        if crash_kind == CrashKind::PowerCut {
            member.cut_power(self.chance.below(1000));
        }
    }

    /// Stops all nodes and asserts that none hit a fatal error.
    async fn stop(&mut self) {
        for at in 0..self.members.len() {
            self.crash_node(at, CrashKind::Killed).await;
        }
        assert_eq!(*lock(&self.fatal), [""; 0], "seed {}: a node aborts", self.seed);
    }

    /// How many nodes are alive.
    fn alive(&self) -> usize {
        self.members.iter().filter(|member| member.node.is_some()).count()
    }

    /// Injects or heals a random fault.
    async fn fault(&mut self) {
        let count = self.members.len();
        // With some seeds, nodes stay offline long enough to need a snapshot.
        let restart_one_in = if self.seed % 5 < 2 { 8 } else { 2 };
        let back: Vec<usize> = (0..count)
            .filter(|at| self.members[*at].node.is_none() && self.chance.one_in(restart_one_in))
            .collect();
        self.start_nodes(back).await;
        if self.uses_peer_protocol && count > 3 && self.chance.one_in(3) {
            self.reassign().await;
        }
        let leader = self.network.leader(self.topics[0].id).filter(|_| self.chance.one_in(2));
        let at = match leader {
            Some(leader) => self.node_of(&leader),
            None => self.chance.below(count as u64) as usize,
        };
        let other = (at + 1 + self.chance.below(count as u64 - 1) as usize) % count;
        let crash_kind = if self.chance.one_in(2) { CrashKind::Killed } else { CrashKind::PowerCut };
        let what = self.chance.below(22);
        tracing::info!(now = ?self.begun.elapsed(), what, at, other, fall = ?crash_kind, "fault");
        match what {
            0 => {
                for at in 0..count {
                    self.crash_node(at, crash_kind).await;
                }
            }
            1..4 => {
                let (from, to) = (self.members[at].id, self.members[other].id);
                self.network.cut(from, to, true);
                if self.chance.one_in(2) {
                    self.network.cut(to, from, true);
                }
            }
            4..6 => {
                for other in &self.members {
                    self.network.cut(self.members[at].id, other.id, true);
                    self.network.cut(other.id, self.members[at].id, true);
                }
            }
            6..11 => self.network.heal_all(),
            11..13 => self.network.lose(1 + self.chance.below(30)),
            _ if self.alive() > count / 2 + 1 || self.chance.one_in(8) => {
                self.crash_node(at, crash_kind).await
            }
            _ => {}
        }
    }

    /// The index in `members` of the running node that hosts this replica.
    fn node_of(&self, replica: &Partition) -> usize {
        let has = |node: &Arc<Node>| node.context.replicas.by_replica(replica.replica()).is_some();
        self.members.iter().position(|member| member.node.as_ref().is_some_and(has)).unwrap()
    }

    /// The current controller, if any.
    fn controller(&self) -> Option<Arc<Node>> {
        self.members.iter().find_map(|member| member.node.clone().filter(|it| it.is_metadata_leader()))
    }

    /// Waits for a controller. There may briefly be none, because a node that was partitioned returns with a higher
    /// term and forces an election.
    async fn elected(&self) -> Arc<Node> {
        for _ in 0..600 {
            match self.controller() {
                Some(node) => return node,
                None => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        panic!("no active controller");
    }

    /// Starts or cancels a random partition reassignment.
    async fn reassign(&mut self) {
        let Some(node) = self.controller() else { return };
        let mut nodes: Vec<NodeId> = self.members.iter().map(|member| member.id).collect();
        for at in 0..nodes.len() {
            let other = self.chance.below(nodes.len() as u64) as usize;
            nodes.swap(at, other);
        }
        nodes.truncate(if self.chance.one_in(3) { 1 } else { 3 });
        let topic = self.topics[self.chance.below(TOPICS.len() as u64) as usize].id;
        let to = (!self.chance.one_in(4)).then_some(nodes);
        tracing::info!(?to, %topic, "replicas are asked to move");
        // The node may crash before the reassignment request returns, so do not wait for the request.
        tasks::spawn(async move {
            node.reassign(vec![Move { topic, partition: 0, to, pinning: Pinning::Pin }]).await
        });
    }

    /// Waits until all reassignments have completed.
    async fn settle(&self) {
        let mut seen = String::new();
        for _ in 0..1200 {
            let image = self.controller().map(|node| node.metadata());
            if image.as_ref().is_some_and(|image| image.topics.values().all(|topic| topic.is_settled())) {
                return;
            }
            seen = format!("{:?}", image.map(|image| image.topics.clone()));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("seed {}: replicas still move two minutes after all faults: {seen}", self.seed);
    }

    /// Advances a leader's log start offset by a random amount. Returns the topic and the offset.
    fn trim(&mut self) -> Option<(Uuid, i64)> {
        let topic = self.chance.below(TOPICS.len() as u64) as usize;
        let leader = self.network.leader(self.topics[topic].id)?;
        let offsets = leader.offsets().ok()?;
        let kept = self.chance.below(1 + (offsets.high_watermark - offsets.log_start) as u64);
        let to = offsets.high_watermark - kept as i64;
        // Run in the background, because leadership may be lost before this completes.
        tasks::spawn(async move { leader.trim(to).await });
        Some((self.topics[topic].id, to))
    }

    /// Starts nodes concurrently. A node's startup waits for a quorum. So this does nothing unless a majority of the
    /// nodes would be running afterwards.
    async fn start_nodes(&mut self, nodes: Vec<usize>) {
        if self.uses_peer_protocol && self.alive() + nodes.len() <= self.members.len() / 2 {
            return;
        }
        if self.uses_peer_protocol && !nodes.is_empty() {
            self.network.heal_all();
        }
        let started = join_all(nodes.iter().map(|at| self.boot(*at))).await;
        for (at, node) in nodes.into_iter().zip(started) {
            self.members[at].node = Some(node);
        }
    }

    /// Heals the network and restarts all stopped nodes.
    async fn heal(&mut self) {
        self.network.heal_all();
        let missing = (0..self.members.len()).filter(|at| self.members[*at].node.is_none()).collect();
        self.start_nodes(missing).await;
    }

    /// Waits until all nodes have the same metadata.
    async fn agree_on_metadata(&self) {
        let nodes: Vec<_> = self.members.iter().map(|member| member.node.as_ref().unwrap()).collect();
        for _ in 0..600 {
            if nodes.iter().all(|node| *node.metadata() == *nodes[0].metadata()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("seed {}: the nodes do not agree on the metadata a minute after all faults", self.seed);
    }

    /// Waits until all replicas of each topic have the same entries.
    async fn agree(&self) {
        let mut seen = String::new();
        for _ in 0..600 {
            let states: Vec<Vec<_>> = (0..self.topics.len())
                .map(|topic| {
                    let replicas = self.network.replicas(self.topics[topic].id);
                    replicas.iter().map(|it| (it.log().last_log_id(), it.applied().last)).collect()
                })
                .collect();
            let placed = |topic: usize| match self.controller() {
                Some(node) if self.uses_peer_protocol => {
                    node.metadata().topics_by_id[&self.topics[topic].id].partitions[0].len()
                }
                _ => self.members.len(),
            };
            let agreed = states.iter().enumerate().all(|(topic, replicas)| {
                replicas.len() == placed(topic)
                    && replicas.iter().all(|state| *state == replicas[0] && state.0 == state.1)
            });
            if agreed && self.topics.iter().all(|topic| self.network.leader(topic.id).is_some()) {
                return;
            }
            seen = format!("{states:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("seed {}: the replicas do not agree a minute after all faults: {seen}", self.seed);
    }
}

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

impl Cluster {
    /// Waits until the topic's partition has a leader, and returns the leader replica.
    async fn wait_for_leader(&self, topic: usize) -> Arc<Partition> {
        for _ in 0..600 {
            if let Some(leader) = self.network.leader(self.topics[topic].id) {
                return leader;
            }
            sleep_ms(10).await;
        }
        panic!("{} has no leader", TOPICS[topic]);
    }

    async fn restore_backup(&mut self, at: usize, kept: &tempfile::TempDir) {
        self.crash_node(at, CrashKind::PowerCut).await;
        copy(kept.path(), self.members[at].dir.path());
    }

    async fn end(mut self) {
        self.stop().await;
    }
}

/// Replaces directory `to` with a copy of `from`. No node may be using them.
fn copy(from: &Path, to: &Path) {
    _ = std::fs::remove_dir_all(to);
    assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

impl Node {
    /// Commits records directly to this node's local metadata, as if the controller had replicated them.
    async fn adopt(&self, records: Vec<MetadataRecord>) {
        let change_lock = self.context.store.change_lock().await;
        if !records.is_empty() {
            self.context.store.commit(&change_lock, &records).await.unwrap();
        }
        self.context.replicas.reconcile(&self.metadata(), Confirmed).await.serve().await.unwrap();
    }
}

/// The (offset, value) pairs in a leader's or follower's log.
fn contents(partition: &Partition) -> Vec<(i64, String)> {
    let log = partition.log();
    let (mut next, end) = (log.log_start(), log.next_offset());
    let mut values = Vec::new();
    while next < end {
        let read = log.read(next, 1 << 20, true, end, Waiting::ForDisk).unwrap();
        next = super::add_values(read.slices, next, &mut values);
    }
    values
}

/// Sends a batch of an idempotent producer until it is acknowledged; returns its offset.
async fn send(network: &Network, topic: Uuid, producer: i64, sequence: i32) -> i64 {
    let value = format!("{producer}:{sequence}");
    loop {
        if let Some(leader) = network.leader(topic) {
            let (sender, receiver) = oneshot::channel();
            leader.append(sequenced(producer, 0, sequence, &[&value]), Acks::All, Completion::Once(sender));
            match tokio::time::timeout(Duration::from_secs(1), receiver).await {
                Ok(Ok(Ok(appended))) => return appended.base_offset,
                Ok(Ok(Err(
                    error @ (ReplicationError::OutOfOrderSequence { .. }
                    | ReplicationError::ProducerFenced { .. }),
                ))) => panic!("producer {producer}, sequence {sequence}: {error}"),
                _ => {}
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs a producer that waits `pause` between batches. A slow producer also resends each batch, as if the response had
/// been lost.
async fn produce(
    network: Arc<Network>,
    topic: Uuid,
    producer: i64,
    pause: Duration,
    stop: Arc<AtomicBool>,
) -> Vec<(i64, String)> {
    let mut acknowledged = Vec::new();
    for sequence in 0.. {
        let offset = send(&network, topic, producer, sequence).await;
        acknowledged.push((offset, format!("{producer}:{sequence}")));
        tokio::time::sleep(pause).await;
        if pause > Duration::from_secs(1) {
            let again = send(&network, topic, producer, sequence).await;
            assert_eq!(again, offset, "producer {producer}, sequence {sequence} was sent again");
        }
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
    acknowledged
}

/// Runs and checks the simulation for one seed. Returns a summary of the run.
async fn simulate(seed: u64, mutation: Mutation) -> String {
    bounded(seed, history(seed, mutation)).await
}

/// Runs a simulation with a timeout, because producers would retry forever if a bug took a partition offline.
async fn bounded(seed: u64, history: impl Future<Output = String>) -> String {
    let ended = tokio::time::timeout(Duration::from_secs(300), history).await;
    ended.unwrap_or_else(|_| panic!("seed {seed}: the history does not end"))
}

async fn history(seed: u64, mutation: Mutation) -> String {
    let nodes = if seed % 4 == 3 { 5 } else { 3 };
    let mut cluster = match seed % 2 {
        0 => Cluster::start_with(seed, nodes, mutation).await,
        _ => Cluster::found(seed, nodes, mutation).await,
    };
    let stop = Arc::new(AtomicBool::new(false));
    let producers: Vec<_> = (0..6)
        .map(|producer| {
            let pause = Duration::from_millis(if producer < 4 { 8 } else { 1500 });
            let topic = cluster.topics[producer % TOPICS.len()].id;
            let network = Arc::clone(&cluster.network);
            (topic, tasks::spawn(produce(network, topic, producer as i64, pause, Arc::clone(&stop))))
        })
        .collect();
    // These producers write only at the start. Their state must survive the whole run.
    let mut silent = Vec::new();
    for (producer, topic) in (100..).zip(cluster.topics.iter().map(|topic| topic.id)) {
        for sequence in 0..3 {
            silent.push((topic, producer, sequence, send(&cluster.network, topic, producer, sequence).await));
        }
    }
    for _ in 0..20 {
        let pause = 20 + cluster.chance.below(1200);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        cluster.fault().await;
        if cluster.chance.one_in(2) {
            cluster.trim();
        }
    }
    cluster.heal().await;
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged: BTreeMap<Uuid, Vec<(i64, String)>> = BTreeMap::new();
    for (topic, producer) in producers {
        let sent = tokio::time::timeout(Duration::from_secs(60), producer).await;
        let sent = sent.unwrap_or_else(|_| panic!("seed {seed}: no leader a minute after all faults"));
        acknowledged.entry(topic).or_default().extend(sent.unwrap());
    }
    for (topic, producer, sequence, offset) in silent {
        let again = send(&cluster.network, topic, producer, sequence).await;
        assert_eq!(again, offset, "seed {seed}: producer {producer}, sequence {sequence} was sent again");
    }
    if cluster.uses_peer_protocol {
        cluster.settle().await;
        cluster.agree_on_metadata().await;
    }
    cluster.agree().await;
    for member in &cluster.members {
        member.node.as_ref().unwrap().retention(1_700_000_100_000, i64::MAX).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    for (topic, acknowledged) in acknowledged {
        let replicas = cluster.network.replicas(topic);
        let all = contents(&replicas[0]);
        let start = replicas[0].log().log_start();
        let producers = |replica: &Partition| -> Vec<_> {
            replica.producers().into_iter().map(|(id, producer)| (id, producer.last_sequence())).collect()
        };
        for replica in &replicas[1..] {
            assert_eq!(contents(replica), all, "seed {seed}: two replicas of {replica:?} differ");
            let (here, there) = (producers(replica), producers(&replicas[0]));
            assert_eq!(here, there, "seed {seed}: producers that two replicas of {replica:?} know");
        }
        let by_offset: BTreeMap<i64, &String> = all.iter().map(|(offset, value)| (*offset, value)).collect();
        for (offset, value) in acknowledged.iter().filter(|(offset, _)| *offset >= start) {
            assert_eq!(
                by_offset.get(offset),
                Some(&value),
                "seed {seed}: offset {offset} of {:?}",
                replicas[0]
            );
        }
        let mut last: BTreeMap<&str, u64> = BTreeMap::new();
        for (offset, value) in &all {
            let (producer, sequence) = value.split_once(':').unwrap();
            let sequence: u64 = sequence.parse().unwrap();
            let before = last.insert(producer, sequence);
            let next = before.map_or(sequence, |before| before + 1);
            assert_eq!(sequence, next, "seed {seed}: {value} at {offset} is out of order, or there twice");
        }
    }
    let mut trace =
        format!("seed {seed}: {:?}, {} requests", cluster.begun.elapsed(), cluster.network.requests());
    for topic in &cluster.topics {
        let log = cluster.network.replicas(topic.id)[0].log();
        let (records, last) = (log.next_offset(), log.last_log_id().unwrap());
        trace += &format!("; {}: {records} records, term {}, index {}", topic.name, last.term, last.index);
    }
    for topic in &cluster.topics {
        // A former leader may have failed to delete some old segments. Fill more segments, so that the `trim` call
        // below triggers a new purge, which removes the old segments too.
        for sequence in 0..70 {
            send(&cluster.network, topic.id, 900, sequence).await;
        }
        // Retry, because the leader may change.
        while match cluster.network.leader(topic.id) {
            Some(leader) => leader.trim(-1).await.is_err(),
            None => true,
        } {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        // openraft may delay the purge on an idle leader until the next append.
        tokio::time::sleep(Duration::from_secs(1)).await;
        send(&cluster.network, topic.id, 900, 70).await;
    }
    // A former leader may have lost leadership before it could delete some segments. Retention can delete those
    // segments once idle followers have hibernated (stopped their Raft tasks), so wait for hibernation.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for member in &cluster.members {
        member.node.as_ref().unwrap().retention(1_700_000_100_000, i64::MAX).await;
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    for replica in cluster.topics.iter().flat_map(|topic| cluster.network.replicas(topic.id)) {
        let (log_start, segments) = (replica.log().log_start(), replica.log().segments());
        let kept = segments.iter().filter(|segment| segment.end_offset <= log_start && !segment.active);
        assert!(kept.count() < 2, "seed {seed}: {:?} keeps old segments: {segments:?}", replica.replica());
    }
    cluster.stop().await;
    trace
}

fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(requested) = std::env::var("ALLUVIUM_SEEDS") else { return default };
    let number =
        |text: &str| text.parse().unwrap_or_else(|_| panic!("ALLUVIUM_SEEDS={requested} has no number"));
    match requested.split_once("..") {
        Some((from, to)) => number(from)..number(to),
        None => number(&requested)..number(&requested) + 1,
    }
}

/// Despite kills, power cuts and network partitions, every acknowledged record is stored exactly once and in order, and
/// all replicas are identical.
///
/// Five-node runs also reassign partitions.
#[test]
fn a_cluster_loses_nothing() {
    simulate_all(seeds(0..8), "a_cluster_loses_nothing", |seed| history(seed, Mutation::None));
}

/// Runs `a_cluster_loses_nothing` with more seeds.
#[test]
#[ignore = ".ci/run long"]
fn more_seeds_lose_nothing() {
    // Each explicit seed is a regression test for a past bug:
    // - No replica took up a leadership transfer.
    // - Producer state was lost after a power cut.
    // - Learners started elections.
    // - A follower never learned the commit index.
    // - A stale report of a Raft group's voters completed a different reassignment.
    let seeds = (8..100).chain([200_075, 200_279, 201_523, 208_297, 509_211]);
    simulate_all(seeds, "a_cluster_loses_nothing", |seed| history(seed, Mutation::None));
}

#[test]
#[ignore = ".ci/run long"]
fn still_more_seeds_lose_nothing() {
    simulate_all(100..200, "a_cluster_loses_nothing", |seed| history(seed, Mutation::None));
}

/// Runs the simulation for each seed, on all CPU cores. `test` is the test name to print for reproducing a failure.
fn simulate_all<F: Future<Output = String>>(
    seeds: impl Iterator<Item = u64> + Send,
    test: &str,
    history: fn(u64) -> F,
) {
    let (seeds, failed) = (Mutex::new(seeds), Mutex::new(Vec::new()));
    let next = || lock(&seeds).next();
    let work = || {
        while let Some(seed) = next() {
            match std::panic::catch_unwind(|| on_virtual_time(bounded(seed, history(seed)))) {
                Ok(trace) if std::env::var_os("ALLUVIUM_SEEDS").is_some() => println!("{trace}"),
                Ok(_) => {}
                Err(_) => {
                    lock(&failed).push(format!("repeat: ALLUVIUM_SEEDS={seed} cargo test-replication {test}"))
                }
            }
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(work);
        }
    });
    let failed = lock(&failed).join("\n");
    assert!(failed.is_empty(), "\n{failed}");
}

/// The same seed reproduces the same run, unless the machine is so busy that the background file threads fall behind.
#[test]
fn a_seed_repeats_its_history() {
    for seed in [20, 21] {
        let run = || on_virtual_time(simulate(seed, Mutation::None));
        assert!((0..10).any(|_| run() == run()), "seed {seed}");
    }
}

/// Begins each log line with the simulated time.
struct VirtualTime(Instant);

impl FormatTime for VirtualTime {
    fn format_time(&self, line: &mut Writer<'_>) -> std::fmt::Result {
        write!(line, "{:.3}", self.0.elapsed().as_secs_f64())
    }
}

fn on_virtual_time<T>(run: impl Future<Output = T>) -> T {
    if std::env::var_os("RUST_LOG").is_some() {
        let lines = tracing_subscriber::fmt().with_env_filter(EnvFilter::from_default_env());
        // Another test may already have installed the subscriber.
        let _ = lines.with_ansi(false).with_timer(VirtualTime(Instant::now())).try_init();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(run)
}

/// The simulation detects each of these planted bugs. The `durability` tests cover the flusher's planted bugs.
#[test]
#[ignore = ".ci/run long"]
fn planted_bugs_are_found() {
    let bugs = [
        (Mutation::AckBeforeSync, None),
        (Mutation::None, Some(Bug::SnapshotWithoutProducers)),
        (Mutation::None, Some(Bug::ProducersNotKept)),
        (Mutation::None, Some(Bug::ProducerErrorWithoutQuorum)),
        (Mutation::None, Some(Bug::CutForgotten)),
    ];
    let mut missed = Vec::new();
    for (mutation, bug) in bugs {
        planted::plant(bug);
        let finds =
            |seed: &u64| std::panic::catch_unwind(|| on_virtual_time(simulate(*seed, mutation))).is_err();
        match seeds(0..40).find(finds) {
            Some(seed) => println!("{mutation:?} {bug:?}: found by seed {seed}"),
            None => missed.push((mutation, bug)),
        }
    }
    planted::plant(None);
    assert!(missed.is_empty(), "not found: {missed:?}");
}
