//! Stops work whose result nobody waits for, and keeps large operations from adding up in memory.
//!
//! Cancellation unwinds the stack. An error would not do: below a `not` or in a union, a check that was cut short would pass
//! for a result, and a cache could keep it.

use std::{
    cell::{Cell, RefCell},
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc, Mutex, MutexGuard, TryLockError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use crate::limits::SMALL_WORK_BYTES;

thread_local! {
    static CURRENT: RefCell<Option<Cancellation>> = const { RefCell::new(None) };
    /// How long this thread has waited for turns.
    static WAITED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Lets another thread stop the functions of this crate.
#[derive(Clone, Default)]
pub struct Cancellation(Arc<AtomicBool>);

struct Cancelled;

impl Cancellation {
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// `None` if `work` was stopped.
    pub fn run<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let outer = CURRENT.replace(Some(self.clone()));
        let result = catch_unwind(AssertUnwindSafe(work));
        CURRENT.set(outer);
        match result {
            Err(panic) if !panic.is::<Cancelled>() => resume_unwind(panic),
            result => result.ok(),
        }
    }
}

/// Does not return if this thread's work is cancelled. Shared state must be consistent here.
pub(crate) fn checkpoint() {
    if CURRENT.with_borrow(|it| it.as_ref().is_some_and(|it| it.0.load(Ordering::Relaxed))) {
        resume_unwind(Box::new(Cancelled));
    }
}

pub(crate) type Turn = Option<MutexGuard<'static, ()>>;

/// If `bytes` is much memory, waits until no other thread of the process needs much. A thread may hold only one turn.
#[must_use]
pub(crate) fn turn(bytes: usize) -> Turn {
    static NEXT: Mutex<()> = Mutex::new(());
    static TURN: Mutex<()> = Mutex::new(());
    let turn = (bytes > SMALL_WORK_BYTES).then(|| {
        // Without this, a thread with a batch of large records could take its turn again before a waiting one wakes.
        let _next = wait_for(&NEXT);
        wait_for(&TURN)
    });
    checkpoint();
    turn
}

/// Takes a turn for work that has grown to `bytes`, unless it has one.
pub(crate) fn ensure_turn(held: &mut Turn, bytes: usize) {
    if bytes > SMALL_WORK_BYTES && held.is_none() {
        *held = turn(bytes);
    }
}

/// Like `turn`, for a step that takes no other turn. Its thread may hold one already.
#[must_use]
pub(crate) fn inner_turn(bytes: usize) -> Turn {
    static TURN: Mutex<()> = Mutex::new(());
    checkpoint();
    (bytes > SMALL_WORK_BYTES).then(|| wait_for(&TURN))
}

/// Polls, so that cancelled work stops waiting.
fn wait_for(mutex: &'static Mutex<()>) -> MutexGuard<'static, ()> {
    loop {
        match mutex.try_lock() {
            Ok(guard) => return guard,
            Err(TryLockError::Poisoned(cancelled)) => return cancelled.into_inner(),
            Err(TryLockError::WouldBlock) => checkpoint(),
        }
        let started = Instant::now();
        std::thread::sleep(Duration::from_millis(1));
        WAITED.set(WAITED.get() + started.elapsed());
    }
}

/// Measures time on one thread, without its waits for a turn, so that other users' work cannot use up a time limit.
pub struct Stopwatch {
    started: Instant,
    waited: Duration,
}

impl Stopwatch {
    pub fn start() -> Self {
        Self { started: Instant::now(), waited: WAITED.get() }
    }

    pub fn elapsed(&self) -> Duration {
        (self.started.elapsed() + self.waited).saturating_sub(WAITED.get())
    }
}
