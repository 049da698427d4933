//! A mirrored partition that this node leads, for the copier.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use alluvium_formats::records;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    admission::replicas::check_writable,
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    partitions::{
        Topic, TopicCounters,
        downloads::{DOWNLOAD_TIMEOUT, require_ready},
        local_log::{corrupt, run_downloading},
    },
    rpc::{Call, routing::RouteTarget},
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use log_store::{LeaderEpoch, RecordBatch, log::Waiting, producer_state::AbortedTransaction};
use replication::{Acks, Completion, CopiedBatch, Isolation, Offsets, Partition};

use super::{Divergence, MirroredTopic, Progress};
use crate::{
    calls::{Loss, NoteLoss},
    progress,
};

/// Reads a local log with its markers and aborted records.
#[derive(Clone)]
pub struct LocalLog(pub(crate) Arc<Partition>);

impl LocalLog {
    /// At least one whole batch from `offset` on, unless that is the high watermark.
    pub async fn read(&self, offset: i64, max_bytes: usize) -> Result<Bytes, ServiceError> {
        run_downloading(&self.0, DOWNLOAD_TIMEOUT, move |partition| read(partition, offset, max_bytes)).await
    }

    /// Like [`LocalLog::read`], up to the last stable offset, and with the aborted transactions among the batches.
    pub async fn read_stable(
        &self,
        offset: i64,
        max_bytes: usize,
    ) -> Result<(Bytes, Vec<AbortedTransaction>), ServiceError> {
        let read = move |partition: &Arc<Partition>| {
            let read = partition.read(offset, max_bytes, true, Isolation::ReadCommitted, Waiting::ForDisk)?;
            let read = require_ready(read)?;
            Ok((records::joined(&read.slices).map_err(corrupt)?, read.aborted.unwrap_or_default()))
        };
        run_downloading(&self.0, DOWNLOAD_TIMEOUT, read).await
    }

    pub fn offsets(&self) -> Result<Offsets, ServiceError> {
        Ok(self.0.offsets()?)
    }

    /// The last batch below `end` that has a record. If it has been released, waits up to `wait` for the bucket.
    pub async fn last_records(
        &self,
        mut end: i64,
        wait: Duration,
    ) -> Result<Option<RecordBatch>, ServiceError> {
        let search = move |partition: &Arc<Partition>| {
            while end > partition.offsets()?.log_start {
                let batch = RecordBatch::take_first(&mut read(partition, end - 1, 1)?).map_err(corrupt)?;
                match batch.ok_or(ErrorCode::NotLeaderOrFollower)? {
                    batch if batch.record_count() > 0 => return Ok(Some(batch)),
                    empty => end = empty.base_offset(),
                }
            }
            Ok(None)
        };
        run_downloading(&self.0, wait, search).await
    }
}

fn read(partition: &Arc<Partition>, offset: i64, max_bytes: usize) -> Result<Bytes, ServiceError> {
    let read = partition.read(offset, max_bytes, true, Isolation::ReadUncommitted, Waiting::ForDisk)?;
    records::joined(&require_ready(read)?.slices).map_err(corrupt)
}

/// Valid for one leader epoch.
pub struct Replica {
    broker: Arc<Broker>,
    partition: Arc<Partition>,
    epoch: LeaderEpoch,
    progress: Arc<Mutex<Progress>>,
}

impl Replica {
    /// The caller must have confirmed the metadata since `epoch` began, and found the topic still mirrored.
    pub(super) fn new(broker: &Arc<Broker>, partition: Arc<Partition>, epoch: LeaderEpoch) -> Self {
        let progress = progress::of(broker, PartitionId::new(partition.topic_id(), partition.index()));
        Self { broker: Arc::clone(broker), partition, epoch, progress }
    }

    pub fn id(&self) -> PartitionId {
        PartitionId::new(self.partition.topic_id(), self.partition.index())
    }

    pub fn topic(&self) -> &Arc<str> {
        self.partition.topic()
    }

    pub fn log(&self) -> LocalLog {
        LocalLog(Arc::clone(&self.partition))
    }

    pub fn progress(&self) -> MutexGuard<'_, Progress> {
        lock(&self.progress)
    }

    /// Whether this node still leads in the epoch, and the topic is being copied.
    pub fn is_current(&self) -> bool {
        self.partition.offsets().is_ok_and(|it| it.epoch == self.epoch)
            && self.partition.mirroring().state().is_some_and(|it| it.is_copying())
    }

    /// `None` while appends are in flight.
    pub fn settled_offsets(&self) -> Option<Offsets> {
        self.partition.settled_offsets(self.epoch).ok()
    }

    pub fn max_batch_bytes(&self) -> usize {
        self.partition.max_batch_bytes()
    }

    /// The topic's `delete.retention.ms`, if it is compacted.
    pub fn tombstone_retention_ms(&self) -> Option<i64> {
        let topic = self.local_topic().ok()?;
        topic.config.cleanup_policy.compact.then_some(topic.config.delete_retention_ms)
    }

    fn local_topic(&self) -> Result<Arc<Topic>, ServiceError> {
        Ok(self
            .broker
            .partitions()
            .topic_by_id(self.partition.topic_id())
            .ok_or(ErrorCode::UnknownTopicId)?)
    }

    /// See [`replication::MirrorWriter::append_dated`].
    pub fn append(&self, batches: Vec<CopiedBatch>, completion: Completion) -> Result<(), ServiceError> {
        let topic = self.local_topic()?;
        check_writable(&self.broker, &topic, &self.partition, Acks::All)?;
        TopicCounters::add(
            &topic.counters.messages_in,
            batches.iter().map(|copied| copied.batch.record_count() as u64).sum(),
        );
        TopicCounters::add(
            &topic.counters.bytes_in,
            batches.iter().map(|copied| copied.batch.size() as u64).sum(),
        );
        self.partition.mirror_writer(self.epoch).append_dated(batches, completion);
        Ok(())
    }

    /// Lets retention follow the source's log start without waiting for the group offsets, if those have taken too long
    /// or full disks stop the appends. Call this only while the source responds: after its loss, a failover needs the
    /// records.
    pub fn limit_start_delay(&self) {
        let is_full = self.partition.is_disk_full() || self.broker.node().followers_are_full(&self.partition);
        let mut progress = self.progress();
        let overdue =
            progress.overdue_start(self.partition.mirroring().source_start(), tokio::time::Instant::now());
        let is_urgent = is_full && progress.source_start > self.partition.mirroring().source_start();
        if let Some(start) = if is_urgent { Some(progress.source_start) } else { overdue } {
            self.partition.mirroring().note_source_start(start);
        }
    }

    /// Continues at the source's log start offset, which is above the log end. The offsets in between count as missed,
    /// unless the copy is just beginning.
    pub async fn skip_to(&self, topic: &MirroredTopic, start: i64) -> Result<(), ServiceError> {
        let from = self.partition.settled_offsets(self.epoch)?.log_end;
        let has_begun = topic.caught_up_ms().is_some() || self.progress().caught_up_ms.is_some();
        if from < start && (has_begun || self.log().last_records(from, DOWNLOAD_TIMEOUT).await?.is_some()) {
            // Stored first, so that a crash cannot hide the loss.
            self.note(Loss::Missed { from, until: start }).await?;
            tracing::warn!(partition = ?self.partition, from, until = start, "the source deleted offsets before the mirror copied them");
        }
        // The skip is an append, for which retention may have to make room first.
        self.progress().source_start = start;
        self.limit_start_delay();
        Ok(self.partition.mirror_writer(self.epoch).skip_to(start).await?)
    }

    /// Whether [`Replica::skip_to`] fails until an operator acts, because it would have to delete protected records.
    pub fn protects_open_transaction(&self) -> bool {
        self.local_topic().is_ok_and(|it| it.config.is_protected)
            && !self.partition.open_transactions().is_empty()
    }

    /// Ends the copying of this partition for good.
    pub async fn diverge(&self, divergence: Divergence) -> Result<(), ServiceError> {
        self.progress().fail(super::Severity::Failed, divergence.reason());
        self.note(Loss::Diverged(divergence)).await?;
        tracing::error!(partition = ?self.partition, "the partition is no longer mirrored: {}", divergence.reason());
        Ok(())
    }

    async fn note(&self, loss: Loss) -> Result<(), ServiceError> {
        NoteLoss { partition: self.id(), loss }.send_with_retries(&self.broker, RouteTarget::Controller).await
    }
}
