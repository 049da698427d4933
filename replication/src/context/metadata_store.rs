//! Appends records to the metadata log, applies committed ones to the image, and keeps the log short.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use log_store::{LeaderEpoch, Threshold, coverage};
use tokio::time::Instant;

#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    Partition, ReplicationError, lock,
    metadata::{
        Configs, MetadataImage, MetadataRecord, PRODUCER_ID_BLOCK, READ_CHUNK_BYTES, delta,
        features::{FeatureLevels, OLDEST_PEER},
        producer_ids::{Entropy, ProducerIdAllocator},
    },
};

/// The metadata log is compacted at this size, if it has also grown by [`REWRITE_GROWTH`] since its last compaction.
const REWRITE_BYTES: Threshold<u64> = Threshold::new("metadata rewrite bytes", 4096..=32 << 20);
const REWRITE_GROWTH: u64 = 4;
/// The moving average of the commit latency covers about this many commits.
const LATENCY_SAMPLES: u64 = 10;
/// The value of a [`ChangeGuard`] that was acquired while this node was not the controller.
pub(crate) const NOT_LEADER_EPOCH: LeaderEpoch = LeaderEpoch::NONE;

/// Guard of the metadata change lock. Without the lock, two changes planned on the same image could pick the same names
/// and IDs. The guard is valid only in the leader epoch in which it was acquired. After that epoch, another controller
/// may have changed the metadata.
pub(crate) type ChangeGuard<'a> = tokio::sync::MutexGuard<'a, LeaderEpoch>;

/// This node's metadata replica and the image built from its applied records. Only the active controller writes
/// records.
pub(crate) struct MetadataStore {
    metadata: Arc<Partition>,
    image: ArcSwap<MetadataImage>,
    /// This mutex is held while `image` is replaced by a newer one.
    advancing: Mutex<()>,
    /// The mutex that serializes metadata changes. Its value is this node's metadata leader epoch at the time of
    /// locking, or [`NOT_LEADER_EPOCH`] if this node was not the leader.
    changing: tokio::sync::Mutex<LeaderEpoch>,
    taking_producer_ids: tokio::sync::Mutex<ProducerIdAllocator>,
    /// Moving average of the commit latency, in microseconds.
    commit_micros: AtomicU64,
    /// Set from the start of a change until it has succeeded. A change that failed may still be committed later.
    is_uncertain: AtomicBool,
    /// The size of the log after this node last compacted it.
    compacted_bytes: AtomicU64,
}

impl MetadataStore {
    /// Builds the image from the metadata log.
    pub(crate) fn new(
        metadata: Arc<Partition>,
        static_settings: Configs,
        entropy: Entropy,
    ) -> Result<Self, ReplicationError> {
        let mut image = MetadataImage { static_settings: Arc::new(static_settings), ..Default::default() };
        catch_up(&mut image, &metadata)?;
        test_hook! { crate::tests::cluster::rare::images::check(&image, &metadata); }

        Ok(Self {
            metadata,
            image: ArcSwap::from_pointee(image),
            advancing: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            taking_producer_ids: tokio::sync::Mutex::new(ProducerIdAllocator::new(entropy)),
            commit_micros: AtomicU64::new(0),
            is_uncertain: AtomicBool::new(false),
            compacted_bytes: AtomicU64::new(0),
        })
    }

    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.image.load_full()
    }

    pub(crate) fn next_offset(&self) -> i64 {
        self.image.load().next_offset
    }

    /// Acquires the metadata change lock.
    pub(crate) async fn change_lock(&self) -> ChangeGuard<'_> {
        let mut change_lock = self.changing.lock().await;
        *change_lock = self.metadata.offsets().map_or(NOT_LEADER_EPOCH, |offsets| offsets.epoch);
        change_lock
    }

    /// Acquires the change lock. Without a quorum, a change in progress would hold it for ever, so such a change is
    /// failed by stopping the metadata replica. The change may still be committed after the next start.
    pub(crate) async fn lock_for_shutdown(&self) -> ChangeGuard<'_> {
        const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
        let mut locking = std::pin::pin!(self.change_lock());
        loop {
            if let Ok(change_lock) = tokio::time::timeout(CHANGE_TIMEOUT, &mut locking).await {
                return change_lock;
            }
            if !self.metadata.is_alone() {
                self.metadata.stop();
                self.metadata.stop_raft_task().await;
                return locking.await;
            }
        }
    }

    /// Applies the records that were committed since the last call.
    pub(crate) fn advance(&self) -> Result<Arc<MetadataImage>, ReplicationError> {
        let _one_at_a_time = lock(&self.advancing);
        let before = self.image();
        let image = self.caught_up(&before)?;
        if image.next_offset == before.next_offset {
            return Ok(before);
        }

        test_hook! { crate::tests::cluster::rare::images::check(&image, &self.metadata); }
        let image = Arc::new(image);
        self.image.store(Arc::clone(&image));
        Ok(image)
    }

    /// A copy of `before` with all applied records.
    fn caught_up(&self, before: &MetadataImage) -> Result<MetadataImage, ReplicationError> {
        let mut last_log_start = None;
        loop {
            let mut image = before.clone();
            match catch_up(&mut image, &self.metadata) {
                Ok(()) => return Ok(image),
                // Another thread may have applied a trim or a snapshot during the read. Retry as long as the start moves.
                Err(ReplicationError::OffsetOutOfRange { start, .. }) if Some(start) != last_log_start => {
                    last_log_start = Some(start);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether the image lacks a committed record. This happens when a change was reported as failed but did commit.
    pub(crate) fn is_behind(&self) -> bool {
        // Return `false` if the metadata Raft group has stopped. The next change then fails anyway, and that failure
        // restarts the Raft group.
        self.metadata.offsets().is_ok_and(|offsets| offsets.high_watermark > self.image().next_offset)
    }

    async fn append(
        &self,
        epoch: LeaderEpoch,
        records: &[MetadataRecord],
    ) -> Result<Arc<MetadataImage>, ReplicationError> {
        let begun = Instant::now();
        self.metadata.append_in(epoch, MetadataRecord::batch(records, self.metadata.now_ms())).await?;
        self.record_latency(begun.elapsed());
        self.advance()
    }

    /// Updates the exponential moving average. A race may lose a sample.
    fn record_latency(&self, latency: Duration) {
        let sample = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let before = self.commit_micros.load(Ordering::Relaxed);
        let average =
            if before == 0 { sample } else { before - before / LATENCY_SAMPLES + sample / LATENCY_SAMPLES };
        self.commit_micros.store(average, Ordering::Relaxed);
    }

    /// Commits records; returns the image that includes them. If the cluster lacks a feature level of the baseline, the
    /// same batch raises it, so that no node sees a record without the level that it needs.
    pub(crate) async fn commit(
        &self,
        change_lock: &ChangeGuard<'_>,
        records: &[MetadataRecord],
    ) -> Result<Arc<MetadataImage>, ReplicationError> {
        let was_uncertain = self.is_uncertain.swap(true, Ordering::Relaxed);
        let before = self.advance()?;

        let baseline = baseline_record(&before, records);
        let with_baseline = baseline.map(|record| [&[record], records].concat());
        let records = with_baseline.as_deref().unwrap_or(records);

        // A delta is valid only for the state that it was computed from, which a failed change may still alter.
        let shortened = if was_uncertain { None } else { Some(delta::shorten(&before, records)) };

        let epoch = **change_lock;
        let image = self.append(epoch, shortened.as_deref().unwrap_or(records)).await?;
        if with_baseline.is_none() {
            audit_raised_levels(&before.features, &image.features);
        } else if !before.cluster_id.is_empty() {
            tracing::info!(target: "audit", "feature levels raised to those of version {OLDEST_PEER}");
        }

        self.is_uncertain.store(false, Ordering::Relaxed);
        self.compact_if_long(change_lock).await;
        Ok(image)
    }

    /// Compacts the metadata log if it is long. Appends the whole metadata image as new records, then deletes all
    /// earlier records.
    async fn compact_if_long(&self, change_lock: &ChangeGuard<'_>) {
        // The metadata change that triggered this compaction is already committed, so log a compaction error instead of
        // returning it.
        if let Err(error) = self.rewrite_if_long(**change_lock).await {
            coverage::mark("a metadata rewrite is interrupted");
            tracing::warn!(%error, "failed to compact the metadata log; will retry after the next change");
        }
    }

    async fn rewrite_if_long(&self, epoch: LeaderEpoch) -> Result<(), ReplicationError> {
        let image = self.image();
        let log_bytes = self.log_bytes()?;
        let compacted_bytes = self.compacted_bytes.load(Ordering::Relaxed);
        let is_large = log_bytes >= REWRITE_BYTES.get().max(REWRITE_GROWTH * compacted_bytes);
        if !is_large && !image.wants_rewrite(self.metadata.offsets()?.log_start) {
            return Ok(());
        }

        // Start a new segment, so that the obsolete records can be deleted.
        self.metadata.log().roll();
        for records in MetadataRecord::chunks(&image.to_records()) {
            self.metadata.append_in(epoch, MetadataRecord::batch(records, self.metadata.now_ms())).await?;
        }

        self.metadata.trim(image.next_offset).await?;
        self.advance()?;
        self.compacted_bytes.store(self.log_bytes()?, Ordering::Relaxed);
        Ok(())
    }

    /// The size of the segments that have records after the log start offset.
    fn log_bytes(&self) -> Result<u64, ReplicationError> {
        let log_start = self.metadata.offsets()?.log_start;
        let log = self.metadata.log();
        let segments = log.segments();
        Ok(segments.iter().filter(|segment| segment.end_offset > log_start).map(|segment| segment.size).sum())
    }

    /// Allocates a new block of producer IDs and returns the block's first ID. This is safe without the metadata change
    /// lock. Only this method allocates IDs, and only one call runs at a time. Also, the append fails if the leader
    /// epoch has changed since the next free ID was read.
    pub(crate) async fn take_producer_ids(&self) -> Result<i64, ReplicationError> {
        let mut allocator = self.taking_producer_ids.lock().await;
        let epoch = self.metadata.offsets()?.epoch;
        let unallocated = self.advance()?.next_producer_id;

        let first = allocator.next_block(unallocated, self.metadata.now_ms());
        self.append(epoch, &[MetadataRecord::ProducerIds { next: first + PRODUCER_ID_BLOCK }]).await?;
        allocator.committed();

        // If the change lock is held, its holder will compact the log.
        if let Ok(mut change_lock) = self.changing.try_lock() {
            *change_lock = epoch;
            self.compact_if_long(&change_lock).await;
        }
        Ok(first)
    }

    /// Moving average of the metadata commit latency while this node was controller.
    pub(crate) fn commit_latency(&self) -> Duration {
        Duration::from_micros(self.commit_micros.load(Ordering::Relaxed))
    }
}

/// The record that raises the feature levels to the baseline. `None` if they are there, or if `records` set them.
fn baseline_record(image: &MetadataImage, records: &[MetadataRecord]) -> Option<MetadataRecord> {
    let levels = image.features.raised_to_baseline()?;
    if records.iter().any(|record| matches!(record, MetadataRecord::Features(_))) {
        return None;
    }
    Some(MetadataRecord::Features(FeatureLevels { epoch: image.next_offset, levels }))
}

fn audit_raised_levels(before: &FeatureLevels, after: &FeatureLevels) {
    for (feature, level) in &after.levels {
        let previous = before.level(feature);
        if *level > previous {
            tracing::info!(target: "audit", feature, from = previous, to = level, "feature level raised");
        }
    }
}

/// Updates the image to the replica's applied offset. On the leader, the image is then complete. If the log start
/// offset has passed the image's next offset, the image may have missed deletions. In that case it is rebuilt from
/// the log start, but stays as it is until the replica has applied the whole rewrite that begins there.
///
/// # Errors
/// The log cannot be read, or has records that this version does not know. The image cannot be used then.
fn catch_up(image: &mut MetadataImage, partition: &Arc<Partition>) -> Result<(), ReplicationError> {
    let Some(applied) = partition.applied_offsets()? else { return Ok(()) };

    if applied.start > image.next_offset {
        // A leader has applied all that was committed.
        let is_complete = partition.offsets().is_ok_and(|offsets| offsets.high_watermark <= applied.end)
            || partition.rewrite_end(applied.start).is_some_and(|end| end <= applied.end);
        test_hook! { let is_complete = is_complete || planted::has(Bug::PartialImage); }
        if !is_complete {
            coverage::mark_if("a running node has a part of a metadata rewrite", || {
                image.next_offset > 0 && applied.end > applied.start
            });
            return Ok(());
        }

        coverage::mark_if("a running node rebuilds its image after a metadata snapshot", || {
            image.next_offset > 0
        });
        image.restart_at(applied.start);
    }

    while image.next_offset < applied.end {
        let slices = partition.read_applied(image.next_offset, READ_CHUNK_BYTES.get(), applied.end)?;
        if slices.is_empty() {
            break;
        }
        image.apply_slices(slices)?;
    }
    Ok(())
}
