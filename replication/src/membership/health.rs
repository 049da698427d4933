//! The cluster health check shared by `cluster health`, `/healthz`, the metrics and the console.

use std::{
    fmt,
    sync::{Arc, atomic::Ordering},
};

use log_store::{ReplicaId, unclaimed::unclaimed};

use super::{Membership, is_majority};
use crate::{
    NodeId, Partition, lock,
    metadata::{MetadataImage, STANDARD_REPLICATION_FACTOR, TopicInfo},
    partition::Health,
    replicas::log_config,
};

/// A fault on a live node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeFault {
    /// The node rejects produce requests.
    FullDisk,
    /// Disk writes are not completing.
    StalledDisk,
    /// Replicas are corrupt, or have stopped after an error.
    OfflineReplicas,
    /// Files that no replica owns were quarantined in `unclaimed/` and need an operator's attention.
    UnclaimedFiles,
    /// The node is the controller, and a metadata follower is lagging.
    MetadataLags,
    /// The node cannot reach most of the cluster, or is itself unreachable.
    CutOff,
    /// Split brain: `alluvium recover` has put this node and a reachable peer into separate clusters, but both still
    /// use the same cluster ID.
    RecoveredApart,
    /// Uploads or downloads of tiered storage keep failing.
    Bucket,
    /// The disk is above `log.disk.target.percent`, and deleting what may be deleted would not change that.
    DiskTarget,
    /// The cluster was started with `--secure`, and this node enforces no ACLs.
    Unsecured,
    /// The data directory is missing or unreadable. Writes to open files may still succeed, but will not survive a restart.
    LostDataDirectory,
    /// The coordinators' memory is nearly full, mostly of groups that may not be evicted.
    TooManyGroups,
    /// Likewise, of open transactions.
    TooManyTransactions,
    /// Its advertised address does not work, although those of the other nodes do.
    Address,
    /// It cannot use the bucket, although another node can.
    BucketAccess,
    /// It cannot run with the cluster's settings.
    Settings,
    /// Its certificate files are not in use, because they are invalid.
    Certificate,
    /// New connections to other nodes fail, although the open ones work.
    NewConnections,
    /// It has a listener without the authentication that the other nodes require there.
    OpenListener,
}

impl NodeFault {
    /// Whether the node gets no replicas, and hands over its leaders.
    pub fn makes_unfit(self) -> bool {
        matches!(self, Self::Address | Self::BucketAccess | Self::Settings | Self::OpenListener)
    }

    /// Whether the node might not return after a stop.
    pub fn endangers_restart(self) -> bool {
        matches!(self, Self::Settings | Self::Certificate | Self::NewConnections)
    }
}

impl fmt::Display for NodeFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FullDisk => "full disk",
            Self::StalledDisk => "stalled disk",
            Self::OfflineReplicas => "corrupt or offline replicas",
            Self::UnclaimedFiles => "files in unclaimed/",
            Self::MetadataLags => "a follower of its metadata lags",
            Self::CutOff => "cut off",
            Self::Bucket => "tiered storage fails: see 'alluvium tier status'",
            Self::DiskTarget => "the disk target cannot be reached",
            Self::Unsecured => "it allows every client everything: restart it with --secure",
            Self::LostDataDirectory => "its data directory is missing or unreadable",
            Self::TooManyGroups => "groups and their offsets fill the coordinators' memory",
            Self::TooManyTransactions => "transactional IDs fill the coordinators' memory",
            Self::Address => "its advertised address does not work",
            Self::BucketAccess => "it cannot use the bucket",
            Self::Settings => "it cannot apply the cluster's settings",
            Self::Certificate => "its certificate files are invalid",
            Self::NewConnections => "new connections to other brokers fail",
            Self::OpenListener => "one of its listeners does not authenticate clients",
            Self::RecoveredApart => "another node serves the same cluster ID after a separate recovery",
        })
    }
}

/// A topic's name and a partition's index.
pub type PartitionName = (Arc<str>, i32);

/// Everything that is wrong in the cluster, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assessment {
    /// Nodes that send no heartbeats.
    pub down_nodes: Vec<NodeId>,
    /// The active controller.
    pub controller: Option<NodeId>,
    /// Node IDs of the metadata voters that are down; `None` for an unregistered voter.
    pub down_voters: Vec<Option<NodeId>>,
    /// The nodes that the metadata quorum has yet to grow to, before it tolerates a failure.
    pub pending_voters: Vec<NodeId>,
    /// Partitions that lack a live leader with an in-sync majority.
    pub offline: Vec<PartitionName>,
    /// Online partitions with an out-of-sync replica, or that have yet to grow to three replicas.
    pub under_replicated: Vec<PartitionName>,
    /// Faults reported by live nodes.
    pub faults: Vec<(NodeId, NodeFault)>,
}

impl Assessment {
    pub fn is_healthy(&self) -> bool {
        self.controller.is_some() && *self == Self { controller: self.controller, ..Self::default() }
    }
}

impl Membership {
    /// Checks the cluster's health. This is not cheap: it scans every partition and lists the quarantine directory.
    pub(crate) fn assess(&self) -> Assessment {
        let image = self.context.metadata();
        let mut found = Assessment { controller: self.active_controller(), ..Assessment::default() };

        for node in image.brokers.keys().copied() {
            if !self.is_alive(node) {
                found.down_nodes.push(node);
            }
            let faults =
                if node == self.context.node_id() { self.own_faults() } else { self.faults_of(node) };
            found.faults.extend(faults.into_iter().map(|fault| (node, fault)));
        }

        let metadata = &self.context.metadata;
        let other_voters =
            metadata.voters().into_iter().map(ReplicaId).filter(|voter| *voter != metadata.replica());
        for voter in other_voters {
            let node = self.node_of_metadata_replica(voter);
            if node.is_none_or(|node| found.down_nodes.contains(&node)) {
                found.down_voters.push(node);
            }
        }
        found.pending_voters = self.pending_voters(&image);

        for topic in image.topics.values() {
            for index in topic.indexes() {
                let live_leader =
                    self.leader(topic, index).filter(|leader| !found.down_nodes.contains(&leader.node));
                let in_sync = live_leader.map_or(0, |leader| leader.in_sync.len());
                if is_offline(topic, index, in_sync) {
                    found.offline.push((Arc::clone(&topic.name), index));
                } else if in_sync < self.full_replication(&image, topic, index) {
                    found.under_replicated.push((Arc::clone(&topic.name), index));
                }
            }
        }
        found
    }

    /// The ISR size below which a partition is under-replicated. It includes growth that has not begun yet.
    pub(crate) fn full_replication(&self, image: &MetadataImage, topic: &TopicInfo, partition: i32) -> usize {
        let current =
            topic.full_replication(partition, image.brokers.len(), || self.min_in_sync(image, topic));

        let will_grow = current < STANDARD_REPLICATION_FACTOR
            && image.brokers.len() >= STANDARD_REPLICATION_FACTOR
            && !topic.moves.fixed
            && topic.moves.former_factor.is_none()
            && !topic.is_pinned(partition)
            && self.may_grow(topic)
            && image.plans_moves()
            && image.eligible_nodes().len() >= STANDARD_REPLICATION_FACTOR;
        if will_grow { STANDARD_REPLICATION_FACTOR } else { current }
    }

    /// Whether the settings let a topic grow to three replicas automatically.
    pub(crate) fn may_grow(&self, topic: &TopicInfo) -> bool {
        let options = &self.context.options;
        let image = self.context.metadata();
        let all_grow = options.cluster.as_ref().is_some_and(|cluster| {
            let has_factor = image.node_setting(None, "default.replication.factor").is_some();
            !has_factor && (cluster.topics_grow || image.stated.values.is_some())
        });
        all_grow || options.internal_topics.contains(&&*topic.name)
    }

    pub(super) fn min_in_sync(&self, image: &MetadataImage, topic: &TopicInfo) -> usize {
        log_config(topic, &self.context.replicas.log_defaults(image)).min_insync_replicas as usize
    }

    /// The nodes that do not vote, in a cluster that has the nodes for three voters but fewer voters.
    pub(super) fn pending_voters(&self, image: &MetadataImage) -> Vec<NodeId> {
        let voter_sets = self.context.metadata.electoral_sets();
        let voters = voter_sets.into_iter().min_by_key(|voters| voters.len()).unwrap_or_default();
        let mut nodes = image.eligible_nodes();
        if voters.len() >= STANDARD_REPLICATION_FACTOR || nodes.len() < STANDARD_REPLICATION_FACTOR {
            return Vec::new();
        }

        nodes.retain(|node| image.peer(*node).is_none_or(|peer| !voters.contains(&peer.replica.0)));
        nodes
    }

    fn own_faults(&self) -> Vec<NodeFault> {
        let is_stalled = self.disk_stall().is_some();
        let options = &self.context.options;
        // Do not query a stalled disk: the call could hang.
        let space = (!is_stalled).then(|| self.context.disk_space());

        let faults = [
            (NodeFault::FullDisk, matches!(&space, Some(Ok(space)) if space.full)),
            (NodeFault::LostDataDirectory, matches!(space, Some(Err(_)))),
            (NodeFault::StalledDisk, is_stalled),
            (NodeFault::OfflineReplicas, self.has_offline_replicas()),
            (
                NodeFault::UnclaimedFiles,
                !is_stalled && !unclaimed(&*options.disk, &options.data_dir).is_empty(),
            ),
            (NodeFault::MetadataLags, self.is_reporting_fault(NodeFault::MetadataLags)),
            (NodeFault::CutOff, !is_stalled && self.has_stale_view()),
            (NodeFault::RecoveredApart, self.is_reporting_fault(NodeFault::RecoveredApart)),
            (NodeFault::Unsecured, self.is_reporting_fault(NodeFault::Unsecured)),
            (NodeFault::Bucket, self.context.has_bucket_fault.load(Ordering::Relaxed)),
            (NodeFault::DiskTarget, self.misses_disk_target.load(Ordering::Relaxed)),
        ];
        let found = faults.into_iter().filter_map(|(fault, is_set)| is_set.then_some(fault));
        found.chain(*lock(&self.full_pool)).chain(lock(&self.failed_checks).clone()).collect()
    }

    pub(crate) fn report_full_pool(&self, fault: Option<NodeFault>) {
        let before = std::mem::replace(&mut *lock(&self.full_pool), fault);
        if before != fault {
            for changed in before.into_iter().chain(fault) {
                self.report_fault(changed, fault == Some(changed));
            }
        }
    }

    /// Tells the other nodes whether the data directory can be read.
    pub(crate) fn report_data_directory(&self, check: std::io::Result<()>) {
        const FAULT: NodeFault = NodeFault::LostDataDirectory;

        let is_known = self.cluster.as_ref().is_none_or(|cluster| cluster.liveness.has_fault(FAULT));
        if let Err(error) = &check
            && !is_known
        {
            tracing::error!(
                "cannot read the data directory {}: {error}. If it is lost, stop this node, and see \
                 manual/operate/replace-a-disk.md",
                self.context.options.data_dir.display()
            );
        }
        self.report_fault(FAULT, check.is_err());
    }

    /// Whether `node`, which may be this one, has found its data directory missing or unreadable.
    pub(super) fn has_lost_data_directory(&self, node: NodeId) -> bool {
        const FAULT: NodeFault = NodeFault::LostDataDirectory;

        if node == self.context.node_id() {
            return self.is_reporting_fault(FAULT);
        }
        self.faults_of(node).contains(&FAULT)
    }

    pub(crate) fn report_missed_disk_target(&self, is_missed: bool) {
        self.misses_disk_target.store(is_missed, Ordering::Relaxed);
        self.report_fault(NodeFault::DiskTarget, is_missed);
    }

    pub(crate) fn has_offline_replicas(&self) -> bool {
        self.context.metadata.health() != Health::Healthy || !self.unhealthy_replicas().is_empty()
    }

    /// The local replicas that are corrupt or stopped.
    pub(crate) fn unhealthy_replicas(&self) -> Vec<Arc<Partition>> {
        let mut replicas = lock(&self.unhealthy).members(&self.context);
        replicas.retain(|replica| replica.health() != Health::Healthy);
        replicas
    }
}

/// Whether a partition cannot commit, given the size of its ISR, which is 0 without a live leader. During a move the
/// voters may differ from the counted replicas, so only the lack of a leader is conclusive.
fn is_offline(topic: &TopicInfo, index: i32, in_sync: usize) -> bool {
    let has_majority = is_majority(in_sync, topic.counted_nodes(index).count());
    in_sync == 0 || (!has_majority && !topic.is_moving(index))
}
