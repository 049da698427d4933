//! Lets background work run at full speed until it delays the syncs of the write-ahead log.
//!
//! Compaction, scrubbing, moves and reads of old records do their I/O in *steps*. A sync that overlaps no step shows how
//! long syncs usually take, and one that overlaps a step and takes much longer counts as delayed. The larger the share of
//! delayed syncs, the longer work pauses. It always gets at least a quarter of the time, so that it ends even on a disk
//! whose syncs vary for other reasons. A move does not pause, but sends fewer requests at once.
//!
//! A thread pauses only while a sync is running. That keeps the kernel's readahead, whose large pages cost a sixth of the
//! CPU time of small explicit reads, and still empties the disk's queue for each sync.

use std::{
    sync::{Arc, Condvar, Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::lock;

/// A sync is delayed if it takes this much longer than twice the usual time.
const TOLERANCE: Duration = Duration::from_millis(1);
/// A group commit is expected to take as much longer for each this many bytes as an empty one takes.
const BYTES_PER_SYNC_TIME: u64 = 256 << 10;
/// A sync counts for this much in the averages, or for more if the syncs are rare.
const MIN_WEIGHT: f64 = 1.0 / 256.0;
/// One slow sync of a quiet node must not become the usual time.
const MAX_USUAL_WEIGHT: f64 = 1.0 / 16.0;
/// A sync that is older than this says nothing about the present.
const MEMORY: Duration = Duration::from_secs(2);
/// The shares of delayed syncs at which work begins to slow down, and at which it is slowest.
const HARMLESS_SHARE: f64 = 0.005;
const HARMFUL_SHARE: f64 = 0.03;
/// The most time in pauses, as a multiple of the time in steps.
const MAX_PAUSE_RATIO: f64 = 3.0;
/// A thread's step ends at the first chance after this time.
const STEP: Duration = Duration::from_micros(100);
/// How much time a thread can save up for its next pause.
const MAX_PAUSE: Duration = Duration::from_millis(20);

/// One for each node.
#[derive(Debug, Default)]
pub struct Pacer {
    state: Mutex<State>,
    sync_ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    running_steps: usize,
    is_syncing: bool,
    paused_threads: usize,
    last_step_end: Option<Instant>,
    last_sync_end: Option<Instant>,
    /// The average time of the syncs that overlapped no step, and of those that were much faster despite one.
    usual_sync: Option<Duration>,
    delayed_share: f64,
}

impl State {
    fn note_sync(&mut self, took: Duration, bytes: u64, now: Instant) {
        let since_last = self.last_sync_end.replace(now).map_or(Duration::ZERO, |end| now - end);
        let weight = since_last.saturating_sub(took).div_duration_f64(MEMORY).clamp(MIN_WEIGHT, 1.0);

        let overlaps_step = self.running_steps > 0 || self.last_step_end.is_some_and(|end| now - end < took);
        let took = took.div_f64(1.0 + bytes as f64 / BYTES_PER_SYNC_TIME as f64);
        let usual = *self.usual_sync.get_or_insert(took);
        if !overlaps_step || took < usual / 2 {
            let weight = weight.min(MAX_USUAL_WEIGHT);
            self.usual_sync = Some(usual.mul_f64(1.0 - weight) + took.mul_f64(weight));
        }

        let is_delayed = overlaps_step && took > 2 * usual + TOLERANCE;
        self.delayed_share += (f64::from(is_delayed) - self.delayed_share) * weight;
    }

    /// From 0 for full speed to 1 for the lowest.
    fn slowdown(&self, now: Instant) -> f64 {
        if self.last_sync_end.is_none_or(|end| now - end > MEMORY) {
            return 0.0;
        }
        ((self.delayed_share - HARMLESS_SHARE) / (HARMFUL_SHARE - HARMLESS_SHARE)).clamp(0.0, 1.0)
    }
}

impl Pacer {
    /// A group commit is about to be written and synced.
    pub(crate) fn begin_sync(&self) {
        lock(&self.state).is_syncing = true;
    }

    pub(crate) fn end_sync(&self, took: Duration, bytes: u64) {
        let mut state = lock(&self.state);
        state.is_syncing = false;
        state.note_sync(took, bytes, Instant::now());
        if state.paused_threads > 0 {
            drop(state);
            self.sync_ended.notify_all();
        }
    }

    /// Begins a step, which lasts until the result is dropped.
    pub(crate) fn step(self: &Arc<Self>) -> Step {
        lock(&self.state).running_steps += 1;
        Step { pacer: Arc::clone(self), begun: Instant::now() }
    }

    /// Waits for the running sync, if there is one, for at most `limit`. Returns what is left of that.
    fn wait_for_sync(&self, limit: Duration) -> Duration {
        let mut state = lock(&self.state);
        if !state.is_syncing || limit.is_zero() {
            return limit;
        }

        let begun = Instant::now();
        state.paused_threads += 1;
        let (mut state, _) =
            self.sync_ended.wait_timeout(state, limit).unwrap_or_else(PoisonError::into_inner);
        state.paused_threads -= 1;
        limit.saturating_sub(begun.elapsed())
    }

    pub(crate) fn is_slowing_down(&self) -> bool {
        self.slowdown() > 0.0
    }

    fn slowdown(&self) -> f64 {
        lock(&self.state).slowdown(Instant::now())
    }
}

/// Background I/O that is in progress.
#[derive(Debug)]
pub(crate) struct Step {
    pacer: Arc<Pacer>,
    begun: Instant,
}

impl Step {
    /// Returns how long to wait before the next step.
    fn end(self) -> Duration {
        self.begun.elapsed().mul_f64(MAX_PAUSE_RATIO * self.pacer.slowdown())
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        let mut state = lock(&self.pacer.state);
        state.running_steps -= 1;
        state.last_step_end = Some(Instant::now());
    }
}

/// Divides the work of a thread into steps.
pub struct PacedThread {
    pacer: Arc<Pacer>,
    step: Option<Step>,
    /// The pauses that the steps have called for, and that no sync has needed yet.
    owed: Duration,
}

impl PacedThread {
    pub fn new(pacer: &Arc<Pacer>) -> Self {
        Self { pacer: Arc::clone(pacer), step: Some(pacer.step()), owed: Duration::ZERO }
    }

    /// Call this before each piece of I/O. It may wait for a sync.
    pub fn give_way(&mut self) {
        if let Some(step) = self.step.take_if(|step| step.begun.elapsed() >= STEP) {
            self.owed = self.pacer.wait_for_sync((self.owed + step.end()).min(MAX_PAUSE));
            self.step = Some(self.pacer.step());
        }
    }

    /// Sleeps between two steps.
    pub(crate) fn sleep(&mut self, time: Duration) {
        self.step = None;
        std::thread::sleep(time);
        self.step = Some(self.pacer.step());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Duration = Duration::from_millis(1);

    /// A node with 200 syncs a second.
    struct Node {
        state: State,
        now: Instant,
    }

    impl Node {
        fn new() -> Self {
            let mut node = Self { state: State::default(), now: Instant::now() };
            node.sync(100, USUAL);
            node
        }

        /// Returns the slowdown after `count` syncs.
        fn sync(&mut self, count: usize, took: Duration) -> f64 {
            for _ in 0..count {
                self.now += Duration::from_millis(5);
                self.state.note_sync(took, 0, self.now);
            }
            self.state.slowdown(self.now)
        }
    }

    #[test]
    fn work_slows_down_only_while_it_delays_syncs() {
        let mut node = Node::new();
        node.state.running_steps = 1;
        assert_eq!(node.sync(1000, 2 * USUAL), 0.0, "a little longer is no harm");
        assert_eq!(node.sync(1, 100 * USUAL), 0.0, "nor is one pause of the disk");
        assert_eq!(node.sync(20, 10 * USUAL), 1.0);
        assert_eq!(node.sync(5000, 10 * USUAL), 1.0, "the delay does not become the usual time");
        assert_eq!(node.state.slowdown(node.now + 2 * MEMORY), 0.0, "nobody writes any more");
        assert_eq!(node.sync(1500, USUAL), 0.0);
    }

    #[test]
    fn a_disk_that_is_slow_by_itself_does_not_slow_work_down() {
        let mut node = Node::new();
        assert_eq!(node.sync(1000, 20 * USUAL), 0.0);
        node.state.running_steps = 1;
        assert_eq!(node.sync(1000, 25 * USUAL), 0.0);
    }

    #[test]
    fn one_slow_sync_does_not_become_the_usual_time() {
        let mut quiet = Node::new();
        quiet.now += 2 * MEMORY;
        quiet.sync(1, 30 * USUAL);
        quiet.state.running_steps = 1;
        assert_eq!(quiet.sync(20, 20 * USUAL), 1.0);

        let mut new = Node { state: State { running_steps: 1, ..State::default() }, now: Instant::now() };
        new.sync(1, 30 * USUAL);
        new.sync(1000, USUAL);
        assert_eq!(new.sync(20, 20 * USUAL), 1.0);
    }

    #[test]
    fn a_large_group_commit_may_take_longer() {
        let mut node = Node::new();
        node.state.running_steps = 1;
        for _ in 0..100 {
            node.state.note_sync(20 * USUAL, 8 << 20, node.now);
        }
        assert_eq!(node.state.slowdown(node.now), 0.0);
    }

    #[test]
    fn a_thread_gives_way_to_a_sync_once_it_has_delayed_some() {
        let pacer = Arc::new(Pacer::default());
        pacer.end_sync(USUAL, 0);
        assert_eq!(pacer.step().end(), Duration::ZERO);

        let mut thread = PacedThread::new(&pacer);
        std::thread::sleep(MAX_PAUSE);
        for _ in 0..20 {
            pacer.end_sync(10 * USUAL, 0);
        }
        thread.give_way();
        assert_eq!(thread.owed, MAX_PAUSE, "no sync is running");

        pacer.begin_sync();
        std::thread::sleep(STEP);
        let begun = Instant::now();
        thread.give_way();
        assert!(
            begun.elapsed() >= MAX_PAUSE && thread.owed.is_zero(),
            "the sync does not end, but the pause does"
        );
    }
}
