//! Tells a missing or corrupt object from a request that has failed.

use super::{
    Prefix,
    manifest::Manifest,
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

    /// Fails unless all records can be downloaded.
    pub(crate) async fn require_intact(
        &self,
        prefix: Prefix,
        manifest: &Manifest,
    ) -> Result<(), ReplicationError> {
        for row in &manifest.rows {
            self.fault(prefix, row, Depth::AllBlocks).await?.map_or(Ok(()), Err)?;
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
            let _memory = self.store.blocks.reserve(size).await?;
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
