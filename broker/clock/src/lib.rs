//! The source of wall and monotonic time.
//!
//! ```text
//! wall time = wall time at startup + elapsed Tokio time + correction
//! ```
//! Records, groups and retention all use this wall time. The correction tracks the system clock: immediately
//! when it jumps forward, and by at most 1 ms per second when it jumps back, so wall time keeps increasing.
//! Because it is based on Tokio's `Instant`, simulations can drive it with paused time.
//!
//! In a cluster, the system clock counts only as far as it is within `CLOCK_TOLERANCE_MS` of the median of all nodes' clocks. So
//! one wrong clock neither expires anything early nor stamps it with a wrong time. Wall time is set back in one case: the
//! node has followed a wrong clock, and the others outvote that later.
//!
//! Retention deletes data permanently, and the system clock may be wrong. Deletion therefore ignores a forward jump of
//! more than an hour until the jump has persisted for a day (see `Clock::expiry_ms`). A single broker always trusts the
//! time at startup.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use metadata::CLOCK_TOLERANCE_MS;
use tokio::time::Instant;

/// A handle to the clock. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Clock {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    start: Instant,
    start_ms: i64,
    correction_ms: AtomicI64,
    /// How far wall time is ahead of the clocks of half of the nodes or more, beyond the tolerance.
    lead_ms: AtomicI64,
    is_outvoted: AtomicBool,
    trusted: Mutex<Trusted>,
}

/// The time used for retention, which ignores recent large forward jumps of the system clock.
#[derive(Debug)]
struct Trusted {
    at: Instant,
    ms: i64,
    /// When the system clock was first seen too far ahead to be trusted.
    untrusted_since: Option<Instant>,
}

impl Trusted {
    fn now_ms(&self, now: Instant) -> i64 {
        self.ms.saturating_add(i64::try_from((now - self.at).as_millis()).unwrap_or(i64::MAX))
    }

    fn observe(&mut self, system_ms: i64, now: Instant) {
        let expected_ms = self.now_ms(now);
        let step_ms = system_ms.saturating_sub(expected_ms);
        let has_persisted = self.untrusted_since.is_some_and(|since| now - since >= TRUST_DELAY);

        if step_ms < LARGE_STEP_MS || has_persisted {
            *self = Self { at: now, ms: system_ms, untrusted_since: None };
        } else if self.untrusted_since.is_none() {
            self.untrusted_since = Some(now);
            tracing::warn!(
                hours = step_ms / LARGE_STEP_MS,
                "the system clock jumped forward; time-based retention will ignore the jump until it has persisted for a day"
            );
        }
    }
}

/// A forward jump of the system clock counts as large from this size up. Retention ignores a large jump until it has
/// persisted for `TRUST_DELAY`.
const LARGE_STEP_MS: i64 = 3_600_000;
/// After a large forward jump of the system clock, retention uses the new time only once the jump has persisted for
/// this long.
const TRUST_DELAY: Duration = Duration::from_secs(24 * 3600);

/// How often to call [`Clock::correct`].
pub const CORRECTION_INTERVAL: Duration = Duration::from_secs(1);

/// Wall time is set back if other nodes show it to be this far ahead. A smaller error is corrected slowly.
const MIN_STEP_BACK_MS: i64 = 10_000;
/// The value of `lead_ms` before the first comparison with the other nodes.
const UNCHECKED: i64 = i64::MAX;
/// For tests of the real program: added to the system clock.
#[doc(hidden)]
pub static SYSTEM_OFFSET_MS: AtomicI64 = AtomicI64::new(0);

/// The wall time and its correction at one instant.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    pub now_ms: i64,
    /// How far wall time has drifted from monotonic time since startup. `now_ms` includes it.
    pub correction_ms: i64,
}

impl Clock {
    /// [`Self::now_ms`] as a function, for crates that do not depend on this one.
    pub fn timestamps(&self) -> impl Fn() -> i64 + Send + Sync + use<> {
        let clock = self.clone();
        move || clock.now_ms()
    }

    /// Starts at the current system time.
    pub fn system() -> Self {
        Self::starting_at(system_ms())
    }

    /// Like [`Clock::system`], but nothing expires before the first [`Clock::correct`], which may also set the time back.
    pub fn unchecked() -> Self {
        let clock = Self::system();
        clock.shared.lead_ms.store(UNCHECKED, Ordering::Relaxed);
        clock
    }

    /// Starts at `start_ms`, milliseconds since the epoch; for simulations.
    pub fn starting_at(start_ms: i64) -> Self {
        let start = Instant::now();
        let trusted = Mutex::new(Trusted { at: start, ms: start_ms, untrusted_since: None });
        Self {
            shared: Arc::new(Shared {
                start,
                start_ms,
                correction_ms: AtomicI64::new(0),
                lead_ms: AtomicI64::new(0),
                is_outvoted: AtomicBool::new(false),
                trusted,
            }),
        }
    }

    /// Wall time in milliseconds since the epoch.
    pub fn now_ms(&self) -> i64 {
        self.read().now_ms
    }

    /// Returns `now_ms` together with the correction that it includes.
    pub fn read(&self) -> ClockReading {
        let elapsed = i64::try_from(self.shared.start.elapsed().as_millis()).unwrap_or(i64::MAX);
        let correction_ms = self.shared.correction_ms.load(Ordering::Relaxed);
        ClockReading { now_ms: self.shared.start_ms + elapsed + correction_ms, correction_ms }
    }

    /// Retention uses a time that ignores recent large forward jumps of the system clock. Returns how far `now_ms` is
    /// ahead of that time.
    pub fn untrusted_skew_ms(&self) -> i64 {
        let trusted = self.shared.trusted.lock().unwrap_or_else(PoisonError::into_inner);
        (self.now_ms() - trusted.now_ms(Instant::now())).max(0)
    }

    /// How much later data expires, because `now_ms` may be that far ahead.
    pub fn expiry_delay_ms(&self) -> i64 {
        self.untrusted_skew_ms().max(self.shared.lead_ms.load(Ordering::Relaxed))
    }

    /// The time by which data expires.
    pub fn expiry_ms(&self) -> i64 {
        (self.now_ms() - self.expiry_delay_ms()).max(0)
    }

    /// Monotonic time, for intervals.
    pub fn instant(&self) -> Instant {
        Instant::now()
    }

    /// Adjusts wall time toward the system clock, as far as the `median` of the nodes' clocks allows. Call it every
    /// `CORRECTION_INTERVAL`. `is_confirmed` means that another node's clock agrees with the system clock.
    pub fn correct(&self, median: RangeInclusive<i64>, is_confirmed: bool) {
        let Shared { correction_ms, lead_ms, is_outvoted, trusted, .. } = &*self.shared;
        let own_ms = system_ms();
        let agreed_ms = own_ms.clamp(
            median.start().saturating_sub(CLOCK_TOLERANCE_MS),
            median.end().saturating_add(CLOCK_TOLERANCE_MS),
        );

        let is_wrong = (own_ms - agreed_ms).abs() > CLOCK_TOLERANCE_MS;
        let was_wrong = is_outvoted.swap(is_wrong, Ordering::Relaxed);
        if is_wrong && !was_wrong {
            tracing::warn!(
                seconds = (own_ms - median.start()) / 1000,
                "the system clock differs from the other nodes' clocks; using their time"
            );
        }

        let was_misled = (is_wrong || is_confirmed) && self.now_ms() - agreed_ms > MIN_STEP_BACK_MS;
        let is_first_check = lead_ms.load(Ordering::Relaxed) == UNCHECKED;
        if was_misled || is_first_check {
            // Jump to the agreed time, even if that is backward.
            correction_ms.fetch_add(agreed_ms - self.now_ms(), Ordering::Relaxed);
            *trusted.lock().unwrap_or_else(PoisonError::into_inner) =
                Trusted { at: Instant::now(), ms: agreed_ms, untrusted_since: None };
        }

        let lead =
            agreed_ms.max(self.now_ms()).saturating_sub(*median.start()).saturating_sub(CLOCK_TOLERANCE_MS);
        lead_ms.store(lead.max(0), Ordering::Relaxed);

        self.correct_to(agreed_ms);
    }

    pub fn correct_to(&self, system_ms: i64) {
        let behind = system_ms - self.now_ms();
        // Move the clock back by at most 1 ms per call. Calls are more than 1 ms apart, so this clock's time still
        // increases.
        let step = behind.max(-1);
        self.shared.correction_ms.fetch_add(step, Ordering::Relaxed);

        let mut trusted = self.shared.trusted.lock().unwrap_or_else(PoisonError::into_inner);
        trusted.observe(system_ms, Instant::now());
    }
}

pub fn system_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis())
        .unwrap_or(i64::MAX)
        .saturating_add(SYSTEM_OFFSET_MS.load(Ordering::Relaxed))
}

/// A fresh random number.
pub fn entropy() -> u64 {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    // Each half of a UUID has a few fixed bits. After the rotation, every fixed bit is XORed with a random bit from the
    // other half, so all bits of the result are random.
    high ^ low.rotate_left(29)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wall_time_follows_tokio_time_and_never_goes_back() {
        let clock = Clock::starting_at(1_000_000);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(clock.now_ms(), 1_005_000);
        // Set the system clock back by an hour. `Clock` does not jump back, but runs slower by 1 ms per second.
        let mut last = clock.now_ms();
        for _ in 0..10 {
            tokio::time::advance(CORRECTION_INTERVAL).await;
            clock.correct_to(1_005_000 - 3_600_000);
            assert!(clock.now_ms() > last);
            last = clock.now_ms();
        }
        assert_eq!(last, 1_005_000 + 10 * 999);
        // A forward jump is applied immediately.
        clock.correct_to(9_000_000);
        assert_eq!(clock.now_ms(), 9_000_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_forward_jump_is_untrusted_for_a_day() {
        const HOUR: i64 = 3_600_000;
        let system = |clock: &Clock, ms| {
            clock.correct_to(ms);
            clock.untrusted_skew_ms()
        };
        let clock = Clock::starting_at(0);
        tokio::time::advance(CORRECTION_INTERVAL).await;
        assert_eq!(system(&clock, HOUR / 2), 0, "a small step");
        assert_eq!(system(&clock, 100 * HOUR), 100 * HOUR - HOUR / 2);
        // The system clock is set back to the right time, and retention uses that time immediately. `now_ms` never
        // decreases, so it is still ahead.
        tokio::time::advance(Duration::from_secs(3600)).await;
        let doubt = system(&clock, 3 * HOUR / 2);
        assert_eq!(clock.now_ms() - doubt, 3 * HOUR / 2);
        // The system clock jumps forward again, and this time the jump persists.
        let mut at = 1_000 * HOUR;
        for _ in 0..24 {
            assert!(system(&clock, at) > 800 * HOUR);
            tokio::time::advance(Duration::from_secs(3600)).await;
            at += HOUR;
        }
        assert_eq!(system(&clock, at), 0);
    }

    #[test]
    fn a_majority_sets_the_time_and_a_tie_delays_expiry() {
        const DAY: i64 = 86_400_000;
        let own = system_ms();
        let days = |ms: i64| (ms - own + DAY / 2).div_euclid(DAY);
        for (median, expected) in
            [([-30, -30], [-30, -30]), ([30, 30], [30, 30]), ([-30, 0], [0, -30]), ([0, 30], [0, 0])]
        {
            let clock = Clock::unchecked();
            assert_eq!(clock.expiry_ms(), 0);
            clock.correct(own + median[0] * DAY..=own + median[1] * DAY, false);
            assert_eq!([clock.now_ms(), clock.expiry_ms()].map(days), expected, "{median:?}");
            clock.correct(own..=own, true);
            assert_eq!(days(clock.now_ms()), 0, "the system clock turns out to be right");
            clock.correct(own - 30 * DAY..=own - 30 * DAY, false);
            assert_eq!(days(clock.now_ms()), -30, "a later majority counts too");
        }
    }
}
