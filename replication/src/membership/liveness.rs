//! Distinguishes lasting outages from those that an election resolves. Logs nodes going down and up, controller
//! changes and loss of the quorum, and updates the faults that heartbeats report.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc, LazyLock, Mutex, Weak,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use log_store::ReplicaId;
use tokio::time::Instant;

use super::{ClusterView, Membership, heartbeat::LIVENESS_TIMEOUT, is_majority};
use crate::{NodeFault, NodeId, lock, partition::ReplicationProgress};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A node that has been silent for this long is reported as down. A partition that has needed an election for this long
/// is reported as leaderless.
const ELECTION_TIME: Duration = Duration::from_secs(3);
/// A live node is lagging if it lacks metadata that was committed this long ago.
const METADATA_LAG: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Liveness {
    /// The `silent` nodes that no live peer reaches either.
    down: ArcSwap<BTreeSet<NodeId>>,
    /// The nodes from which this node receives no heartbeats. Such a node may be down, or other nodes may still be able
    /// to reach it.
    silent: Mutex<BTreeSet<NodeId>>,
    /// When each local replica began to need an election.
    leaderless: Mutex<HashMap<ReplicaId, Instant>>,
    /// A bit for each [`NodeFault`] that this node's heartbeats report.
    faults: AtomicU32,
}

impl Liveness {
    pub(crate) fn set_fault(&self, fault: NodeFault, is_set: bool) {
        if is_set {
            self.faults.fetch_or(bit_of(fault), Ordering::Relaxed);
        } else {
            self.faults.fetch_and(!bit_of(fault), Ordering::Relaxed);
        }
    }

    pub(crate) fn has_fault(&self, fault: NodeFault) -> bool {
        self.faults.load(Ordering::Relaxed) & bit_of(fault) != 0
    }

    /// Whether a local replica has needed an election for `ELECTION_TIME`.
    pub(super) fn is_leaderless(&self, replica: ReplicaId) -> bool {
        lock(&self.leaderless).get(&replica).is_some_and(|since| since.elapsed() >= ELECTION_TIME)
    }
}

fn bit_of(fault: NodeFault) -> u32 {
    1 << (fault as u8)
}

impl Membership {
    /// Records which replicas currently need an election.
    pub(crate) fn set_leaderless(&self, replicas: impl Iterator<Item = ReplicaId>) {
        let Some(cluster) = &self.cluster else { return };
        let mut leaderless = lock(&cluster.liveness.leaderless);
        let since = |replica| leaderless.get(&replica).copied().unwrap_or_else(Instant::now);
        *leaderless = replicas.map(|replica| (replica, since(replica))).collect();
    }

    /// Whether no heartbeat has arrived from `node` for `ELECTION_TIME`, even through a relay.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| lock(&cluster.liveness.silent).contains(&node))
    }

    /// Sets or clears a fault in this node's heartbeats.
    pub(crate) fn report_fault(&self, fault: NodeFault, is_set: bool) {
        if let Some(cluster) = &self.cluster {
            cluster.liveness.set_fault(fault, is_set);
        }
    }

    /// Whether this node's heartbeats report a fault.
    pub(super) fn is_reporting_fault(&self, fault: NodeFault) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.liveness.has_fault(fault))
    }

    /// The nodes that have been silent for `ELECTION_TIME` and that no live peer can reach either.
    pub(crate) fn down_nodes(&self) -> Guard<Arc<BTreeSet<NodeId>>> {
        static NONE: LazyLock<ArcSwap<BTreeSet<NodeId>>> = LazyLock::new(ArcSwap::default);
        self.cluster.as_ref().map_or(&*NONE, |cluster| &cluster.liveness.down).load()
    }

    /// `NodeContext::controller`, unless it is down or has lost its quorum.
    pub(crate) fn active_controller(&self) -> Option<NodeId> {
        let metadata = &self.context.metadata;
        let controller = self.context.controller()?;
        let down = self.down_nodes();
        if controller == self.context.node_id() && !metadata.is_elected() {
            return None;
        }
        if down.is_empty() {
            return Some(controller);
        }

        let voters = metadata.voters();
        let voters_up = self.nodes_of_voters(&voters).filter(|node| !down.contains(node));
        let has_quorum = metadata.is_alone() || is_majority(voters_up.count(), voters.len());
        (has_quorum && !down.contains(&controller)).then_some(controller)
    }

    /// Whether this node is the controller, and has its quorum.
    pub(crate) fn is_active_controller(&self) -> bool {
        self.context.is_metadata_leader() && self.active_controller().is_some()
    }
}

/// State that `watch_nodes` keeps between checks.
#[derive(Default)]
struct Watch {
    silent: BTreeMap<NodeId, Silence>,
    /// The active controller that was last logged. `Some(None)` after logging that there is none.
    logged_controller: Option<Option<NodeId>>,
    /// The version of the local replicas' change log at the last check for offline replicas.
    checked_changes: Option<u64>,
    /// Used only on the controller.
    metadata_lag: Option<MetadataLag>,
}

/// A period without heartbeats from a node.
struct Silence {
    since: Instant,
    is_logged: bool,
}

/// A committed Raft index that some live node has not reached.
#[derive(Clone, Copy)]
struct MetadataLag {
    index: u64,
    since: Instant,
}

impl Watch {
    /// Tracks which nodes send no heartbeats, and logs when that begins and ends.
    fn track_silence(&mut self, membership: &Membership, cluster: &ClusterView) {
        let image = membership.context.metadata();
        self.silent.retain(|id, silence| {
            let is_up = membership.is_alive(*id);
            if is_up && silence.is_logged {
                tracing::info!("node {id} is up again after {:.0?}", silence.since.elapsed());
            }
            !is_up && image.brokers.contains_key(id)
        });

        for id in image.brokers.keys().filter(|id| !membership.is_alive(**id)) {
            let silence =
                self.silent.entry(*id).or_insert_with(|| Silence { since: Instant::now(), is_logged: false });
            if silence.is_logged {
                continue;
            }

            // Just after startup, allow time for the first heartbeats to arrive.
            if silence.since.elapsed() >= 2 * LIVENESS_TIMEOUT || cluster.has_seen_node(*id) {
                silence.is_logged = true;
                let address = image.peer(*id).map(|peer| &*peer.address);
                tracing::warn!(address, "node {id} is down: it sends no heartbeats");
            }
        }
    }

    /// Updates `Liveness::silent` and `Liveness::down`.
    fn publish_down_nodes(&self, membership: &Membership, cluster: &ClusterView) {
        let long_silent = self.silent.iter().filter(|(_, silence)| silence.since.elapsed() >= ELECTION_TIME);
        let silent: BTreeSet<NodeId> = long_silent.map(|(id, _)| *id).collect();
        let down: BTreeSet<NodeId> =
            silent.iter().copied().filter(|id| !membership.is_reached_by_a_peer(*id)).collect();

        *lock(&cluster.liveness.silent) = silent;
        if down != **cluster.liveness.down.load() {
            cluster.liveness.down.store(Arc::new(down));
            cluster.view_updates.fetch_add(1, Ordering::Release);
        }
    }

    fn check_controller(&mut self, membership: &Membership, cluster: &ClusterView) {
        let controller = membership.active_controller();
        cluster.peer_transport.registry.set_has_controller(controller.is_some());

        // Log a missing controller only if some node counts as down. An ordinary election ends before that happens, so
        // it is not logged.
        let down = membership.down_nodes();
        let is_ordinary_election = controller.is_none() && down.is_empty();
        if is_ordinary_election || self.logged_controller == Some(controller) {
            return;
        }

        self.logged_controller = Some(controller);
        cluster.view_updates.fetch_add(1, Ordering::Release);
        match controller {
            Some(id) => tracing::info!("node {id} is the active controller"),
            None => {
                tracing::warn!(down = ?**down, "no active controller: the metadata quorum is lost, or is electing one")
            }
        }
    }

    fn check_faults(&mut self, membership: &Membership, cluster: &ClusterView) {
        let liveness = &cluster.liveness;
        let changes = membership.context.replicas.changes().version();
        if self.checked_changes != Some(changes) {
            self.checked_changes = Some(changes);
            liveness.set_fault(NodeFault::OfflineReplicas, membership.has_offline_replicas());
        }

        liveness.set_fault(NodeFault::StalledDisk, membership.disk_stall().is_some());
        liveness.set_fault(NodeFault::CutOff, membership.has_stale_view());
        liveness.set_fault(
            NodeFault::RecoveredApart,
            cluster.peer_transport.registry.split_brain_advice().is_some(),
        );

        self.metadata_lag = self.oldest_metadata_lag(membership);
        let lags = self.metadata_lag.is_some_and(|lag| lag.since.elapsed() >= METADATA_LAG);
        liveness.set_fault(NodeFault::MetadataLags, lags);
    }

    /// Returns the known lag while it lasts, and otherwise a new one if a live node lacks the latest commit.
    fn oldest_metadata_lag(&self, membership: &Membership) -> Option<MetadataLag> {
        let ReplicationProgress { match_indexes, commit_index: committed } =
            membership.context.metadata.progress()?;
        if !membership.context.is_metadata_leader() {
            return None;
        }

        let is_up = |replica| {
            membership.node_of_metadata_replica(replica).is_some_and(|node| membership.is_alive(node))
        };
        let live_node_lacks =
            |index: u64| match_indexes.iter().any(|(replica, matched)| *matched < index && is_up(*replica));
        match self.metadata_lag {
            Some(lag) if live_node_lacks(lag.index) => Some(lag),
            _ if live_node_lacks(committed) => Some(MetadataLag { index: committed, since: Instant::now() }),
            _ => None,
        }
    }
}

/// Runs the liveness checks until the node is dropped.
pub(crate) async fn watch_nodes(membership: Weak<Membership>) {
    let mut watch = Watch::default();
    while let Some(membership) = membership.upgrade() {
        if let Some(cluster) = &membership.cluster
            && !cluster.peer_transport.is_stopped()
        {
            watch.track_silence(&membership, cluster);
            watch.publish_down_nodes(&membership, cluster);
            watch.check_controller(&membership, cluster);
            watch.check_faults(&membership, cluster);
        }

        drop(membership);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
