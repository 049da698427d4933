//! Whether a workload gets anything done.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

pub(super) struct Progress {
    pub(super) name: String,
    /// When the last operation that succeeded had begun.
    begun: Mutex<Option<Instant>>,
    is_stopped: AtomicBool,
}

impl Progress {
    pub(super) fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), begun: Mutex::default(), is_stopped: false.into() }
    }

    /// Repeats an operation, which returns whether it succeeded, until [`Progress::stop`].
    pub(super) fn repeat(&self, mut operation: impl FnMut() -> bool) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let begun = Instant::now();
            if operation() {
                self.succeeded(begun);
            }
        }
    }

    pub(super) fn succeeded(&self, begun: Instant) {
        let mut last = self.begun.lock().expect("the progress");
        *last = last.max(Some(begun));
    }

    /// Whether an operation that began after this moment has succeeded.
    pub(super) fn is_after(&self, moment: Instant) -> bool {
        *self.begun.lock().expect("the progress") > Some(moment)
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}
