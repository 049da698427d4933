//! The calls with which a search reads a partition at its leader, and stores its result at the controller.

use std::{ops::Range, sync::Arc, time::Duration};

use alluvium_formats::records::{self, joined};
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::{
        downloads::{DOWNLOAD_TIMEOUT, require_ready},
        local_log::{corrupt, run_downloading},
    },
    rpc::{Call, CallId},
};
use bytes::Bytes;
use log_store::{RecordBatch, erasure::ErasedOffsets, producer_state::AbortedTransaction};
use replication::{Isolation, Partition, Waiting, tier::Unserved};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

const CHUNK_BYTES: usize = 2 << 20;

/// Reads all that any copy of a partition may have at `offset`, whether or not consumers get it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReadChunk {
    pub(super) topic: Uuid,
    pub(super) partition: i32,
    pub(super) offset: i64,
    /// `None` for the first chunk, which finds the high watermark.
    pub(super) end: Option<i64>,
    /// Whether to fill in `Chunk::uncommitted`.
    pub(super) wants_uncommitted: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Chunk {
    pub(super) leader_epoch: i32,
    /// Where the search ends.
    pub(super) end: i64,
    /// The batches may reach beyond these.
    pub(super) offsets: Range<i64>,
    pub(super) batches: Bytes,
    /// Whether another copy may have records at the offsets that have none here, because they were trimmed or compacted
    /// away. No search can see those, so they are erased too.
    pub(super) erases_absent: bool,
    pub(super) uncommitted: Uncommitted,
}

/// The offsets of a chunk's batches whose transactions have not committed.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Uncommitted {
    pub(super) offsets: Vec<Range<i64>>,
    /// Whether they may still commit.
    pub(super) are_open: bool,
}

impl Uncommitted {
    /// Without `aborted`, the batches are beyond the last stable offset.
    fn of(batches: &Bytes, aborted: Option<Vec<AbortedTransaction>>) -> Result<Self, ServiceError> {
        let mut uncommitted = Self { offsets: Vec::new(), are_open: aborted.is_none() };
        for (batch, is_visible) in
            records::batches(batches.clone(), aborted.unwrap_or_default()).map_err(corrupt)?
        {
            if batch.header().is_transactional() && (uncommitted.are_open || !is_visible) {
                uncommitted.offsets.push(batch.base_offset()..batch.next_offset());
            }
        }
        Ok(uncommitted)
    }

    pub(super) fn contains(&self, offset: i64) -> bool {
        let first = self.offsets.partition_point(|offsets| offsets.end <= offset);
        self.offsets.get(first).is_some_and(|offsets| offsets.start <= offset)
    }
}

impl Call for ReadChunk {
    type Response = Chunk;

    const HAS_LARGE_RESPONSE: bool = true;
    const ID: CallId = CallId::Plain(220);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Chunk, ServiceError> {
        let topic = broker.partitions().topic_by_id(self.topic).ok_or(ErrorCode::UnknownTopicId)?;
        let partition = broker.partitions().replica(&topic, self.partition)?;
        if self.end.is_none() {
            partition.confirm_leadership().await?;
            if partition.has_released() && !broker.node().metadata().owns_archive() {
                let reason =
                    "its older records are in the bucket of another cluster, which this one only reads";
                return Err(ServiceError::new(ErrorCode::PolicyViolation, reason));
            }
        }

        loop {
            match self.read(broker, &partition).await {
                // Retention has overtaken the read.
                Err(error)
                    if error.error == ErrorCode::OffsetOutOfRange
                        && self.offset < partition.offsets()?.log_start => {}
                result => return result,
            }
        }
    }
}

impl ReadChunk {
    async fn read(&self, broker: &Broker, partition: &Arc<Partition>) -> Result<Chunk, ServiceError> {
        let offset = self.offset;
        let before = partition.offsets()?;
        let end = self.end.unwrap_or(i64::MAX).min(before.high_watermark);
        let mut chunk = Chunk {
            leader_epoch: before.epoch.get(),
            end,
            offsets: offset..offset,
            batches: Bytes::new(),
            erases_absent: false,
            uncommitted: Uncommitted::default(),
        };
        if offset >= end {
            // The erasure has the values that compaction has removed. A restore must find those that replaced them.
            let tier = broker.node().tier();
            let topic = broker.partitions().topic_by_id(self.topic).ok_or(ErrorCode::UnknownTopicId)?;
            if partition.was_compacted() && tier.is_in_use() && topic.config.remote.uploads() {
                tier.flush(partition, i64::MAX).await?;
            }
            return Ok(chunk);
        }

        let unserved = if offset < before.log_start {
            chunk.erases_absent = true;
            Some(offset..before.log_start.min(end))
        } else {
            let is_stable = self.wants_uncommitted && offset < before.last_stable;
            let isolation = if is_stable { Isolation::ReadCommitted } else { Isolation::ReadUncommitted };
            let Served { batches, aborted, was_compacted } =
                read_served(partition, offset, isolation).await?;
            let Extent { bytes, next_offset, is_loss } = Extent::of(&batches, offset)?;
            chunk.offsets.end = next_offset.min(end);
            chunk.batches = batches.slice(..bytes);
            chunk.erases_absent = was_compacted && !is_loss;
            if self.wants_uncommitted {
                chunk.uncommitted = Uncommitted::of(&chunk.batches, aborted)?;
            }
            is_loss.then(|| chunk.offsets.clone())
        };
        if let Some(offsets) = unserved {
            let Unserved { offsets, batches } =
                broker.node().tier().read_unserved(partition, offsets).await?;
            chunk.offsets = offsets;
            chunk.batches = batches.unwrap_or_default();
        }

        if partition.offsets()?.epoch != before.epoch {
            return Err(ErrorCode::NotLeaderOrFollower.into());
        }
        Ok(chunk)
    }
}

struct Served {
    batches: Bytes,
    aborted: Option<Vec<AbortedTransaction>>,
    /// Whether compaction may have removed records from the batches.
    was_compacted: bool,
}

async fn read_served(
    partition: &Arc<Partition>,
    offset: i64,
    isolation: Isolation,
) -> Result<Served, ServiceError> {
    run_downloading(partition, DOWNLOAD_TIMEOUT, move |partition| {
        let at_least_one = true;
        let read = partition.read(offset, CHUNK_BYTES, at_least_one, isolation, Waiting::ForDisk)?;
        let read = require_ready(read)?;
        let batches = joined(&read.slices).map_err(corrupt)?;
        Ok(Served { batches, aborted: read.aborted, was_compacted: partition.was_compacted() })
    })
    .await
}

/// The first batch of a read if it stands for lost records, and otherwise the batches before such a one.
struct Extent {
    bytes: usize,
    next_offset: i64,
    is_loss: bool,
}

impl Extent {
    fn of(batches: &Bytes, offset: i64) -> Result<Self, ServiceError> {
        let mut extent = Self { bytes: 0, next_offset: offset, is_loss: false };
        let mut rest = batches.clone();
        while !extent.is_loss
            && let Some(batch) = RecordBatch::take_first(&mut rest).map_err(corrupt)?
        {
            let is_loss = batch.header().is_loss();
            if is_loss && extent.bytes > 0 {
                break;
            }
            extent = Self { bytes: extent.bytes + batch.size(), next_offset: batch.next_offset(), is_loss };
        }

        if extent.next_offset <= offset {
            return Err(corrupt(format!("nothing can be read at offset {offset}")));
        }
        Ok(extent)
    }
}

/// Begins the erasure of offsets. A repeated call does no harm.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StoreOffsets {
    pub(super) topic: Uuid,
    /// Each is a partition, and its `ErasedOffsets::encode`.
    pub(super) parts: Vec<(i32, Bytes)>,
}

impl Call for StoreOffsets {
    type Response = ();

    const ID: CallId = CallId::Plain(221);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let mut parts = Vec::new();
        for (partition, offsets) in self.parts {
            let offsets =
                ErasedOffsets::decode(&offsets).ok_or_else(|| ServiceError::invalid("invalid offsets"))?;
            parts.push((partition, offsets));
        }
        Ok(broker.node().erase(self.topic, parts).await?)
    }
}

/// Returns once a node hides the records of all erasures that have been stored.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct HideErased;

impl Call for HideErased {
    type Response = ();

    const ID: CallId = CallId::Plain(225);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(5));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        broker.node().confirmed_metadata().await?;
        Ok(())
    }
}
