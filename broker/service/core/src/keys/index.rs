//! The loaded key index of one partition, in one leader epoch.
//!
//! An entry maps the hash of a key or ID to an offset. Each sealed segment has its entries in a file, and the later
//! ones are in memory, in the *tail*.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::{Arc, Mutex, Weak},
};

use alluvium_protocol::ErrorCode;
use log_store::LeaderEpoch;
use replication::{Offsets, Partition};
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

use super::{
    entry::{self, Entry, Term},
    file::KeyFile,
    inbox::Inbox,
    lifecycle::{Lifecycle, Totals},
    tail::Tail,
};
use crate::{
    error::ServiceError,
    lock,
    partitions::local_log::{corrupt, run_blocking},
    rpc::routing::REQUEST_TIMEOUT,
};

type Files = Arc<[Arc<KeyFile>]>;

#[derive(Default)]
struct Entries {
    /// Oldest first.
    files: Files,
    /// The entries that follow the files.
    tail: Tail,
}

/// How much of the log the index covers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Indexed {
    pub end: i64,
    /// The counts of keys by state as of `end`, if the keys have a lifecycle, as those of jobs do.
    pub totals: Totals,
}

pub struct IndexedPartition {
    pub partition: Arc<Partition>,
    pub epoch: LeaderEpoch,
    /// `Partition::erasures_begun` before anything was read.
    erasures: u64,
    pub(super) lifecycle: Option<&'static dyn Lifecycle>,
    entries: Mutex<Entries>,
    /// Held while the list of files is brought up to date.
    refreshing: Mutex<()>,
    /// `Ok(None)` while the index is loading, and an error once it is unloaded.
    pub(super) indexed: watch::Sender<Result<Option<Indexed>, ServiceError>>,
    pub(super) inbox: Inbox,
    /// The requests that wait for a key's final event, by its hash.
    watchers: Mutex<HashMap<u128, Weak<Notify>>>,
}

impl IndexedPartition {
    pub(super) fn new(
        partition: Arc<Partition>,
        epoch: LeaderEpoch,
        lifecycle: Option<&'static dyn Lifecycle>,
    ) -> Self {
        Self {
            erasures: partition.erasures_begun(),
            partition,
            epoch,
            lifecycle,
            entries: Mutex::default(),
            refreshing: Mutex::default(),
            indexed: watch::Sender::new(Ok(None)),
            inbox: Inbox::default(),
            watchers: Mutex::default(),
        }
    }

    pub fn hash(&self, term: Term<'_>) -> u128 {
        term.hash(self.partition.topic_id())
    }

    /// Whether the index lacks the records that are erased.
    pub(super) fn follows_erasures(&self) -> bool {
        self.erasures == self.partition.erasures_begun()
    }

    /// Fails if the leader epoch has changed, or an erasure has begun.
    pub fn offsets(&self) -> Result<Offsets, ServiceError> {
        let offsets = self.partition.offsets()?;
        if offsets.epoch == self.epoch && self.follows_erasures() {
            Ok(offsets)
        } else {
            Err(ErrorCode::NotLeaderOrFollower.into())
        }
    }

    pub async fn confirm_leadership(&self) -> Result<(), ServiceError> {
        self.partition.confirm_leadership().await?;
        self.offsets().map(drop)
    }

    /// Waits until the index covers `offset`. With 0, waits until it is loaded.
    pub async fn reach(&self, offset: i64) -> Result<Indexed, ServiceError> {
        self.inbox.touch();
        let is_reached = |state: &Result<Option<Indexed>, _>| match state {
            Ok(indexed) => indexed.is_some_and(|indexed| indexed.end >= offset),
            Err(_) => true,
        };
        let mut indexed = self.indexed.subscribe();
        if !is_reached(&indexed.borrow()) {
            self.inbox.arrived.notify_one();
        }
        match timeout(REQUEST_TIMEOUT / 2, indexed.wait_for(is_reached)).await {
            Ok(Ok(indexed)) => indexed.clone().map(Option::unwrap_or_default),
            _ => Err(ServiceError::new(ErrorCode::RequestTimedOut, "the key index is still loading")),
        }
    }

    /// Waits until lookups see every record that was committed before this call.
    pub async fn synchronize(&self) -> Result<Indexed, ServiceError> {
        self.confirm_leadership().await?;
        self.reach(self.offsets()?.high_watermark).await
    }

    /// The last entry for each hash. The index must be loaded.
    pub async fn last(self: &Arc<Self>, hashes: &[u128]) -> Result<Vec<Option<Entry>>, ServiceError> {
        let (mut found, files) = self.last_in_tail(hashes);
        let may_exist = |hash: &u128| files.iter().any(|file| file.may_contain(*hash));
        if hashes.iter().zip(&found).any(|(hash, found)| found.is_none() && may_exist(hash)) {
            let hashes = hashes.to_vec();
            found = self.search(move |this| this.last_on_disk(&hashes)).await?;
        }

        let start = self.offsets()?.log_start;
        Ok(found.into_iter().map(|entry| entry.filter(|entry| entry.offset >= start)).collect())
    }

    fn last_in_tail(&self, hashes: &[u128]) -> (Vec<Option<Entry>>, Files) {
        let entries = lock(&self.entries);
        (hashes.iter().map(|hash| entries.tail.find(*hash).next()).collect(), Arc::clone(&entries.files))
    }

    fn last_on_disk(&self, hashes: &[u128]) -> Searched<Vec<Option<Entry>>> {
        let (mut found, files) = self.last_in_tail(hashes);
        for (hash, found) in hashes.iter().zip(&mut found) {
            let mut candidates = files.iter().rev().filter(|file| file.may_contain(*hash));
            while found.is_none()
                && let Some(file) = candidates.next()
            {
                *found =
                    file.last(Some(&self.partition), *hash).map_err(|error| (Arc::clone(file), error))?;
            }
        }
        Ok(found)
    }

    /// The first `limit` offsets with this hash, from offset `from` on. The index must be loaded.
    pub async fn range(
        self: &Arc<Self>,
        hash: u128,
        from: i64,
        limit: usize,
    ) -> Result<Vec<i64>, ServiceError> {
        let first = Entry::new(hash, from.max(self.offsets()?.log_start));
        self.search(move |this| {
            let (tail, files) = {
                let entries = lock(&this.entries);
                let tail = entries.tail.find(hash).take_while(|entry| entry.offset >= first.offset);
                (tail.collect::<Vec<_>>(), Arc::clone(&entries.files))
            };

            let mut found = Vec::new();
            for file in
                files.iter().filter(|file| file.segment.end_offset > first.offset && file.may_contain(hash))
            {
                let more = file.range(Some(&this.partition), first, limit - found.len());
                found.extend(more.map_err(|error| (Arc::clone(file), error))?);
            }

            // The writer may add a record to the tail after its segment got a file.
            let offsets: BTreeSet<_> = found.into_iter().chain(tail).map(|entry| entry.offset).collect();
            Ok(offsets.into_iter().take(limit).collect())
        })
        .await
    }

    /// Runs a search on a blocking thread. If it fails to read a file, builds that file again and repeats the search.
    async fn search<T: Send + 'static>(
        self: &Arc<Self>,
        search: impl Fn(&Self) -> Searched<T> + Send + 'static,
    ) -> Result<T, ServiceError> {
        let this = Arc::clone(self);
        run_blocking(&self.partition, move |_| {
            let mut rebuilt = BTreeSet::new();
            loop {
                let (file, error) = match search(&this) {
                    Ok(found) => return Ok(found),
                    Err(unreadable) => unreadable,
                };
                let base_offset = file.segment.base_offset;
                if !rebuilt.insert(base_offset) {
                    return Err(corrupt(format!("the key file of segment {base_offset}: {error}")));
                }
                this.refresh(Some(&file))?;
            }
        })
        .await
    }

    /// Brings the list of files up to date, and builds `unreadable` again. Returns the first offset that no file covers.
    /// Blocks.
    pub(super) fn refresh(&self, unreadable: Option<&Arc<KeyFile>>) -> Result<i64, ServiceError> {
        let _refreshing = lock(&self.refreshing);
        let (start, segments) = self.partition.sealed_segments()?;
        let before = Arc::clone(&lock(&self.entries).files);
        let known: HashMap<_, _> = before.iter().map(|file| (file.segment, file)).collect();

        let file_of = |segment| {
            let Some(&file) = known.get(&segment) else {
                return KeyFile::open_or_build(&self.partition, self.lifecycle, segment).map(Arc::new);
            };
            let is_unreadable = unreadable.is_some_and(|unreadable| Arc::ptr_eq(unreadable, file));
            // Free the memory of a file that could not be written, once the disk has room.
            if is_unreadable || (!file.is_written() && self.partition.has_disk_space()) {
                return KeyFile::build(&self.partition, self.lifecycle, segment).map(Arc::new);
            }
            Ok(Arc::clone(file))
        };
        let files: Files = segments.into_iter().map(file_of).collect::<Result<_, _>>()?;
        let end = files.last().map_or(start, |file| file.segment.end_offset.max(start));

        let mut entries = lock(&self.entries);
        entries.tail.remove_below(end);
        entries.files = files;
        Ok(end)
    }

    /// Reads a range of committed records into the index. Blocks.
    pub(super) fn read(&self, range: std::ops::Range<i64>) -> Result<(), ServiceError> {
        entry::scan(&self.partition, self.lifecycle, range).map(|entries| self.add(&entries))
    }

    pub(super) fn add(&self, added: &[Entry]) {
        {
            let tail = &mut lock(&self.entries).tail;
            for entry in added {
                tail.add(*entry);
            }
        }

        let Some(lifecycle) = self.lifecycle else { return };
        let watchers = lock(&self.watchers);
        for entry in added {
            if lifecycle.is_final(entry.state)
                && let Some(watcher) = watchers.get(&entry.hash).and_then(Weak::upgrade)
            {
                watcher.notify_waiters();
            }
        }
    }

    /// Returns a signal for the final events of a key. It also fires when the index is unloaded.
    pub fn watch(&self, hash: u128) -> Arc<Notify> {
        let mut watchers = lock(&self.watchers);
        // Before the table grows, drop the signals that nobody holds. The spare room keeps this rare.
        if watchers.len() == watchers.capacity() {
            watchers.retain(|_, watcher| watcher.strong_count() > 0);
            let count = watchers.len();
            watchers.reserve(count);
        }
        let known = watchers.entry(hash).or_default();
        let signal = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&signal);
        signal
    }

    pub(super) fn close(&self, reason: ServiceError) {
        self.indexed.send_modify(|state| *state = Err(reason));
        for watcher in lock(&self.watchers).values().filter_map(Weak::upgrade) {
            watcher.notify_waiters();
        }
    }

    /// The estimated memory use of the tail and of the files, in bytes.
    pub(super) fn memory(&self) -> (usize, usize) {
        let entries = lock(&self.entries);
        (entries.tail.memory(), entries.files.iter().map(|file| file.memory()).sum())
    }
}

/// The result of a search, or the file that could not be read.
type Searched<T> = Result<T, (Arc<KeyFile>, io::Error)>;
