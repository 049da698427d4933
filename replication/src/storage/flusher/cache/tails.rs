//! The cached tails of a node: the batches that are acknowledged but not durable, and when each tail is due.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Condvar, Mutex},
    time::Duration,
};

use log_store::{Caching, LogId, ReplicaId, Segment, Threshold, WalRecord, log::QueuedWrite};
use tokio::{sync::oneshot, time::Instant};

use super::Append;
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{Partition, lock, wait, wait_for};

/// With this many bytes in all tails, they are due whatever their age, and the writer waits for a running sync.
const MAX_BYTES: Threshold<u64> = Threshold::new("cached bytes", 2048..=128 << 20);
/// What a batch counts for at least, so that `MAX_BYTES` also limits the memory for the tails' WAL records.
const MIN_BATCH_BYTES: u64 = 1024;
/// Once a sync has taken this long, the writer waits for it. This bounds the age of what a power cut can lose.
const MAX_SYNC_TIME: Duration = Duration::from_secs(1);

/// A replica begins or ends caching.
pub(crate) struct Switch {
    pub(crate) partition: Arc<Partition>,
    pub(crate) caching: Caching,
    /// The segment that will be cached.
    pub(crate) segment: Option<Arc<Segment>>,
    /// Signalled once the switch is durable.
    pub(crate) done: oneshot::Sender<()>,
}

/// Consecutive batches of one segment.
pub(super) struct Tail {
    pub(super) partition: Arc<Partition>,
    pub(super) segment: Arc<Segment>,
    pub(super) positions: Range<u64>,
    /// A `WalRecord::Placed` for each batch.
    pub(super) records: Vec<WalRecord>,
    pub(super) last: LogId,
    pub(super) next_offset: i64,
    first_offset: i64,
    /// The tail's share of `MAX_BYTES`.
    counted_bytes: u64,
    /// When half of `flush.ms` is over. From then on, the tail joins the sync of any other.
    ripe_at: Instant,
    due_at: Instant,
}

/// The work of one sync.
#[derive(Default)]
pub(super) struct Due {
    pub(super) tails: Vec<Tail>,
    pub(super) switches: Vec<Switch>,
}

#[derive(Default)]
struct State {
    tails: BTreeMap<ReplicaId, Tail>,
    switches: Vec<Switch>,
    /// The replicas whose last switch has turned caching on.
    caching: BTreeMap<ReplicaId, Arc<Partition>>,
    counted_bytes: u64,
    /// When the next sync must begin.
    due_at: Option<Instant>,
    /// When the running sync began.
    syncing_since: Option<Instant>,
    last_sync_time: Duration,
    is_stopping: bool,
}

impl State {
    /// Lets the next sync begin at `at` or before. Returns whether it is now due earlier.
    fn make_due(&mut self, at: Instant) -> bool {
        let is_earlier = self.due_at.is_none_or(|due_at| at < due_at);
        if is_earlier {
            self.due_at = Some(at);
        }
        is_earlier
    }

    fn is_disk_behind(&self) -> bool {
        self.syncing_since
            .is_some_and(|since| self.counted_bytes >= MAX_BYTES.get() || since.elapsed() >= MAX_SYNC_TIME)
    }
}

#[derive(Default)]
pub(crate) struct Tails {
    state: Mutex<State>,
    /// Wakes the thread that syncs.
    due: Condvar,
    /// Wakes the writer.
    synced: Condvar,
    #[cfg(test)]
    simulated_change: tokio::sync::Notify,
}

/// A running sync. It ends when the last reference is dropped.
pub(super) struct Syncing(Arc<Tails>);

impl Drop for Syncing {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.last_sync_time = state.syncing_since.take().map_or(Duration::ZERO, |since| since.elapsed());
        drop(state);
        self.0.wake_all();
    }
}

impl Tails {
    /// Adds batches that have just been written.
    pub(super) fn add(&self, append: &Append) {
        let Append { partition, writes, last, next_offset, .. } = append;
        let Some(QueuedWrite::Batch { segment, position, batch, .. }) = writes.first() else { return };
        let policy = partition.caching_policy().unwrap_or_default();
        let now = Instant::now();

        let mut state = lock(&self.state);
        // The sync should be over by the end of the interval, so it begins as much earlier as the last one took.
        let lead = state.last_sync_time.min(policy.interval / 2);
        let tail = state.tails.entry(partition.replica()).or_insert_with(|| Tail {
            partition: Arc::clone(partition),
            segment: Arc::clone(segment),
            positions: *position..*position,
            records: Vec::new(),
            last: *last,
            next_offset: *next_offset,
            first_offset: batch.base_offset(),
            counted_bytes: 0,
            ripe_at: now + policy.interval / 2,
            due_at: now + policy.interval - lead,
        });

        let mut counted_bytes = 0;
        for write in writes {
            tail.records.push(write.wal_record(partition.replica()).placed());
            tail.positions.end += write.size() as u64;
            counted_bytes += MIN_BATCH_BYTES.max(write.size() as u64);
        }
        tail.last = *last;
        tail.next_offset = *next_offset;
        tail.counted_bytes += counted_bytes;

        let unsynced_records = tail.next_offset.abs_diff(tail.first_offset);
        if policy.records.is_some_and(|max_records| unsynced_records >= max_records) {
            tail.make_due(now);
        }

        let due_at = tail.due_at;
        state.counted_bytes += counted_bytes;
        let is_full = state.counted_bytes >= MAX_BYTES.get();
        test_hook! { if planted::has(Bug::TailNeverDue) { return; } }

        let is_earlier = state.make_due(if is_full { now.min(due_at) } else { due_at });
        if is_earlier {
            drop(state);
            self.wake_all();
        }
    }

    /// Syncs a replica's tail without waiting for the end of its interval.
    pub(crate) fn sync_soon(&self, replica: ReplicaId) {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let Some(tail) = state.tails.get_mut(&replica) else { return };
        tail.make_due(now);
        state.make_due(now);
        drop(state);
        self.wake_all();
    }

    /// Queues a switch behind the replica's tail.
    pub(super) fn switch(&self, switch: Switch) {
        let now = Instant::now();
        let replica = switch.partition.replica();

        let mut state = lock(&self.state);
        if let Some(tail) = state.tails.get_mut(&replica) {
            tail.make_due(now);
        }
        if switch.caching == Caching::Off {
            state.caching.remove(&replica);
        } else {
            state.caching.insert(replica, Arc::clone(&switch.partition));
        }
        state.switches.push(switch);
        state.make_due(now);
        drop(state);
        self.wake_all();
    }

    /// Waits until a sync is due and the previous one has ended. Returns `false` if the node is stopping instead.
    pub(super) fn wait_until_due(&self) -> bool {
        let mut state = lock(&self.state);
        while !state.is_stopping {
            state = match Self::time_until_due(&state) {
                Some(Duration::ZERO) => return true,
                Some(time) => wait_for(&self.due, state, time),
                None => wait(&self.due, state),
            };
        }
        false
    }

    /// `None` while a sync is running, or if nothing waits for one.
    fn time_until_due(state: &State) -> Option<Duration> {
        if state.syncing_since.is_some() {
            return None;
        }
        Some(state.due_at?.saturating_duration_since(Instant::now()))
    }

    /// Begins a sync, and takes its work.
    pub(super) fn take_due(self: &Arc<Self>) -> (Syncing, Due) {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let is_full = state.counted_bytes >= MAX_BYTES.get();

        let mut due = Due { tails: Vec::new(), switches: std::mem::take(&mut state.switches) };
        for (_, tail) in state.tails.extract_if(.., |_, tail| is_full || tail.ripe_at <= now) {
            due.tails.push(tail);
        }

        state.counted_bytes = state.tails.values().map(|tail| tail.counted_bytes).sum();
        state.due_at = state.tails.values().map(|tail| tail.due_at).min();
        state.syncing_since = Some(now);
        (Syncing(Arc::clone(self)), due)
    }

    /// For a node that stops: takes all tails, and ends the caching of every replica.
    pub(super) fn take_all(&self) -> Due {
        let mut state = lock(&self.state);
        let tails = std::mem::take(&mut state.tails).into_values().collect();

        let mut switches = std::mem::take(&mut state.switches);
        for partition in std::mem::take(&mut state.caching).into_values() {
            // Nobody waits for these switches.
            let (done, _) = oneshot::channel();
            switches.push(Switch { partition, caching: Caching::Off, segment: None, done });
        }
        Due { tails, switches }
    }

    /// Blocks while the disk is too far behind for more cached writes.
    pub(super) fn wait_for_disk(&self) {
        let mut state = lock(&self.state);
        while state.is_disk_behind() && !state.is_stopping {
            state = wait(&self.synced, state);
        }
    }

    pub(super) fn stop(&self) {
        lock(&self.state).is_stopping = true;
        self.wake_all();
    }

    fn wake_all(&self) {
        self.due.notify_all();
        self.synced.notify_all();
        test_hook! { self.simulated_change.notify_waiters(); }
    }
}

impl Tail {
    fn make_due(&mut self, now: Instant) {
        self.ripe_at = self.ripe_at.min(now);
        self.due_at = self.due_at.min(now);
    }
}

/// The waits, on virtual time.
#[cfg(test)]
impl Tails {
    pub(in super::super) async fn simulate_wait_until_due(&self) -> bool {
        while !lock(&self.state).is_stopping {
            let time = Self::time_until_due(&lock(&self.state));
            match time {
                Some(Duration::ZERO) => return true,
                Some(time) => _ = tokio::time::timeout(time, self.simulated_change.notified()).await,
                None => self.simulated_change.notified().await,
            }
        }
        false
    }

    pub(in super::super) async fn simulate_wait_for_disk(&self) {
        let must_wait = |state: &State| state.is_disk_behind() && !state.is_stopping;
        while must_wait(&lock(&self.state)) {
            self.simulated_change.notified().await;
        }
    }
}
