//! The flusher's work queue, and the policy for when a group commit (`Round`) stops collecting work and is written.
//!
//! The two flusher threads take turns as the gatherer, which dequeues work to build the next group commit. The gatherer
//! stops when the previous group commit is durable and the new one is large enough (see `LingerEstimate`). Meanwhile,
//! the other thread syncs a group commit or waits for its turn.

use std::{
    collections::VecDeque,
    fmt,
    path::PathBuf,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use log_store::{ReplicaId, Threshold, log::QueuedWrite, wal::WalRecord};
use tokio::sync::oneshot;

use super::cache::{Append, Cache};
use crate::{Partition, lock, storage::background::DiskWork, wait, wait_for};

/// A work item from a Raft group.
pub(crate) struct Work {
    pub(super) lane: usize,
    bytes: usize,
    pub(super) kind: Kind,
}

pub(super) enum Kind {
    Append(Append),
    Record {
        record: WalRecord,
        after: AfterDurable,
    },
    /// Writes nothing to the WAL. Notifies the caller once all earlier work is durable.
    Barrier(ReplicaId, oneshot::Sender<()>),
}

/// What to do once a record is durable.
pub(crate) enum AfterDurable {
    Nothing,
    /// Notify the waiting caller.
    Signal(oneshot::Sender<()>),
    /// Truncate the files to the log end, then notify the caller (durability rule 3). The truncation need not be
    /// synced.
    CutFiles(Arc<Partition>, oneshot::Sender<()>),
    /// Remove the files, then notify the caller. The order matters, because the caller's next append may reuse the file
    /// names (durability rule 5).
    Remove(Vec<PathBuf>, oneshot::Sender<()>),
    /// Unlink the files in the background. The list of files was determined when the WAL record was queued (durability
    /// rule 5).
    Unlink(Vec<PathBuf>),
    /// Run a closure on the background worker.
    Then(DiskWork),
    /// Run a closure at once, on the flusher's thread. It must not block.
    Inline(Box<dyn FnOnce() + Send>),
}

impl fmt::Debug for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            Kind::Append(Append { partition, last, .. }) => {
                write!(f, "append to {partition:?} up to {last:?}")
            }
            Kind::Record { record, .. } => write!(f, "{record:?}"),
            Kind::Barrier(..) => f.write_str("a barrier"),
        }
    }
}

impl Work {
    /// Creates the work item that writes appended entries to disk. The entries have already been appended to the log in
    /// memory.
    pub(crate) fn append(append: Append) -> Self {
        let bytes = append.writes.iter().map(write_bytes).sum();
        Self { lane: 0, bytes, kind: Kind::Append(append) }
    }

    /// If this append is too large for one group commit, splits off a prefix of at least one entry. An append can get
    /// that large because openraft merges many appends into one.
    fn split_off_front(&mut self, round_bytes: usize) -> Option<Self> {
        let Kind::Append(Append { partition, writes, .. }) = &mut self.kind else { return None };
        if self.bytes <= round_bytes || writes.len() < 2 {
            return None;
        }

        // The last entry always stays behind, with the callback.
        let mut bytes = write_bytes(&writes[0]);
        let mut count = 1;
        while count < writes.len() - 1 && bytes + write_bytes(&writes[count]) <= round_bytes {
            bytes += write_bytes(&writes[count]);
            count += 1;
        }
        let front: Vec<QueuedWrite> = writes.drain(..count).collect();
        self.bytes -= bytes;

        let last_write = &front[count - 1];
        let last = last_write.last_entry();
        let next_offset = match last_write {
            QueuedWrite::Control { offset, .. } => *offset,
            QueuedWrite::Batch { batch, .. } => batch.next_offset(),
        };
        let append =
            Append { partition: Arc::clone(partition), writes: front, last, next_offset, callback: None };
        Some(Self { lane: self.lane, bytes, kind: Kind::Append(append) })
    }

    /// Writes a WAL record other than an append.
    pub(crate) fn record(record: WalRecord, after: AfterDurable) -> Self {
        Self { lane: 0, bytes: record.encoded_len(), kind: Kind::Record { record, after } }
    }

    /// Notifies `sender` once everything that was queued before is durable, and the batches of `replica` are in its files.
    pub(crate) fn barrier(replica: ReplicaId, sender: oneshot::Sender<()>) -> Self {
        Self { lane: 0, bytes: 1, kind: Kind::Barrier(replica, sender) }
    }

    /// Approximate size in the WAL.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of Raft entries in this work item.
    fn entries(&self) -> usize {
        match &self.kind {
            Kind::Append(append) => append.writes.len(),
            Kind::Record { .. } | Kind::Barrier(..) => 0,
        }
    }

    /// Sets the flush queue (`lane`) that receives the completion.
    pub(crate) fn of_lane(mut self, lane: usize) -> Self {
        self.lane = lane;
        self
    }
}

/// This much work wakes an idle flusher while the workers still add more, so that disk and CPU work overlap. If it were
/// above the bytes that producers have in flight, batches would move in lockstep: all received, then all written, then
/// all acknowledged.
const WAKE_BYTES: Threshold<usize> = Threshold::new("submitted bytes", 1..=256 << 10);

/// This much work is worth waking the second thread, which encodes it while the previous group commit is being synced.
/// With no sync in progress, a group commit takes no more than this, and leaves the rest to the next.
const EARLY_BYTES: usize = 512 << 10;

/// A group commit of this size does not wait for more entries.
const LINGER_BYTES: usize = 64 << 10;

/// Maximum time that a group commit waits for more batches from active producers: about one round trip to a producer on
/// the same machine.
const MAX_LINGER: Duration = Duration::from_micros(150);

/// A group commit waits for more entries only if the usual number of entries in flight is at most this. Above this
/// number, group commits are already large enough.
const FEW_ENTRIES: usize = 8;

/// The most group commits that do not linger, after one has lingered in vain.
const MAX_LINGER_BACKOFF: u32 = 64;

/// Maximum WAL overhead per entry, in bytes.
pub(super) const RECORD_BYTES: usize = 48;

/// An entry's approximate size in the WAL.
pub(super) fn write_bytes(write: &QueuedWrite) -> usize {
    RECORD_BYTES + write.size()
}

/// The shared queue that carries work from each runtime's flush queue (`Lane`) to the flusher's threads.
#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<QueueState>,
    /// Wakes the thread that is gathering work for the next group commit. Signaled when more work arrives or the
    /// previous group commit becomes durable.
    gathering: Condvar,
    /// Wakes the flusher's standby thread when no thread is gathering work for the next group commit.
    standby: Condvar,
    queued_bytes: AtomicU64,
    completed_rounds: AtomicU64,
    /// The appends that bypass this queue.
    pub(crate) cache: Cache,
    /// Wakes the simulated flusher task.
    #[cfg(test)]
    pub(super) arrived: tokio::sync::Notify,
}

#[derive(Default)]
struct QueueState {
    work: VecDeque<Work>,
    /// Total bytes of `work`.
    bytes: usize,
    /// Total entries of `work`.
    entries: usize,
    estimate: LingerEstimate,
    /// The number of entries that the next group commit briefly waits to collect; 0 if it does not wait.
    awaited_entries: usize,
    /// Whether a thread is gathering work for the next group commit.
    has_gatherer: bool,
    /// True while the thread that gathers the next group commit is waiting, either for work or for the previous group
    /// commit to finish.
    gatherer_waits: bool,
    /// Whether a group commit is being written and synced.
    syncing: bool,
    stopping: bool,
    /// A write or a sync failed: all work is dropped.
    is_ended: bool,
}

impl QueueState {
    /// Dequeues work until the group commit reaches `target_bytes`. Stops earlier if the next item would take it over
    /// the hard limit, `round_bytes`. A record that exceeds the hard limit by itself gets its own group commit.
    fn take(&mut self, gathered: &mut Gathered, round_bytes: usize, target_bytes: usize) -> Vec<Work> {
        let mut taken = Vec::new();
        while let Some(work) = self.work.front_mut() {
            let exceeds_limit = gathered.bytes > 0 && gathered.bytes + work.bytes > round_bytes;
            if exceeds_limit || gathered.bytes >= target_bytes {
                break;
            }

            let Some(work) = work.split_off_front(round_bytes).or_else(|| self.work.pop_front()) else {
                break;
            };

            let entries = work.entries();
            gathered.bytes += work.bytes;
            gathered.entries += entries;
            self.bytes -= work.bytes;
            self.entries -= entries;
            taken.push(work);
        }
        taken
    }
}

/// Estimates how many entries are usually in flight, and how long a group commit should linger for them.
///
/// A synchronous producer sends its next batch right after each acknowledgement. If an fsync takes about as long as
/// that round trip, the producers split into two halves that use alternate group commits. This doubles the number of
/// fsyncs. To prevent the split, a small group commit waits until it has the usual number of entries. It waits no
/// longer than the last fsync took, so its latency at most doubles.
///
/// Not every load has such producers. The steps of one transaction write one, two or three entries, and nothing more
/// comes until they are durable. So after each wait that gains no entry, twice as many group commits do not wait.
#[derive(Debug, Default)]
struct LingerEstimate {
    /// The entries in flight at the last group commit.
    expected: usize,
    linger: Duration,
    /// How many group commits did not linger after the last wait in vain. A wait that gains entries halves it.
    backoff: u32,
    /// How many of those are still to come.
    rounds_until_linger: u32,
}

impl LingerEstimate {
    /// Records a completed group commit. `queued` is how many more entries arrived during its fsync.
    fn synced(&mut self, gathered: &Gathered, queued: usize, took: Duration) {
        self.expected = gathered.entries + queued;
        self.linger = took.min(MAX_LINGER);

        match gathered.entries_before_linger {
            None => self.rounds_until_linger = self.rounds_until_linger.saturating_sub(1),
            Some(before) if before < gathered.entries => self.backoff /= 2,
            Some(_) => {
                self.backoff = (2 * self.backoff).clamp(1, MAX_LINGER_BACKOFF);
                self.rounds_until_linger = self.backoff;
            }
        }
    }

    /// How many more entries the group commit should wait for.
    fn missing(&self, gathered: &Gathered) -> usize {
        if self.rounds_until_linger > 0 || self.expected > FEW_ENTRIES || gathered.bytes >= LINGER_BYTES {
            return 0;
        }
        self.expected.saturating_sub(gathered.entries)
    }
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("queued_bytes", &self.queued_bytes).finish_non_exhaustive()
    }
}

impl Queue {
    /// Adds work. It may wait until [`Queue::submit`]. After [`Queue::end`], it is dropped instead.
    pub(crate) fn push(&self, work: Work) {
        self.queued_bytes.fetch_add(work.bytes as u64, Ordering::Relaxed);
        let mut state = lock(&self.state);
        if state.is_ended {
            // Drop the work. Its callbacks then never run, so nothing is acknowledged.
            return;
        }

        state.entries += work.entries();
        state.bytes += work.bytes;
        state.work.push_back(work);

        if state.bytes >= WAKE_BYTES.get() {
            drop(state);
            self.submit();
        }
    }

    /// Adds an append that is acknowledged without a sync. It may wait until [`Cache::submit`].
    pub(crate) fn push_cached(&self, append: Append) {
        self.begin_cache_work(append.bytes());
        self.cache.push(append);
    }

    /// Counts disk work of the cache as queued, so that the watchdog notices if it hangs.
    pub(super) fn begin_cache_work(&self, bytes: u64) {
        self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn end_cache_work(&self, bytes: u64) {
        self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        // Progress in the page cache must not hide a group commit that hangs.
        if !lock(&self.state).syncing {
            self.completed_rounds.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Makes sure that a thread will take the queued work.
    pub(crate) fn submit(&self) {
        let mut state = lock(&self.state);
        if state.work.is_empty() {
            return;
        }
        test_hook! {
            self.arrived.notify_one();
        }

        // A thread that is syncing checks for work by itself when it finishes. One that lingers need not wake until all
        // the entries that it expects have arrived.
        let may_wait = if state.syncing {
            state.bytes < EARLY_BYTES
        } else {
            state.entries < state.awaited_entries && state.bytes < LINGER_BYTES
        };
        if may_wait {
            return;
        }

        // A thread that is woken while the lock is held would block again at once.
        if state.gatherer_waits {
            state.gatherer_waits = false;
            drop(state);
            self.gathering.notify_one();
        } else if !state.has_gatherer {
            drop(state);
            self.standby.notify_one();
        }
    }

    /// Bytes queued and not yet durable.
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.queued_bytes.load(Ordering::Relaxed)
    }

    /// The number of completed group commits, including empty ones, and of the cache's steps.
    pub(crate) fn completed_rounds(&self) -> u64 {
        self.completed_rounds.load(Ordering::Relaxed)
    }

    /// Builds the next group commit, of at most `round_bytes`, by passing queued work to `encode`. When this group
    /// commit is large enough and the previous one is durable, sets `syncing` and returns. Returns `None` once the
    /// queue is closed.
    pub(super) fn gather(&self, round_bytes: usize, mut encode: impl FnMut(Vec<Work>)) -> Option<Gathered> {
        let mut state = lock(&self.state);
        while state.has_gatherer {
            state = wait(&self.standby, state);
        }
        state.has_gatherer = true;

        let mut gathered = Gathered::default();
        let mut linger_deadline = None;
        while !state.is_ended {
            let target_bytes = if state.syncing { round_bytes } else { EARLY_BYTES.min(round_bytes) };
            let taken = state.take(&mut gathered, round_bytes, target_bytes);
            if !taken.is_empty() {
                drop(state);
                encode(taken);
                state = lock(&self.state);
                continue;
            }

            if state.stopping && gathered.bytes == 0 {
                break;
            }

            // Wait for the first work, or for the previous group commit to become durable.
            if gathered.bytes == 0 || state.syncing {
                state.gatherer_waits = true;
                state = wait(&self.gathering, state);
                state.gatherer_waits = false;
                continue;
            }

            // The group commit could be written now. A small one first lingers for the entries that usually come.
            let missing_entries = state.estimate.missing(&gathered);
            if missing_entries > 0 && !state.stopping {
                let deadline = *linger_deadline.get_or_insert_with(|| Instant::now() + state.estimate.linger);
                let time_left = deadline.saturating_duration_since(Instant::now());
                if !time_left.is_zero() {
                    gathered.entries_before_linger.get_or_insert(gathered.entries);
                    state.awaited_entries = missing_entries;
                    state.gatherer_waits = true;
                    state = wait_for(&self.gathering, state, time_left);
                    state.gatherer_waits = false;
                    state.awaited_entries = 0;
                    continue;
                }
            }

            state.syncing = true;
            state.has_gatherer = false;
            // Wake the standby flusher thread only for much work. Otherwise this thread takes it after the sync.
            if state.bytes >= EARLY_BYTES {
                drop(state);
                self.standby.notify_one();
            }
            return Some(gathered);
        }

        // The queue is closed. Let the other thread find that out too.
        state.has_gatherer = false;
        self.standby.notify_all();
        None
    }

    /// Records a completed group commit and the duration of its fsync.
    pub(super) fn synced(&self, gathered: &Gathered, took: Duration) {
        let mut state = lock(&self.state);
        state.syncing = false;
        let queued = state.entries;
        state.estimate.synced(gathered, queued, took);

        self.queued_bytes.fetch_sub(gathered.bytes as u64, Ordering::Relaxed);
        self.completed_rounds.fetch_add(1, Ordering::Relaxed);

        if state.gatherer_waits {
            state.gatherer_waits = false;
            drop(state);
            self.gathering.notify_one();
        }
    }

    /// Closes the queue once all queued work is durable.
    pub(super) fn stop(&self) {
        lock(&self.state).stopping = true;
        self.gathering.notify_all();
        self.standby.notify_all();
    }

    /// Whether [`Queue::stop`] was called.
    pub(super) fn is_stopping(&self) -> bool {
        lock(&self.state).stopping
    }

    /// Aborts the queue, dropping all queued and future work.
    pub(super) fn end(&self) {
        let mut state = lock(&self.state);
        state.is_ended = true;
        state.work.clear();
        test_hook! {
            self.arrived.notify_one();
        }
        self.gathering.notify_all();
        self.standby.notify_all();
    }

    /// Whether the queue was aborted.
    pub(super) fn is_ended(&self) -> bool {
        lock(&self.state).is_ended
    }

    /// A non-blocking `Queue::gather`. Returns `None` if the queue is empty.
    #[cfg(test)]
    pub(super) fn gather_now(&self, round_bytes: usize, encode: impl FnOnce(Vec<Work>)) -> Option<Gathered> {
        let mut gathered = Gathered::default();
        let taken = lock(&self.state).take(&mut gathered, round_bytes, round_bytes);
        let is_any = !taken.is_empty();
        encode(taken);
        is_any.then_some(gathered)
    }

    /// Wakes the threads, which otherwise leave less than [`EARLY_BYTES`] queued during a sync. Returns whether they have
    /// taken all work.
    #[cfg(test)]
    pub(crate) fn drain(&self) -> bool {
        self.gathering.notify_all();
        self.standby.notify_all();
        self.is_empty()
    }

    /// Whether no work is queued.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.state).work.is_empty()
    }
}

/// The amount of work gathered into a group commit.
#[derive(Default)]
pub(super) struct Gathered {
    bytes: usize,
    entries: usize,
    /// `None` if the group commit did not linger.
    entries_before_linger: Option<usize>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: usize = 16 << 10;

    fn round(entries: usize) -> Gathered {
        Gathered { bytes: entries * BATCH, entries, entries_before_linger: None }
    }

    /// Runs a group commit that begins with `entries`, and gets `late` more if it waits. Returns whether it did.
    fn lingers(estimate: &mut LingerEstimate, entries: usize, late: usize) -> bool {
        let waits = estimate.missing(&round(entries)) > 0;
        if waits {
            let gathered = Gathered { entries_before_linger: Some(entries), ..round(entries + late) };
            estimate.synced(&gathered, 0, MAX_LINGER);
        } else {
            estimate.synced(&round(entries), late, MAX_LINGER);
        }
        waits
    }

    #[test]
    fn round_lingers_for_recently_acknowledged_producers() {
        let mut estimate = LingerEstimate::default();
        let took = Duration::from_micros(90);
        estimate.synced(&round(1), 0, took);
        assert_eq!(estimate.missing(&round(1)), 0, "a producer alone never waits");
        // Four producers take turns: each group commit acknowledges two of them while the other two wait.
        estimate.synced(&round(2), 2, took);
        assert_eq!((estimate.missing(&round(2)), estimate.missing(&round(4))), (2, 0));
        assert_eq!(estimate.linger, took);
        estimate.synced(&round(3), 0, 20 * MAX_LINGER);
        assert_eq!(estimate.missing(&round(3)), 0, "a late producer is not waited for again");
        assert_eq!(estimate.linger, MAX_LINGER);
    }

    #[test]
    fn waits_that_gain_nothing_become_rare() {
        let mut estimate = LingerEstimate::default();
        // One client's steps, each of which follows the acknowledgement of the one before.
        let mut waits = 0;
        for entries in [1, 2, 1, 1, 1, 3].repeat(200) {
            waits += usize::from(lingers(&mut estimate, entries, 0));
        }
        assert!(waits < 30, "{waits} waits in vain");

        let mut waits = 0;
        for _ in 0..200 {
            waits += usize::from(lingers(&mut estimate, 2, 2));
        }
        assert!(waits > 130, "producers that take turns are waited for again, but only {waits} times");
    }

    #[test]
    fn large_round_does_not_linger() {
        let mut estimate = LingerEstimate::default();
        estimate.synced(&round(FEW_ENTRIES), 0, MAX_LINGER);
        assert_eq!(estimate.missing(&round(1)), FEW_ENTRIES - 1);
        assert_eq!(
            estimate.missing(&Gathered { bytes: LINGER_BYTES, ..round(1) }),
            0,
            "the sync is worth it"
        );
        estimate.synced(&round(FEW_ENTRIES), 1, MAX_LINGER);
        assert_eq!(estimate.missing(&round(1)), 0, "the next round finds enough");
    }
}
