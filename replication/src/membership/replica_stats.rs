//! Collects disk usage and replica statistics from other nodes, for replica placement, compaction and consumer lag.
//!
//! ```text
//!  request    { u64 replica }
//!  response   u8 disk usage in percent | { u64 replica | i64 log start | i64 high watermark | u64 bytes | i64 compacted up to }
//! ```
//! For a replica ID with its highest bit set, the response has the local start offset instead of the log start offset.
//! A replica with corrupt records reports -1 as its compacted offset. Nodes that time out or do not support the request are omitted.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::join_all;
use log_store::ReplicaId;

use super::Membership;
use crate::{metadata::TopicInfo, partition::Health, peers::NodeRequest};

/// Timeout for a statistics request.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The response size per replica, in bytes.
const ROW: usize = 40;
const LOCAL_START: u64 = 1 << 63;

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
    pub(crate) used_percent: BTreeMap<i32, u8>,
    pub(crate) replicas: HashMap<ReplicaId, ReplicaStats>,
}

/// The value of `compacted_upto` that marks a corrupt replica.
const CORRUPT: i64 = -1;

impl Survey {
    /// Whether a replica is online, and knows of no corrupt records.
    pub(crate) fn is_intact(&self, replica: ReplicaId) -> bool {
        self.replicas.get(&replica).is_some_and(|holding| holding.compacted_upto != CORRUPT)
    }

    fn add(&mut self, node: i32, mut response: Bytes) {
        self.used_percent.extend(response.try_get_u8().map(|used| (node, used)));
        while response.len() >= ROW {
            let (replica, offsets) = (ReplicaId(response.get_u64()), response.get_i64()..response.get_i64());
            let (bytes, compacted_upto) = (response.get_u64(), response.get_i64());
            self.replicas.insert(replica, ReplicaStats { offsets, bytes, compacted_upto });
        }
    }
}

impl Membership {
    /// Requests statistics for the given replicas from each node, which may include this one.
    pub(crate) async fn survey(&self, requested: BTreeMap<i32, Vec<ReplicaId>>) -> Survey {
        let responses = requested.into_iter().filter(|(node, _)| self.is_alive(*node)).map(
            |(node, replicas)| async move {
                let node_request: Bytes =
                    replicas.iter().flat_map(|replica| replica.0.to_be_bytes()).collect();
                if node == self.context.node_id() {
                    return Some((node, self.encode_replica_stats(node_request)));
                }
                let peer_transport = &self.cluster.as_ref()?.peer_transport;
                let address = peer_transport.registry.address_of_node(node)?;
                Some((
                    node,
                    peer_transport
                        .send_request(&address, NodeRequest::Survey, node_request, TIMEOUT)
                        .await
                        .ok()?,
                ))
            },
        );
        let mut survey = Survey::default();
        join_all(responses)
            .await
            .into_iter()
            .flatten()
            .for_each(|(node, response)| survey.add(node, response));
        survey
    }

    /// Requests statistics from all replicas of these partitions.
    pub(crate) async fn survey_partitions(&self, partitions: &[(&TopicInfo, i32)]) -> Survey {
        let mut requested: BTreeMap<i32, Vec<ReplicaId>> = BTreeMap::new();
        for (topic, partition) in partitions {
            for replica in topic.replicas_of(*partition) {
                if let Some(node) = topic.node_of(*partition, *replica) {
                    requested.entry(node).or_default().push(*replica);
                }
            }
        }
        self.survey(requested).await
    }

    /// Handles a statistics request. Omits unknown and offline replicas.
    pub(crate) fn encode_replica_stats(&self, mut node_request: Bytes) -> Bytes {
        let mut out = BytesMut::new();
        // Ignore errors: a failing disk is reported by the next write.
        out.put_u8(self.context.options.disk.used_percent(&self.context.options.data_dir).unwrap_or(0));
        while let Ok(replica) = node_request.try_get_u64() {
            let Some(partition) = self.context.replicas.by_replica(ReplicaId(replica & !LOCAL_START)) else {
                continue;
            };
            let (Ok(Some(offsets)), Some(log)) = (partition.applied_offsets(), partition.open_log()) else {
                continue;
            };
            let compacted_upto = if log.config().cleanup_policy.compact { log.cleaned_upto() } else { 0 };
            out.put_u64(replica);
            let local = (replica & LOCAL_START != 0).then(|| partition.offsets().ok()).flatten();
            out.put_i64(local.map_or(offsets.start, |it| it.local_start));
            out.put_i64(offsets.end);
            out.put_u64(log.size());
            out.put_i64(if partition.health() == Health::Corrupt {
                CORRUPT
            } else {
                compacted_upto.max(offsets.start)
            });
        }
        out.freeze()
    }

    /// Each partition's log start offset and high watermark according to its leader; `None` if the leader does not
    /// respond.
    pub(crate) async fn offsets_at_leaders(
        &self,
        partitions: &[(&TopicInfo, i32)],
    ) -> Vec<Option<Range<i64>>> {
        self.ask_leaders(partitions, 0).await
    }

    /// Like `offsets_at_leaders`, from the local start offset on.
    pub(crate) async fn local_offsets_at_leaders(
        &self,
        partitions: &[(&TopicInfo, i32)],
    ) -> Vec<Option<Range<i64>>> {
        self.ask_leaders(partitions, LOCAL_START).await
    }

    async fn ask_leaders(&self, partitions: &[(&TopicInfo, i32)], flag: u64) -> Vec<Option<Range<i64>>> {
        let mut requested: BTreeMap<i32, Vec<ReplicaId>> = BTreeMap::new();
        let leaders = partitions.iter().map(|(topic, partition)| {
            let node = self.leader(topic, *partition)?.node;
            let replica = ReplicaId(topic.replica(*partition, node)?.0 | flag);
            requested.entry(node).or_default().push(replica);
            Some(replica)
        });
        let leaders: Vec<_> = leaders.collect();
        let survey = self.survey(requested).await;
        leaders.into_iter().map(|replica| Some(survey.replicas.get(&replica?)?.offsets.clone())).collect()
    }
}
