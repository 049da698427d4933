//! The calls with which a search reads a partition at its leader, and stores its result at the controller.

use std::{ops::Range, sync::Arc};

use alluvium_formats::records::joined;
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
use log_store::{RecordBatch, erasure::ErasedOffsets};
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
        };
        if offset >= end {
            return Ok(chunk);
        }

        let unserved = if offset < before.log_start {
            chunk.erases_absent = true;
            Some(offset..before.log_start.min(end))
        } else {
            let (batches, was_compacted) = read_served(partition, offset).await?;
            let Extent { bytes, next_offset, is_loss } = Extent::of(&batches, offset)?;
            chunk.offsets.end = next_offset.min(end);
            chunk.batches = batches.slice(..bytes);
            chunk.erases_absent = was_compacted && !is_loss;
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

/// Also returns whether compaction may have removed records from the batches.
async fn read_served(partition: &Arc<Partition>, offset: i64) -> Result<(Bytes, bool), ServiceError> {
    run_downloading(partition, DOWNLOAD_TIMEOUT, move |partition| {
        let at_least_one = true;
        let read = partition.read(
            offset,
            CHUNK_BYTES,
            at_least_one,
            Isolation::ReadUncommitted,
            Waiting::ForDisk,
        )?;
        let batches = joined(&require_ready(read)?.slices).map_err(corrupt)?;
        Ok((batches, partition.was_compacted()))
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
