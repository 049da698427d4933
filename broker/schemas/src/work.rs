//! Stops work whose result nobody waits for, and keeps large operations from adding up in memory.
//!
//! Cancellation unwinds the stack. An error would not do: below a `not` or in a union, a check that was cut short would pass
//! for a result, and a cache could keep it.

use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::limits::SMALL_WORK_BYTES;

thread_local! {
    static CURRENT: RefCell<Option<Cancellation>> = const { RefCell::new(None) };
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

/// If `bytes` is much memory, waits until no other thread of the process needs much. A thread may hold only one turn.
#[must_use]
pub(crate) fn turn(bytes: usize) -> Option<MutexGuard<'static, ()>> {
    static NEXT: Mutex<()> = Mutex::new(());
    static TURN: Mutex<()> = Mutex::new(());
    let turn = (bytes > SMALL_WORK_BYTES).then(|| {
        // Without this, a thread with a batch of large records could take its turn again before a waiting one wakes.
        let _next = NEXT.lock().unwrap_or_else(PoisonError::into_inner);
        TURN.lock().unwrap_or_else(PoisonError::into_inner)
    });
    checkpoint();
    turn
}
