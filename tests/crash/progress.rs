//! Tracks whether a workload is making progress.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

pub(super) struct Progress {
    pub(super) name: String,
    /// The start time of the latest successful operation.
    begun: Mutex<Option<Instant>>,
    /// The time of the last acknowledged write, and the longest gap between acknowledgements so far.
    acknowledged: Mutex<(Instant, Duration)>,
    is_stopped: AtomicBool,
}

impl Progress {
    pub(super) fn new(name: impl Into<String>) -> Self {
        let acknowledged = Mutex::new((Instant::now(), Duration::ZERO));
        Self { name: name.into(), begun: Mutex::default(), acknowledged, is_stopped: false.into() }
    }

    /// Calls `operation` repeatedly until [`Progress::stop`] is called. `operation` returns whether it succeeded.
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
        self.acknowledged();
    }

    /// Records that the broker acknowledged a write. One workload operation, such as a transaction, may include several
    /// writes.
    pub(super) fn acknowledged(&self) {
        let (last, longest) = &mut *self.acknowledged.lock().expect("the progress");
        (*last, *longest) = (Instant::now(), last.elapsed().max(*longest));
    }

    /// The longest gap between acknowledged writes, measured since the last call to this method.
    pub(super) fn take_longest_pause(&self) -> Duration {
        self.acknowledged();
        std::mem::take(&mut self.acknowledged.lock().expect("the progress").1)
    }

    pub(super) fn kind(&self) -> &str {
        self.name.split('-').next().unwrap_or_default()
    }

    /// Whether an operation that began after this moment has succeeded.
    pub(super) fn is_after(&self, moment: Instant) -> bool {
        *self.begun.lock().expect("the progress") > Some(moment)
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}
