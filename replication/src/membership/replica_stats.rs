//! Collects disk usage and replica statistics from other nodes, for replica placement, compaction and consumer lag.
//!
//! ```text
//!  request    { u64 replica }
//!  response   u8 disk usage in percent | { u64 replica | i64 log start | i64 high watermark | u64 bytes | i64 compacted up to }
//! ```
//! For a replica ID with its highest bit set, the response has the local start offset instead of the log start offset.
//! For the ID `DISK`, the row is `u64 DISK | u64 free | u64 used | u64 reserve | u64 is full`.
//! A replica with corrupt records reports -1 as its compacted offset. Nodes that time out are omitted.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::join_all;
use log_store::ReplicaId;

use super::Membership;
use crate::{DiskSpace, NodeId, metadata::TopicInfo, partition::Health, peers::NodeRequest};

/// Timeout for a statistics request.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The response size per replica.
const ROW_BYTES: usize = 40;
/// Set in a requested replica ID to get the local start offset instead of the log start offset.
const LOCAL_START: u64 = 1 << 63;
/// Without a flag in the replica ID, the response has the log start offset.
const LOG_START: u64 = 0;
/// Requests the node's disk space. No replica has this ID.
const DISK: ReplicaId = ReplicaId(u64::MAX);
/// The value of `compacted_upto` that marks a corrupt replica.
const CORRUPT: i64 = -1;

/// One replica's statistics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaStats {
    /// From the log's start to the high watermark.
    pub(crate) offsets: Range<i64>,
    pub(crate) bytes: u64,
    /// The offset below which the log is compacted.
    pub(crate) compacted_upto: i64,
}

/// The statistics collected from the nodes that responded.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// Disk usage by node ID.
    pub(crate) used_percent: BTreeMap<NodeId, u8>,
    /// The disks of the nodes that were asked for `DISK`.
    pub(crate) disks: BTreeMap<NodeId, DiskSpace>,
    pub(crate) replicas: HashMap<ReplicaId, ReplicaStats>,
}

impl Survey {
    /// Whether a replica is online, and knows of no corrupt records.
    pub(crate) fn is_intact(&self, replica: ReplicaId) -> bool {
        self.replicas.get(&replica).is_some_and(|stats| stats.compacted_upto != CORRUPT)
    }

    pub(crate) fn has_responded(&self, node: NodeId) -> bool {
        self.used_percent.contains_key(&node)
    }

    fn add(&mut self, node: NodeId, mut response: Bytes) {
        let Ok(used_percent) = response.try_get_u8() else { return };
        self.used_percent.insert(node, used_percent);

        while response.len() >= ROW_BYTES {
            let replica = ReplicaId(response.get_u64());
            if replica == DISK {
                self.disks.insert(node, get_disk(&mut response));
                continue;
            }

            let offsets = response.get_i64()..response.get_i64();
            let bytes = response.get_u64();
            let compacted_upto = response.get_i64();
            self.replicas.insert(replica, ReplicaStats { offsets, bytes, compacted_upto });
        }
    }
}

fn get_disk(row: &mut Bytes) -> DiskSpace {
    DiskSpace {
        free_bytes: row.get_u64(),
        used_bytes: row.get_u64(),
        reserve_bytes: row.get_u64(),
        full: row.get_u64() != 0,
    }
}

fn put_disk(out: &mut BytesMut, disk: DiskSpace) {
    for field in [DISK.0, disk.free_bytes, disk.used_bytes, disk.reserve_bytes, disk.full.into()] {
        out.put_u64(field);
    }
}

impl Membership {
    /// Requests statistics for the given replicas from each node, which may include this one.
    pub(crate) async fn survey(&self, requested: BTreeMap<NodeId, Vec<ReplicaId>>) -> Survey {
        let requests = requested
            .into_iter()
            .filter(|(node, _)| self.is_alive(*node))
            .map(|(node, replicas)| async move { (node, self.request_stats(node, &replicas).await) });

        let mut survey = Survey::default();
        for (node, response) in join_all(requests).await {
            if let Some(response) = response {
                survey.add(node, response);
            }
        }
        survey
    }

    /// Returns one node's encoded response. `None` if the request fails.
    async fn request_stats(&self, node: NodeId, replicas: &[ReplicaId]) -> Option<Bytes> {
        let request: Bytes = replicas.iter().flat_map(|replica| replica.0.to_be_bytes()).collect();
        if node == self.context.node_id() {
            return Some(self.encode_replica_stats(request));
        }

        let peer_transport = &self.cluster.as_ref()?.peer_transport;
        let address = peer_transport.registry.address_of_node(node)?;
        peer_transport.send_request(&address, NodeRequest::Survey, request, TIMEOUT).await.ok()
    }

    /// Requests statistics from all replicas of these partitions.
    pub(crate) async fn survey_partitions(&self, partitions: &[(&TopicInfo, i32)]) -> Survey {
        self.survey(replicas_by_node(partitions)).await
    }

    /// Like `survey_partitions`, and also requests the disk space of every node.
    pub(crate) async fn survey_with_disks(&self, partitions: &[(&TopicInfo, i32)]) -> Survey {
        let mut requested = replicas_by_node(partitions);

        // The disk comes last, so that bytes that are copied during the survey count twice rather than not at all.
        for node in self.context.metadata().brokers.keys() {
            requested.entry(*node).or_default().push(DISK);
        }

        // A query of a stalled disk could block forever.
        if self.disk_stall().is_some() {
            requested.remove(&self.context.node_id());
        }
        self.survey(requested).await
    }

    /// Handles a statistics request. Omits unknown and offline replicas.
    pub(crate) fn encode_replica_stats(&self, mut request: Bytes) -> Bytes {
        let mut out = BytesMut::new();
        // Ignore errors: a failing disk is reported by the next write.
        out.put_u8(self.context.options.disk.used_percent(&self.context.options.data_dir).unwrap_or(0));

        while let Ok(id) = request.try_get_u64() {
            if id == DISK.0 {
                if let Ok(disk) = self.context.disk_space() {
                    put_disk(&mut out, disk);
                }
            } else if let Some(stats) = self.local_stats(id) {
                out.put_u64(id);
                out.put_i64(stats.offsets.start);
                out.put_i64(stats.offsets.end);
                out.put_u64(stats.bytes);
                out.put_i64(stats.compacted_upto);
            }
        }
        out.freeze()
    }

    /// The statistics for a requested ID, which may have `LOCAL_START` set. `None` if the replica is unknown or offline.
    fn local_stats(&self, id: u64) -> Option<ReplicaStats> {
        let partition = self.context.replicas.by_replica(ReplicaId(id & !LOCAL_START))?;
        let (Ok(Some(applied)), Some(log)) = (partition.applied_offsets(), partition.open_log()) else {
            return None;
        };
        let cleaned_upto = if log.config().cleanup_policy.compact { log.cleaned_upto() } else { 0 };

        let mut start = applied.start;
        if id & LOCAL_START != 0
            && let Ok(leader_offsets) = partition.offsets()
        {
            start = leader_offsets.local_start;
        }

        Some(ReplicaStats {
            offsets: start..applied.end,
            bytes: log.size(),
            compacted_upto: if partition.health() == Health::Corrupt {
                CORRUPT
            } else {
                cleaned_upto.max(applied.start)
            },
        })
    }

    /// Each partition's log start offset and high watermark according to its leader; `None` if the leader does not
    /// respond.
    pub(crate) async fn offsets_at_leaders(
        &self,
        partitions: &[(&TopicInfo, i32)],
    ) -> Vec<Option<Range<i64>>> {
        self.ask_leaders(partitions, LOG_START).await
    }

    /// Like `offsets_at_leaders`, from the local start offset on.
    pub(crate) async fn local_offsets_at_leaders(
        &self,
        partitions: &[(&TopicInfo, i32)],
    ) -> Vec<Option<Range<i64>>> {
        self.ask_leaders(partitions, LOCAL_START).await
    }

    /// Each partition's offsets at its leader. `flag` chooses where they begin: `LOG_START` or `LOCAL_START`.
    async fn ask_leaders(&self, partitions: &[(&TopicInfo, i32)], flag: u64) -> Vec<Option<Range<i64>>> {
        let mut requested: BTreeMap<NodeId, Vec<ReplicaId>> = BTreeMap::new();
        // For each partition, the ID under which its leader responds.
        let mut ids = Vec::with_capacity(partitions.len());
        for (topic, partition) in partitions {
            if let Some(leader) = self.leader(topic, *partition)
                && let Some(replica) = topic.replica(*partition, leader.node)
            {
                let id = ReplicaId(replica.0 | flag);
                requested.entry(leader.node).or_default().push(id);
                ids.push(Some(id));
            } else {
                ids.push(None);
            }
        }

        let survey = self.survey(requested).await;
        ids.into_iter().map(|id| survey.replicas.get(&id?).map(|stats| stats.offsets.clone())).collect()
    }
}

fn replicas_by_node(partitions: &[(&TopicInfo, i32)]) -> BTreeMap<NodeId, Vec<ReplicaId>> {
    let mut replicas: BTreeMap<NodeId, Vec<ReplicaId>> = BTreeMap::new();
    for (topic, partition) in partitions {
        for replica in topic.replicas_of(*partition) {
            if let Some(node) = topic.node_of(*partition, *replica) {
                replicas.entry(node).or_default().push(*replica);
            }
        }
    }
    replicas
}
