//! Appends records to the metadata log, applies committed ones to the image, and keeps the log short.
use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use tokio::time::Instant;

use super::{Configs, MetadataImage, MetadataRecord, PRODUCER_ID_BLOCK, REWRITE_BATCH};
use crate::{Partition, ReplicationError, lock};

/// The right to change the metadata. Without it, two changes planned on the same image could use the same names and ids. It
/// holds for one leader epoch: after that another node may have made other changes.
pub(crate) type Turn<'a> = tokio::sync::MutexGuard<'a, i32>;

/// This node's replica of the metadata, and the image of the records that it applied. Only the leader changes it.
pub(crate) struct MetadataStore {
    metadata: Arc<Partition>,
    image: ArcSwap<MetadataImage>,
    /// Locked while the image is replaced by a newer one.
    advancing: Mutex<()>,
    /// Has the epoch in which this node led the group when the turn was taken, or -1.
    changing: tokio::sync::Mutex<i32>,
    taking_producer_ids: tokio::sync::Mutex<()>,
    /// How long changes took lately until they were committed, microseconds.
    commit_micros: AtomicU64,
}

impl MetadataStore {
    /// Reads the image from the group's log.
    pub(crate) fn new(metadata: Arc<Partition>, static_settings: Configs) -> Result<Self, ReplicationError> {
        let mut image = MetadataImage::default();
        image.static_settings = Arc::new(static_settings);
        image.catch_up(&metadata)?;
        Ok(Self {
            metadata,
            image: ArcSwap::from_pointee(image),
            advancing: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            taking_producer_ids: tokio::sync::Mutex::default(),
            commit_micros: AtomicU64::new(0),
        })
    }

    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.image.load_full()
    }

    /// Waits for the right to change the metadata.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        let mut turn = self.changing.lock().await;
        *turn = self.metadata.offsets().map_or(-1, |offsets| offsets.epoch);
        turn
    }

    /// Applies the records that were committed since the last call.
    pub(crate) fn advance(&self) -> Result<Arc<MetadataImage>, ReplicationError> {
        let _one_at_a_time = lock(&self.advancing);
        let before = self.image();
        let mut image = (*before).clone();
        image.catch_up(&self.metadata)?;
        if image.next_offset == before.next_offset {
            return Ok(before);
        }
        let image = Arc::new(image);
        self.image.store(Arc::clone(&image));
        Ok(image)
    }

    /// Whether a record is committed that the image lacks. This happens if a change was reported as failed but was
    /// committed.
    pub(super) fn is_behind(&self) -> bool {
        // if the group is stopped, the next change fails by itself and requests a restart
        self.metadata.offsets().is_ok_and(|offsets| offsets.high_watermark > self.image().next_offset)
    }

    async fn append(
        &self,
        epoch: i32,
        records: &[MetadataRecord],
    ) -> Result<Arc<MetadataImage>, ReplicationError> {
        let begun = Instant::now();
        self.metadata.append_in(epoch, MetadataRecord::batch(records, self.metadata.now_ms())).await?;
        let took = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        // the last ten or so count; if two threads do this at once, one of them is not counted
        let before = self.commit_micros.load(Ordering::Relaxed);
        let average = if before == 0 { took } else { before - before / 10 + took / 10 };
        self.commit_micros.store(average, Ordering::Relaxed);
        self.advance()
    }

    /// Commits records; returns the image that includes them.
    pub(crate) async fn commit(
        &self,
        turn: &Turn<'_>,
        records: &[MetadataRecord],
    ) -> Result<Arc<MetadataImage>, ReplicationError> {
        let image = self.append(**turn, records).await?;
        self.shorten(turn).await;
        Ok(image)
    }

    /// If the metadata log is long, writes the whole image to its end and cuts off everything before.
    async fn shorten(&self, turn: &Turn<'_>) {
        // the change itself is committed, even if this fails
        if let Err(error) = self.rewrite_if_long(**turn).await {
            tracing::warn!(%error, "the metadata log could not be rewritten: it is tried again with the next change");
        }
    }

    async fn rewrite_if_long(&self, epoch: i32) -> Result<(), ReplicationError> {
        let image = self.image();
        if !image.wants_rewrite(self.metadata.offsets()?.log_start) {
            return Ok(());
        }
        for records in image.to_records().chunks(REWRITE_BATCH) {
            self.metadata.append_in(epoch, MetadataRecord::batch(records, self.metadata.now_ms())).await?;
        }
        self.metadata.trim(image.next_offset).await?;
        self.advance()?;
        Ok(())
    }

    /// Takes a block of producer ids that were never given out before; returns the first. Needs no turn: only this function
    /// takes them, one call at a time, and only in the epoch in which it has looked which is next.
    pub(crate) async fn take_producer_ids(&self) -> Result<i64, ReplicationError> {
        let _one_at_a_time = self.taking_producer_ids.lock().await;
        let epoch = self.metadata.offsets()?.epoch;
        let first = self.advance()?.next_producer_id;
        self.append(epoch, &[MetadataRecord::ProducerIds { next: first + PRODUCER_ID_BLOCK }]).await?;
        // if the turn is taken, its owner will shorten the log
        if let Ok(mut turn) = self.changing.try_lock() {
            *turn = epoch;
            self.shorten(&turn).await;
        }
        Ok(first)
    }

    /// How long changes of the metadata that this node decided took lately until they were committed.
    pub(crate) fn commit_latency(&self) -> Duration {
        Duration::from_micros(self.commit_micros.load(Ordering::Relaxed))
    }
}
