//! `max.stored.bytes.per.user`.
//!
//! A node adds what it has admitted to its last measurement of the whole cluster. It measures again in the background after
//! each sixteenth of the cap, and before it rejects anything. So several nodes exceed the cap by about a sixteenth each.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use futures_util::future::BoxFuture;
use tokio::{sync::OwnedMutexGuard, task::JoinHandle, time::Instant};

use super::{CachedStanding, Standing};
use crate::{caller::Caller, error::ServiceError, lock, tasks};

const UNAUTHORIZED_BYTES: u64 = 8 << 20;
/// Below this, a user's storage is not measured. It is a sixteenth of the lowest cap that can be set.
const UNMEASURED_BYTES: u64 = 64 << 10;
const MEASUREMENTS_PER_CAP: u64 = 16;
/// For how long a measurement justifies rejections.
const VALIDITY: Duration = Duration::from_secs(1);
const MIN_METERS: usize = 4096;

/// Yields the bytes that a user has stored, or `None` if that is unknown.
pub type Measurement = BoxFuture<'static, Option<u64>>;

/// The users of one kind of storage.
#[derive(Default)]
pub struct Meters(Mutex<ByUser>);

#[derive(Default)]
struct ByUser {
    all: HashMap<String, Arc<Meter>>,
    sweep_at: usize,
}

#[derive(Default)]
struct Meter {
    usage: Mutex<Usage>,
    measuring: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    measured: u64,
    /// What has been stored since that measurement began.
    added: u64,
    reserved: u64,
    /// Like `added`, but a measurement that fails resets it too.
    since_attempt: u64,
    attempted: Option<Instant>,
}

impl Usage {
    fn total(self) -> u64 {
        self.measured + self.added + self.reserved
    }
}

/// Keep it until its bytes are stored, because a measurement misses them until then.
pub struct Reservation {
    meter: Arc<Meter>,
    bytes: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut usage = lock(&self.meter.usage);
        usage.reserved -= self.bytes;
        usage.added += self.bytes;
        usage.since_attempt += self.bytes;
    }
}

impl Meters {
    /// Counts `bytes` for `owner`, if they fit below the caller's cap. `measure` gets that cap. Returns `None` if there is none.
    pub async fn reserve(
        &self,
        caller: &Caller,
        standing: &CachedStanding,
        owner: &str,
        bytes: usize,
        measure: impl Fn(u64) -> Measurement + Send + Sync,
    ) -> Result<Option<Reservation>, ServiceError> {
        let meter = self.of(owner);
        if let Some(reservation) = meter.try_reserve(bytes as u64, UNMEASURED_BYTES) {
            return Ok(Some(reservation));
        }

        let configured = caller.broker.config().security.max_stored_bytes;
        let (cap, origin) = match standing.of(caller) {
            Standing::Uncapped => return Ok(None),
            Standing::Unauthorized if configured > UNAUTHORIZED_BYTES => {
                (UNAUTHORIZED_BYTES, "the cap without READ or WRITE on any topic")
            }
            _ => (configured, "max.stored.bytes.per.user"),
        };

        meter.reserve(bytes as u64, cap, &measure).await.map(Some).ok_or_else(|| {
            let reason = format!("{owner:?} would store more than {cap} bytes ({origin})");
            ServiceError::new(ErrorCode::ThrottlingQuotaExceeded, reason)
        })
    }

    fn of(&self, user: &str) -> Arc<Meter> {
        let ByUser { all, sweep_at } = &mut *lock(&self.0);
        if let Some(meter) = all.get(user) {
            return Arc::clone(meter);
        }

        if all.len() >= *sweep_at {
            all.retain(|_, meter| {
                Arc::strong_count(meter) > 1 || meter.usage().total() > UNMEASURED_BYTES / 8
            });
            *sweep_at = 2 * all.len() + MIN_METERS;
        }
        Arc::clone(all.entry(user.to_owned()).or_default())
    }
}

impl Meter {
    fn usage(&self) -> Usage {
        *lock(&self.usage)
    }

    fn try_reserve(self: &Arc<Self>, bytes: u64, cap: u64) -> Option<Reservation> {
        let mut usage = lock(&self.usage);
        if usage.total() + bytes > cap {
            return None;
        }

        usage.reserved += bytes;
        Some(Reservation { meter: Arc::clone(self), bytes })
    }

    async fn reserve(
        self: &Arc<Self>,
        bytes: u64,
        cap: u64,
        measure: &(dyn Fn(u64) -> Measurement + Sync),
    ) -> Option<Reservation> {
        let step = cap / MEASUREMENTS_PER_CAP;
        let usage = self.usage();
        // Until the first measurement, this node does not know what the user has stored, and admits only one step.
        let limit = if usage.attempted.is_some() { cap } else { step };
        if let Some(reservation) = self.try_reserve(bytes, limit) {
            let is_measurement_due = usage.attempted.is_none() || usage.since_attempt >= step;
            if is_measurement_due && let Ok(turn) = Arc::clone(&self.measuring).try_lock_owned() {
                self.spawn_measurement(turn, measure(cap));
            }
            return Some(reservation);
        }

        let turn = Arc::clone(&self.measuring).lock_owned().await;
        let usage = self.usage();
        let is_outdated = |at: Instant| usage.since_attempt > 0 || at.elapsed() >= VALIDITY;
        let needs_measurement =
            usage.attempted.is_none_or(|at| usage.total() + bytes > cap && is_outdated(at));
        if needs_measurement {
            let _ = self.spawn_measurement(turn, measure(cap)).await;
        }
        self.try_reserve(bytes, cap)
    }

    fn spawn_measurement(
        self: &Arc<Self>,
        turn: OwnedMutexGuard<()>,
        measurement: Measurement,
    ) -> JoinHandle<()> {
        let meter = Arc::clone(self);
        let mut usage = lock(&self.usage);
        let included = usage.added;
        usage.since_attempt = 0;
        drop(usage);

        tasks::spawn(async move {
            let _turn = turn;
            let measured = measurement.await;
            let mut usage = lock(&meter.usage);
            usage.attempted = Some(Instant::now());
            if let Some(bytes) = measured {
                usage.measured = bytes;
                usage.added -= included;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use super::*;

    fn finding(bytes: Option<u64>) -> Measurement {
        Box::pin(std::future::ready(bytes))
    }

    #[tokio::test(start_paused = true)]
    async fn three_nodes_exceed_the_cap_by_a_sixteenth_each_at_most() {
        let stored = AtomicU64::new(0);
        let nodes: [Arc<Meter>; 3] = Default::default();
        for node in nodes.iter().cycle().take(6000) {
            let reservation = node.reserve(1, 1600, &|_| finding(Some(stored.load(Relaxed)))).await;
            stored.fetch_add(reservation.map_or(0, |reservation| reservation.bytes), Relaxed);
            tokio::task::yield_now().await;
        }
        assert!((1600..=1900).contains(&stored.load(Relaxed)), "{stored:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_measurement_that_can_include_bytes_frees_them() {
        let meter = Arc::<Meter>::default();
        let in_flight = meter.reserve(100, 100, &|_| finding(Some(0))).await.unwrap();
        tokio::time::advance(VALIDITY).await;
        assert!(meter.reserve(1, 100, &|_| finding(Some(0))).await.is_none());
        drop(in_flight);
        assert!(meter.reserve(1, 100, &|_| finding(None)).await.is_none());
        tokio::time::advance(VALIDITY).await;
        assert!(meter.reserve(100, 100, &|_| finding(Some(0))).await.is_some());
    }
}
