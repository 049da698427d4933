//! Sets the restored groups and queues back to the archive's checkpoint.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use log_store::RecordBatch;

use super::{RestoredPartition, source::Source};
use crate::{
    Partition, ReplicationError,
    archive::{
        checkpoint::{Checkpoint, Snapshot, snapshot_key},
        retry::retried,
    },
    cluster::elections::uploaded::CONCURRENT_FILLS,
    context::NodeContext,
    metadata::slice_bytes,
};

/// Gets one restored partition of the group topic, all restored partitions, and the time.
pub type LowerOffsets = fn(GroupLog<'_>, &[RestoredPartition], i64) -> Result<Lowered, String>;

/// A partition of the group topic.
#[derive(Clone, Copy)]
pub struct GroupLog<'a> {
    /// All that was uploaded. No transaction is open in it.
    pub batches: &'a [RecordBatch],
    /// The log as it was at the checkpoint; `None` if the archive has no checkpoint.
    pub at_checkpoint: Option<&'a [RecordBatch]>,
}

#[derive(Default)]
pub struct Lowered {
    /// The batches that set the offsets back to the checkpoint, and to the ends of the restored partitions.
    pub batches: Vec<RecordBatch>,
    /// The groups and queues that had no offset at the checkpoint, and now repeat records from before it.
    pub restarted: BTreeSet<Arc<str>>,
}

/// A checkpoint with the contents of its snapshots.
pub(super) struct Downloaded {
    pub(super) checkpoint: Arc<Checkpoint>,
    /// By partition of the group topic.
    logs: BTreeMap<i32, Vec<RecordBatch>>,
}

/// The result of reading an archive's checkpoint.
pub(super) enum Found {
    Intact(Downloaded),
    Absent,
    /// One of its snapshots is missing or corrupt.
    Lost(String),
}

impl Source {
    /// Downloads the checkpoint. A running cluster replaces it, so this may read the metadata again. The manifests must
    /// be read afterwards, or they could be older than the checkpoint.
    pub(super) async fn download_checkpoint(&mut self) -> Result<Found, ReplicationError> {
        loop {
            let Some(checkpoint) = self.checkpoint.clone() else { return Ok(Found::Absent) };
            let reads = stream::iter(checkpoint.snapshots.clone()).map(|snapshot| self.download(snapshot));
            let results: Vec<_> = reads.buffered(CONCURRENT_FILLS).try_collect().await?;

            let mut logs = BTreeMap::new();
            let mut lost = None;
            for (snapshot, batches) in checkpoint.snapshots.iter().zip(results) {
                match batches {
                    Some(batches) => drop(logs.insert(snapshot.position.partition, batches)),
                    None => lost = Some(snapshot_key(snapshot.name)),
                }
            }
            let Some(key) = lost else { return Ok(Found::Intact(Downloaded { checkpoint, logs })) };

            match retried(&|| Box::pin(Self::read(&self.archive))).await? {
                Some(newer) if newer.has_replaced(self) => *self = newer,
                _ => {
                    return Ok(Found::Lost(format!(
                        "the snapshot of group offsets {key} is missing or corrupt"
                    )));
                }
            }
        }
    }

    async fn download(&self, snapshot: Snapshot) -> Result<Option<Vec<RecordBatch>>, ReplicationError> {
        retried(&|| Box::pin(self.archive.snapshot(snapshot.name))).await
    }

    fn has_replaced(&self, earlier: &Self) -> bool {
        let snapshots =
            |source: &Self| source.checkpoint.as_ref().map(|checkpoint| checkpoint.snapshots.clone());
        self.document.writer.generation == earlier.document.writer.generation
            && snapshots(self) != snapshots(earlier)
    }
}

/// Fills in `RestoredPartition::checkpoint_end`.
pub(super) fn note_ends(checkpoint: &Checkpoint, partitions: &mut [RestoredPartition]) {
    let ends: HashMap<_, _> =
        checkpoint.ends.iter().map(|end| ((end.topic, end.partition), end.offset)).collect();
    for partition in partitions {
        partition.checkpoint_end = ends.get(&(partition.topic_id, partition.partition)).copied().unwrap_or(0);
    }
}

/// Appends what `lower_offsets` returns to each partition of the group topic. Returns `Lowered::restarted` of them all.
pub(super) async fn lower_group_offsets(
    context: &NodeContext,
    downloaded: Option<&Downloaded>,
    partitions: &[RestoredPartition],
    lower_offsets: LowerOffsets,
) -> Result<BTreeSet<Arc<str>>, ReplicationError> {
    let group_topic = context.archive()?.store.options.group_topic;
    let mut restarted = BTreeSet::new();
    for replica in context.replicas.partitions().iter() {
        if **replica.topic() != *group_topic {
            continue;
        }

        let at_checkpoint =
            downloaded.map(|downloaded| downloaded.logs.get(&replica.index()).map_or(&[][..], Vec::as_slice));
        let log = GroupLog { batches: &all_batches(replica)?, at_checkpoint };
        let lowered = lower_offsets(log, partitions, replica.now_ms()).map_err(ReplicationError::Storage)?;
        for batch in lowered.batches {
            replica.append_committed(batch).await?;
        }
        restarted.extend(lowered.restarted);
    }
    Ok(restarted)
}

fn all_batches(partition: &Partition) -> Result<Vec<RecordBatch>, ReplicationError> {
    let offsets = partition.offsets()?;
    let slices = partition.read_applied(offsets.log_start, usize::MAX, offsets.high_watermark)?;
    let mut bytes = slices.into_iter().map(slice_bytes).collect::<Result<Vec<_>, _>>()?.concat().into();

    let batches = std::iter::from_fn(|| RecordBatch::take_first(&mut bytes).transpose());
    batches.collect::<Result<_, _>>().map_err(|error| ReplicationError::Storage(error.to_string()))
}
