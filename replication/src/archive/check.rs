//! Tells a missing or corrupt object from a request that has failed.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use log_store::RecordBatch;

use super::{
    Corrupt, Prefix,
    object::{Block, Index, Row, batches_in, headers, intact_batches},
    retry::backoff,
    store::Archive,
    unseal,
};
use crate::{ReplicationError, tasks};

pub(crate) const BLOCKS_PER_REQUEST: usize = 8;
/// For each part of an object. A check of many objects would never end if one bad response failed it.
const READINGS: u32 = 4;
/// After this many failed checks of an object, the failure counts as its fault.
const FAILED_CHECKS: u32 = 2;

/// The outer error is a failed request, and the inner one a fault of the object.
type Reading<T> = Result<Result<T, ReplicationError>, ReplicationError>;

/// What a check reads besides the index.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Depth {
    /// This finds a missing, swapped or short object.
    LastBlock,
    AllBlocks,
}

impl Depth {
    /// How many objects of a partition are checked at once.
    pub(crate) fn concurrency(self) -> usize {
        match self {
            Self::LastBlock => 8,
            Self::AllBlocks => 1,
        }
    }
}

impl Archive {
    /// The fault of a missing or corrupt object.
    pub(crate) async fn fault(
        &self,
        prefix: Prefix,
        row: &Row,
        depth: Depth,
    ) -> Result<Option<ReplicationError>, ReplicationError> {
        let key = prefix.object(row.name);
        let index = match self.confirmed(&|| Box::pin(self.read_index(&key, row))).await? {
            Ok(index) => index,
            Err(fault) => return Ok(Some(fault)),
        };

        let from = match depth {
            Depth::LastBlock => row.end - 1,
            Depth::AllBlocks => row.base,
        };
        for blocks in index.blocks_in(&(from..row.end)).chunks(BLOCKS_PER_REQUEST) {
            let reading = self.confirmed(&|| Box::pin(self.read_blocks(&key, blocks.to_vec()))).await?;
            if let Err(fault) = reading {
                return Ok(Some(fault));
            }
        }
        Ok(None)
    }

    /// Like `fault`, but requests for this object that keep failing while the archive responds are a fault too.
    /// That is no reason to give up records, but is one to upload them again.
    pub(crate) async fn fault_or_failure(
        &self,
        prefix: Prefix,
        row: &Row,
        depth: Depth,
    ) -> Result<Option<ReplicationError>, ReplicationError> {
        let mut failure = None;
        for _ in 0..FAILED_CHECKS {
            match self.fault(prefix, row, depth).await {
                Err(error @ ReplicationError::Bucket(_)) => failure = Some(error),
                result => return result,
            }
            // If the marker cannot be read either, the bucket is at fault, and not this object.
            self.marker_generation().await?;
        }
        Ok(failure)
    }

    /// `None` if the object is missing, or its index is corrupt.
    pub(crate) async fn intact_index(
        &self,
        prefix: Prefix,
        row: &Row,
    ) -> Result<Option<Index>, ReplicationError> {
        let key = prefix.object(row.name);
        Ok(self.confirmed(&|| Box::pin(self.read_index(&key, row))).await?.ok())
    }

    /// `None` if the block is corrupt.
    pub(crate) async fn intact_block(
        &self,
        prefix: Prefix,
        row: &Row,
        block: &Block,
    ) -> Result<Option<Bytes>, ReplicationError> {
        let key = prefix.object(row.name);
        Ok(self.confirmed(&|| Box::pin(self.read_block(&key, block))).await?.ok())
    }

    /// What is left of a corrupt block that begins at offset `start`.
    pub(crate) async fn intact_batches(
        &self,
        prefix: Prefix,
        row: &Row,
        block: &Block,
        start: i64,
    ) -> Result<Vec<RecordBatch>, ReplicationError> {
        let _memory = self.store.admit_check(block.bytes).await;
        let bytes = self.get_range(&prefix.object(row.name), block.byte_range()).await?;
        Ok(intact_batches(&bytes, &(start..block.end)))
    }

    pub(crate) async fn has_object(&self, prefix: Prefix, row: &Row) -> Result<bool, ReplicationError> {
        Ok(self.get_range_if_exists(&prefix.object(row.name), row.index_range()).await?.is_some())
    }

    /// Whether an intact block of the object has records in `range`. With a corrupt index, any block may.
    pub(crate) async fn has_records(
        &self,
        prefix: Prefix,
        row: &Row,
        range: Range<i64>,
    ) -> Result<bool, ReplicationError> {
        let Some(index) = self.intact_index(prefix, row).await? else {
            return self.has_object(prefix, row).await;
        };

        for block in index.blocks_in(&range) {
            let bytes = self.intact_block(prefix, row, block).await?.unwrap_or_default();
            if headers(&batches_in(&bytes, &range)).any(|header| header.record_count > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// How an object is checked before the local records go. S3 has compared each upload with its checksum, and keeps
    /// it intact. The other stores get no checksum.
    pub(crate) fn release_depth(&self) -> Depth {
        if self.store.options.url.starts_with("s3:") { Depth::LastBlock } else { Depth::AllBlocks }
    }

    pub(crate) async fn require_intact(
        &self,
        prefix: Prefix,
        rows: &[Row],
        depth: Depth,
    ) -> Result<(), ReplicationError> {
        for rows in rows.chunks(depth.concurrency()) {
            let checks: Vec<_> = rows.iter().map(|row| self.fault(prefix, row, depth)).collect();
            for result in join_all(checks).await {
                if let Some(fault) = result? {
                    return Err(fault);
                }
            }
        }
        Ok(())
    }

    /// A fault counts only if all readings find one, and the archive responds before the last.
    async fn confirmed<'a, T>(&self, read: &(dyn Fn() -> BoxFuture<'a, Reading<T>> + Sync)) -> Reading<T> {
        let mut failure = None;
        for attempt in 1..READINGS {
            match read().await {
                Ok(Ok(intact)) => return Ok(Ok(intact)),
                Ok(Err(_fault)) => {}
                Err(error @ ReplicationError::Bucket(_)) => {
                    failure = Some(error);
                    tokio::time::sleep(backoff(attempt)).await;
                }
                Err(error) => return Err(error),
            }
        }

        // In a bucket that lacks the marker, every object would look missing.
        self.marker_generation().await?;
        let last_reading = read().await?;
        match failure {
            // Not all readings have found the fault.
            Some(failure) if last_reading.is_err() => Err(failure),
            _ => Ok(last_reading),
        }
    }

    async fn read_index(&self, key: &str, row: &Row) -> Reading<Index> {
        let Some(bytes) = self.get_range_if_exists(key, row.index_range()).await? else {
            let fault = ReplicationError::Bucket(format!("the object {key} does not exist"));
            return Ok(Err(fault));
        };
        Ok(unseal(key, &bytes).and_then(Index::decode).map_err(|corrupt| corrupt.of(key)))
    }

    async fn read_block(&self, key: &str, block: &Block) -> Reading<Bytes> {
        let _memory = self.store.admit_check(block.bytes).await;
        let mut bytes = self.get_range(key, block.byte_range()).await?;
        Ok(block.take(&mut bytes).map_err(|corrupt| corrupt.of(key)))
    }

    async fn read_blocks(&self, key: &str, blocks: Vec<Block>) -> Reading<()> {
        let size: usize = blocks.iter().map(|block| block.bytes).sum();
        let _memory = self.store.admit_check(size).await;
        let start = blocks[0].position;
        let mut bytes = self.get_range(key, start..start + size as u64).await?;

        let checked = tasks::spawn_blocking(move || -> Result<(), Corrupt> {
            for block in &blocks {
                block.take(&mut bytes)?;
            }
            Ok(())
        });
        let checked = checked.await.map_err(|_| ReplicationError::Stopping)?;
        Ok(checked.map_err(|corrupt| corrupt.of(key)))
    }
}
