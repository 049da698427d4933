//! The erasures that have not ended, by partition. They hold only offsets, and nothing of the erased records.
//!
//! ```text
//!  Replicas ──all have rewritten their segments──> Bucket ──the leader has replaced the objects──> Sweep
//!                                       every node has cleared its WAL, caches and unclaimed files ──> ended
//! ```
//! Each stage begins only when no copy is left from which the records could return to it. Further offsets, or a
//! further replica, begin the later stages again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::OrdMap;
use log_store::{
    ReplicaId,
    erasure::{ErasedOffsets, Erasure},
};
use uuid::Uuid;

use super::{InvalidChange, MetadataImage, MetadataRecord, NodeId, TopicInfo};

/// The ranges of offsets in one record, which then fits into a batch.
pub const MAX_PART_RANGES: usize = 8192;
/// A part's other fields take as many bytes as this many ranges can.
const PART_OVERHEAD_RANGES: usize = 32;
/// The ranges of all unfinished erasures. Each takes 16 bytes of every node's memory.
pub const MAX_RANGES: usize = 16_000_000;

/// A partition. A topic keeps its directory when it is undeleted, but not its ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ErasureKey {
    pub directory: Uuid,
    pub partition: i32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// These find the partition's files after the topic is deleted.
    pub topic_id: Uuid,
    pub topic: String,
    /// A metadata offset that changes whenever offsets are added.
    pub begun: i64,
    /// One that changes whenever the later stages begin again.
    pub restarted: i64,
    pub erased_replicas: BTreeSet<ReplicaId>,
    pub is_bucket_erased: bool,
    pub swept_nodes: BTreeSet<NodeId>,
    /// Why nodes cannot go on.
    pub problems: BTreeMap<NodeId, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unfinished {
    pub progress: Progress,
    pub erasure: Arc<Erasure>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Replicas,
    Bucket,
    Sweep,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Erasures {
    pub unfinished: OrdMap<ErasureKey, Arc<Unfinished>>,
    /// By directory, the topics that ever had an erasure, with the `begun` of the last one.
    pub topics: OrdMap<Uuid, i64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ErasureChange {
    Topic {
        directory: Uuid,
        begun: i64,
    },
    /// `None` ends the partition's erasure.
    Progress {
        key: ErasureKey,
        progress: Option<Progress>,
    },
    /// The part with this number, counted from 0.
    Offsets {
        key: ErasureKey,
        number: u32,
        offsets: Arc<ErasedOffsets>,
    },
}

/// What a node tells the controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub key: ErasureKey,
    pub node: NodeId,
    /// The `begun` that the node has seen for `Step::Replica` and `Step::Problem`, and otherwise the `restarted`.
    pub version: i64,
    pub step: Step,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Replica(ReplicaId),
    Bucket,
    Sweep,
    Problem(String),
}

impl Erasures {
    pub(super) fn apply(&mut self, change: ErasureChange) {
        match change {
            ErasureChange::Topic { directory, begun } => {
                self.topics.insert(directory, begun);
            }
            ErasureChange::Progress { key, progress: None } => {
                self.unfinished.remove(&key);
            }
            ErasureChange::Progress { key, progress: Some(progress) } => {
                Arc::make_mut(self.unfinished.entry(key).or_default()).progress = progress;
            }
            ErasureChange::Offsets { key, number, offsets } => {
                // A rewrite of the metadata log repeats the parts.
                if let Some(unfinished) = self.unfinished.get_mut(&key)
                    && unfinished.erasure.parts.get(number as usize) != Some(&offsets)
                {
                    Arc::make_mut(&mut Arc::make_mut(unfinished).erasure).parts.push(offsets);
                }
            }
        }
    }

    pub(super) fn to_changes(&self) -> Vec<ErasureChange> {
        let mut changes = Vec::new();
        for (&directory, &begun) in &self.topics {
            changes.push(ErasureChange::Topic { directory, begun });
        }
        for (&key, unfinished) in &self.unfinished {
            changes.push(ErasureChange::Progress { key, progress: Some(unfinished.progress.clone()) });
            for (number, offsets) in (0..).zip(&unfinished.erasure.parts) {
                changes.push(ErasureChange::Offsets { key, number, offsets: Arc::clone(offsets) });
            }
        }
        changes
    }

    /// The number of records in a rewrite.
    pub(super) fn count(&self) -> usize {
        let of_partitions = self.unfinished.values().map(|unfinished| 1 + unfinished.erasure.parts.len());
        self.topics.len() + of_partitions.sum::<usize>()
    }

    pub fn of_topic(&self, topic: &TopicInfo) -> impl Iterator<Item = (&ErasureKey, &Arc<Unfinished>)> {
        self.unfinished.range(topic.erasure_key(0)..=topic.erasure_key(i32::MAX))
    }

    /// Changes when an erasure of the topic begins, and when it ends. For caches of the topic's records.
    pub fn version_of(&self, topic: &TopicInfo) -> (Option<i64>, bool) {
        (self.topics.get(&topic.directory()).copied(), self.of_topic(topic).next().is_some())
    }

    /// Whether a record of a later image is of an erasure that this image does not have.
    pub fn lacks(&self, change: &ErasureChange) -> bool {
        match change {
            ErasureChange::Topic { directory, .. } => !self.topics.contains_key(directory),
            ErasureChange::Progress { key, .. } | ErasureChange::Offsets { key, .. } => {
                !self.unfinished.contains_key(key)
            }
        }
    }

    fn range_count(&self) -> usize {
        let parts = self.unfinished.values().flat_map(|unfinished| &unfinished.erasure.parts);
        parts.map(|part| part.ranges().len()).sum()
    }
}

impl TopicInfo {
    pub fn erasure_key(&self, partition: i32) -> ErasureKey {
        ErasureKey { directory: self.directory(), partition }
    }
}

impl MetadataImage {
    /// The topic of an erasure, unless it is deleted.
    pub fn erased_topic(&self, key: ErasureKey, progress: &Progress) -> Option<&Arc<TopicInfo>> {
        self.topics_by_id.get(&progress.topic_id).or_else(|| self.topic_in_directory(key.directory))
    }

    pub fn erasure_stage(&self, key: ErasureKey, progress: &Progress) -> Stage {
        let Some(topic) = self.erased_topic(key, progress) else { return Stage::Sweep };
        let is_erased = |replica| progress.erased_replicas.contains(replica);
        if !topic.replicas_of(key.partition).iter().all(is_erased) {
            Stage::Replicas
        } else if self.archive.is_some() && !progress.is_bucket_erased {
            Stage::Bucket
        } else {
            Stage::Sweep
        }
    }

    /// Fails if the bucket may still have erased records of the topic. Only a leader can remove them, and an undelete
    /// would bring them back.
    pub fn require_erased_in_bucket(&self, topic: &TopicInfo) -> Result<(), InvalidChange> {
        let mut stages =
            self.erasures.of_topic(topic).map(|(key, it)| self.erasure_stage(*key, &it.progress));
        if self.archive.is_some() && stages.any(|stage| stage < Stage::Sweep) {
            let name = &topic.name;
            return Err(InvalidChange::Limit(format!(
                "records of topic '{name}' are being erased: see 'alluvium topic erase {name} --wait'"
            )));
        }
        Ok(())
    }

    /// The batches of records that add `parts` to the erasures of a topic's partitions.
    pub fn plan_erasure(
        &self,
        topic: &TopicInfo,
        parts: Vec<(i32, ErasedOffsets)>,
    ) -> Result<Vec<Vec<MetadataRecord>>, InvalidChange> {
        topic.require_unprotected()?;
        let added: usize = parts.iter().map(|(_, offsets)| offsets.ranges().len()).sum();
        if self.erasures.range_count() + added > MAX_RANGES {
            return Err(InvalidChange::Limit(format!(
                "the unfinished erasures would have more than {MAX_RANGES} ranges of offsets: wait until they have ended"
            )));
        }

        let mut planned = self.erasures.clone();
        let mut batches = Vec::new();
        let mut records = Vec::new();
        let mut batch_ranges = 0;
        for (begun, (partition, offsets)) in (self.next_offset..).zip(parts) {
            batch_ranges += offsets.ranges().len() + PART_OVERHEAD_RANGES;
            if batch_ranges > MAX_PART_RANGES && !records.is_empty() {
                batches.push(std::mem::take(&mut records));
                batch_ranges = offsets.ranges().len() + PART_OVERHEAD_RANGES;
            }

            let key = topic.erasure_key(partition);
            let number = planned.unfinished.get(&key).map_or(0, |it| it.erasure.parts.len()) as u32;
            let progress = Progress {
                topic_id: topic.id,
                topic: topic.name.to_string(),
                begun,
                restarted: begun,
                ..Progress::default()
            };
            for change in [
                ErasureChange::Topic { directory: key.directory, begun },
                ErasureChange::Progress { key, progress: Some(progress) },
                ErasureChange::Offsets { key, number, offsets: Arc::new(offsets) },
            ] {
                planned.apply(change.clone());
                records.push(MetadataRecord::Erasure(change));
            }
        }
        batches.push(records);
        Ok(batches)
    }

    /// The record for a node's report. `None` if the report is out of date, or changes nothing.
    pub fn plan_report(&self, Report { key, node, version, step }: Report) -> Option<MetadataRecord> {
        let before = &self.erasures.unfinished.get(&key)?.progress;
        let stage = self.erasure_stage(key, before);
        let mut progress = before.clone();
        progress.problems.remove(&node);
        match step {
            Step::Problem(reason) if version == before.begun => {
                progress.problems.insert(node, reason);
            }
            Step::Replica(replica)
                if version == before.begun && !before.erased_replicas.contains(&replica) =>
            {
                // Until now, this replica could have uploaded the records, or have had them in its node's WAL.
                progress.erased_replicas.insert(replica);
                progress.restarted = self.next_offset;
                progress.is_bucket_erased = false;
                progress.swept_nodes.clear();
            }
            Step::Bucket if version == before.restarted && stage == Stage::Bucket => {
                progress.is_bucket_erased = true;
                progress.problems.clear();
            }
            Step::Sweep if version == before.restarted && stage == Stage::Sweep => {
                progress.swept_nodes.insert(node);
                if self.unswept_nodes(&progress).next().is_none() {
                    return Some(MetadataRecord::Erasure(ErasureChange::Progress { key, progress: None }));
                }
            }
            _ => return None,
        }
        (progress != *before)
            .then_some(MetadataRecord::Erasure(ErasureChange::Progress { key, progress: Some(progress) }))
    }

    pub fn unswept_nodes<'a>(&'a self, progress: &'a Progress) -> impl Iterator<Item = NodeId> + 'a {
        self.brokers.keys().copied().filter(|node| !progress.swept_nodes.contains(node))
    }
}
