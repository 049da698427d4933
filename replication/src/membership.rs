//! What this node knows about the state of every node, including itself. The control loops base their decisions on it.
//!
//! | module | job |
//! | --- | --- |
//! | `heartbeat` | exchanges heartbeats, and derives from them which nodes are reachable and which replicas lead |
//! | `clocks` | compares the nodes' clocks |
//! | `leaders` | encodes the lists of leaders that nodes exchange |
//! | `epochs` | remembers the leader epochs of partitions that have lost their leader |
//! | `liveness` | decides when a silent node counts as down |
//! | `progress` | detects a stalled local disk, and local leaders that do not commit |
//! | `threads` | detects a blocked local thread |
//! | `routing` | relays connections around a broken link |
//! | `replica_stats` | queries disk usage, and the offsets and sizes of replicas |
//! | `room` | decides which new replicas fit on their nodes' disks |
//! | `fitness` | keeps replicas and leadership from a node that fails its checks |
//! | `stop_check` | decides whether the cluster can do without some nodes |
//! | `health` | summarizes the cluster's health |
//! | `catch_up` | decides whether this node holds its data |

mod catch_up;
pub(crate) mod clocks;
mod epochs;
mod fitness;
pub(crate) mod health;
pub(crate) mod heartbeat;
pub(crate) mod leaders;
pub(crate) mod liveness;
pub(crate) mod progress;
pub(crate) mod replica_stats;
pub(crate) mod room;
mod routing;
pub(crate) mod stop_check;
pub(crate) mod threads;

use std::{
    collections::{BTreeSet, HashMap},
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use log_store::ReplicaId;

use self::{epochs::ReportedEpochs, heartbeat::PeerStatus, liveness::Liveness};
use crate::{
    NodeId,
    context::{NodeContext, selection::Subset},
    partition::{Health, changes::ChangeLog},
    peers::PeerTransport,
};

/// This node's view of which nodes are alive and which replicas lead.
pub(crate) struct Membership {
    context: Arc<NodeContext>,
    /// `None` on a standalone node.
    cluster: Option<ClusterView>,
    /// The local replicas that are corrupt or stopped.
    unhealthy: Mutex<Subset>,
    /// Whether retention cannot bring the disk below its target. Fails the health check with `NodeFault::DiskTarget`.
    misses_disk_target: AtomicBool,
    /// What fills the coordinators' memory, if that is full.
    full_pool: Mutex<Option<health::NodeFault>>,
    /// What the broker's checks of this node have found.
    failed_checks: Mutex<Vec<health::NodeFault>>,
    is_unfit: AtomicBool,
    is_unproven: AtomicBool,
}

impl Membership {
    pub(crate) fn new(context: &Arc<NodeContext>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            cluster: context.peer_transport.clone().map(ClusterView::new),
            unhealthy: Mutex::new(Subset::new(|_, partition| partition.health() != Health::Healthy)),
            misses_disk_target: AtomicBool::new(false),
            full_pool: Mutex::default(),
            failed_checks: Mutex::default(),
            is_unfit: AtomicBool::new(false),
            is_unproven: AtomicBool::new(false),
        })
    }

    /// How many restarts of other nodes were seen. `None` on a standalone node.
    pub(crate) fn peer_starts(&self) -> Option<u64> {
        self.cluster.as_ref().map(|cluster| cluster.starts.load(Ordering::Relaxed))
    }

    /// Makes this node's heartbeats decline leadership, because it is shutting down.
    pub(crate) fn begin_leaving(&self) {
        if let Some(cluster) = &self.cluster {
            cluster.is_leaving.store(true, Ordering::Relaxed);
        }
    }

    /// Whether controlled shutdown has begun.
    pub(crate) fn is_leaving(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.is_leaving.load(Ordering::Relaxed))
    }

    /// The node that holds a metadata replica. `None` if that node is not known.
    fn node_of_metadata_replica(&self, replica: ReplicaId) -> Option<NodeId> {
        self.context.node_of_replica(&self.context.metadata, replica)
    }

    /// The nodes of these metadata voters. Omits the voters whose node is not known.
    fn nodes_of_voters(&self, voters: &BTreeSet<u64>) -> impl Iterator<Item = NodeId> {
        voters.iter().filter_map(|voter| self.node_of_metadata_replica(ReplicaId(*voter)))
    }
}

/// Whether `count` is more than half of `total`.
fn is_majority(count: usize, total: usize) -> bool {
    2 * count > total
}

/// This node's view of the other nodes.
struct ClusterView {
    peer_transport: Arc<PeerTransport>,
    peer_status: Mutex<HashMap<NodeId, PeerStatus>>,
    liveness: Liveness,
    /// The leadership changes that other nodes have reported.
    reported: ChangeLog,
    reported_epochs: Mutex<ReportedEpochs>,
    /// Counts the changes of the controller, and of the nodes and partitions that are reported as down.
    view_updates: AtomicU64,
    /// Whether any other node's last heartbeat reported a full disk.
    has_full_peers: AtomicBool,
    /// Number of peer starts observed.
    starts: AtomicU64,
    /// Whether this node is about to stop.
    is_leaving: AtomicBool,
}

impl fmt::Debug for ClusterView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterView").field("peer_transport", &self.peer_transport).finish_non_exhaustive()
    }
}

impl ClusterView {
    fn new(peer_transport: Arc<PeerTransport>) -> Self {
        Self {
            peer_transport,
            peer_status: Mutex::default(),
            liveness: Liveness::default(),
            reported: ChangeLog::default(),
            reported_epochs: Mutex::default(),
            view_updates: AtomicU64::new(0),
            has_full_peers: AtomicBool::new(false),
            starts: AtomicU64::new(0),
            is_leaving: AtomicBool::new(false),
        }
    }
}
