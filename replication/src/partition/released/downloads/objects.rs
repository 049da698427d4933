//! Gets the indexes and blocks of objects from the node's caches, and downloads those that are missing.

use std::{ops::Range, slice, sync::Arc};

use bytes::Bytes;
use log_store::{Threshold, coverage};
use tokio::time::{Instant, sleep};

use super::RETRY_DELAY;
use crate::{
    Partition,
    Readiness::{self, Pending, Ready},
    ReplicationError,
    archive::{
        cache::{Cache, Charge, Key, Lookup},
        manifest::Manifest,
        object::{Block, Index, Row},
        store::Archive,
    },
    lock, tasks,
};

/// The size of one request for blocks, for a fast reader.
const DOWNLOAD_BYTES: Threshold<usize> = Threshold::new("download", 1..=8 << 20);
/// How many requests run ahead of a reader.
const REQUESTS_AHEAD: usize = 2;
/// How many small objects are downloaded ahead of a reader.
const OBJECTS_AHEAD: usize = 16;

/// A partition's objects, as a reader sees them through the node's caches.
pub(crate) struct Objects<'a> {
    partition: &'a Arc<Partition>,
    archive: Archive,
}

impl<'a> Objects<'a> {
    pub(crate) fn of(partition: &'a Arc<Partition>) -> Result<Self, ReplicationError> {
        Ok(Self { partition, archive: partition.archive()? })
    }

    /// The index of an object. Starts its download if it is not cached.
    pub(crate) fn index(&self, row: &Row) -> Result<Readiness<Index>, ReplicationError> {
        match self.archive.store.indexes.get(row.index_key()) {
            Lookup::Ready(bytes) => {
                let index = Index::decode(bytes)
                    .map_err(|corrupt| corrupt.of(&self.partition.prefix().object(row.name)))?;
                Ok(Ready(index))
            }
            Lookup::Pending => Ok(Pending),
            Lookup::Failed(error) => Err(error),
            Lookup::MustDownload => {
                self.download(row).spawn_index(None);
                Ok(Pending)
            }
        }
    }

    /// The first of `blocks`. If it must be downloaded, some of the others are too.
    pub(crate) fn block(&self, row: &Row, blocks: &[Block]) -> Result<Readiness<Bytes>, ReplicationError> {
        match self.archive.store.blocks.get(block_key(row, &blocks[0])) {
            Lookup::Ready(bytes) => Ok(Ready(bytes)),
            Lookup::Pending => Ok(Pending),
            Lookup::Failed(error) => Err(error),
            Lookup::MustDownload => {
                self.download(row).spawn_for_reader(blocks);
                Ok(Pending)
            }
        }
    }

    /// A block, if it is cached. Starts no download.
    pub(crate) fn cached_block(&self, row: &Row, block: &Block) -> Option<Bytes> {
        self.archive.store.blocks.peek(block_key(row, block))
    }

    /// Those of `blocks` that one request should get for their reader. The first begins at the offset `start`.
    pub(crate) fn at_readers_pace<'b>(&self, start: i64, blocks: &'b [Block]) -> &'b [Block] {
        let window = lock(&self.partition.remote.paces).window(start);
        share_of_window(blocks, window)
    }

    /// Notes that a reader has reached the end of the block that begins at the offset `start`, so that the block is among
    /// the first to be evicted. Returns how many bytes may be downloaded ahead of that reader.
    pub(crate) fn finish_block(&self, row: &Row, start: i64, block: &Block) -> usize {
        self.archive.store.blocks.finish(block_key(row, block));
        lock(&self.partition.remote.paces).finish_block(start..block.end, block.bytes)
    }

    /// Like `finish_block`, for the index of an object.
    pub(crate) fn finish_object(&self, row: &Row) {
        self.archive.store.indexes.finish(row.index_key());
    }

    /// Starts the downloads that a reader at the start of `range` needs for its next `window` bytes, as far as the cache
    /// has room.
    pub(crate) fn read_ahead(&self, manifest: &Manifest, range: Range<i64>, window: usize) {
        let indexes = &self.archive.store.indexes;
        let limit = window.min(REQUESTS_AHEAD * DOWNLOAD_BYTES.get());
        let mut bytes_ahead = 0;
        for row in manifest.rows_in(range.clone()).iter().take(OBJECTS_AHEAD) {
            if bytes_ahead >= limit {
                return;
            }

            // The blocks are not known without the index. A later call downloads them.
            let Some(Ok(index)) = indexes.peek(row.index_key()).map(Index::decode) else {
                if let Some(mut charges) =
                    indexes.reserve_ahead(&[(row.index_key(), row.index_bytes as usize)])
                {
                    self.download(row).spawn_index(charges.pop());
                }
                bytes_ahead += row.bytes as usize;
                continue;
            };

            let blocks = index.blocks_in(&(range.start.max(row.base)..range.end.min(row.end)));
            for (number, block) in blocks.iter().enumerate() {
                if bytes_ahead >= limit || bytes_ahead + block.bytes > window {
                    return;
                }
                if !self.archive.store.blocks.contains(block_key(row, block)) {
                    let wanted = share_of_window(&blocks[number..], window);
                    let has_started = self.download(row).spawn_ahead(wanted);
                    if !has_started {
                        return;
                    }
                }
                bytes_ahead += block.bytes;
            }
        }
    }

    fn download(&self, row: &Row) -> Download {
        Download { partition: Arc::clone(self.partition), archive: self.archive.clone(), row: *row }
    }
}

fn block_key(row: &Row, block: &Block) -> Key {
    (row.name.random, block.position)
}

/// The first of `blocks`, and those after it that fit into one request's share of a reader's window.
fn share_of_window(blocks: &[Block], window: usize) -> &[Block] {
    let end = blocks[0].position + (window / REQUESTS_AHEAD) as u64;
    let fitting = blocks.partition_point(|block| block.position + block.bytes as u64 <= end);
    &blocks[..fitting.max(1)]
}

/// One request for a part of an object. It runs as a task on the partition's runtime.
struct Download {
    partition: Arc<Partition>,
    archive: Archive,
    row: Row,
}

/// The result of a download for one cache entry.
struct Downloaded {
    key: Key,
    result: Result<(Bytes, Charge), ReplicationError>,
}

impl Download {
    /// Downloads the object's index. Without a `charge`, waits for memory first.
    fn spawn_index(self, charge: Option<Charge>) {
        let partition = Arc::clone(&self.partition);
        partition.runtime().spawn(tasks::boxed(async move {
            let downloaded = Downloaded { key: self.row.index_key(), result: self.get_index(charge).await };
            self.complete(&self.archive.store.indexes, vec![downloaded]).await;
        }));
    }

    async fn get_index(&self, charge: Option<Charge>) -> Result<(Bytes, Charge), ReplicationError> {
        let charge = match charge {
            Some(charge) => charge,
            None => self.archive.store.indexes.reserve(self.row.index_bytes as usize).await?,
        };
        let bytes = self.archive.index_bytes(self.partition.prefix(), &self.row).await?;
        Ok((Bytes::copy_from_slice(&bytes), charge))
    }

    /// Waits for memory for the first of `blocks`, and downloads it with as many of the others as the cache has room for.
    fn spawn_for_reader(self, blocks: &[Block]) {
        let mut blocks = self.one_request(blocks);
        let partition = Arc::clone(&self.partition);
        partition.runtime().spawn(tasks::boxed(async move {
            let cache = &self.archive.store.blocks;
            let mut charges = match cache.reserve(blocks[0].bytes).await {
                Ok(charge) => vec![charge],
                Err(error) => {
                    let failed = Downloaded { key: block_key(&self.row, &blocks[0]), result: Err(error) };
                    return self.complete(cache, vec![failed]).await;
                }
            };
            for block in &blocks[1..] {
                let Some(charge) = self.reserve_ahead(slice::from_ref(block)) else { break };
                charges.extend(charge);
            }

            blocks.truncate(charges.len());
            self.get_blocks(blocks, charges).await;
        }));
    }

    /// Downloads as many of `blocks` as one request gets. Returns `false` if the cache does not take them all.
    fn spawn_ahead(self, blocks: &[Block]) -> bool {
        let blocks = self.one_request(blocks);
        let Some(charges) = self.reserve_ahead(&blocks) else { return false };

        coverage::mark("blocks are downloaded ahead of a reader");
        let partition = Arc::clone(&self.partition);
        partition.runtime().spawn(tasks::boxed(async move { self.get_blocks(blocks, charges).await }));
        true
    }

    /// The first of `blocks`, and those after it that begin within `DOWNLOAD_BYTES`, up to one that the cache has.
    fn one_request(&self, blocks: &[Block]) -> Vec<Block> {
        let cache = &self.archive.store.blocks;
        let end = blocks[0].position + DOWNLOAD_BYTES.get() as u64;
        let following = blocks[1..]
            .iter()
            .take_while(|block| block.position < end && !cache.contains(block_key(&self.row, block)))
            .count();
        blocks[..1 + following].to_vec()
    }

    fn reserve_ahead(&self, blocks: &[Block]) -> Option<Vec<Charge>> {
        let wanted: Vec<_> = blocks.iter().map(|block| (block_key(&self.row, block), block.bytes)).collect();
        self.archive.store.blocks.reserve_ahead(&wanted)
    }

    /// Downloads consecutive blocks into the cache. Each has its charge.
    async fn get_blocks(&self, blocks: Vec<Block>, charges: Vec<Charge>) {
        let object_key = self.partition.prefix().object(self.row.name);
        let begun = Instant::now();
        let results = self.archive.blocks(object_key, blocks.clone()).await;
        if results.iter().all(Result::is_ok) {
            lock(&self.partition.remote.paces).note_download(begun.elapsed());
        }

        let mut downloaded = Vec::with_capacity(blocks.len());
        for ((block, result), charge) in blocks.iter().zip(results).zip(charges) {
            let key = block_key(&self.row, block);
            downloaded.push(Downloaded { key, result: result.map(|bytes| (bytes, charge)) });
        }
        self.complete(&self.archive.store.blocks, downloaded).await;
    }

    /// Puts the results into the cache, and wakes the readers. Failures stay there for `RETRY_DELAY`.
    async fn complete(&self, cache: &Cache, downloaded: Vec<Downloaded>) {
        let mut first_error = None;
        let mut failed_keys = Vec::new();
        for Downloaded { key, result } in downloaded {
            if let Err(error) = &result {
                first_error.get_or_insert_with(|| error.clone());
                failed_keys.push(key);
            }
            cache.complete(key, result);
        }
        self.partition.readers.wake();

        let remote = &self.partition.remote;
        let Some(error) = first_error else { return remote.note_success(&self.row) };
        coverage::mark("a download fails");
        remote.note_failure(&self.partition, &self.archive, &self.row, error);

        sleep(RETRY_DELAY).await;
        for key in failed_keys {
            cache.forget_failure(key);
        }
    }
}
