//! Runs operations that need much memory one at a time.
//!
//! A *turn* is a process-wide lock. An operation holds it while it may need more than `SMALL_WORK_BYTES`.

use std::{
    cell::Cell,
    sync::{Mutex, MutexGuard, TryLockError},
    time::{Duration, Instant},
};

use super::checkpoint;
use crate::limits::SMALL_WORK_BYTES;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

thread_local! {
    /// How long this thread has waited for turns.
    static WAITED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Measures time on one thread, without its waits for a turn, so that other users' work cannot use up a time limit.
pub struct Stopwatch {
    started: Instant,
    waited_before: Duration,
}

impl Stopwatch {
    pub fn start() -> Self {
        Self { started: Instant::now(), waited_before: WAITED.get() }
    }

    pub fn elapsed(&self) -> Duration {
        (self.started.elapsed() + self.waited_before).saturating_sub(WAITED.get())
    }
}

/// The guard of a turn, or `None` if the operation is too small to need one.
pub(crate) type Turn = Option<MutexGuard<'static, ()>>;

/// Waits for a turn, if an operation that needs `bytes` of memory requires one. A thread may hold only one turn.
#[must_use]
pub(crate) fn turn(bytes: usize) -> Turn {
    static NEXT_IN_LINE: Mutex<()> = Mutex::new(());
    static TURN: Mutex<()> = Mutex::new(());

    let turn = if bytes > SMALL_WORK_BYTES {
        // Without this, a thread with a batch of large records could take the turn again before a waiting one wakes.
        let _next_in_line = wait_for(&NEXT_IN_LINE);
        Some(wait_for(&TURN))
    } else {
        None
    };

    checkpoint();
    turn
}

/// Takes a turn for an operation that has grown to `bytes`, unless it holds one already.
pub(crate) fn ensure_turn(held: &mut Turn, bytes: usize) {
    if bytes > SMALL_WORK_BYTES && held.is_none() {
        *held = turn(bytes);
    }
}

/// Like `turn`, with a second lock, so that the thread may already hold a turn. It must take no further one.
#[must_use]
pub(crate) fn inner_turn(bytes: usize) -> Turn {
    static INNER_TURN: Mutex<()> = Mutex::new(());

    checkpoint();
    if bytes > SMALL_WORK_BYTES { Some(wait_for(&INNER_TURN)) } else { None }
}

/// Locks `mutex` by polling, so that a cancelled operation stops waiting.
fn wait_for(mutex: &'static Mutex<()>) -> MutexGuard<'static, ()> {
    loop {
        match mutex.try_lock() {
            Ok(guard) => return guard,
            // An operation that is cancelled during its turn poisons the lock.
            Err(TryLockError::Poisoned(poisoned)) => return poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => checkpoint(),
        }

        let started = Instant::now();
        std::thread::sleep(POLL_INTERVAL);
        WAITED.set(WAITED.get() + started.elapsed());
    }
}
