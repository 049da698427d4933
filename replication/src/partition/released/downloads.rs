//! Starts the downloads that reads of released records need. They outlive the read that started them.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use log_store::{Threshold, coverage};
use tokio::time::{Instant, sleep};

use crate::{
    Partition, ReplicationError,
    archive::{
        cache::{Cache, Charge, Key},
        manifest::Manifest,
        object::{Block, Index, Row},
        store::Archive,
    },
    lock, tasks,
};

/// The size of one request for blocks. Two of them run ahead of a reader.
const DOWNLOAD_BYTES: Threshold<usize> = Threshold::new("download", 1..=8 << 20);
/// How many small objects are downloaded ahead of a reader.
const OBJECTS_AHEAD: usize = 16;
/// Readers get the error of a download for this long. Then it is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What a leader knows of its objects.
#[derive(Default)]
pub(crate) struct Remote {
    known: Mutex<Known>,
    /// Held by a compaction and by an upload. A tombstone must not go between the uploads of two objects.
    pub(crate) cleaning: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Known {
    /// With the leader epoch in which it was read or written.
    manifest: Option<(i32, Arc<Manifest>)>,
    /// Counts the uploader's manifests, which a slow download must not replace.
    published: u64,
    is_loading: bool,
    /// The result of a download of the manifest, for `RETRY_DELAY`.
    loaded: Option<(Instant, Result<(), ReplicationError>)>,
    failure: Option<Failure>,
}

struct Failure {
    object: u128,
    error: ReplicationError,
    times: Range<Instant>,
}

impl Remote {
    pub(crate) fn publish(&self, epoch: i32, manifest: &Arc<Manifest>) {
        let mut known = lock(&self.known);
        known.manifest = Some((epoch, Arc::clone(manifest)));
        known.published += 1;
        known.loaded = None;
    }

    pub(crate) fn forget(&self) {
        let mut known = lock(&self.known);
        known.manifest = None;
        known.failure = None;
    }

    pub(crate) fn manifest(&self, epoch: i32) -> Option<Arc<Manifest>> {
        lock(&self.known).manifest.clone().filter(|it| it.0 == epoch).map(|it| it.1)
    }

    /// The error of a download that failed `within` this time, and for how long downloads had failed then.
    pub(crate) fn failure(&self, within: Duration) -> Option<(String, Duration)> {
        let mut known = lock(&self.known);
        known.failure.take_if(|it| it.times.end.elapsed() > within);
        known.failure.as_ref().map(|it| (it.error.to_string(), it.times.end - it.times.start))
    }
}

impl Partition {
    /// A manifest that covers `range`.
    pub(super) fn manifest(
        self: &Arc<Self>,
        epoch: i32,
        range: Range<i64>,
    ) -> Result<Arc<Manifest>, ReplicationError> {
        let archive = self.archive()?;
        let mut known = lock(&self.remote.known);
        let manifest = known.manifest.as_ref().filter(|it| it.0 == epoch).map(|it| &it.1);
        if let Some(manifest) =
            manifest.filter(|it| range.is_empty() || it.log_start <= range.start && range.end <= it.end)
        {
            return Ok(Arc::clone(manifest));
        }
        if let Some((_, result)) = known.loaded.as_ref().filter(|(at, _)| at.elapsed() < RETRY_DELAY) {
            result.clone()?;
            if manifest.is_some() {
                let key = self.prefix().manifest();
                return Err(ReplicationError::Bucket(format!("{key} lacks the released offsets {range:?}")));
            }
        }
        if !std::mem::replace(&mut known.is_loading, true) {
            let this = Arc::clone(self);
            self.runtime().spawn(tasks::boxed(async move { this.load_manifest(&archive, epoch).await }));
        }
        Err(ReplicationError::Downloading)
    }

    async fn load_manifest(&self, archive: &Archive, epoch: i32) {
        let published = lock(&self.remote.known).published;
        let result = archive.manifest(self.prefix()).await;
        let mut known = lock(&self.remote.known);
        known.is_loading = false;
        if known.published == published {
            // If the manifest is lost, the objects can still be read with the one in memory.
            let keeps_own = known.manifest.as_ref().is_some_and(|it| it.0 == epoch);
            if let Some(stored) = result.as_ref().ok().filter(|it| it.exists() || !keeps_own) {
                known.manifest = Some((epoch, Arc::clone(&stored.manifest)));
            }
            known.loaded = Some((Instant::now(), result.map(drop)));
        }
        drop(known);
        self.readers.wake();
    }

    pub(super) fn object_index(
        self: &Arc<Self>,
        archive: &Archive,
        row: &Row,
    ) -> Result<Index, ReplicationError> {
        if let Some(bytes) = archive.store.indexes.get(row.index_key()) {
            return Index::decode(bytes?).map_err(|it| it.of(&self.prefix().object(row.name)));
        }
        self.download_index(archive, row, None);
        Err(ReplicationError::Downloading)
    }

    fn download_index(self: &Arc<Self>, archive: &Archive, row: &Row, charge: Option<Charge>) {
        let download = self.download(archive, row);
        self.runtime().spawn(tasks::boxed(async move {
            let Download { partition, archive, row } = &download;
            let cache = &archive.store.indexes;
            let result = async {
                let charge = match charge {
                    Some(charge) => charge,
                    None => cache.reserve(row.index_bytes as usize).await?,
                };
                Ok((Bytes::copy_from_slice(&archive.index_bytes(partition.prefix(), row).await?), charge))
            };
            download.complete(cache, vec![(row.index_key(), result.await)]).await;
        }));
    }

    /// The first of `blocks`. If it must be downloaded, some of the others are too.
    pub(super) fn block(
        self: &Arc<Self>,
        archive: &Archive,
        row: &Row,
        blocks: &[Block],
    ) -> Result<Bytes, ReplicationError> {
        let key = (row.name.random, blocks[0].position);
        if let Some(bytes) = archive.store.blocks.get(key) {
            return bytes;
        }
        let download = self.download(archive, row);
        let mut blocks = blocks[..download.request_length(blocks)].to_vec();
        self.runtime().spawn(tasks::boxed(async move {
            let cache = &download.archive.store.blocks;
            let mut charges = match cache.reserve(blocks[0].bytes).await {
                Ok(charge) => vec![charge],
                Err(error) => return download.complete(cache, vec![(key, Err(error))]).await,
            };
            charges.extend(blocks[1..].chunks(1).map_while(|it| download.reserve_ahead(it)).flatten());
            blocks.truncate(charges.len());
            download.blocks(blocks, charges).await;
        }));
        Err(ReplicationError::Downloading)
    }

    /// Starts the downloads that a reader at the start of `range` needs next, as far as the cache has room.
    pub(super) fn read_ahead(self: &Arc<Self>, archive: &Archive, manifest: &Manifest, range: Range<i64>) {
        let mut left = 2 * DOWNLOAD_BYTES.get();
        for row in manifest.rows_in(range.clone()).iter().take(OBJECTS_AHEAD) {
            if left == 0 {
                return;
            }
            let indexes = &archive.store.indexes;
            let Some(Ok(index)) = indexes.peek(row.index_key()).map(Index::decode) else {
                if let Some(mut charges) =
                    indexes.reserve_ahead(&[(row.index_key(), row.index_bytes as usize)])
                {
                    self.download_index(archive, row, charges.pop());
                }
                left = left.saturating_sub(row.bytes as usize);
                continue;
            };
            let mut blocks = index.blocks_in(&(range.start.max(row.base)..range.end.min(row.end)));
            while let Some(block) = blocks.first().filter(|_| left > 0) {
                if !archive.store.blocks.contains((row.name.random, block.position)) {
                    let download = self.download(archive, row);
                    let wanted = blocks[..download.request_length(blocks)].to_vec();
                    let Some(charges) = download.reserve_ahead(&wanted) else { return };
                    coverage::mark("blocks are downloaded ahead of a reader");
                    self.runtime().spawn(tasks::boxed(async move { download.blocks(wanted, charges).await }));
                }
                left = left.saturating_sub(block.bytes);
                blocks = &blocks[1..];
            }
        }
    }

    fn download(self: &Arc<Self>, archive: &Archive, row: &Row) -> Download {
        Download { partition: Arc::clone(self), archive: archive.clone(), row: *row }
    }
}

struct Download {
    partition: Arc<Partition>,
    archive: Archive,
    row: Row,
}

type Downloaded = (Key, Result<(Bytes, Charge), ReplicationError>);

impl Download {
    fn key(&self, block: &Block) -> Key {
        (self.row.name.random, block.position)
    }

    /// How many of `blocks` one request gets.
    fn request_length(&self, blocks: &[Block]) -> usize {
        let end = blocks[0].position + DOWNLOAD_BYTES.get() as u64;
        let is_wanted = |it: &&Block| it.position < end && !self.archive.store.blocks.contains(self.key(it));
        1 + blocks[1..].iter().take_while(is_wanted).count()
    }

    fn reserve_ahead(&self, blocks: &[Block]) -> Option<Vec<Charge>> {
        self.archive
            .store
            .blocks
            .reserve_ahead(&Vec::from_iter(blocks.iter().map(|it| (self.key(it), it.bytes))))
    }

    async fn blocks(&self, blocks: Vec<Block>, charges: Vec<Charge>) {
        let results =
            self.archive.blocks(self.partition.prefix().object(self.row.name), blocks.clone()).await;
        let results = results.into_iter().zip(charges).map(|(bytes, charge)| Ok((bytes?, charge)));
        let results = blocks.iter().map(|it| self.key(it)).zip(results).collect();
        self.complete(&self.archive.store.blocks, results).await;
    }

    async fn complete(&self, cache: &Cache, results: Vec<Downloaded>) {
        let partition = &self.partition;
        let error = results.iter().find_map(|(_, result)| result.as_ref().err().cloned());
        let mut failed = Vec::new();
        for (key, result) in results {
            failed.extend(result.is_err().then_some(key));
            cache.complete(key, result);
        }
        partition.readers.wake();
        let Some(error) = error else {
            lock(&partition.remote.known).failure.take_if(|it| it.object == self.row.name.random);
            return;
        };
        coverage::mark("a download fails");
        self.note_failure(error);
        sleep(RETRY_DELAY).await;
        failed.into_iter().for_each(|key| cache.forget_failure(key));
    }

    fn note_failure(&self, error: ReplicationError) {
        let Ok(offsets) = self.partition.offsets() else { return };
        let mut known = lock(&self.partition.remote.known);
        if known.failure.is_none() {
            tracing::warn!(partition = ?self.partition, %error, "released records cannot be read; will retry");
        }
        let now = Instant::now();
        let times = known.failure.as_ref().map_or(now, |it| it.times.start)..now;
        known.failure = Some(Failure { object: self.row.name.random, error, times });
        // Another writer may have replaced the object: a deposed leader, or the owner of a clone's archive.
        if !std::mem::replace(&mut known.is_loading, true) {
            let Self { partition, archive, .. } = self.partition.download(&self.archive, &self.row);
            tasks::spawn(async move { partition.load_manifest(&archive, offsets.epoch).await });
        }
    }
}
