//! Sharing the machine between the tests that run at once.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Waits until no other heavy test runs. A test that keeps the cores busy holds the result from start to end, because
/// several of them together make the nodes of other tests miss their heartbeats.
pub(crate) fn heavy_test() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());

    // A test that failed has poisoned the lock, which must not fail the next one.
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}
