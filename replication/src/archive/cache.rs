//! Downloaded parts of objects, in bounded memory.
//!
//! Memory is reserved before a download, and freed when the last slice of it is dropped, so responses that are still
//! being sent count too. Readers get memory in the order of their requests. Reading ahead gets only what they do not need.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use log_store::coverage;
use tokio::time::{Instant, sleep};

use crate::{ReplicationError, lock};

/// How long a download is kept for the reader that asked for it, even if others need memory.
const PIN_TIME: Duration = Duration::from_secs(5);
/// Entries that nobody reads for this long are dropped if they are finished, and count as paused otherwise. Downloads fail
/// if none gets memory for as long.
const IDLE_TIME: Duration = Duration::from_secs(30);
/// How long a paused entry waits for its reader, unless others need the memory.
const PAUSE_TIME: Duration = Duration::from_secs(30 * 60);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The memory of an entry without its bytes.
const ENTRY_BYTES: usize = 256;
/// Beyond this many downloads that run, wait or have just failed, readers have to ask again.
const MAX_DOWNLOADS: usize = 10_000;

/// The random part of an object's name, and a position in the object.
pub(crate) type Key = (u128, u64);

/// In the order of eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// Read to its end.
    Finished,
    /// Not read to its end, and not read for `IDLE_TIME`. Its reader is slow, has paused, or is gone.
    Paused,
    /// Read in part, or downloaded ahead of a reader.
    Unfinished,
    /// Downloaded for a reader that has not come back yet. Not evicted for `PIN_TIME`.
    Pinned,
}

enum Entry {
    /// `is_awaited` is unset while the download only runs ahead of a reader.
    Downloading {
        is_awaited: bool,
    },
    Ready {
        bytes: Bytes,
        rank: Rank,
        since: Instant,
    },
    Failed(ReplicationError),
}

/// A ready entry's place in the order of eviction: by rank, and then the least recently used first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Evictable {
    rank: Rank,
    since: Instant,
    key: Key,
}

#[derive(Default)]
struct Entries {
    all: BTreeMap<Key, Entry>,
    /// One item for each `Entry::Ready`.
    ready: BTreeSet<Evictable>,
}

impl Entries {
    /// Counts as a use of the entry. Does nothing unless it is ready.
    fn set_rank(&mut self, key: Key, new_rank: Rank) {
        if let Some(Entry::Ready { rank, since, .. }) = self.all.get_mut(&key) {
            self.ready.remove(&Evictable { rank: *rank, since: *since, key });
            *rank = new_rank;
            *since = Instant::now();
            self.ready.insert(Evictable { rank: new_rank, since: *since, key });
        }
    }
}

/// Reserved memory.
pub(crate) struct Charge {
    used: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Relaxed);
    }
}

/// Owns the bytes of an entry, so that their charge ends with the last slice of them.
struct Charged {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// What the cache has for a reader.
pub(crate) enum Lookup {
    Ready(Bytes),
    /// The entry is being downloaded, or too many others are.
    Pending,
    /// The download has just failed.
    Failed(ReplicationError),
    /// The caller is to download the entry, and then to call [`Cache::complete`].
    MustDownload,
}

pub(crate) struct Cache {
    capacity: usize,
    used: Arc<AtomicUsize>,
    entries: Mutex<Entries>,
    /// Held by the download that is next to get memory. It has the time at which the last one did.
    queue: tokio::sync::Mutex<Instant>,
}

impl Cache {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            used: Arc::default(),
            entries: Mutex::default(),
            queue: tokio::sync::Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Looks up an entry for a reader, who comes back for it unless it is ready.
    pub(crate) fn get(&self, key: Key) -> Lookup {
        let mut entries = lock(&self.entries);
        entries.set_rank(key, Rank::Unfinished);

        let downloads = entries.all.len() - entries.ready.len();
        match entries.all.get_mut(&key) {
            Some(Entry::Ready { bytes, .. }) => Lookup::Ready(bytes.clone()),
            Some(Entry::Failed(error)) => Lookup::Failed(error.clone()),
            Some(Entry::Downloading { is_awaited }) => {
                *is_awaited = true;
                Lookup::Pending
            }
            None if downloads >= MAX_DOWNLOADS => Lookup::Pending,
            None => {
                entries.all.insert(key, Entry::Downloading { is_awaited: true });
                Lookup::MustDownload
            }
        }
    }

    /// Like `get`, for someone who does not wait.
    pub(crate) fn peek(&self, key: Key) -> Option<Bytes> {
        match lock(&self.entries).all.get(&key)? {
            Entry::Ready { bytes, .. } => Some(bytes.clone()),
            Entry::Downloading { .. } | Entry::Failed(_) => None,
        }
    }

    pub(crate) fn contains(&self, key: Key) -> bool {
        lock(&self.entries).all.contains_key(&key)
    }

    /// Notes that a reader has reached the end of an entry.
    pub(crate) fn finish(&self, key: Key) {
        lock(&self.entries).set_rank(key, Rank::Finished);
    }

    /// Reserves memory for an entry that a reader waits for. One that is larger than the cache gets all of it.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Charge, ReplicationError> {
        let begun = Instant::now();
        let limit = self.capacity.saturating_sub(bytes + ENTRY_BYTES);
        let mut last_grant = self.queue.lock().await;
        loop {
            {
                let mut entries = lock(&self.entries);
                let has_room = self.evict(&mut entries, limit, Rank::Pinned);
                if has_room {
                    *last_grant = Instant::now();
                    return Ok(self.charge(bytes));
                }
            }

            // Give up only if no other download has got memory either. A queue that moves is only long.
            if begun.max(*last_grant).elapsed() >= IDLE_TIME {
                let reason = "no download ends: the bucket is slow, or remote.log.cache.bytes is too low";
                return Err(ReplicationError::Bucket(reason.to_owned()));
            }
            coverage::mark("a download waits for memory");
            sleep(MEMORY_POLL_INTERVAL).await;
        }
    }

    /// Reserves memory for all of these entries, with their sizes, or for none. The caller is to download them, and
    /// then to call [`Cache::complete`]. Fails if one of them exists, or if a reader waits for memory.
    pub(crate) fn reserve_ahead(&self, wanted: &[(Key, usize)]) -> Option<Vec<Charge>> {
        let _turn = self.queue.try_lock().ok()?;
        let wanted_bytes: usize = wanted.iter().map(|(_, bytes)| bytes + ENTRY_BYTES).sum();
        let kept_for_readers = self.capacity / 4;
        let limit = (self.capacity - kept_for_readers).checked_sub(wanted_bytes)?;

        let mut entries = lock(&self.entries);
        if wanted.iter().any(|(key, _)| entries.all.contains_key(key)) {
            return None;
        }
        let has_room = self.evict(&mut entries, limit, Rank::Paused);
        if !has_room {
            return None;
        }

        let mut charges = Vec::with_capacity(wanted.len());
        for &(key, bytes) in wanted {
            entries.all.insert(key, Entry::Downloading { is_awaited: false });
            charges.push(self.charge(bytes));
        }
        Some(charges)
    }

    /// Ends a download. Readers get its failure until [`Cache::forget_failure`] is called.
    pub(crate) fn complete(&self, key: Key, result: Result<(Bytes, Charge), ReplicationError>) {
        let mut entries = lock(&self.entries);
        let is_awaited = matches!(entries.all.get(&key), Some(Entry::Downloading { is_awaited: true }));
        let entry = match result {
            Ok((bytes, charge)) => {
                let rank = if is_awaited { Rank::Pinned } else { Rank::Unfinished };
                let since = Instant::now();
                entries.ready.insert(Evictable { rank, since, key });
                Entry::Ready { bytes: Bytes::from_owner(Charged { bytes, _charge: charge }), rank, since }
            }
            Err(error) => Entry::Failed(error),
        };
        entries.all.insert(key, entry);
    }

    pub(crate) fn forget_failure(&self, key: Key) {
        let mut entries = lock(&self.entries);
        if matches!(entries.all.get(&key), Some(Entry::Failed(_))) {
            entries.all.remove(&key);
        }
    }

    /// Drops all that has been downloaded.
    pub(crate) fn clear(&self) {
        let mut entries = lock(&self.entries);
        for entry in std::mem::take(&mut entries.ready) {
            entries.all.remove(&entry.key);
        }
    }

    pub(crate) fn drop_idle(&self) {
        let mut entries = lock(&self.entries);
        let now = Instant::now();
        let is_idle = |entry: &&Evictable| {
            let limit = if entry.rank == Rank::Paused { PAUSE_TIME } else { IDLE_TIME };
            now >= entry.since + limit
        };
        let idle: Vec<Evictable> = entries.ready.iter().filter(is_idle).copied().collect();

        for entry in idle {
            match entry.rank {
                Rank::Finished | Rank::Paused => {
                    entries.ready.remove(&entry);
                    entries.all.remove(&entry.key);
                }
                Rank::Unfinished | Rank::Pinned => entries.set_rank(entry.key, Rank::Paused),
            }
        }
    }

    fn charge(&self, bytes: usize) -> Charge {
        self.used.fetch_add(bytes + ENTRY_BYTES, Relaxed);
        Charge { used: Arc::clone(&self.used), bytes: bytes + ENTRY_BYTES }
    }

    /// Evicts entries up to the rank `highest`. Returns whether at most `limit` bytes are in use then.
    fn evict(&self, entries: &mut Entries, limit: usize, highest: Rank) -> bool {
        while self.used() > limit {
            let Some(&Evictable { rank, since, key }) = entries.ready.first() else { return false };
            let is_pinned = rank == Rank::Pinned && since.elapsed() < PIN_TIME;
            if rank > highest || is_pinned {
                return false;
            }
            entries.ready.pop_first();
            entries.all.remove(&key);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = 1000;

    fn read(cache: &Cache, number: u64) -> Bytes {
        let Lookup::Ready(bytes) = cache.get((0, number)) else { panic!("entry {number} is not ready") };
        bytes
    }

    async fn download(cache: &Cache, number: u64) -> Result<(), ReplicationError> {
        assert!(matches!(cache.get((0, number)), Lookup::MustDownload));
        cache.complete((0, number), Ok((vec![0; BLOCK].into(), cache.reserve(BLOCK).await?)));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_stays_for_its_reader_and_counts_until_it_is_sent() {
        let cache = Cache::new(BLOCK + ENTRY_BYTES);
        let begun = Instant::now();
        download(&cache, 1).await.unwrap();
        download(&cache, 2).await.unwrap();
        assert!(begun.elapsed() >= PIN_TIME && !cache.contains((0, 1)));

        let response = read(&cache, 2).slice(..1);
        assert!(matches!(download(&cache, 3).await, Err(ReplicationError::Bucket(_))));
        drop(response);
        assert_eq!(cache.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_queue_is_served() {
        let cache = Cache::new(BLOCK + ENTRY_BYTES);
        let begun = Instant::now();
        futures_util::future::try_join_all((0..20).map(|number| download(&cache, number))).await.unwrap();
        assert!(begun.elapsed() > IDLE_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unfinished_entry_outlasts_a_pause_unless_another_reader_needs_the_room() {
        let cache = Cache::new(3 * (BLOCK + ENTRY_BYTES));
        for number in 1..=3 {
            download(&cache, number).await.unwrap();
        }
        cache.finish((0, 3));
        for _ in 0..10 {
            sleep(IDLE_TIME).await;
            cache.drop_idle();
        }
        assert_eq!([1, 2, 3].map(|number| cache.contains((0, number))), [true, true, false]);

        assert!(cache.reserve_ahead(&[((0, 4), BLOCK)]).is_some());
        sleep(PAUSE_TIME).await;
        cache.drop_idle();
        assert_eq!(cache.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn reading_ahead_evicts_nothing_that_is_being_read() {
        let cache = Cache::new(2 * (BLOCK + ENTRY_BYTES));
        download(&cache, 1).await.unwrap();
        read(&cache, 1);
        assert!(cache.reserve_ahead(&[((0, 2), BLOCK)]).is_none());
        cache.finish((0, 1));
        assert!(cache.reserve_ahead(&[((0, 2), BLOCK)]).is_some());
    }
}
