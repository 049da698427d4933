//! The flusher's queue: the work that groups hand over, and the decision when a round has enough of it.
//!
//! One thread at a time is the gatherer. It takes work off the queue until the previous round is durable and its own round
//! has enough, see `Pace`. The other thread syncs a round, or waits until there is no gatherer.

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

use log_store::{LogId, log::QueuedWrite, wal::WalRecord};
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use crate::{Partition, lock, raft::entry::TypeConfig, storage::background::DiskWork, wait, wait_for};

/// A piece of work from a group.
pub(crate) struct Work {
    pub(super) lane: usize,
    bytes: usize,
    pub(super) kind: Kind,
}

pub(super) enum Kind {
    Append {
        partition: Arc<Partition>,
        writes: Vec<QueuedWrite>,
        last: LogId,
        next_offset: i64,
        /// openraft's callback for the append. It is passed with the last entry, and also reports all earlier ones as
        /// durable.
        callback: Option<IOFlushed<TypeConfig>>,
    },
    Record {
        record: WalRecord,
        after: AfterDurable,
    },
    /// No record: only waits until all earlier work is durable.
    Barrier(oneshot::Sender<()>),
}

/// What to do once a record is durable.
pub(crate) enum AfterDurable {
    /// Nothing.
    Nothing,
    /// Notify the caller that waits for it.
    Tell(oneshot::Sender<()>),
    /// Cut the files to the log's end, then notify the caller (durability rule 3). The cut need not be synced.
    CutFiles(Arc<Partition>, oneshot::Sender<()>),
    /// Remove files, then notify the caller, because the next append may use their names again (durability rule 5).
    Remove(Vec<PathBuf>, oneshot::Sender<()>),
    /// Have a worker unlink the files. The list was made when the record was queued (durability rule 5).
    Unlink(Vec<PathBuf>),
    /// Have a worker run this.
    Then(DiskWork),
}

impl fmt::Debug for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.kind {
            Kind::Append { partition, last, .. } => write!(f, "append to {partition:?} up to {last:?}"),
            Kind::Record { record, .. } => write!(f, "{record:?}"),
            Kind::Barrier(_) => f.write_str("a barrier"),
        }
    }
}

impl Work {
    /// Appends entries that are already in the log's memory.
    pub(crate) fn append(
        partition: Arc<Partition>,
        writes: Vec<QueuedWrite>,
        last: LogId,
        next_offset: i64,
        callback: IOFlushed<TypeConfig>,
    ) -> Self {
        let bytes = writes.iter().map(write_bytes).sum();
        let callback = Some(callback);
        Self { lane: 0, bytes, kind: Kind::Append { partition, writes, last, next_offset, callback } }
    }

    /// Takes entries off the front, at least one, if they are too many for one round together: openraft merges many appends
    /// into one.
    fn split_off_front(&mut self, round_bytes: usize) -> Option<Self> {
        let Kind::Append { partition, writes, .. } = &mut self.kind else { return None };
        if self.bytes <= round_bytes || writes.len() < 2 {
            return None;
        }
        let mut bytes = write_bytes(&writes[0]);
        let mut count = 1;
        while count < writes.len() - 1 && bytes + write_bytes(&writes[count]) <= round_bytes {
            bytes += write_bytes(&writes[count]);
            count += 1;
        }
        let front: Vec<QueuedWrite> = writes.drain(..count).collect();
        let (last, next_offset) = match front.last()? {
            QueuedWrite::Control { log_id, offset, .. } => (*log_id, *offset),
            QueuedWrite::Batch { log_id, batch, .. } => (*log_id, batch.next_offset()),
        };
        self.bytes -= bytes;
        let partition = Arc::clone(partition);
        let kind = Kind::Append { partition, writes: front, last, next_offset, callback: None };
        Some(Self { lane: self.lane, bytes, kind })
    }

    /// Writes any other record.
    pub(crate) fn record(record: WalRecord, after: AfterDurable) -> Self {
        Self { lane: 0, bytes: record.encoded_len(), kind: Kind::Record { record, after } }
    }

    /// Notifies `sender` once everything that was queued before is durable.
    pub(crate) fn barrier(sender: oneshot::Sender<()>) -> Self {
        Self { lane: 0, bytes: 1, kind: Kind::Barrier(sender) }
    }

    /// Approximate number of bytes in a round.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of entries that it appends.
    fn entries(&self) -> usize {
        match &self.kind {
            Kind::Append { writes, .. } => writes.len(),
            Kind::Record { .. } | Kind::Barrier(_) => 0,
        }
    }

    /// Sets the lane that gets the answer.
    pub(crate) fn of_lane(mut self, lane: usize) -> Self {
        self.lane = lane;
        self
    }
}

/// Work of at least so many bytes is encoded while the previous round is still being synced.
const EARLY_BYTES: usize = 64 << 10;

/// A round of so many bytes is synced at once if no other round is being synced. What arrives meanwhile is gathered for the
/// next round. Otherwise producers would move in lockstep: each round would take all batches that they have in flight, and
/// all of them would wait for it. With half of this value, 16 producers of batches of 16 KiB needed almost as many syncs as
/// four.
const PROMPT_BYTES: usize = 128 << 10;

/// Longest time that a round waits for expected producers: about what an answer needs to reach a producer on this machine,
/// and the next batch to come back.
const PATIENCE: Duration = Duration::from_micros(150);

/// If more entries than this are usually in flight together, rounds do not wait for producers, because each round finds
/// enough entries.
const FEW_ENTRIES: usize = 8;

/// Largest number of bytes that an entry takes in a round in addition to its contents.
pub(super) const RECORD_BYTES: usize = 48;

/// Approximate number of bytes that an entry takes in a round.
pub(super) fn write_bytes(write: &QueuedWrite) -> usize {
    RECORD_BYTES
        + match write {
            QueuedWrite::Control { payload, .. } => payload.len(),
            QueuedWrite::Batch { batch, .. } => batch.size(),
        }
}

/// The queue between the lanes and the flusher's threads.
#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<QueueState>,
    /// Notifies the gatherer: there is more work, or the previous round is durable.
    gathering: Condvar,
    /// Notifies the other thread: there is no gatherer.
    resting: Condvar,
    queued_bytes: AtomicU64,
    completed_rounds: AtomicU64,
    /// Notifies a flusher that runs as a task.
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
    pace: Pace,
    /// Number of entries that the gatherer waits for before it syncs its round; 0 if it does not wait.
    wanted: usize,
    /// Whether a thread is the gatherer.
    gatherer: bool,
    /// Whether it waits for work or for the previous round.
    gatherer_waits: bool,
    /// A round is being written and synced.
    syncing: bool,
    stopping: bool,
    /// A write or a sync failed: all work is dropped.
    dead: bool,
}

impl QueueState {
    /// Takes work until the round has enough, but no more than fits into one round. A single record that is larger gets a
    /// round of its own.
    fn take(&mut self, gathered: &mut Gathered, round_bytes: usize, is_enough: usize) -> Vec<Work> {
        let mut taken = Vec::new();
        while let Some(work) = self.work.front_mut() {
            let is_over = gathered.bytes > 0 && gathered.bytes + work.bytes > round_bytes;
            if is_over || gathered.bytes >= is_enough {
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

/// Estimates how many entries are usually in flight together, and how long a round waits for them.
///
/// Producers that wait for each answer send their next batch just after it. If a sync is about as fast as that, a round
/// that only takes the batches already queued finds half of the producers, and the next round the other half, so there are
/// twice as many syncs. Therefore a small round waits until it has as many entries as there were before, but no longer than
/// the last sync took. If they do not come, the round takes at most twice as long, and the next one expects fewer.
#[derive(Debug, Default)]
struct Pace {
    expected: usize,
    patience: Duration,
}

impl Pace {
    /// Notes that a round with `entries` was answered, and that `queued` entries arrived during its sync.
    fn synced(&mut self, entries: usize, queued: usize, took: Duration) {
        let together = entries + queued;
        self.expected = together.max(usize::midpoint(self.expected, together));
        self.patience = took.min(PATIENCE);
    }

    /// How many more entries the round should wait for.
    fn missing(&self, gathered: &Gathered) -> usize {
        if self.expected > FEW_ENTRIES || gathered.bytes >= EARLY_BYTES {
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
    /// Adds work, in order.
    pub(crate) fn submit(&self, work: Vec<Work>) {
        if work.is_empty() {
            return;
        }
        let bytes: usize = work.iter().map(|work| work.bytes).sum();
        self.queued_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let mut state = lock(&self.state);
        if state.dead {
            // the dropped work notifies no one, and so nothing is acknowledged
            return;
        }
        state.entries += work.iter().map(Work::entries).sum::<usize>();
        state.work.extend(work);
        state.bytes += bytes;
        test_hook! {
            self.arrived.notify_one();
        }
        // The thread that syncs will look for work next, and a gatherer that waits for entries needs to wake only when all
        // are there. So wake a thread early only for much work: for little, the wake costs more than it saves, and the
        // round would not be shorter.
        if (state.syncing || state.entries < state.wanted) && state.bytes < EARLY_BYTES {
            return;
        }
        if state.gatherer_waits {
            self.gathering.notify_one();
        } else if !state.gatherer {
            self.resting.notify_one();
        }
    }

    /// Bytes queued and not yet durable.
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.queued_bytes.load(Ordering::Relaxed)
    }

    /// Rounds that are durable, including those without a record.
    pub(crate) fn completed_rounds(&self) -> u64 {
        self.completed_rounds.load(Ordering::Relaxed)
    }

    /// Takes work off the queue and passes it to `encode`, until there is enough for a round (`round_bytes` at most) and
    /// the previous round is durable. From then on this round counts as being synced. `None` when the queue has ended.
    pub(super) fn gather(&self, round_bytes: usize, mut encode: impl FnMut(Vec<Work>)) -> Option<Gathered> {
        let mut gathered = Gathered::default();
        let mut deadline = None;
        let mut state = lock(&self.state);
        while state.gatherer {
            state = wait(&self.resting, state);
        }
        state.gatherer = true;
        loop {
            if state.dead {
                state.gatherer = false;
                self.resting.notify_all();
                return None;
            }
            let is_enough = if state.syncing { round_bytes } else { PROMPT_BYTES.min(round_bytes) };
            let taken = state.take(&mut gathered, round_bytes, is_enough);
            if !taken.is_empty() {
                drop(state);
                encode(taken);
                state = lock(&self.state);
                continue;
            }
            if gathered.bytes > 0 && !state.syncing {
                let missing = state.pace.missing(&gathered);
                if missing > 0 && !state.stopping {
                    let deadline = *deadline.get_or_insert_with(|| Instant::now() + state.pace.patience);
                    let left = deadline.saturating_duration_since(Instant::now());
                    if !left.is_zero() {
                        state.wanted = missing;
                        state.gatherer_waits = true;
                        state = wait_for(&self.gathering, state, left);
                        state.gatherer_waits = false;
                        state.wanted = 0;
                        continue;
                    }
                }
                state.syncing = true;
                state.gatherer = false;
                // if there is no work, the next work wakes the other thread
                if !state.work.is_empty() {
                    self.resting.notify_one();
                }
                return Some(gathered);
            }
            if state.stopping && gathered.bytes == 0 {
                state.gatherer = false;
                self.resting.notify_all();
                return None;
            }
            state.gatherer_waits = true;
            state = wait(&self.gathering, state);
            state.gatherer_waits = false;
        }
    }

    /// Notes that a round is durable and answered, and how long its sync took.
    pub(super) fn synced(&self, gathered: &Gathered, took: Duration) {
        let mut state = lock(&self.state);
        state.syncing = false;
        let queued = state.entries;
        state.pace.synced(gathered.entries, queued, took);
        self.queued_bytes.fetch_sub(gathered.bytes as u64, Ordering::Relaxed);
        self.completed_rounds.fetch_add(1, Ordering::Relaxed);
        if state.gatherer_waits {
            self.gathering.notify_one();
        }
    }

    /// Ends the queue after all queued work is durable.
    pub(super) fn stop(&self) {
        lock(&self.state).stopping = true;
        self.gathering.notify_all();
        self.resting.notify_all();
    }

    /// Whether [`Queue::stop`] was called.
    pub(super) fn is_stopping(&self) -> bool {
        lock(&self.state).stopping
    }

    /// Ends the queue at once: queued work is dropped, and so is all later work.
    pub(super) fn end(&self) {
        let mut state = lock(&self.state);
        state.dead = true;
        state.work.clear();
        test_hook! {
            self.arrived.notify_one();
        }
        self.gathering.notify_all();
        self.resting.notify_all();
    }

    /// Whether the queue ended before it was empty.
    pub(super) fn is_ended(&self) -> bool {
        lock(&self.state).dead
    }

    /// [`Queue::gather`] without waiting: what is queued now. `None` if that is nothing.
    #[cfg(test)]
    pub(super) fn gather_now(&self, round_bytes: usize, encode: impl FnOnce(Vec<Work>)) -> Option<Gathered> {
        let mut gathered = Gathered::default();
        let taken = lock(&self.state).take(&mut gathered, round_bytes, round_bytes);
        let is_any = !taken.is_empty();
        encode(taken);
        is_any.then_some(gathered)
    }

    /// Whether no work is queued.
    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.state).work.is_empty()
    }
}

/// How much of the queue's work is in a round.
#[derive(Default)]
pub(super) struct Gathered {
    bytes: usize,
    entries: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: usize = 16 << 10;

    fn missing(pace: &Pace, entries: usize) -> usize {
        pace.missing(&Gathered { bytes: entries * BATCH, entries })
    }

    #[test]
    fn a_round_waits_for_those_that_the_one_before_answered() {
        let mut pace = Pace::default();
        let took = Duration::from_micros(90);
        pace.synced(1, 0, took);
        assert_eq!(missing(&pace, 1), 0, "a producer alone never waits");
        // two producers answered by one round and two by the next, in turn
        pace.synced(2, 2, took);
        assert_eq!((missing(&pace, 2), missing(&pace, 4)), (2, 0));
        assert_eq!(pace.patience, took);
        pace.synced(3, 0, 20 * PATIENCE);
        assert_eq!(missing(&pace, 3), 0, "who did not come in time is not waited for again");
        assert_eq!(pace.patience, PATIENCE);
        // all producers but one stop
        pace.synced(1, 0, took);
        pace.synced(1, 0, took);
        assert_eq!(missing(&pace, 1), 0);
    }

    #[test]
    fn a_round_with_enough_waits_for_nobody() {
        let mut pace = Pace::default();
        pace.synced(FEW_ENTRIES, 0, PATIENCE);
        assert_eq!(pace.missing(&Gathered { bytes: 100, entries: 1 }), FEW_ENTRIES - 1);
        assert_eq!(pace.missing(&Gathered { bytes: EARLY_BYTES, entries: 1 }), 0, "the sync is worth it");
        pace.synced(FEW_ENTRIES, 1, PATIENCE);
        assert_eq!(missing(&pace, 1), 0, "the next round finds enough");
    }
}
