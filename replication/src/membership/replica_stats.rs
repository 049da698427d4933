//! Asks other nodes how full their disks are, and what their replicas hold. Moves, compaction and the lag of consumers need that.
//!
//! ```text
//!  question   u64 replica, any number of times
//!  answer     u8 percent of the disk | { u64 replica | i64 log start | i64 high watermark | u64 bytes | i64 compacted up to }
//! ```
//! A replica with corrupt records says that it is compacted up to -1. A node that does not answer in time,
//! or whose program does not know the question, is left out.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::join_all;
use log_store::ReplicaId;

use super::Membership;
use crate::{metadata::TopicInfo, partition::Health, peers::Question};

/// How long an answer may take.
const PATIENCE: Duration = Duration::from_secs(1);
/// Bytes of an answer for each replica.
const ROW: usize = 40;

/// What a replica holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holding {
    /// From the log's start to the high watermark.
    pub(crate) offsets: Range<i64>,
    pub(crate) bytes: u64,
    /// Below this offset it has only the newest record of each key.
    pub(crate) compacted_upto: i64,
}

/// What the nodes answered.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// Of each node's disk.
    pub(crate) used_percent: BTreeMap<i32, u8>,
    pub(crate) replicas: HashMap<ReplicaId, Holding>,
}

/// See the module.
const CORRUPT: i64 = -1;

impl Survey {
    /// Whether a replica is online, and knows of no corrupt records.
    pub(crate) fn is_intact(&self, replica: ReplicaId) -> bool {
        self.replicas.get(&replica).is_some_and(|holding| holding.compacted_upto != CORRUPT)
    }

    fn add(&mut self, node: i32, mut answer: Bytes) {
        self.used_percent.extend(answer.try_get_u8().map(|used| (node, used)));
        while answer.len() >= ROW {
            let (replica, offsets) = (ReplicaId(answer.get_u64()), answer.get_i64()..answer.get_i64());
            let (bytes, compacted_upto) = (answer.get_u64(), answer.get_i64());
            self.replicas.insert(replica, Holding { offsets, bytes, compacted_upto });
        }
    }
}

impl Membership {
    /// Asks each of these nodes, which may be this one, about some of its replicas.
    pub(crate) async fn survey(&self, asked: BTreeMap<i32, Vec<ReplicaId>>) -> Survey {
        let answers =
            asked.into_iter().filter(|(node, _)| self.is_alive(*node)).map(|(node, replicas)| async move {
                let question: Bytes = replicas.iter().flat_map(|replica| replica.0.to_be_bytes()).collect();
                if node == self.context.node_id() {
                    return Some((node, self.holdings(question)));
                }
                let wire = &self.cluster.as_ref()?.wire;
                let address = wire.book.address_of_node(node)?;
                Some((node, wire.ask(&address, Question::Survey, question, PATIENCE).await.ok()?))
            });
        let mut survey = Survey::default();
        join_all(answers).await.into_iter().flatten().for_each(|(node, answer)| survey.add(node, answer));
        survey
    }

    /// Asks all replicas of these partitions.
    pub(crate) async fn survey_partitions(&self, partitions: &[(&TopicInfo, i32)]) -> Survey {
        let mut asked: BTreeMap<i32, Vec<ReplicaId>> = BTreeMap::new();
        for (topic, partition) in partitions {
            for replica in topic.replicas_of(*partition) {
                if let Some(node) = topic.node_of(*partition, *replica) {
                    asked.entry(node).or_default().push(*replica);
                }
            }
        }
        self.survey(asked).await
    }

    /// Answers a survey. Replicas that are not here, or offline, are left out.
    pub(crate) fn holdings(&self, mut question: Bytes) -> Bytes {
        let mut out = BytesMut::new();
        // if the disk does not answer, writes will report the error
        out.put_u8(self.context.options.disk.used_percent(&self.context.options.data_dir).unwrap_or(0));
        while let Ok(replica) = question.try_get_u64() {
            let Some(partition) = self.context.replicas.by_replica(ReplicaId(replica)) else { continue };
            let (Ok(Some(offsets)), Some(log)) = (partition.applied_offsets(), partition.open_log()) else {
                continue;
            };
            let compacted_upto = if log.config().cleanup_policy.compact { log.cleaned_upto() } else { 0 };
            out.put_u64(replica);
            out.put_i64(offsets.start);
            out.put_i64(offsets.end);
            out.put_u64(log.size());
            out.put_i64(if partition.health() == Health::Damaged {
                CORRUPT
            } else {
                compacted_upto.max(offsets.start)
            });
        }
        out.freeze()
    }

    /// The committed offsets of partitions, as their leaders have them; `None` for one whose leader does not answer.
    pub(crate) async fn offsets_at_leaders(
        &self,
        partitions: &[(&TopicInfo, i32)],
    ) -> Vec<Option<Range<i64>>> {
        let mut asked: BTreeMap<i32, Vec<ReplicaId>> = BTreeMap::new();
        let leaders = partitions.iter().map(|(topic, partition)| {
            let node = self.leader(topic, *partition)?.node;
            let replica = topic.replica(*partition, node)?;
            asked.entry(node).or_default().push(replica);
            Some(replica)
        });
        let leaders: Vec<_> = leaders.collect();
        let survey = self.survey(asked).await;
        leaders.into_iter().map(|replica| Some(survey.replicas.get(&replica?)?.offsets.clone())).collect()
    }
}
