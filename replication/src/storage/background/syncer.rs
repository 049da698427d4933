//! The thread `segment-sync`: throttled writeback of dirty segments, and checkpoints.

use std::{
    collections::VecDeque,
    sync::{Arc, MutexGuard},
    time::{Duration, Instant},
};

use log_store::{
    GroupStates, LogStoreError, Segment, Threshold,
    wal::{
        WalPosition,
        checkpoint::{Checkpoint, sync_segments},
    },
};

use super::{Files, write_indexes};
use crate::{
    Partition, lock,
    storage::{pacer::PacedThread, write_behind::WriteBehind},
    wait, wait_for,
};

/// After a segment becomes dirty, the node writes this many bytes before it fsyncs the segment. The value is large
/// because each fsync of a file that has grown costs a file system journal commit, however little data is flushed. With
/// 64 busy partitions, a third of this value caused three times as many journal commits.
const SYNC_AFTER: Threshold<u64> = Threshold::new("writeback", 8192..=96 << 20);

/// Writeback of a dirty segment starts each time the node has written this many more bytes. Without this, Linux writes
/// back a whole file at once after the file has been dirty for 30 s. One such burst, 77 MB in 12 segments, delayed each
/// WAL fsync by 170 ms.
const WRITE_BACK_AFTER: Threshold<u64> = Threshold::new("writeback", 4096..=8 << 20);

/// Minimum size of a chunk in throttled writeback. A smaller remainder is left to the segment's fsync. Writeback is
/// throttled because large flushes delay WAL fsyncs. An unthrottled run wrote 100,000 records/s to a 260 MB/s disk.
/// Every nine seconds, six segments flushed 16 MiB each at the same time. For the next half second, each WAL fsync took
/// 10 ms. End-to-end p99 latency was 180 ms.
const MIN_CHUNK: u64 = 256 << 10;

/// Maximum writeback chunk.
const MAX_CHUNK: u64 = 4 << 20;

/// Bytes written back per byte that the node writes. Must exceed 1 for the dirty bytes to shrink.
const WRITE_BACK_RATIO: u64 = 2;

/// The write rate, in bytes per second, above which early segment writeback is skipped. At this rate, even the largest
/// WAL needs a checkpoint within 30 s, so the segments are synced before Linux starts its own writeback. Early
/// writeback also has a cost: writing every byte to both the WAL and a segment halves the disk's useful bandwidth. With
/// 16 KiB batches on a 250 MB/s disk, throughput fell from 160 MB/s to 100 MB/s.
const BUSY_RATE: u64 = 64 << 20;

/// How often the write rate is compared with [`BUSY_RATE`].
const RATE_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum pause between writeback chunks when the write rate is low.
const WRITE_BACK_PAUSE: Duration = Duration::from_millis(10);

/// Pause between chunks when zero-filling a new WAL file. A pause of 1 ms was too short: p99 latency rose from 7 ms to
/// 37 ms while a file was being created. This was measured at 1,000 records/s, with three nodes on one disk.
const ZERO_FILL_PAUSE: Duration = Duration::from_millis(25);

/// How much the writeback for a checkpoint is throttled.
#[derive(Clone, Copy)]
pub(crate) enum Urgency {
    Normal,
    /// Only by the pacer: after a write burst or a crash, and for a compaction that waits.
    Expedited,
}

/// What the flusher wants a checkpoint to hold and to cover.
pub(crate) struct CheckpointPlan {
    pub(crate) salt: u64,
    /// The checkpoint replaces the WAL before this position.
    pub(crate) position: WalPosition,
    pub(crate) groups: GroupStates,
    pub(crate) write_behind: Arc<WriteBehind>,
    /// The partitions with WAL records since the last checkpoint. Their indexes are written.
    pub(crate) touched: Vec<Arc<Partition>>,
    pub(crate) urgency: Urgency,
}

/// A checkpoint that waits for the syncer.
struct QueuedCheckpoint {
    checkpoint: Checkpoint,
    write_behind: Arc<WriteBehind>,
    touched: Vec<Arc<Partition>>,
    done: Box<dyn FnOnce(bool) + Send>,
}

/// A period in which the node was busy.
#[derive(Clone, Copy)]
struct Burst {
    ended_at: Instant,
    bytes: u64,
}

/// A segment with unsynced bytes, in the syncer's list.
struct Dirty {
    segment: Arc<Segment>,
    /// Total bytes that the node had written when the segment became dirty.
    since: u64,
    /// The segment is due for writeback when the node's total bytes written reaches this value.
    due: u64,
}

/// The work of the syncer thread, and the write rate that throttles it.
pub(super) struct SyncerState {
    idle_after: Duration,
    /// The dirty segments, sorted by when they are due for writeback.
    dirty: VecDeque<Dirty>,
    /// Total bytes that the node has written. Writeback is scheduled by this count instead of by time.
    written: u64,
    /// The last write rate sample: its time, the total bytes written, and whether the node was busy.
    sampled_at: Instant,
    written_at_sample: u64,
    busy: bool,
    /// Total bytes written when the latest burst began.
    written_before_burst: u64,
    last_burst: Option<Burst>,
    /// Whether a burst of writes has ended and the idle callback has not run since.
    burst_ended: bool,
    /// When to check next whether the node is idle.
    idle_check_at: Option<Instant>,
    /// The remaining writeback budget, in bytes.
    allowance: u64,
    /// Total bytes written when the budget was last refilled.
    written_at_refill: u64,
    /// Of the queued or running checkpoint.
    urgency: Urgency,
    /// Wake the syncer when the node's total bytes written reaches this value.
    wake_at: Option<u64>,
    checkpoint: Option<QueuedCheckpoint>,
    /// Disables throttling, because the flusher is blocked on a checkpoint or on the next WAL file.
    unthrottled: bool,
    pub(super) stopping: bool,
}

impl SyncerState {
    pub(super) fn new(idle_after: Duration) -> Self {
        Self {
            idle_after,
            dirty: VecDeque::new(),
            written: 0,
            sampled_at: Instant::now(),
            written_at_sample: 0,
            busy: false,
            written_before_burst: 0,
            last_burst: None,
            burst_ended: false,
            idle_check_at: None,
            allowance: 0,
            written_at_refill: 0,
            urgency: Urgency::Normal,
            wake_at: None,
            checkpoint: None,
            unthrottled: false,
            stopping: false,
        }
    }

    /// Whether the syncer must write a checkpoint, write back a segment, or stop.
    fn has_work(&mut self) -> bool {
        self.checkpoint.is_some() || self.stopping || (self.is_write_back_due() && !self.is_busy())
    }

    fn is_write_back_due(&self) -> bool {
        self.due_at().is_some_and(|due| self.written >= due)
    }

    /// Whether the write rate is above [`BUSY_RATE`]. Takes a new sample if the last one is old.
    fn is_busy(&mut self) -> bool {
        let elapsed = self.sampled_at.elapsed();
        if elapsed >= RATE_SAMPLE_INTERVAL {
            self.sample_rate(elapsed);
        }
        self.busy
    }

    /// Measures the write rate since the last sample, and notes the beginning or the end of a burst.
    fn sample_rate(&mut self, elapsed: Duration) {
        let was_busy = self.busy;
        let bytes = self.written - self.written_at_sample;
        self.busy = bytes as f64 > BUSY_RATE as f64 * elapsed.as_secs_f64();

        // After only a short pause, the previous burst continues.
        if self.busy && !was_busy && self.recent_burst().is_none() {
            self.written_before_burst = self.written_at_sample;
        }
        if was_busy && !self.busy {
            let bytes = self.written - self.written_before_burst;
            self.last_burst = Some(Burst { ended_at: Instant::now(), bytes });
            self.burst_ended = true;
        }

        self.sampled_at = Instant::now();
        self.written_at_sample = self.written;
    }

    /// The last burst, if it ended recently enough that another may follow.
    fn recent_burst(&self) -> Option<Burst> {
        self.last_burst.filter(|burst| burst.ended_at.elapsed() < self.idle_after)
    }

    /// Whether the idle callback is due. It is due when a write burst has ended, or when the time of a scheduled check
    /// has come. Clears both triggers.
    fn take_idle_check(&mut self) -> bool {
        let is_time = self.idle_check_at.take_if(|at| Instant::now() >= *at).is_some();
        std::mem::take(&mut self.burst_ended) || is_time
    }

    /// The value of `written` at which the first dirty segment is due for writeback.
    fn due_at(&self) -> Option<u64> {
        self.dirty.front().map(|dirty| dirty.due)
    }

    /// The writeback budget grows with the bytes that the node writes. This method discards the growth since the last
    /// refill, so that a period with nothing to write back does not build up a large budget.
    fn reset_throttle(&mut self) {
        self.written_at_refill = self.written;
    }

    fn is_unthrottled(&self) -> bool {
        self.unthrottled || self.stopping
    }

    fn wake_no_later_than(&mut self, written: u64) {
        self.wake_at = Some(self.wake_at.map_or(written, |at| at.min(written)));
    }
}

impl Files {
    /// Records newly dirty segments and the number of bytes written.
    pub(crate) fn wrote(&self, dirty: Vec<Arc<Segment>>, bytes: u64) {
        let mut syncer = lock(&self.syncer);
        let since = syncer.written;
        let due = since + WRITE_BACK_AFTER.get();
        syncer.dirty.extend(dirty.into_iter().map(|segment| Dirty { segment, since, due }));
        syncer.written += bytes;

        if syncer.wake_at.is_some_and(|at| syncer.written >= at) {
            syncer.wake_at = None;
            drop(syncer);
            self.syncer_changed.notify_all();
        }
    }

    /// Installs the idle callback, which runs when a write burst ends and when scheduled by `Files::schedule_idle_check`. Call
    /// only once.
    pub(crate) fn set_idle_callback(&self, idle_callback: impl Fn() + Send + Sync + 'static) {
        // `set` fails only if a callback is already installed. That cannot happen, because the flusher is the only
        // caller.
        let _ = self.idle_callback.set(Box::new(idle_callback));
    }

    /// Whether the write rate is high enough that early writeback is skipped.
    pub(crate) fn is_busy(&self) -> bool {
        lock(&self.syncer).is_busy()
    }

    /// Schedules the idle callback to run once `time` has passed. Does nothing if the callback is already scheduled.
    pub(crate) fn schedule_idle_check(&self, time: Duration) {
        test_hook! { if crate::tests::cluster::rare::is_in_lockstep() { return; } }
        let mut syncer = lock(&self.syncer);
        if syncer.idle_check_at.is_none() {
            syncer.idle_check_at = Some(Instant::now() + time);
            drop(syncer);
            self.syncer_changed.notify_all();
        }
    }

    /// The size in bytes of the last write burst, if it ended recently enough that another may follow.
    pub(crate) fn last_burst_bytes(&self) -> Option<u64> {
        let mut syncer = lock(&self.syncer);
        if syncer.is_busy() {
            return None;
        }
        syncer.recent_burst().map(|burst| burst.bytes)
    }

    /// Turns throttling off while the flusher waits for a checkpoint or a new WAL file. That background work may finish
    /// just before the flusher starts waiting, so the flusher itself must turn throttling back on.
    pub(crate) fn set_unthrottled(&self, unthrottled: bool) {
        lock(&self.syncer).unthrottled = unthrottled;
        self.syncer_changed.notify_all();
    }

    /// Queues a checkpoint, which first fsyncs the dirty segments. `done` is called with `true` if the checkpoint was
    /// written. If the disk is full, `done` gets `false` and the previous checkpoint stays valid.
    pub(crate) fn checkpoint(&self, plan: CheckpointPlan, done: impl FnOnce(bool) + Send + 'static) {
        let CheckpointPlan { salt, position, groups, write_behind, touched, urgency } = plan;
        let checkpoint = Checkpoint { salt, position, groups, corrupt: lock(&self.corrupt).clone() };

        let mut syncer = lock(&self.syncer);
        syncer.urgency = urgency;
        syncer.checkpoint =
            Some(QueuedCheckpoint { checkpoint, write_behind, touched, done: Box::new(done) });
        drop(syncer);
        self.syncer_changed.notify_all();
    }

    /// Expedites the checkpoint that is queued or running.
    pub(crate) fn expedite_checkpoint(&self) {
        lock(&self.syncer).urgency = Urgency::Expedited;
    }

    /// The loop of the thread `segment-sync`. It ends when the node stops, or at a fatal error.
    pub(super) fn run_syncer(&self) {
        loop {
            let mut syncer = self.wait_for_syncer_work();

            if let Some(queued) = syncer.checkpoint.take() {
                drop(syncer);
                let written = self.write_checkpoint(&queued);
                match written {
                    Ok(is_written) => (queued.done)(is_written),
                    Err(error) => return (self.fatal)(&error),
                }

                // Until `done`, the checkpoint could still be expedited.
                let mut syncer = lock(&self.syncer);
                if syncer.checkpoint.is_none() {
                    syncer.urgency = Urgency::Normal;
                }
                continue;
            }

            let Some(dirty) = syncer.dirty.pop_front() else { return };
            if syncer.stopping {
                return;
            }
            let is_sync_due = syncer.written >= dirty.since + SYNC_AFTER.get();
            drop(syncer);

            let mut result = self.write_back(&dirty.segment);
            if is_sync_due {
                result = result.and_then(|()| dirty.segment.sync());
            } else {
                // The segment stays in the list until its fsync.
                let mut syncer = lock(&self.syncer);
                let due = syncer.written + WRITE_BACK_AFTER.get();
                syncer.dirty.push_back(Dirty { due, ..dirty });
            }
            if let Err(error) = result {
                return (self.fatal)(&error);
            }
        }
    }

    /// Waits until the syncer has work, and runs the idle callback whenever that is due.
    fn wait_for_syncer_work(&self) -> MutexGuard<'_, SyncerState> {
        let mut syncer = lock(&self.syncer);
        loop {
            // In this order, because sampling the write rate may end a burst, which makes the idle callback due.
            let has_work = syncer.has_work();
            let is_idle_check_due = syncer.take_idle_check();
            if is_idle_check_due && let Some(idle_callback) = self.idle_callback.get() {
                drop(syncer);
                idle_callback();
                syncer = lock(&self.syncer);
                continue;
            }
            if has_work {
                return syncer;
            }

            if syncer.is_write_back_due() {
                // The node is busy. Look again at the next sample.
                syncer = wait_for(&self.syncer_changed, syncer, RATE_SAMPLE_INTERVAL);
                continue;
            }

            // If no segment is dirty, wake on the next write.
            let due = syncer.due_at().unwrap_or(0);
            syncer.wake_no_later_than(due);
            syncer = match syncer.idle_check_at {
                Some(at) => {
                    wait_for(&self.syncer_changed, syncer, at.saturating_duration_since(Instant::now()))
                }
                None => wait(&self.syncer_changed, syncer),
            };
        }
    }

    /// Writes back a segment's dirty bytes, throttled. The segment still needs an fsync later.
    fn write_back(&self, segment: &Segment) -> Result<(), LogStoreError> {
        lock(&self.syncer).reset_throttle();

        let mut unsynced = segment.unsynced_bytes();
        let mut paced = None;
        while unsynced >= MIN_CHUNK {
            let mut left = unsynced;
            while left > 0 {
                let Some(chunk) = self.next_chunk(left) else { return Ok(()) };
                if matches!(lock(&self.syncer).urgency, Urgency::Expedited) {
                    paced.get_or_insert_with(|| PacedThread::new(&self.pacer)).give_way();
                }
                segment.write_back(chunk)?;
                evict(segment);
                left -= chunk;
            }

            let written_meanwhile = segment.unsynced_bytes();
            if written_meanwhile > unsynced / 4 * 3 {
                // Writeback is not keeping up with this segment; move on to the others.
                break;
            }
            unsynced = written_meanwhile;
        }
        Ok(())
    }

    /// Waits until the next chunk of a new WAL file may be zero-filled. Returns `false` if zero-filling should stop,
    /// because the node is busy or the flusher is waiting for the file. When the file is first used, the zeros make
    /// small group commits faster to fsync. For large group commits, zero-filling costs more than it saves.
    pub(super) fn wait_to_zero_fill(&self) -> bool {
        let mut syncer = lock(&self.syncer);
        let due = Instant::now() + ZERO_FILL_PAUSE;

        while !syncer.is_unthrottled() && !syncer.is_busy() {
            let Some(pause) = due.checked_duration_since(Instant::now()) else { return true };
            syncer = wait_for(&self.syncer_changed, syncer, pause);
        }
        false
    }

    /// Waits until the writeback throttle allows more bytes. Returns the size of the next chunk, which is at most
    /// `left`. While the flusher is waiting, throttling is off and this returns `None`.
    pub(crate) fn next_chunk(&self, left: u64) -> Option<u64> {
        let mut syncer = lock(&self.syncer);
        let resume_at = match syncer.urgency {
            Urgency::Normal => Instant::now() + WRITE_BACK_PAUSE,
            Urgency::Expedited => Instant::now(),
        };

        while syncer.allowance == 0 {
            // The budget is refilled once the node's writes have earned a chunk, or when the pause is over.
            let earned_at = syncer.written_at_refill + MIN_CHUNK / WRITE_BACK_RATIO;
            let pause = resume_at.saturating_duration_since(Instant::now());
            if syncer.written < earned_at && !pause.is_zero() && !syncer.is_unthrottled() {
                syncer.wake_no_later_than(earned_at);
                syncer = wait_for(&self.syncer_changed, syncer, pause);
                continue;
            }

            let written = syncer.written - syncer.written_at_refill;
            syncer.allowance = (WRITE_BACK_RATIO * written).clamp(MIN_CHUNK, MAX_CHUNK);
            syncer.written_at_refill = syncer.written;
        }

        let chunk = left.min(syncer.allowance);
        syncer.allowance -= chunk;
        if syncer.is_unthrottled() { None } else { Some(chunk) }
    }

    /// Makes the segments durable, and then the checkpoint. Returns `false` if the disk has no space for that.
    fn write_checkpoint(&self, queued: &QueuedCheckpoint) -> Result<bool, LogStoreError> {
        // This comes first, because it makes segments dirty. If it fails, the dirty segments are still synced.
        let delayed_saved = queued.write_behind.save_all();
        let dirty: Vec<_> = lock(&self.syncer).dirty.drain(..).map(|dirty| dirty.segment).collect();
        for partition in &queued.touched {
            write_indexes(partition);
        }

        test_hook! {
            if self.checkpoint_first.load(std::sync::atomic::Ordering::SeqCst) {
                queued.checkpoint.write(&*self.disk, &self.data_dir)?;
            }
        }
        sync_segments(&*self.disk, &self.data_dir, &dirty, |segment| self.write_back(segment))?;
        for segment in &dirty {
            evict(segment);
        }

        match delayed_saved.and_then(|()| queued.checkpoint.write(&*self.disk, &self.data_dir)) {
            Ok(()) => Ok(true),
            // Not fatal: the previous checkpoint stays intact until a new one is complete.
            Err(error) if error.is_out_of_space() => {
                tracing::warn!(%error, "failed to write the checkpoint; will retry: free space on this disk");
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Planted bug: writes checkpoints before their segments are synced.
    #[cfg(test)]
    pub(crate) fn write_checkpoints_first(&self) {
        self.checkpoint_first.store(true, std::sync::atomic::Ordering::SeqCst);
    }
}

/// Drops from the page cache what the segment no longer needs there.
fn evict(segment: &Segment) {
    if let Some(range) = segment.take_evictable() {
        segment.evict(range);
    }
}
