//! Waiting for a condition.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Far longer than any successful operation takes, even on a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(90);

/// Polls until `find` returns something; `None` after [`DEADLINE`].
pub(crate) fn poll<T>(mut find: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        let found = find();
        if found.is_some() || start.elapsed() > DEADLINE {
            return found;
        }
        // Back off, because some conditions spawn a process on every check.
        thread::sleep((start.elapsed() / 10).clamp(Duration::from_millis(2), Duration::from_millis(100)));
    }
}

/// Waits until the condition holds, and fails the test after [`DEADLINE`].
#[track_caller]
pub(crate) fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    assert!(poll(|| holds().then_some(())).is_some(), "not within {DEADLINE:?}: {what}");
}

/// Waits until `find` returns something, and fails the test after [`DEADLINE`].
#[track_caller]
pub(crate) fn wait_for<T>(find: impl FnMut() -> Option<T>) -> T {
    let Some(found) = poll(find) else { panic!("nothing within {DEADLINE:?}") };
    found
}

/// Runs a scenario that must act before some lifetime ends, and must also outwait it. No single lifetime is both safe on
/// a slow machine and quick on a fast one.
///
/// `scenario` gets the lifetime in seconds. It returns false if it lost the race, and is then repeated with three and
/// nine times as long.
#[track_caller]
pub(crate) fn with_lifetime(seconds: u32, scenario: impl FnMut(u32) -> bool) {
    let lifetimes = [seconds, 3 * seconds, 9 * seconds];
    assert!(lifetimes.into_iter().any(scenario), "failed with each lifetime of {lifetimes:?} s");
}
