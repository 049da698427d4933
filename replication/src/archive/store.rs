//! A node's requests to the bucket. They are counted, limited in number, and their errors name the object.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
};

use bytes::{Buf, Bytes};
use tokio::sync::{Semaphore, SemaphorePermit};
use uuid::Uuid;

pub(crate) use super::stored::Stored;
use super::{
    MARKER, Prefix,
    cache::Cache,
    check::BLOCKS_PER_REQUEST,
    document::{Document, Writer},
    object::{Block, Draft, Index, Name, Row, batches_in, only_records_in},
    unseal,
};
use crate::{
    ReplicationError,
    bucket::{BucketError, Condition, Listing, TierOptions},
    lock,
    metadata::{ArchiveInfo, MetadataImage},
    tasks,
};

/// For reads and for other requests, each. A request's deadline should not run while it waits for its turn.
const CONCURRENT_REQUESTS: usize = 32;
/// Deletes leave most of the turns to uploads.
const CONCURRENT_DELETES: usize = CONCURRENT_REQUESTS / 4;

/// Why nothing is written while the archive is paused.
pub const PAUSED: &str = "uploads are paused until 'alluvium tier resume'";

/// A node's requests since it started, without the client's own retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub puts: u64,
    pub gets: u64,
    pub lists: u64,
    pub deletes: u64,
    pub failures: u64,
    pub uploaded_bytes: u64,
    pub downloaded_bytes: u64,
}

/// A node's access to the bucket, which all its archives share.
pub(crate) struct Store {
    pub(crate) options: TierOptions,
    entropy: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The cluster's archive, as of the last `learn`.
    info: Mutex<Option<ArchiveInfo>>,
    /// The token in the marker, as of its last download.
    marker_token: Mutex<Option<u64>>,
    traffic: Mutex<Traffic>,
    reads: Semaphore,
    others: Semaphore,
    /// The memory of checks. It is not a part of the cache, so that a stalled reader holds up no release.
    checks: Semaphore,
    check_bytes: usize,
    pub(crate) blocks: Cache,
    /// Blocks must not evict the indexes by which they are found.
    pub(crate) indexes: Cache,
}

impl Store {
    pub(crate) fn new(options: &TierOptions, entropy: &Arc<dyn Fn() -> u64 + Send + Sync>) -> Arc<Self> {
        let index_bytes = options.cache_bytes / 8;
        let check_bytes = (options.upload_bytes / 8).clamp(1, 1 << 30);
        Arc::new(Self {
            options: options.clone(),
            entropy: Arc::clone(entropy),
            info: Mutex::default(),
            marker_token: Mutex::default(),
            traffic: Mutex::default(),
            reads: Semaphore::new(CONCURRENT_REQUESTS),
            others: Semaphore::new(CONCURRENT_REQUESTS),
            checks: Semaphore::new(check_bytes),
            check_bytes,
            blocks: Cache::new(options.cache_bytes - index_bytes),
            indexes: Cache::new(index_bytes),
        })
    }

    /// Waits for the memory in which a check holds this many downloaded bytes.
    pub(super) async fn admit_check(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.checks.acquire_many(bytes.min(self.check_bytes) as u32).await.ok()
    }

    /// Notes which archive the metadata names, for [`Archive::current`].
    pub(crate) fn learn(&self, image: &MetadataImage) {
        lock(&self.info).clone_from(&image.archive);
    }

    pub(crate) fn traffic(&self) -> Traffic {
        *lock(&self.traffic)
    }

    pub(crate) fn random(&self) -> u128 {
        u128::from((self.entropy)()) << 64 | u128::from((self.entropy)())
    }

    /// The archives in the bucket, of any cluster.
    pub(crate) async fn archives(self: &Arc<Self>) -> Result<Vec<Archive>, ReplicationError> {
        let listing = self.options.bucket.list("").await;
        let listing = listing.map_err(|error| self.failed("list", &self.options.url, &error))?;
        let ids = listing.directories.iter().filter_map(|name| name.parse().ok());
        Ok(ids.map(|id| Archive { store: Arc::clone(self), id }).collect())
    }

    /// Counts a failed request, and returns its error.
    fn failed(&self, action: &str, key: &str, error: &BucketError) -> ReplicationError {
        lock(&self.traffic).failures += 1;
        ReplicationError::Bucket(format!("cannot {action} {key}: {error}"))
    }
}

/// The archive's marker. The document's body is the token as a `u64` and the pause as a `u8`. What is absent is 0.
pub(crate) struct Marker {
    pub(crate) writer: Writer,
    /// See `ArchiveInfo::marker_token`.
    pub(crate) token: u64,
    /// Whether the cluster has paused its uploads to this bucket. That stays if it has moved to another one.
    pub(crate) is_paused: bool,
    /// The condition of the write that replaces it.
    pub(crate) condition: Condition,
}

impl Marker {
    pub(crate) fn of(mut document: Document, condition: Condition) -> Self {
        Self {
            writer: document.writer,
            token: document.body.try_get_u64().unwrap_or(0),
            is_paused: document.body.try_get_u8().unwrap_or(0) != 0,
            condition,
        }
    }
}

/// One cluster's part of the bucket. Keys are relative to it.
#[derive(Clone)]
pub(crate) struct Archive {
    pub(crate) store: Arc<Store>,
    pub(crate) id: Uuid,
}

impl Archive {
    /// The archive that the metadata names. This node's bucket may be a copy, which can be read but not written.
    pub(crate) fn current(store: Option<&Arc<Store>>) -> Result<Self, ReplicationError> {
        let unusable = |reason: &str| ReplicationError::Bucket(reason.to_owned());
        let store = store.ok_or_else(|| unusable("this node has no remote.log.storage.url"))?;
        let info = lock(&store.info);
        let info = info.as_ref().ok_or_else(|| unusable("the controller has not created the archive yet"))?;
        Ok(Self { store: Arc::clone(store), id: info.id })
    }

    /// Fails if the archive is paused, or if this node's bucket is not the one that the cluster writes.
    pub(crate) fn require_writable(&self) -> Result<(), ReplicationError> {
        // A restore writes before it has metadata, and a new archive gets its marker before its record.
        lock(&self.store.info).as_ref().map_or(Ok(()), |info| self.require_writable_as(info))
    }

    /// Like [`Self::require_writable`], according to metadata that may be newer than the last `learn`.
    pub(crate) fn require_writable_as(&self, info: &ArchiveInfo) -> Result<(), ReplicationError> {
        let url = &self.store.options.url;
        let has_other_token = info.marker_token != 0
            && lock(&self.store.marker_token).is_some_and(|found| found != info.marker_token);

        let reason = if info.id != self.id {
            "the cluster has begun another archive".to_owned()
        } else if info.is_paused {
            PAUSED.to_owned()
        } else if !info.is_at(url) || has_other_token {
            format!(
                "{url} is only read, because it has a copy of the archive in {}: correct remote.log.storage.url, or move the \
                 cluster to the copy with 'alluvium tier resume'",
                info.url
            )
        } else {
            return Ok(());
        };
        Err(ReplicationError::Bucket(reason))
    }

    fn path(&self, key: &str) -> String {
        if key.is_empty() { self.id.to_string() } else { format!("{}/{key}", self.id) }
    }

    /// Returns the condition for replacing what was written.
    pub(crate) async fn put(
        &self,
        key: &str,
        parts: Vec<Bytes>,
        condition: Condition,
    ) -> Result<Condition, ReplicationError> {
        // Writing the marker is how a copy becomes the bucket in use.
        if key != MARKER {
            self.require_writable()?;
        }

        let store = &self.store;
        let _turn = store.others.acquire().await;
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        lock(&store.traffic).puts += 1;

        let path = self.path(key);
        let written = store.options.bucket.put(&path, parts, condition).await;
        let version = written.map_err(|error| store.failed("write", &path, &error))?;

        lock(&store.traffic).uploaded_bytes += bytes as u64;
        Ok(Condition::Matches(version))
    }

    /// Returns the object, if it exists, and the condition for replacing it.
    pub(crate) async fn get(&self, key: &str) -> Result<(Option<Bytes>, Condition), ReplicationError> {
        let store = &self.store;
        // The check that finds an outage must not queue behind the requests that hang.
        let _turn = if key == MARKER { None } else { Some(store.reads.acquire().await) };
        lock(&store.traffic).gets += 1;

        let path = self.path(key);
        match store.options.bucket.get(&path).await {
            Ok((bytes, version)) => {
                lock(&store.traffic).downloaded_bytes += bytes.len() as u64;
                Ok((Some(bytes), Condition::Matches(version)))
            }
            Err(BucketError::NotFound) => Ok((None, Condition::Absent)),
            Err(error) => Err(store.failed("read", &path, &error)),
        }
    }

    pub(super) async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes, ReplicationError> {
        let bytes = self.get_range_if_exists(key, range).await?;
        bytes.ok_or_else(|| self.store.failed("read", &self.path(key), &BucketError::NotFound))
    }

    pub(super) async fn get_range_if_exists(
        &self,
        key: &str,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, ReplicationError> {
        let store = &self.store;
        let _turn = store.reads.acquire().await;
        lock(&store.traffic).gets += 1;

        let path = self.path(key);
        match store.options.bucket.get_range(&path, range).await {
            Ok(bytes) => {
                lock(&store.traffic).downloaded_bytes += bytes.len() as u64;
                Ok(Some(bytes))
            }
            Err(BucketError::NotFound) => Ok(None),
            Err(error) => Err(store.failed("read", &path, &error)),
        }
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Listing, ReplicationError> {
        let store = &self.store;
        let _turn = store.others.acquire().await;
        lock(&store.traffic).lists += 1;

        let path = self.path(directory);
        store.options.bucket.list(&path).await.map_err(|error| store.failed("list", &path, &error))
    }

    pub(crate) async fn delete(&self, keys: &[String]) -> Result<(), ReplicationError> {
        let store = &self.store;
        for keys in keys.chunks(CONCURRENT_DELETES) {
            self.require_writable()?;
            let _turn = store.others.acquire_many(keys.len() as u32).await;
            lock(&store.traffic).deletes += keys.len() as u64;

            let requests: Vec<_> =
                keys.iter().map(|key| store.options.bucket.delete(&self.path(key))).collect();
            let results = futures_util::future::join_all(requests).await;
            for (key, result) in keys.iter().zip(results) {
                result.map_err(|error| store.failed("delete", &self.path(key), &error))?;
            }
        }
        Ok(())
    }

    pub(crate) async fn document(
        &self,
        key: &str,
    ) -> Result<(Option<Document>, Condition), ReplicationError> {
        let (bytes, condition) = self.get(key).await?;
        let Some(bytes) = bytes else { return Ok((None, condition)) };
        let document = Document::decode(key, &bytes).map_err(|corrupt| corrupt.of(key))?;
        Ok((Some(document), condition))
    }

    pub(crate) async fn put_document(
        &self,
        key: &str,
        document: &Document,
        condition: Condition,
    ) -> Result<Condition, ReplicationError> {
        self.put(key, vec![document.encode(key, (self.store.entropy)())], condition).await
    }

    /// The generation in the archive's marker. Without the marker, a missing object proves nothing.
    pub(crate) async fn marker_generation(&self) -> Result<u32, ReplicationError> {
        Ok(self.marker().await?.writer.generation)
    }

    /// Fails if the marker is missing.
    pub(crate) async fn marker(&self) -> Result<Marker, ReplicationError> {
        let (document, condition) = self.document(MARKER).await?;
        let marker = document.map(|document| Marker::of(document, condition));
        *lock(&self.store.marker_token) = marker.as_ref().map(|marker| marker.token);

        marker.ok_or_else(|| {
            ReplicationError::Bucket(format!(
                "{} lacks {}: the archive was deleted or not copied, or the nodes do not share this bucket",
                self.store.options.url,
                self.path(MARKER)
            ))
        })
    }

    pub(crate) async fn put_marker(&self, marker: Marker) -> Result<(), ReplicationError> {
        let mut body = marker.token.to_be_bytes().to_vec();
        body.push(marker.is_paused.into());
        let document = Document { writer: marker.writer, written_ms: 0, body: body.into() };
        self.put_document(MARKER, &document, marker.condition).await.map(drop)
    }

    /// A partition's data objects, whether or not the manifest lists them.
    pub(crate) async fn objects(&self, prefix: Prefix) -> Result<Vec<Name>, ReplicationError> {
        let listing = self.list(&prefix.directory()).await?;
        Ok(listing.objects.iter().filter_map(|name| Name::parse(name)).collect())
    }

    /// For a new data object or page.
    pub(crate) fn new_name(&self, writer: Writer) -> Name {
        Name { generation: writer.generation, epoch: writer.epoch, random: self.store.random() }
    }

    /// Downloads the batches that have the row's offsets, for another object. They lose their records before the row, and
    /// those from offset `records_end` on.
    pub(crate) async fn download(
        &self,
        prefix: Prefix,
        row: &Row,
        records_end: i64,
    ) -> Result<Draft, ReplicationError> {
        let offsets = row.base..row.end;
        let index = self.index(prefix, row).await?;
        let mut draft = Draft::default();
        for blocks in index.blocks_in(&offsets).chunks(BLOCKS_PER_REQUEST) {
            for block in self.blocks(prefix.object(row.name), blocks.to_vec()).await {
                let kept = only_records_in(batches_in(&block?, &offsets), &(row.base..records_end));
                draft.push(kept.map_err(|corrupt| corrupt.of(&prefix.object(row.name)))?);
            }
            tokio::task::yield_now().await;
        }

        draft.aborted.extend(index.aborted_in(offsets.clone()));
        draft.offsets = offsets;
        draft.last_append_ms = row.last_append_ms;
        Ok(draft)
    }

    /// The checked bytes for [`Index::decode`].
    pub(crate) async fn index_bytes(&self, prefix: Prefix, row: &Row) -> Result<Bytes, ReplicationError> {
        let key = prefix.object(row.name);
        let sealed = self.get_range(&key, row.index_range()).await?;
        unseal(&key, &sealed).map_err(|corrupt| corrupt.of(&key))
    }

    pub(crate) async fn index(&self, prefix: Prefix, row: &Row) -> Result<Index, ReplicationError> {
        let bytes = self.index_bytes(prefix, row).await?;
        Index::decode(bytes).map_err(|corrupt| corrupt.of(&prefix.object(row.name)))
    }

    /// Downloads consecutive blocks with one request, and checks each. They get allocations of their own, so that they
    /// can be freed one by one.
    pub(crate) async fn blocks(
        &self,
        key: String,
        blocks: Vec<Block>,
    ) -> Vec<Result<Bytes, ReplicationError>> {
        let count = blocks.len();
        let (Some(first), Some(last)) = (blocks.first(), blocks.last()) else { return Vec::new() };
        let mut bytes = match self.get_range(&key, first.position..last.byte_range().end).await {
            Ok(bytes) => bytes,
            Err(error) => return vec![Err(error); count],
        };

        let checked = tasks::spawn_blocking(move || {
            let mut results = Vec::with_capacity(count);
            for block in &blocks {
                results.push(match block.take(&mut bytes) {
                    Ok(taken) => Ok(Bytes::copy_from_slice(&taken)),
                    Err(corrupt) => Err(corrupt.of(&key)),
                });
            }
            results
        });
        checked.await.unwrap_or_else(|_| vec![Err(ReplicationError::Stopping); count])
    }
}
