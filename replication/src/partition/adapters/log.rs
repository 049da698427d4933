//! Implements openraft's log storage with [`log_store::Log`] and the flusher's queue.
//!
//! | openraft | implementation |
//! | --- | --- |
//! | `append` | readable from memory immediately and queued for the next group commit; the callback runs once that is durable, or with write caching once the entries are in the page cache |
//! | `save_vote` | uses the same queue, and returns once durable |
//! | `truncate_after` | truncates in memory, makes the `Cut` record durable, truncates the files, then returns |
//! | `purge` | advances the purge point in memory, queues `Snapshot` and `Purge`, and returns; files are unlinked once both are durable |
//! | `save_committed` | in memory only; checkpoints store it, clamped to the durable end |
//!
//! openraft terminates the Raft task on any `Err`, so these methods return an error only if it is fatal (durability
//! rule 6).

use std::{
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds, RangeInclusive},
    sync::Arc,
    time::Duration,
};

use futures_util::stream::{self, Stream};
use log_store::{
    Entry, Log, LogId, LogStoreError, Threshold, Vote,
    batch::HEADER_BYTES,
    compaction::follow,
    log::{EntryHead, QueuedWrite},
    wal::WalRecord,
};
use openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
    type_config::alias::{LogIdOf, VoteOf},
};
use tokio::sync::oneshot;

use super::probes::Probes;
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    Partition,
    appends::completion::Ticket,
    raft::{
        entry::{Payload, RaftEntry, TypeConfig, from_raft, to_raft, vote_from_raft, vote_to_raft},
        invariants::{Invariants, Violation},
        merged::{last_of, skipped},
    },
    storage::flusher::{AfterDurable, Append, Work},
    tasks,
};

/// Number of bytes that one read for replication loads into memory.
const REPLICATION_BYTES: Threshold<u64> = Threshold::new("replication read", 256..=1 << 20);
/// The most entries from the log in one request. Both nodes handle a request without a pause, so thousands of tiny
/// batches would hold up their producers.
const REPLICATION_ENTRIES: usize = 384;
/// Replaces `REPLICATION_BYTES` for non-sequential reads. Such a read follows a request that has failed or was rejected.
/// The next request may fail too, so it is kept small.
const PROBE_BYTES: Threshold<u64> = Threshold::new("probe read", 1..=16 << 10);
/// Entries more than this many bytes from the log end may no longer be in the page cache.
const OLD_BYTES: Threshold<u64> = Threshold::new("old entries", 0..=8 << 20);
/// Backoff after failing to read entries for a follower.
const READ_BACKOFF: Duration = Duration::from_millis(200);
/// Number of batch headers loaded into memory at a time when reading entries to apply them.
const APPLY_HEADS: Threshold<u64> = Threshold::new("headers to apply", 1..=256);

/// The storage of one group's log and vote.
#[derive(Clone)]
pub(crate) struct RaftLog {
    partition: Arc<Partition>,
    /// The index at which the last read for replication ended. This is per follower, because openraft creates one log
    /// reader for each.
    read_upto: Option<u64>,
    /// The average size of the entries in the last read, so that the next one reads little more than it sends.
    entry_bytes: u64,
    probes: Probes,
    /// Stores no-op (`Blank`) entries as one-record batches, so that openraft's storage test suite also exercises the
    /// batch code.
    #[cfg(test)]
    pub(crate) blank_as_batch: bool,
    /// Planted bug: allow a purge beyond the log end.
    #[cfg(test)]
    pub(crate) purges_beyond_end: bool,
}

impl RaftLog {
    pub(crate) fn new(partition: Arc<Partition>) -> Self {
        Self {
            partition,
            read_upto: None,
            entry_bytes: u64::MAX,
            probes: Probes::default(),
            #[cfg(test)]
            blank_as_batch: false,
            #[cfg(test)]
            purges_beyond_end: false,
        }
    }

    fn push(&self, work: Work) {
        self.partition.lane().push(work);
    }

    /// Queues a WAL record and waits until it is durable.
    async fn write(&self, record: WalRecord) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.push(Work::record(record, AfterDurable::Signal(sender)));
        receiver.await.map_err(flusher_stopped)
    }

    /// Takes the replica offline as diverged. The returned error terminates the Raft task.
    fn diverged(&self, violation: Violation) -> io::Error {
        self.partition.diverge(&violation);
        io::Error::other(violation)
    }

    /// Converts an entry to the log's format. Also returns its completion handle, if it has one.
    fn to_stored(&self, entry: RaftEntry) -> (Entry, Option<Ticket>) {
        let log_id = from_raft(&entry.log_id);
        test_hook! {
            if self.blank_as_batch && matches!(entry.payload, Payload::Blank) {
                return (Entry::Batch { log_id, batch: crate::tests::one_record_batch() }, None);
            }
        }

        match entry.payload {
            Payload::Batch { batch, ticket } => (Entry::Batch { log_id, batch }, ticket),
            Payload::Copy { batch, appended_ms } => (Entry::Copy { log_id, batch, appended_ms }, None),
            // Header-only entries are read from the log to be applied. They are never appended.
            Payload::Head(header) => {
                unreachable!("a header of {} bytes was appended as an entry", header.size())
            }
            Payload::Skipped | Payload::Mirrored(_) => unreachable!("a placeholder was appended as an entry"),
            control => {
                let payload = control.encode_control().unwrap_or_default();
                (Entry::Control { log_id, payload }, None)
            }
        }
    }

    /// The part of a range that is in the log.
    fn clamp_to_log(&self, range: impl RangeBounds<u64>) -> Range<u64> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };

        let log = self.partition.log();
        let log_start = log.floor().map_or(0, |floor| floor.index + 1);
        let log_end = log.last_log_id().map_or(0, |last| last.index + 1);

        let start = start.max(log_start);
        start..end.min(log_end).max(start)
    }

    /// Reads entries for a follower. Waiting for the disk on the runtime's thread would stall clients, and could make
    /// peers consider the node down. Old entries are therefore read on a blocking thread.
    ///
    /// With `may_merge`, entries that compaction has emptied stay merged. All returned entries are then committed.
    async fn read(
        &self,
        range: Range<u64>,
        max_bytes: u64,
        may_merge: bool,
    ) -> Result<Vec<Entry>, LogStoreError> {
        let log = self.partition.log();
        let read_committed = if may_merge { Log::merged_entries } else { Log::entries };

        let committed_end = self.partition.committed().map_or(0, |last| last.index + 1);
        let committed = range.start..range.end.min(committed_end);
        if committed.is_empty() {
            return log.entries(range, max_bytes);
        }

        // Uncommitted entries could be truncated while the blocking thread reads them, so that thread reads only
        // committed entries.
        if log.bytes_after(committed.start) > OLD_BYTES.get() {
            let step = self.partition.pacer().step();
            let read = tasks::spawn_blocking(move || {
                let _step = step;
                read_committed(&log, committed, max_bytes)
            });
            // A join error means that the runtime is shutting down.
            return read.await.unwrap_or(Ok(Vec::new()));
        }
        read_committed(&log, committed, max_bytes)
    }

    /// If the follower may have entries of `range`, returns placeholders for the first one, and for the one to ask about.
    fn probe(&mut self, range: &Range<u64>) -> Option<Vec<RaftEntry>> {
        let asked = self.probes.next(range)?;
        if !self.partition.is_elected() {
            return None;
        }

        let placeholder = |index| Some(skipped(LogId { term: self.partition.term_at(index)?, index }));
        let mut placeholders = vec![placeholder(range.start)?];
        if asked > range.start {
            placeholders.push(placeholder(asked)?);
        }

        self.read_upto = Some(asked + 1);
        Some(placeholders)
    }

    /// Reads entries to apply: control entries, and the headers of batches.
    fn heads(&self, range: Range<u64>) -> io::Result<Vec<RaftEntry>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let heads = self.partition.log().heads(range).map_err(|error| self.failed(error))?;
        heads.into_iter().map(|head| applied_entry(head).map_err(|error| self.failed(error))).collect()
    }

    /// Takes the partition offline after a log read error. The returned error terminates the Raft task.
    fn failed(&self, error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
        self.partition.fail(&error.to_string());
        io::Error::other(error)
    }
}

/// A flusher that stops drops the senders of its unfinished work.
fn flusher_stopped(_: oneshot::error::RecvError) -> io::Error {
    io::Error::other("the flusher stopped")
}

/// Converts stored entries for a follower. A merged batch is followed by a placeholder for the last entry that it stands for.
fn to_replicated(log: &Log, stored: Vec<Entry>) -> io::Result<Vec<RaftEntry>> {
    let mut entries = Vec::with_capacity(stored.len());
    for entry in stored {
        let (log_id, payload) = match entry {
            Entry::Control { log_id, payload } => (log_id, Payload::decode_control(&payload)?),
            Entry::Batch { log_id, batch } | Entry::Copy { log_id, batch, .. } => {
                let appended_ms = log.appended_ms(batch.base_offset());
                (log_id, Payload::Copy { batch, appended_ms })
            }
        };

        let entry = RaftEntry { log_id: to_raft(log_id), payload };
        let last = last_of(&entry);
        entries.push(entry);
        if last != log_id {
            entries.push(skipped(last));
        }
    }
    Ok(entries)
}

/// Converts a stored header into an entry for the state machine.
pub(crate) fn applied_entry(head: EntryHead) -> io::Result<RaftEntry> {
    Ok(match head {
        EntryHead::Control { log_id, payload, .. } => {
            RaftEntry { log_id: to_raft(log_id), payload: Payload::decode_control(&payload)? }
        }
        EntryHead::Batch { log_id, header } => {
            RaftEntry { log_id: to_raft(log_id), payload: Payload::Head(header) }
        }
    })
}

impl RaftLogReader<TypeConfig> for RaftLog {
    /// Returns batch headers only. openraft calls this to re-apply entries at startup and to find memberships and log
    /// IDs.
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftEntry>, io::Error> {
        self.heads(self.clamp_to_log(range))
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<TypeConfig>>, io::Error> {
        Ok(self.partition.vote().map(vote_to_raft))
    }

    /// Reads entries for replication, including their records. Stops at a byte limit, but returns at least one entry if
    /// the range is not empty. If the entry at `start` has been purged, returns nothing instead of skipping to later
    /// entries. openraft then sends a snapshot. The result may omit entries; see `merged`.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftEntry>, io::Error> {
        let log = self.partition.log();
        let is_purged = || log.floor().is_some_and(|floor| start <= floor.index);
        let range = self.clamp_to_log(start..end);
        if range.is_empty() || is_purged() {
            return Ok(Vec::new());
        }

        if let Some(placeholders) = self.probe(&range) {
            return Ok(placeholders);
        }

        let is_sequential = self.read_upto.unwrap_or(0) == start;
        let max_bytes = if is_sequential { REPLICATION_BYTES.get() } else { PROBE_BYTES.get() };
        let cached = self.partition.take_unsent(range.clone(), max_bytes);
        let read = if cached.is_empty() {
            let max_bytes = max_bytes.min(self.entry_bytes.saturating_mul(REPLICATION_ENTRIES as u64));
            let mut read = Box::pin(self.read(range, max_bytes, is_sequential)).await;
            if let Ok(stored) = &mut read {
                stored.truncate(REPLICATION_ENTRIES);
            }
            read
        } else {
            Ok(cached.into_iter().map(|(log_id, batch)| Entry::Batch { log_id, batch }).collect())
        };

        // The files may have been removed while they were read.
        if is_purged() {
            return Ok(Vec::new());
        }
        let stored = match read {
            Ok(stored) => stored,
            // Not fatal: the replica still votes and appends. The repair loop transfers leadership to a replica that
            // can read these entries.
            Err(error) => {
                self.partition.read_failed(error);
                tokio::time::sleep(READ_BACKOFF).await;
                return Ok(Vec::new());
            }
        };

        let entries = to_replicated(&log, stored)?;
        self.read_upto = Some(entries.last().map_or(start, |last| last.log_id.index + 1));
        let bytes: usize = entries.iter().map(|entry| entry.payload.size()).sum();
        self.entry_bytes = bytes.div_ceil(entries.len().max(1)).max(HEADER_BYTES) as u64;
        Ok(entries)
    }

    /// Streams headers to the state machine, in bounded chunks.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<RaftEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let log = self.clone();
        let range = self.clamp_to_log(range);
        stream::iter(Heads { log, next: range.start, end: range.end, chunk: Vec::new().into_iter() })
    }

    /// The last log ID of each term in the range.
    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<LogIdOf<TypeConfig>>,
    ) -> Result<Vec<LogIdOf<TypeConfig>>, io::Error> {
        let first = from_raft(range.start()).index;
        let last = from_raft(range.end()).index;

        // A term ends where the next one begins. The current term has no end yet.
        let terms = self.partition.log().terms();
        let last_indexes = terms.iter().skip(1).map(|next| next.first_index - 1).chain([u64::MAX]);

        let mut log_ids = Vec::new();
        for (row, last_of_term) in terms.iter().zip(last_indexes) {
            if last_of_term >= first && row.first_index <= last {
                log_ids.push(to_raft(LogId { term: row.term, index: last_of_term.min(last) }));
            }
        }
        log_ids.dedup();
        Ok(log_ids)
    }
}

/// Iterates over the entries to apply, reading them in chunks.
struct Heads {
    log: RaftLog,
    /// The index at which the next chunk begins.
    next: u64,
    end: u64,
    chunk: std::vec::IntoIter<RaftEntry>,
}

impl Iterator for Heads {
    type Item = io::Result<RaftEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(entry) = self.chunk.next() {
            return Some(Ok(entry));
        }
        if self.next >= self.end {
            return None;
        }

        let until = self.end.min(self.next + APPLY_HEADS.get());
        match self.log.heads(self.next..until) {
            Ok(entries) if entries.is_empty() => {
                self.next = self.end;
                let missing = io::Error::other("an entry that is to be applied is not in the log");
                Some(Err(self.log.failed(missing)))
            }
            Ok(entries) => {
                self.next += entries.len() as u64;
                self.chunk = entries.into_iter();
                self.chunk.next().map(Ok)
            }
            Err(error) => {
                self.next = self.end;
                Some(Err(error))
            }
        }
    }
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let log = self.partition.log();
        Ok(LogState {
            last_purged_log_id: log.floor().map(to_raft),
            last_log_id: log.last_log_id().or(log.floor()).map(to_raft),
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        // A new leader creates its readers before it appends its first entry.
        let last = self.partition.open_log().and_then(|log| log.last_log_id());
        Self { probes: Probes::new(last.map_or(0, |last| last.index + 1)), ..self.clone() }
    }

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig>) -> Result<(), io::Error> {
        let vote: Vote = vote_from_raft(vote);
        if i32::try_from(vote.term).is_err() {
            return Err(io::Error::other(format!("term {} does not fit a leader epoch", vote.term)));
        }

        self.partition.before_save_vote(vote).map_err(|violation| self.diverged(violation))?;
        Box::pin(self.write(WalRecord::Vote { replica: self.partition.replica(), vote })).await?;
        self.partition.vote_saved(vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<TypeConfig>>) -> Result<(), io::Error> {
        let committed = committed.as_ref().map(from_raft);
        self.partition.commit(committed).map_err(|violation| self.diverged(violation))
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<TypeConfig>>, io::Error> {
        Ok(self.partition.committed().map(to_raft))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let previous = self.partition.log().last_log_id();
        match self.append_in_memory(entries, Some(callback))? {
            Some(append) => self.partition.store(append, previous).await,
            None => Ok(()),
        }
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogIdOf<TypeConfig>>) -> Result<(), io::Error> {
        let after = last_log_id.as_ref().map(from_raft);
        let log = self.partition.log();
        let removes_nothing =
            after.is_some_and(|after| log.last_log_id().is_none_or(|last| last.index <= after.index));
        if removes_nothing {
            return Ok(());
        }

        self.partition.end_caching().await?;
        let end = log.truncate_after(after).map_err(|error| self.failed(error))?;
        test_hook! {
            if planted::has(Bug::CutForgotten) {
                self.partition.cut(end.last, end.next_offset);
                return Ok(());
            }
        }

        let (sender, receiver) = oneshot::channel();
        self.push(Work::record(
            WalRecord::Cut { replica: self.partition.replica(), after: end.last, end },
            AfterDurable::CutFiles(Arc::clone(&self.partition), sender),
        ));
        receiver.await.map_err(flusher_stopped)?;

        self.partition.cut(end.last, end.next_offset);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogIdOf<TypeConfig>) -> Result<(), io::Error> {
        let upto = from_raft(&log_id);
        let log = self.partition.log();
        if log.floor().is_some_and(|floor| upto.index <= floor.index) {
            return Ok(());
        }

        let is_beyond_end = log.last_log_id().is_none_or(|last| upto.index > last.index);
        test_hook! {
            if is_beyond_end && self.blank_as_batch {
                // openraft's test suite purges beyond the log end. That is allowed only if a snapshot covers the purged
                // entries, so install an empty snapshot instead.
                let next_offset = log.next_offset();
                let replica = self.partition.replica();
                let (sender, receiver) = oneshot::channel();
                let files = log.install(upto, next_offset).map_err(|error| self.failed(error))?;
                let record =
                    WalRecord::Installed { replica, log_id: upto, snapshot: Default::default(), next_offset };
                self.push(Work::record(record, AfterDurable::Remove(files, sender)));
                return receiver.await.map_err(io::Error::other);
            }
        }
        test_hook! {
            let is_beyond_end = is_beyond_end && !self.purges_beyond_end;
        }
        if is_beyond_end && log.size() > 0 && !self.may_purge_beyond_end(upto) {
            self.partition.fail("openraft tried to purge a log beyond its end");
            return Err(io::Error::other(format!("purge to {upto:?} above the end {:?}", log.last_log_id())));
        }

        self.partition.end_caching().await?;
        let (offset, files) = log.purge(upto).map_err(|error| self.failed(error))?;

        let replica = self.partition.replica();
        if let Some(snapshot) = self.partition.snapshot() {
            self.push(Work::record(
                WalRecord::Snapshot { replica, snapshot: snapshot.encode() },
                AfterDurable::Nothing,
            ));
        }
        self.push(Work::record(
            WalRecord::Purge { replica, floor: upto, offset },
            AfterDurable::Unlink(files),
        ));
        Ok(())
    }
}

impl RaftLog {
    /// Appends entries for a replica without a Raft task, and queues them for the next group commit.
    pub(crate) fn append_entries(&self, entries: impl IntoIterator<Item = RaftEntry>) -> io::Result<()> {
        if let Some(append) = self.append_in_memory(entries, None)? {
            self.push(Work::append(append));
        }
        Ok(())
    }

    /// Makes entries readable, and returns the work that stores them and then runs `callback`. Without entries, there
    /// is no work, and `callback` runs at once.
    fn append_in_memory(
        &self,
        entries: impl IntoIterator<Item = RaftEntry>,
        callback: Option<IOFlushed<TypeConfig>>,
    ) -> io::Result<Option<Append>> {
        let log = self.partition.log();
        let mut end = LogEnd { last: log.last_log_id(), next_offset: log.next_offset() };
        // The completion handles of `acks=0` and `acks=1` batches, each with the position of its batch in `entries`.
        let mut tickets = Vec::new();
        let mut continuity = Ok(());
        let entries = entries.into_iter();
        let mut writes = Vec::with_capacity(entries.size_hint().0);

        // `Log::append` collects this iterator, which saves a second vector. It ends before an entry that does not
        // continue the log.
        let stored = entries.enumerate().map_while(|(place, mut entry)| {
            let mut source_append_ms = None;
            if let Payload::Mirrored(write) = entry.payload {
                source_append_ms = write.appended_ms();
                entry.payload = write.resolve(end.next_offset);
            }
            continuity = end.advance(&mut entry);
            if let Payload::Membership(membership) = &entry.payload {
                self.partition.before_append_membership(entry.log_id.index, membership);
            }

            let (entry, ticket) = self.to_stored(entry);
            let entry = match (entry, source_append_ms) {
                (Entry::Batch { log_id, batch }, Some(appended_ms)) => {
                    Entry::Copy { log_id, batch, appended_ms }
                }
                (entry, _) => entry,
            };
            if let Some(ticket) = ticket {
                tickets.push((place, ticket));
            }
            continuity.is_ok().then_some(entry)
        });
        log.append(stored, self.partition.now_ms(), &mut writes);
        continuity.map_err(|violation| self.diverged(violation))?;

        self.report_appended(&writes, tickets)?;

        let Some(last) = writes.last().map(QueuedWrite::last_entry) else {
            if let Some(callback) = callback {
                callback.io_completed(Ok(()));
            }
            return Ok(None);
        };
        let next_offset = log.next_offset();
        Ok(Some(Append { partition: Arc::clone(&self.partition), writes, last, next_offset, callback }))
    }

    /// Tells the partition about each appended entry. Each ticket comes with the position of its batch in `writes`.
    fn report_appended(&self, writes: &[QueuedWrite], tickets: Vec<(usize, Ticket)>) -> io::Result<()> {
        let mut tickets = tickets.into_iter().peekable();
        for (place, write) in writes.iter().enumerate() {
            let ticket =
                tickets.next_if(|(ticket_place, _)| *ticket_place == place).map(|(_, ticket)| ticket);
            match write {
                QueuedWrite::Control { log_id, payload, .. } => {
                    self.partition
                        .appended_control(*log_id, payload)
                        .map_err(|violation| self.diverged(violation))?;
                }
                QueuedWrite::Batch { log_id, batch, position, .. } => {
                    let begins_segment = *position == 0;
                    self.partition
                        .appended(*log_id, batch, begins_segment, ticket)
                        .map_err(|violation| self.diverged(violation))?;
                }
            }
        }
        Ok(())
    }

    /// Whether the log may be purged up to `upto`, which is beyond the log's end. Such a purge removes all entries, so
    /// a snapshot must cover everything up to `upto` (durability rule 4).
    fn may_purge_beyond_end(&self, upto: LogId) -> bool {
        self.partition.snapshot().is_some_and(|snapshot| snapshot.log_id >= Some(upto))
    }
}

/// Where the log will end once the entries seen so far are appended.
struct LogEnd {
    last: Option<LogId>,
    next_offset: i64,
}

impl LogEnd {
    /// Fits `entry` to the end of the log, and moves the end past it.
    ///
    /// # Errors
    /// The entry is a copied batch that does not continue the log.
    fn advance(&mut self, entry: &mut RaftEntry) -> Result<(), Violation> {
        let mut continuity = Ok(());
        match &mut entry.payload {
            Payload::Batch { batch, .. } => self.next_offset += i64::from(batch.last_offset_delta()) + 1,
            Payload::Copy { batch, .. } => {
                if batch.base_offset() != self.next_offset
                    && let Ok(fitted) = follow(batch.clone(), self.next_offset)
                {
                    *batch = fitted;
                }
                let header = batch.header();
                continuity =
                    Invariants::copied(from_raft(&entry.log_id), &header, self.last, self.next_offset);
                self.next_offset = header.next_offset();
            }
            _ => {}
        }

        self.last = Some(last_of(entry));
        continuity
    }
}
