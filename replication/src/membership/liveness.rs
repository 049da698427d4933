//! Distinguishes lasting outages from those that an election resolves. Logs nodes going down and up, controller
//! changes, loss of the quorum, and ISR changes.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use log_store::ReplicaId;
use tokio::time::Instant;

use super::{ClusterView, Membership, heartbeat::LIVENESS_TIMEOUT};
use crate::{NodeFault, lock};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A node that has been silent for this long is reported as down. A partition that has needed an election for this long
/// is reported as leaderless.
const ELECTION_TIME: Duration = Duration::from_secs(3);
/// A live node is lagging if it lacks metadata that was committed this long ago.
const METADATA_LAG: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Liveness {
    down: ArcSwap<BTreeSet<i32>>,
    /// The nodes from which this node receives no heartbeats. Such a node may be down, or other nodes may still be able
    /// to reach it.
    silent: Mutex<BTreeSet<i32>>,
    /// When each local replica began to need an election.
    leaderless: Mutex<HashMap<ReplicaId, Instant>>,
    /// A bit for each [`NodeFault`] that this node's heartbeats report.
    faults: AtomicU16,
}

impl Liveness {
    pub(crate) fn set_fault(&self, fault: NodeFault, is_set: bool) {
        match is_set {
            true => self.faults.fetch_or(1 << fault as u8, Ordering::Relaxed),
            false => self.faults.fetch_and(!(1 << fault as u8), Ordering::Relaxed),
        };
    }

    pub(crate) fn has_fault(&self, fault: NodeFault) -> bool {
        self.faults.load(Ordering::Relaxed) & 1 << fault as u8 != 0
    }

    pub(super) fn is_leaderless(&self, replica: ReplicaId) -> bool {
        lock(&self.leaderless).get(&replica).is_some_and(|since| since.elapsed() >= ELECTION_TIME)
    }
}

impl Membership {
    /// Records which replicas currently need an election.
    pub(crate) fn set_leaderless(&self, replicas: impl Iterator<Item = ReplicaId>) {
        let Some(cluster) = &self.cluster else { return };
        let mut leaderless = lock(&cluster.liveness.leaderless);
        *leaderless =
            replicas.map(|it| (it, leaderless.get(&it).copied().unwrap_or_else(Instant::now))).collect();
    }

    /// Whether no heartbeat has arrived from `node` for `ELECTION_TIME`, even through a relay.
    pub(crate) fn is_silent(&self, node: i32) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| lock(&cluster.liveness.silent).contains(&node))
    }

    /// Sets or clears a fault in this node's heartbeats.
    pub(crate) fn report_fault(&self, fault: NodeFault, is_set: bool) {
        if let Some(cluster) = &self.cluster {
            cluster.liveness.set_fault(fault, is_set);
        }
    }

    /// The nodes that have been silent for `ELECTION_TIME` and that no live peer can reach either.
    pub(crate) fn down_nodes(&self) -> Guard<Arc<BTreeSet<i32>>> {
        static NONE: std::sync::LazyLock<ArcSwap<BTreeSet<i32>>> = std::sync::LazyLock::new(ArcSwap::default);
        self.cluster.as_ref().map_or(&*NONE, |cluster| &cluster.liveness.down).load()
    }

    /// `NodeContext::controller`, unless it is down or has lost its quorum.
    pub(crate) fn active_controller(&self) -> Option<i32> {
        let (controller, down) = (self.context.controller()?, self.down_nodes());
        if controller == self.context.node_id() && !self.context.metadata.is_elected() {
            return None;
        }
        let voters = if down.is_empty() { return Some(controller) } else { self.context.metadata.voters() };
        let nodes = voters
            .iter()
            .filter_map(|voter| self.context.node_of_replica(&self.context.metadata, ReplicaId(*voter)));
        let has_quorum = self.context.metadata.is_alone()
            || 2 * nodes.filter(|it| !down.contains(it)).count() > voters.len();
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
    /// When each node went silent, and whether that was logged.
    silent: BTreeMap<i32, (Instant, bool)>,
    controller: Option<Option<i32>>,
    /// This node counts leadership and ISR changes. This field holds the count as of the last check for offline
    /// replicas.
    changes: Option<u64>,
    /// Used only on the controller. Holds a committed Raft index that some node has not reached, and the time at which
    /// this lag was first seen.
    awaited: Option<(u64, Instant)>,
}

impl Watch {
    fn check_nodes(&mut self, membership: &Membership, cluster: &ClusterView) {
        let image = membership.context.metadata();
        self.silent.retain(|id, (since, is_logged)| {
            let is_up = membership.is_alive(*id);
            if is_up && *is_logged {
                tracing::info!("node {id} is up again after {:.0?}", since.elapsed());
            }
            !is_up && image.brokers.contains_key(id)
        });
        for id in image.brokers.keys().filter(|id| !membership.is_alive(**id)) {
            let (since, is_logged) = self.silent.entry(*id).or_insert_with(|| (Instant::now(), false));
            // Just after startup, allow time for the first heartbeats to arrive.
            if !*is_logged && (since.elapsed() >= 2 * LIVENESS_TIMEOUT || cluster.has_seen_node(*id)) {
                *is_logged = true;
                let address = image.peer(*id).map(|peer| &*peer.address);
                tracing::warn!(address, "node {id} is down: it sends no heartbeats");
            }
        }
        let is_reachable_by_others =
            |id: &i32| membership.views().values().any(|reaches| reaches.contains(id));
        let silent = self.silent.iter().filter(|(_, (since, _))| since.elapsed() >= ELECTION_TIME);
        let silent: BTreeSet<i32> = silent.map(|(id, _)| *id).collect();
        let down: BTreeSet<i32> = silent.iter().copied().filter(|id| !is_reachable_by_others(id)).collect();
        *lock(&cluster.liveness.silent) = silent;
        if down != **cluster.liveness.down.load() {
            cluster.liveness.down.store(Arc::new(down));
            cluster.view_updates.fetch_add(1, Ordering::Release);
        }
    }

    fn check_controller(&mut self, membership: &Membership, cluster: &ClusterView) {
        let controller = membership.active_controller();
        cluster.peer_transport.registry.set_has_controller(controller.is_some());
        let down = membership.down_nodes();
        // Log a missing controller only if some node counts as down. An ordinary election ends before that happens, so
        // it is not logged.
        if controller.is_none() && down.is_empty() || self.controller.replace(controller) == Some(controller)
        {
            return;
        }
        cluster.view_updates.fetch_add(1, Ordering::Release);
        match controller {
            Some(id) => tracing::info!("node {id} is the active controller"),
            None => {
                tracing::warn!(down = ?**down, "no active controller: the metadata quorum is lost, or is electing one")
            }
        }
    }

    fn check_faults(&mut self, membership: &Membership, cluster: &ClusterView) {
        let changes = Some(membership.context.replicas.changes().version());
        if std::mem::replace(&mut self.changes, changes) != changes {
            cluster.liveness.set_fault(NodeFault::OfflineReplicas, membership.has_offline_replicas());
        }
        cluster.liveness.set_fault(NodeFault::StalledDisk, membership.disk_stall().is_some());
        cluster.liveness.set_fault(NodeFault::CutOff, membership.has_stale_view());
        cluster
            .liveness
            .set_fault(NodeFault::RecoveredApart, cluster.peer_transport.registry.split().is_some());
        let (progress, committed) = membership
            .context
            .metadata
            .progress()
            .filter(|_| membership.context.is_metadata_leader())
            .unwrap_or_default();
        let is_up = |replica| {
            membership
                .context
                .node_of_replica(&membership.context.metadata, replica)
                .is_some_and(|it| membership.is_alive(it))
        };
        let lacks = |index: u64| progress.iter().any(|(replica, has)| *has < index && is_up(*replica));
        self.awaited = self.awaited.filter(|(index, _)| lacks(*index));
        self.awaited = self.awaited.or_else(|| lacks(committed).then(|| (committed, Instant::now())));
        let lags = self.awaited.is_some_and(|(_, since)| since.elapsed() >= METADATA_LAG);
        cluster.liveness.set_fault(NodeFault::MetadataLags, lags);
    }
}

/// Runs the liveness checks until the node is dropped.
pub(crate) async fn watch_nodes(membership: Weak<Membership>) {
    let mut watch = Watch::default();
    while let Some(membership) = membership.upgrade() {
        if let Some(cluster) = membership.cluster.as_ref().filter(|it| !it.peer_transport.is_stopped()) {
            watch.check_nodes(&membership, cluster);
            watch.check_controller(&membership, cluster);
            watch.check_faults(&membership, cluster);
        }
        drop(membership);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
