//! Limits the memory used by loaded queues to their pool. Queue memory is not charged to the request memory
//! budget, because queues stay loaded for minutes.
//!
//! | usage | restriction |
//! | --- | --- |
//! | 25% | a backlog is not scanned just to count its records |
//! | 50% | a queue reads ahead only when it has no records available, and in small steps; `idle` queues are unloaded |
//! | 75% | queues are not loaded just to count their records |
//! | 90% | no more queues are loaded for an authenticated user that already has many, or without a consumer |
//! | 100% | no more queues are loaded |

use std::{
    collections::HashMap,
    ops::Range,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    access::connections::per_user_limit,
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    memory::pools::Pool,
};
use consumer_groups::share::queue::{Queue, RECORD_BYTES};

use super::{lock, reading::SCAN_OFFSETS, settings::Settings};

/// The memory used by an empty queue, including its tasks.
pub(super) const QUEUE_BYTES: usize = 16 << 10;
/// Maximum number of new offsets per scan under memory pressure.
const SHORT_SCAN: i64 = 128;
/// A queue with a length limit estimates the size of its backlog from this many records.
const SAMPLE_RECORDS: usize = 2000;

/// A level of usage. Its value is the number of quarters of the pool.
#[derive(Clone, Copy)]
pub(super) enum Level {
    Quarter = 1,
    Half = 2,
    ThreeQuarters = 3,
    Full = 4,
}

#[derive(Default)]
pub(super) struct Memory {
    /// The estimated bytes of all loaded queues.
    used: AtomicUsize,
    /// Counts the loaded queues per user. Each queue holds an `Arc` for its user's entry, so the strong count is the
    /// number of queues.
    tickets: Mutex<HashMap<String, Weak<()>>>,
}

impl Memory {
    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(super) fn is_below(&self, broker: &Broker, level: Level) -> bool {
        self.used() < broker.pools.limit(Pool::Queues) / 4 * (level as usize)
    }

    /// Whether memory usage is low enough for scans that only count the records in a queue's backlog. The usage
    /// threshold is low, so that memory remains for prefetching the records to deliver.
    pub(super) fn is_usage_low(&self, broker: &Broker) -> bool {
        self.is_below(broker, Level::Quarter)
    }

    /// Whether a queue may be loaded only to expire its records.
    pub(super) fn has_spare(&self, broker: &Broker) -> bool {
        self.used() < per_user_limit(broker.pools.limit(Pool::Queues))
    }

    /// Adds one to the number of queues that `user` holds. Dropping the returned `Arc` subtracts it again.
    pub(super) fn ticket(&self, user: &Principal) -> Arc<()> {
        let mut tickets = lock(&self.tickets);
        if let Some(ticket) = tickets.get(user.as_str()).and_then(Weak::upgrade) {
            return ticket;
        }

        let ticket = Arc::new(());
        tickets.retain(|_, known| known.strong_count() > 0);
        tickets.insert(user.as_str().to_owned(), Arc::downgrade(&ticket));
        ticket
    }

    /// Whether `user` has reached the per-user limit on queue memory. The memory beyond that limit is reserved for
    /// other users.
    fn is_at_user_limit(&self, broker: &Broker, user: &Principal) -> bool {
        let max = broker.pools.limit(Pool::Queues);
        let queues = || lock(&self.tickets).get(user.as_str()).map_or(0, Weak::strong_count);
        // "Many" queues would take 5% of the pool even if they were empty.
        let has_many_queues = || queues() * QUEUE_BYTES >= max / 20;
        !user.is_anonymous() && self.used() >= per_user_limit(max) && has_many_queues()
    }

    /// Fails if memory does not allow loading another queue. `user` is `None` if the queue would only be loaded to
    /// count its records.
    pub(super) fn check(&self, broker: &Broker, user: Option<&Principal>) -> Result<(), ServiceError> {
        let limit = if user.is_some() { Level::Full } else { Level::ThreeQuarters };
        let who = if !self.is_below(broker, limit) {
            "this broker"
        } else if user.is_some_and(|user| self.is_at_user_limit(broker, user)) {
            "this user"
        } else {
            return Ok(());
        };

        let reason = format!(
            "{who} has as many queues loaded as memory allows (node.memory.bytes, queued.max.request.bytes): try again"
        );
        if let Some(user) = user {
            broker.rejections().record(Pool::Queues, user.as_str(), &reason);
        }
        Err(ServiceError::new(ErrorCode::RequestTimedOut, reason))
    }

    /// Updates a queue's memory charge from `held` to `bytes`.
    pub(super) fn set(&self, held: &mut usize, bytes: usize) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        self.used.fetch_sub(std::mem::replace(held, bytes), Ordering::Relaxed);
    }

    /// Whether memory allows the queue to read ahead. One with a length limit goes on a little longer, because it has to
    /// estimate the size of what it has not read.
    pub(super) fn may_scan(&self, broker: &Broker, queue: &Queue, settings: &Settings) -> bool {
        let needs_sample = settings.length_limit.is_some() && queue.ready_count() < SAMPLE_RECORDS;
        !queue.has_ready()
            || self.is_below(broker, if needs_sample { Level::ThreeQuarters } else { Level::Half })
    }

    /// Returns the part of the offset range `wanted` that the queue may scan, given the available memory. Updates the
    /// queue's memory charge, `held`, to include the records that the scan is expected to add.
    pub(super) fn allow(
        &self,
        broker: &Broker,
        held: &mut usize,
        (queue, settings): (&Queue, &Settings),
        wanted: Option<Range<i64>>,
    ) -> Option<Range<i64>> {
        let is_under_pressure = !self.is_below(broker, Level::Half);
        let allowed = match wanted {
            Some(Range { start, end }) if self.may_scan(broker, queue, settings) => {
                let end =
                    if is_under_pressure && queue.is_new(start) { end.min(start + SHORT_SCAN) } else { end };
                Some(start..end)
            }
            _ => None,
        };

        let expected =
            allowed.as_ref().map_or(0, |range| (range.end - range.start).clamp(0, SCAN_OFFSETS) as usize);
        self.set(held, QUEUE_BYTES + queue.memory() + expected * RECORD_BYTES);
        allowed
    }
}
