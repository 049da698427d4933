//! Starts the downloads that reads of released records need. They outlive the read that started them.

use std::{
    ops::Range,
    slice,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use log_store::{Threshold, coverage};
use tokio::time::{Instant, sleep};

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

/// The size of one request for blocks.
const DOWNLOAD_BYTES: Threshold<usize> = Threshold::new("download", 1..=8 << 20);
/// How many such requests run ahead of a reader.
const REQUESTS_AHEAD: usize = 2;
/// How many small objects are downloaded ahead of a reader.
const OBJECTS_AHEAD: usize = 16;
/// Readers get the error of a download for this long. Then it is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What a leader knows of its objects: the manifest, and whether downloads fail.
#[derive(Default)]
pub(crate) struct Remote {
    known: Mutex<Known>,
    /// Held by a compaction and by an upload. A tombstone must not go between the uploads of two objects.
    cleaning: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Known {
    manifest: Option<CachedManifest>,
    /// Counts the uploader's manifests, which a slow download must not replace.
    published: u64,
    /// Whether a download of the manifest is running.
    is_loading: bool,
    last_load: Option<ManifestLoad>,
    failure: Option<Failure>,
}

struct CachedManifest {
    /// The leader epoch in which it was read or written.
    epoch: i32,
    manifest: Arc<Manifest>,
}

/// A finished download of the manifest. Readers get its result for `RETRY_DELAY`.
struct ManifestLoad {
    ended: Instant,
    result: Result<(), ReplicationError>,
}

/// A series of failed downloads. It ends when a download from the object that failed last succeeds.
struct Failure {
    /// The random part of the name of the object that failed last.
    object: u128,
    error: ReplicationError,
    first: Instant,
    last: Instant,
}

impl Known {
    fn manifest_of(&self, epoch: i32) -> Option<&Arc<Manifest>> {
        let cached = self.manifest.as_ref()?;
        (cached.epoch == epoch).then_some(&cached.manifest)
    }
}

impl Remote {
    /// Gives readers the manifest that the uploader has read or written.
    pub(crate) fn publish(&self, epoch: i32, manifest: &Arc<Manifest>) {
        let mut known = lock(&self.known);
        known.manifest = Some(CachedManifest { epoch, manifest: Arc::clone(manifest) });
        known.published += 1;
        known.last_load = None;
    }

    pub(crate) fn forget(&self) {
        let mut known = lock(&self.known);
        known.manifest = None;
        known.failure = None;
    }

    /// The manifest in memory, if it is of this leader epoch.
    pub(crate) fn manifest(&self, epoch: i32) -> Option<Arc<Manifest>> {
        lock(&self.known).manifest_of(epoch).cloned()
    }

    /// The error of a download that failed `within` this time, and for how long downloads had failed then. An older
    /// failure is forgotten.
    pub(crate) fn failure(&self, within: Duration) -> Option<(String, Duration)> {
        let mut known = lock(&self.known);
        known.failure.take_if(|failure| failure.last.elapsed() > within);
        let failure = known.failure.as_ref()?;
        Some((failure.error.to_string(), failure.last - failure.first))
    }

    /// A manifest that covers `range`. Downloads the current one if the one in memory does not.
    pub(super) fn manifest_covering(
        &self,
        partition: &Arc<Partition>,
        epoch: i32,
        range: Range<i64>,
    ) -> Result<Readiness<Arc<Manifest>>, ReplicationError> {
        let archive = partition.archive()?;
        let mut known = lock(&self.known);
        let cached = known.manifest_of(epoch);
        if let Some(manifest) = cached
            && (range.is_empty() || (manifest.log_start <= range.start && range.end <= manifest.end))
        {
            return Ok(Ready(Arc::clone(manifest)));
        }

        // A download has just ended, and another would have the same result.
        if let Some(load) = &known.last_load
            && load.ended.elapsed() < RETRY_DELAY
        {
            load.result.clone()?;
            if cached.is_some() {
                let key = partition.prefix().manifest();
                return Err(ReplicationError::Bucket(format!("{key} lacks the released offsets {range:?}")));
            }
        }

        if !known.is_loading {
            known.is_loading = true;
            let task = Self::load_manifest(Arc::clone(partition), archive, epoch);
            partition.runtime().spawn(tasks::boxed(task));
        }
        Ok(Pending)
    }

    /// Downloads the manifest, and wakes the readers. The caller has set `is_loading`.
    async fn load_manifest(partition: Arc<Partition>, archive: Archive, epoch: i32) {
        let published_before = lock(&partition.remote.known).published;
        let result = archive.manifest(partition.prefix()).await;

        let mut known = lock(&partition.remote.known);
        known.is_loading = false;
        if known.published == published_before {
            // If the manifest is lost, the objects can still be read with the one in memory.
            if let Ok(stored) = &result
                && (stored.exists() || known.manifest_of(epoch).is_none())
            {
                known.manifest = Some(CachedManifest { epoch, manifest: Arc::clone(&stored.manifest) });
            }
            known.last_load = Some(ManifestLoad { ended: Instant::now(), result: result.map(drop) });
        }
        drop(known);

        partition.readers.wake();
    }

    /// Called when a download from the object in `row` has succeeded.
    pub(super) fn note_success(&self, row: &Row) {
        lock(&self.known).failure.take_if(|failure| failure.object == row.name.random);
    }

    /// Called when a download from the object in `row` has failed. Does nothing unless this replica leads.
    pub(super) fn note_failure(
        &self,
        partition: &Arc<Partition>,
        archive: &Archive,
        row: &Row,
        error: ReplicationError,
    ) {
        let Ok(offsets) = partition.offsets() else { return };
        let mut known = lock(&self.known);
        if known.failure.is_none() {
            tracing::warn!(?partition, %error, "released records cannot be read; will retry");
        }
        let now = Instant::now();
        let first = known.failure.as_ref().map_or(now, |failure| failure.first);
        known.failure = Some(Failure { object: row.name.random, error, first, last: now });

        // Another writer may have replaced the object: a deposed leader, or the owner of a clone's archive.
        if !known.is_loading {
            known.is_loading = true;
            tasks::spawn(Self::load_manifest(Arc::clone(partition), archive.clone(), offsets.epoch));
        }
    }

    /// Waits until no compaction or upload is running, and keeps others from starting.
    pub(crate) async fn lock_cleaning(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.cleaning.lock().await
    }

    /// Like [`Remote::lock_cleaning`], but fails instead of waiting.
    pub(crate) fn try_lock_cleaning(
        &self,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, tokio::sync::TryLockError> {
        self.cleaning.try_lock()
    }
}

/// A partition's objects, as a reader sees them through the node's caches.
pub(super) struct Objects<'a> {
    partition: &'a Arc<Partition>,
    archive: Archive,
}

impl<'a> Objects<'a> {
    pub(super) fn of(partition: &'a Arc<Partition>) -> Result<Self, ReplicationError> {
        Ok(Self { partition, archive: partition.archive()? })
    }

    /// The index of an object. Starts its download if it is not cached.
    pub(super) fn index(&self, row: &Row) -> Result<Readiness<Index>, ReplicationError> {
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
    pub(super) fn block(&self, row: &Row, blocks: &[Block]) -> Result<Readiness<Bytes>, ReplicationError> {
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
    pub(super) fn cached_block(&self, row: &Row, block: &Block) -> Option<Bytes> {
        self.archive.store.blocks.peek(block_key(row, block))
    }

    /// Notes that a reader has reached the end of a block, so that it is among the first to be evicted.
    pub(super) fn finish_block(&self, row: &Row, block: &Block) {
        self.archive.store.blocks.finish(block_key(row, block));
    }

    /// Like `finish_block`, for the index of an object.
    pub(super) fn finish_object(&self, row: &Row) {
        self.archive.store.indexes.finish(row.index_key());
    }

    /// Starts the downloads that a reader at the start of `range` needs next, as far as the cache has room.
    pub(super) fn read_ahead(&self, manifest: &Manifest, range: Range<i64>) {
        let indexes = &self.archive.store.indexes;
        let mut bytes_left = REQUESTS_AHEAD * DOWNLOAD_BYTES.get();
        for row in manifest.rows_in(range.clone()).iter().take(OBJECTS_AHEAD) {
            if bytes_left == 0 {
                return;
            }

            // The blocks are not known without the index. A later call downloads them.
            let Some(Ok(index)) = indexes.peek(row.index_key()).map(Index::decode) else {
                if let Some(mut charges) =
                    indexes.reserve_ahead(&[(row.index_key(), row.index_bytes as usize)])
                {
                    self.download(row).spawn_index(charges.pop());
                }
                bytes_left = bytes_left.saturating_sub(row.bytes as usize);
                continue;
            };

            let blocks = index.blocks_in(&(range.start.max(row.base)..range.end.min(row.end)));
            for (number, block) in blocks.iter().enumerate() {
                if bytes_left == 0 {
                    return;
                }
                if !self.archive.store.blocks.contains(block_key(row, block)) {
                    let has_started = self.download(row).spawn_ahead(&blocks[number..]);
                    if !has_started {
                        return;
                    }
                }
                bytes_left = bytes_left.saturating_sub(block.bytes);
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
        let results = self.archive.blocks(object_key, blocks.clone()).await;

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
