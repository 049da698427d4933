//! Stops an operation whose result nobody waits for.
//!
//! Cancellation unwinds the stack. Returning an error would be wrong: within a `not` or a union, a check that was
//! interrupted would be mistaken for a mismatch, and a cache could keep that result.

use std::{
    cell::RefCell,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

thread_local! {
    /// The cancellation of the operation that this thread is running.
    static CURRENT: RefCell<Option<Cancellation>> = const { RefCell::new(None) };
}

/// Lets another thread stop the functions of this crate.
#[derive(Clone, Default)]
pub struct Cancellation(Arc<AtomicBool>);

/// The payload with which a cancelled operation unwinds.
struct Cancelled;

impl Cancellation {
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Runs `work` on this thread. Returns `None` if `cancel` has stopped it.
    pub fn run<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let outer = CURRENT.replace(Some(self.clone()));
        let result = catch_unwind(AssertUnwindSafe(work));
        CURRENT.set(outer);

        match result {
            Ok(output) => Some(output),
            Err(panic) if panic.is::<Cancelled>() => None,
            Err(panic) => resume_unwind(panic),
        }
    }

    fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Unwinds if this thread's operation is cancelled. Shared state must be consistent wherever this is called.
pub(crate) fn checkpoint() {
    if CURRENT.with_borrow(|current| current.as_ref().is_some_and(Cancellation::is_cancelled)) {
        resume_unwind(Box::new(Cancelled));
    }
}
