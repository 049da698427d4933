//! Tells a missing or corrupt object from a request that has failed.

use futures_util::future::join_all;

use super::{
    Prefix,
    object::{Index, Row},
    store::Archive,
    unseal,
};
use crate::{ReplicationError, tasks};

pub(crate) const BLOCKS_PER_REQUEST: usize = 8;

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
        if self == Self::AllBlocks { 1 } else { 8 }
    }
}

impl Archive {
    /// The fault of an object, if two readings in a row find one.
    pub(crate) async fn fault(
        &self,
        prefix: Prefix,
        row: &Row,
        depth: Depth,
    ) -> Result<Option<ReplicationError>, ReplicationError> {
        let key = prefix.object(row.name);
        if self.read_once(&key, row, depth).await?.is_none() {
            return Ok(None);
        }
        self.marker().await?;
        self.read_once(&key, row, depth).await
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
        for _ in 0..2 {
            match self.fault(prefix, row, depth).await {
                Err(error @ ReplicationError::Bucket(_)) => failure = Some(error),
                result => return result,
            }
            self.marker().await?;
        }
        Ok(failure)
    }

    /// How an object is checked before the local records go. S3 has compared each upload with its checksum, and keeps
    /// it intact, but a directory does neither.
    pub(crate) fn release_depth(&self) -> Depth {
        if self.store.options.url.starts_with("file:") { Depth::AllBlocks } else { Depth::LastBlock }
    }

    pub(crate) async fn require_intact(
        &self,
        prefix: Prefix,
        rows: &[Row],
        depth: Depth,
    ) -> Result<(), ReplicationError> {
        for rows in rows.chunks(depth.concurrency()) {
            for fault in join_all(Vec::from_iter(rows.iter().map(|row| self.fault(prefix, row, depth)))).await
            {
                fault?.map_or(Ok(()), Err)?;
            }
        }
        Ok(())
    }

    async fn read_once(
        &self,
        key: &str,
        row: &Row,
        depth: Depth,
    ) -> Result<Option<ReplicationError>, ReplicationError> {
        let Some(bytes) = self.get_range_if_exists(key, row.index_range()).await? else {
            return Ok(Some(ReplicationError::Bucket(format!("the object {key} does not exist"))));
        };
        let index = match unseal(key, &bytes).and_then(Index::decode) {
            Ok(index) => index,
            Err(corrupt) => return Ok(Some(corrupt.of(key))),
        };
        let from = if depth == Depth::AllBlocks { row.base } else { row.end - 1 };
        for blocks in index.blocks_in(&(from..row.end)).chunks(BLOCKS_PER_REQUEST).map(<[_]>::to_vec) {
            let size: usize = blocks.iter().map(|it| it.bytes).sum();
            let _memory = self.store.admit_check(size).await;
            let mut bytes = self.get_range(key, blocks[0].position..blocks[0].position + size as u64).await?;
            let checked =
                tasks::spawn_blocking(move || blocks.iter().find_map(|it| it.take(&mut bytes).err()));
            if let Some(corrupt) = checked.await.map_err(|_| ReplicationError::Stopping)? {
                return Ok(Some(corrupt.of(key)));
            }
        }
        Ok(None)
    }
}
