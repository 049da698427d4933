//! A mirrored partition that this node leads. The copier appends to it, and records its losses.

use std::sync::{Arc, Mutex, MutexGuard};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    admission::replicas::check_writable,
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    partitions::{Topic, TopicCounters, downloads::DOWNLOAD_TIMEOUT},
    rpc::{Call, routing::RouteTarget},
};
use consumer_groups::assigned::PartitionId;
use log_store::LeaderEpoch;
use replication::{Acks, Completion, CopiedBatch, Offsets, Partition};

use crate::{
    calls::{Loss, NoteLoss},
    local_log::LocalLog,
    progress::{self, Progress},
    report::Severity,
    stored::Divergence,
    view::{self, MirroredTopic},
};

/// It is valid for one leader epoch.
pub(crate) struct Replica {
    broker: Arc<Broker>,
    partition: Arc<Partition>,
    epoch: LeaderEpoch,
    progress: Arc<Mutex<Progress>>,
}

impl Replica {
    /// Opens the mirror's partitions to copy that this node leads, except those for which `is_open` holds.
    pub(crate) async fn open_led(
        broker: &Arc<Broker>,
        mirror: &str,
        is_open: &(dyn Fn(PartitionId) -> bool + Sync),
    ) -> Result<Vec<Self>, ServiceError> {
        let mut led = Vec::new();
        for topic in view::current(broker).mirror(mirror)?.copied() {
            let Some(local) = broker.partitions().topic_by_id(topic.id()) else { continue };
            for index in topic.indexes() {
                if !is_open(PartitionId::new(topic.id(), index))
                    && topic.divergence(index).is_none()
                    && let Ok(partition) = broker.partitions().replica(&local, index)
                    && let Ok(offsets) = partition.offsets()
                {
                    led.push((offsets.epoch, partition));
                }
            }
        }
        if led.is_empty() {
            return Ok(Vec::new());
        }

        // After reading the epochs. A leader that has missed the end of the mirroring could otherwise append after a
        // client.
        broker.node().confirmed_metadata().await?;
        let confirmed = Arc::clone(view::current(broker).mirror(mirror)?);
        led.retain(|(_, partition)| {
            confirmed.topics.get(partition.topic()).is_some_and(|topic| {
                topic.id() == partition.topic_id()
                    && topic.state.is_copying()
                    && topic.divergence(partition.index()).is_none()
            })
        });

        Ok(led.into_iter().map(|(epoch, partition)| Self::new(broker, partition, epoch)).collect())
    }

    /// The caller must have confirmed the metadata since `epoch` began, and found the topic still mirrored.
    fn new(broker: &Arc<Broker>, partition: Arc<Partition>, epoch: LeaderEpoch) -> Self {
        let progress = progress::of(broker, PartitionId::new(partition.topic_id(), partition.index()));
        Self { broker: Arc::clone(broker), partition, epoch, progress }
    }

    pub(crate) fn id(&self) -> PartitionId {
        PartitionId::new(self.partition.topic_id(), self.partition.index())
    }

    pub(crate) fn topic(&self) -> &Arc<str> {
        self.partition.topic()
    }

    pub(crate) fn log(&self) -> LocalLog {
        LocalLog(Arc::clone(&self.partition))
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, Progress> {
        lock(&self.progress)
    }

    /// Whether this node still leads in the epoch, and the topic is being copied.
    pub(crate) fn is_current(&self) -> bool {
        self.partition.offsets().is_ok_and(|offsets| offsets.epoch == self.epoch)
            && self.partition.mirroring().state().is_some_and(|state| state.is_copying())
    }

    /// `None` while appends are in flight.
    pub(crate) fn settled_offsets(&self) -> Option<Offsets> {
        self.partition.settled_offsets(self.epoch).ok()
    }

    pub(crate) fn max_batch_bytes(&self) -> usize {
        self.partition.max_batch_bytes()
    }

    /// The topic's `delete.retention.ms`, if it is compacted.
    pub(crate) fn tombstone_retention_ms(&self) -> Option<i64> {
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

    /// Appends batches at their own offsets, with the source's append times.
    pub(crate) fn append(
        &self,
        batches: Vec<CopiedBatch>,
        completion: Completion,
    ) -> Result<(), ServiceError> {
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

    /// Retention normally follows the source's log start offset only once the group offsets are copied. This lets it
    /// follow at once, if those have taken too long or full disks stop the appends. Call it only while the source
    /// responds: after its loss, a failover needs the records.
    pub(crate) fn limit_start_delay(&self) {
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
    pub(crate) async fn skip_to(&self, topic: &MirroredTopic, start: i64) -> Result<(), ServiceError> {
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
    pub(crate) fn protects_open_transaction(&self) -> bool {
        self.local_topic().is_ok_and(|topic| topic.config.is_protected)
            && !self.partition.open_transactions().is_empty()
    }

    /// Ends the copying of this partition for good.
    pub(crate) async fn diverge(&self, divergence: Divergence) -> Result<(), ServiceError> {
        self.progress().fail(Severity::Failed, divergence.reason());
        self.note(Loss::Diverged(divergence)).await?;
        tracing::error!(partition = ?self.partition, "the partition is no longer mirrored: {}", divergence.reason());
        Ok(())
    }

    async fn note(&self, loss: Loss) -> Result<(), ServiceError> {
        NoteLoss { partition: self.id(), loss }.send_with_retries(&self.broker, RouteTarget::Controller).await
    }
}
