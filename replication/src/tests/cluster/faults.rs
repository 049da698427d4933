//! Persistent single-node faults, and a client that measures how long writes are unavailable.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use log_store::unclaimed::UNCLAIMED;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::{Cluster, CrashKind, Member, sleep_ms};
use crate::{Node, NodeId, lock, partition::Health, tests::batch};

/// With a healthy, connected majority, writes resume within this time even while the fault persists.
pub(super) const RESUME_WITHIN: Duration = Duration::from_secs(5);
/// How long the test observes the cluster under each fault. The leader balancer runs twice in this time, and must not
/// return leadership to the faulty node.
const OBSERVATION_TIME: Duration = Duration::from_secs(14);
/// Size threshold of `Fault::LargeFramesDropped`. The test client's records exceed it.
pub(super) const LARGE_FRAME: usize = 700;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Killed,
    Isolated,
    /// The node's outbound connections drop all traffic; inbound ones work.
    NoOutbound,
    NoInbound,
    /// The link between the faulty node and the next node in `members` is cut.
    Bridge,
    /// The node's large frames are dropped, so its heartbeats arrive but its records do not.
    LargeFramesDropped,
    /// For three seconds after a restart, the node's host name resolves to the next node.
    StaleName,
    /// The node's host name does not resolve until eight seconds after a restart.
    LateName,
    /// The node receives no metadata updates; all other traffic arrives.
    StaleMetadata,
    HungDisk,
    SlowDisk,
    FullDisk,
    CorruptByte,
    /// The node restarts from an old backup of its data directory.
    OldDirectory,
    EmptyDirectory,
    RaftTasksCrash,
}

impl Fault {
    pub(super) const ALL: [Self; 16] = [
        Self::Killed,
        Self::Isolated,
        Self::NoOutbound,
        Self::NoInbound,
        Self::Bridge,
        Self::LargeFramesDropped,
        Self::StaleName,
        Self::LateName,
        Self::StaleMetadata,
        Self::HungDisk,
        Self::SlowDisk,
        Self::FullDisk,
        Self::CorruptByte,
        Self::OldDirectory,
        Self::EmptyDirectory,
        Self::RaftTasksCrash,
    ];
}

/// The segment files below a directory, in order.
pub(super) fn segments(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { segments(&path) } else { vec![path] }).collect();
    found.retain(|path| path.extension().is_some_and(|it| it == "log"));
    found.sort();
    found
}

/// Corrupts a record by changing the last byte of a segment file.
pub(super) fn corrupt(segment: &Path) {
    let file = fs::File::options().read(true).write(true).open(segment).unwrap();
    let (at, mut byte) = (file.metadata().unwrap().len() - 1, [0]);
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 4], at).unwrap();
}

impl Cluster {
    pub(super) fn node(&self, at: usize) -> Arc<Node> {
        self.members[at].node.clone().unwrap()
    }

    pub(super) fn set_free_bytes(&self, at: usize, bytes: u64) {
        if let (Some(disk), Some(node)) = (&*lock(&self.members[at].limited), &self.members[at].node) {
            disk.set_free(bytes);
            node.context.space.forget();
        }
    }

    fn drop_metadata(&self, at: usize, drops: bool) {
        if let Some(peer_transport) =
            self.members[at].node.as_ref().and_then(|node| node.context.peer_transport.as_ref())
        {
            let replica = if drops { peer_transport.registry.own().replica.0 } else { 0 };
            peer_transport.rejects_entries_of.store(replica, std::sync::atomic::Ordering::Relaxed);
        }
    }

    /// Makes a node's disk so full that the node rejects produce requests. Over an eighth of the reserved disk space
    /// stays free, so the node can still use that space for replication.
    pub(super) fn fill_disk(&self, at: usize) {
        self.set_free_bytes(at, 600 << 10);
    }

    /// Verifies a node's closed segments, as the weekly scrub does.
    pub(super) fn scrub(&self, at: usize) {
        for partition in self.node(at).context.replicas.partitions() {
            for segment in partition.closed_segments() {
                partition.check_segment(segment, log_store::log::AfterScrub::Keep, |_| true);
            }
        }
    }

    /// Copies a running node's data directory as a power cut would leave it. Checkpoints run on a real thread, outside
    /// simulated time, so a checkpoint may be written during the copy. The copy could then mix the new checkpoint with
    /// old segments. It is therefore retried until it matches the source.
    pub(super) fn snapshot(&self, at: usize) -> tempfile::TempDir {
        let dir = self.members[at].dir.path();
        let kept = crate::tests::memory_dir();
        let is_copied = |_| {
            // `cp` fails if a file is removed meanwhile
            let run = |command: &mut Command| command.output().unwrap().status.success();
            _ = fs::remove_dir_all(&kept);
            run(Command::new("cp").arg("-a").args([dir, kept.path()]))
                && run(Command::new("diff").arg("-rq").args([dir, kept.path()]))
        };
        assert!((0..100).any(is_copied), "{} keeps changing", dir.display());
        kept
    }

    /// Injects a fault on one node and checks for a while that the others keep serving. `meanwhile` runs concurrently.
    pub(super) async fn run_with_fault(
        &mut self,
        fault: Fault,
        at: usize,
        meanwhile: impl AsyncFnOnce(&Self),
    ) {
        let (id, next) = (self.members[at].id, self.members[(at + 1) % self.members.len()].id);
        let others: Vec<NodeId> = self.members.iter().map(|it| it.id).filter(|it| *it != id).collect();
        tracing::info!(now = ?self.begun.elapsed(), ?fault, node = id.0, "fault");
        self.network.corrupt_no_frames();
        match fault {
            Fault::Killed => self.crash_node(at, CrashKind::PowerCut).await,
            Fault::Isolated => {
                for other in &others {
                    self.network.sever(id, *other);
                }
            }
            Fault::NoOutbound => {
                for other in &others {
                    self.network.block_calls(id, *other);
                }
            }
            Fault::NoInbound => {
                for other in &others {
                    self.network.block_calls(*other, id);
                }
            }
            Fault::Bridge => self.network.sever(id, next),
            Fault::LargeFramesDropped => self.network.drop_large_frames(id),
            Fault::StaleName => {
                self.crash_node(at, CrashKind::Killed).await;
                self.network.misdirect(id, next);
            }
            Fault::LateName => {
                self.crash_node(at, CrashKind::Killed).await;
                self.network.delay_lookups(Some(id));
            }
            Fault::StaleMetadata => self.drop_metadata(at, true),
            Fault::HungDisk => self.slow_down(&[id], OBSERVATION_TIME + Duration::from_secs(5)),
            Fault::SlowDisk => self.slow_down(&[id], Duration::from_millis(900)),
            Fault::FullDisk => self.fill_disk(at),
            Fault::CorruptByte => {
                let files = segments(&self.members[at].dir.path().join("orders-0"));
                let closed = files.iter().rev().skip(1).rfind(|it| it.metadata().unwrap().len() > 0);
                closed.inspect(|segment| corrupt(segment));
                self.crash_node(at, CrashKind::PowerCut).await;
            }
            Fault::OldDirectory => {
                let kept = self.snapshot(at);
                self.longest_gap(at, Duration::from_secs(2)).await;
                self.restore_backup(at, &kept).await;
            }
            Fault::EmptyDirectory => {
                self.crash_node(at, CrashKind::PowerCut).await;
                self.members[at] = Member::new(id.0);
            }
            Fault::RaftTasksCrash => {
                let node = self.node(at);
                for raft_handle in node
                    .context
                    .replicas
                    .partitions()
                    .iter()
                    .chain([&node.context.metadata])
                    .filter_map(|it| it.raft_handle())
                {
                    raft_handle.shutdown().await.unwrap();
                }
            }
        }
        let cluster = &*self;
        let restart = async {
            match fault {
                Fault::StaleName => {
                    let expires = async {
                        sleep_ms(3000).await;
                        cluster.network.misdirect(id, id);
                    };
                    Some(tokio::join!(cluster.boot(at), expires).0)
                }
                Fault::LateName => {
                    let resolves = async {
                        sleep_ms(8000).await;
                        cluster.network.delay_lookups(None);
                    };
                    Some(tokio::join!(cluster.boot(at), resolves).0)
                }
                Fault::CorruptByte | Fault::OldDirectory | Fault::EmptyDirectory => {
                    Some(cluster.boot(at).await)
                }
                _ => None,
            }
        };
        let (restarted, gap, ()) =
            tokio::join!(restart, cluster.longest_gap(at, OBSERVATION_TIME), meanwhile(cluster));
        let seed = self.seed;
        assert!(gap <= RESUME_WITHIN, "seed {seed}: no write for {gap:?} with {fault:?} on node {id}");
        let serving = (1..self.members.len()).map(|step| (at + step) % self.members.len());
        let healthy = serving.filter(|at| self.stays(*at)).map(|at| self.node(at)).next().unwrap();
        let committed = healthy.controller_client.request_producer_ids().await;
        assert!(committed.is_ok(), "seed {seed}: no controller with {fault:?} on node {id}");
        drop(healthy);
        if restarted.is_some() {
            self.members[at].node = restarted;
        }
    }

    /// Whether a node runs and is not being decommissioned.
    fn stays(&self, at: usize) -> bool {
        let Member { id, node, .. } = &self.members[at];
        node.as_ref().is_some_and(|node| node.metadata().eligible_nodes().contains(id))
    }

    /// Clears all disk and network faults.
    pub(super) fn end_faults(&self) {
        self.network.heal_all();
        self.slow_down(&[], Duration::ZERO);
        for at in 0..self.members.len() {
            self.set_free_bytes(at, 1 << 40);
            self.drop_metadata(at, false);
        }
    }

    /// Makes every sync on these nodes take `sync_takes`, and restores normal speed on all others.
    pub(super) fn slow_down(&self, nodes: &[NodeId], sync_takes: Duration) {
        *lock(&self.slow_disks) = nodes.iter().map(|node| (*node, sync_takes)).collect();
    }

    /// Ends all faults, and waits until every replica is intact, in sync and a voter.
    pub(super) async fn recover(&mut self) {
        self.end_faults();
        self.heal().await;
        for at in 0..self.members.len() {
            self.scrub(at);
        }
        for _ in 0..600 {
            let nodes = || self.members.iter().flat_map(|member| &member.node);
            let is_healthy = |node: &Arc<Node>| {
                let is_in_sync = |(topic, index, partition): &(
                    Arc<crate::metadata::TopicInfo>,
                    i32,
                    Arc<crate::Partition>,
                )| {
                    let in_sync = node.leader(topic, *index).map_or(0, |leader| leader.in_sync.len());
                    topic.is_settled()
                        && partition.health() == Health::Healthy
                        && in_sync == topic.partitions[0].len()
                };
                let voters = node.context.metadata.voters();
                let is_current = |voter: &u64| {
                    node.context
                        .node_of_replica(&node.context.metadata, log_store::ReplicaId(*voter))
                        .is_some()
                };
                node.disk_stall().is_none()
                    && voters.iter().all(is_current)
                    && node.partitions().iter().all(is_in_sync)
            };
            if nodes().all(is_healthy) {
                return;
            }
            sleep_ms(100).await;
        }
        panic!("seed {}: the cluster has not recovered a minute after all faults", self.seed);
    }

    /// Lists the directories of removed replicas that a node has preserved under `unclaimed/`.
    pub(super) fn set_aside(&self, at: usize) -> Vec<String> {
        use log_store::disk::Disk;
        let Member { disk, dir, .. } = &self.members[at];
        let entries = disk.list(&dir.path().join(UNCLAIMED)).unwrap_or_default();
        entries.iter().map(|entry| entry.name.to_string_lossy().into_owned()).collect()
    }

    /// Keeps writing to every topic until `time` has elapsed. Leaders are looked up on each node in turn, except on
    /// `faulty`. Returns the longest gap between acknowledgements.
    pub(super) async fn longest_gap(&self, faulty: usize, time: Duration) -> Duration {
        let watch = async |topic: Uuid| {
            let (begun, mut last, mut longest) = (Instant::now(), Instant::now(), Duration::ZERO);
            let mut requested = (0..self.members.len()).filter(|at| *at != faulty).cycle();
            while begun.elapsed() < time {
                if self.write(requested.next().unwrap(), topic).await.is_some() {
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                }
                sleep_ms(150).await;
            }
            longest.max(last.elapsed())
        };
        join_all(self.topics.iter().map(|topic| watch(topic.id))).await.into_iter().max().unwrap()
    }

    /// Asks the node at index `requested` for the partition leader, and writes one record to that leader. Applies the
    /// same checks as a produce request.
    pub(super) async fn write(&self, requested: usize, topic: Uuid) -> Option<i64> {
        let partition = {
            let node = self.members[requested].node.as_ref()?;
            let leader = node.leader(node.metadata().topics_by_id.get(&topic)?, 0)?;
            let node = lock(&self.running).get(&leader.node)?.upgrade()?;
            let is_rejected =
                |it: &Arc<_>| node.has_withdrawn() || node.may_be_replaced(it) || node.followers_are_full(it);
            node.partition(topic, 0).filter(|partition| !is_rejected(partition))?
        };
        let value = format!("{:?} {}", self.begun.elapsed(), "x".repeat(LARGE_FRAME));
        let appended =
            timeout(Duration::from_millis(500), partition.append_committed(batch(&[&value]))).await;
        let offset = appended.ok()?.ok()?.base_offset;
        lock(&self.acknowledged).push((topic, offset, value));
        Some(offset)
    }

    /// Checks that all replicas are identical and contain every acknowledged record sent by `Cluster::write`.
    pub(super) async fn assert_nothing_lost(&self) {
        self.agree().await;
        for topic in &self.topics {
            let replicas = self.network.replicas(topic.id);
            let (all, start) = (super::contents(&replicas[0]), replicas[0].log().log_start());
            assert!(
                replicas.iter().all(|it| super::contents(it) == all),
                "seed {}: replicas differ",
                self.seed
            );
            for (_, offset, value) in
                lock(&self.acknowledged).iter().filter(|it| it.0 == topic.id && it.1 >= start)
            {
                let found = all.binary_search_by_key(offset, |(offset, _)| *offset).map(|at| &all[at].1);
                assert!(found == Ok(value), "seed {}: offset {offset} of {} is lost", self.seed, topic.name);
            }
        }
    }
}
