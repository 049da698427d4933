//! A queue in memory: its state, access to that state, and what it reports about itself.
//!
//! Consumers acquire records through `delivery`. A background `task` loads the queue and then runs three loops:
//! `feeding` reads the log, `storing` persists the progress, and `dead_lettering` writes dead-letter records.

mod dead_lettering;
mod delivery;
mod feeding;
mod storing;
mod task;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_clock::ClockReading;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    partitions::local_log,
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{Policy, Queue},
};
use log_store::LeaderEpoch;
use replication::{FetchWaiter, Isolation, Offsets, Partition};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout_at},
};
use uuid::Uuid;

use super::{
    CATCH_UP_TIMEOUT, Queues, counts::Counted, driver::Driver, fences::Fences, idle::Idle,
    settings::Settings, traces::Traces, turns::Turns,
};

/// If no consumer is waiting for a change to be persisted, the write is delayed by this long. This is also the backoff
/// after an error.
const STORE_DELAY: Duration = Duration::from_secs(1);

/// One share group's queue for one partition, during one leader epoch.
pub struct HostedQueue {
    pub group: String,
    pub partition: Arc<Partition>,
    pub epoch: LeaderEpoch,
    state: Mutex<State>,
    /// Bytes charged to the queue memory limit for this queue.
    charged_bytes: Mutex<usize>,
    /// Set for a job queue, whose driver stores the state of each record itself.
    pub(crate) driver: Option<Box<dyn Driver>>,
    /// Limits how many waiting consumers are sent to acquire records.
    pub(super) turns: Mutex<Turns>,
    /// A dead letter may go to several topics. For each that has reached only some of them, by offset, these topics.
    pub partial_letters: Mutex<BTreeMap<i64, Vec<Uuid>>>,
    /// The members that may acquire nothing more. Lock this after `state`.
    pub(super) fences: Mutex<Fences>,
    /// The open spans of deliveries. Lock this after `state`.
    pub(super) traces: Mutex<Traces>,
    /// Wakes waiting consumers.
    pub(super) readers: Notify,
    /// These three fields wake the queue's background loops. The `feeding` loop reads the log, the `storing` loop
    /// persists progress, and the `dead_lettering` loop writes dead-letter records.
    feeding: Arc<FetchWaiter>,
    storing: Notify,
    dead_lettering: Notify,
    /// The sequence number of the last persisted change, or an error once the queue has stopped.
    stored: watch::Sender<Result<u64, ServiceError>>,
}

/// How much data a queue has available for consumers.
pub(super) enum Availability {
    Bytes(usize),
    /// Nothing is available yet, but the queue is still loading or has records to scan.
    Unknown,
}

struct State {
    /// `Ok(None)` while the queue is loading, and an error once it has stopped.
    queue: Result<Option<Queue>, ServiceError>,
    settings: Settings,
    /// The metadata version that `settings` was derived from.
    version: i64,
    /// When the clock jumps, the deadlines of record locks are corrected. This is the total correction applied so far.
    correction_ms: i64,
    /// The error from the last log read, if it failed.
    unreadable: Option<ServiceError>,
    /// Whether the current or last read of the log is of released records, which are only in the bucket.
    scans_released: bool,
    /// Until when released records are postponed after the bucket has failed. The queue must not look empty meanwhile.
    postponed_until_ms: i64,
    /// When the queue was last asked for.
    used: Instant,
    /// When the queue was loaded, or last delivered or read a record.
    active: Instant,
    last_sent: SentChange,
    /// The oldest record in the backlog, cached from the last call to `count`.
    oldest: OldestRecord,
}

/// A change that was sent to the coordinator.
#[derive(Clone, Copy)]
struct SentChange {
    sequence: u64,
    at: Instant,
}

#[derive(Clone, Copy)]
struct OldestRecord {
    offset: i64,
    timestamp_ms: i64,
}

impl HostedQueue {
    pub fn id(&self) -> PartitionId {
        PartitionId::new(self.partition.topic_id(), self.partition.index())
    }

    pub fn policy(&self) -> Policy {
        lock(&self.state).settings.policy
    }

    /// The partition's offsets. Fails once the leader epoch of this queue has ended.
    pub fn offsets(&self) -> Result<Offsets, ServiceError> {
        let offsets = self.partition.offsets()?;
        if offsets.epoch != self.epoch {
            return Err(stopped_error());
        }
        Ok(offsets)
    }

    /// Modifies the queue and wakes its task. Returns `None` while the queue is loading.
    pub fn change<T>(
        &self,
        broker: &Broker,
        change: impl FnOnce(&mut Queue, &Settings, i64) -> T,
    ) -> Result<Option<T>, ServiceError> {
        let changed = self.with(broker, change);
        self.feeding.wake.notify_one();
        changed
    }

    /// Refreshes the queue's settings, advances its clock, and calls `act`.
    pub(crate) fn with<T>(
        &self,
        broker: &Broker,
        act: impl FnOnce(&mut Queue, &Settings, i64) -> T,
    ) -> Result<Option<T>, ServiceError> {
        let state = &mut *lock(&self.state);
        let Some(queue) = state.queue.as_mut().map_err(|end| end.clone())? else { return Ok(None) };

        let version = broker.node().metadata().next_offset;
        if version != state.version {
            let settings = Settings::of(broker, &self.group, self.partition.topic());
            // A mirror has taken the topic over, and moves the queue from now on.
            if settings.is_mirrored && !state.settings.is_mirrored {
                return Err(stopped_error());
            }
            state.version = version;
            state.settings = settings;
            queue.configure(state.settings.policy);
        }

        let ClockReading { now_ms, correction_ms } = broker.clock.read();
        if correction_ms != state.correction_ms {
            let jump_ms = correction_ms - state.correction_ms;
            state.correction_ms = correction_ms;
            queue.on_clock_jump(jump_ms);
        }
        queue.tick(now_ms);

        let result = act(queue, &state.settings, now_ms);
        self.end_deliveries(broker, queue.take_endings());
        Ok(Some(result))
    }

    /// Confirms leadership with a quorum. A deposed leader could otherwise deliver records that were already
    /// acknowledged at the new leader.
    pub(super) async fn confirm_leadership(&self) -> Result<(), ServiceError> {
        self.partition.confirm_leadership().await?;
        self.offsets().map(drop)
    }

    /// Keeps the queue from being unloaded as idle.
    pub(super) fn touch(&self) {
        lock(&self.state).used = Instant::now();
    }

    pub(super) fn last_active(&self) -> Instant {
        lock(&self.state).active
    }

    /// Stops the queue if it has had no work for `min_idle`, and expects none for as long.
    pub(super) fn unload_if_idle(self: &Arc<Self>, broker: &Broker, min_idle: Duration) -> bool {
        let Ok(offsets) = self.offsets() else { return false };
        let now_ms = broker.clock.now_ms();
        let mut state = lock(&self.state);
        let Ok(Some(queue)) = &state.queue else { return false };

        let log = offsets.log_start..offsets.visible_to(state.settings.isolation);
        let next_event =
            Duration::from_millis(queue.next_deadline().saturating_sub(now_ms).max(0).unsigned_abs());
        let is_stored = !queue.is_changed()
            && matches!(*self.stored.borrow(), Ok(last) if last == state.last_sent.sequence);
        let has_work = queue.is_busy() || will_scan(broker, (queue, &state.settings), log.end, now_ms);
        if has_work || !is_stored || state.active.elapsed().min(next_event) < min_idle {
            return false;
        }

        let queues = broker.state::<Queues>();
        let counts = queue.counts(log, now_ms);
        queues.unloaded.remember(
            &self.group,
            self.id(),
            Idle { epoch: self.epoch, high_watermark: offsets.high_watermark, counts, next_event },
        );

        state.queue = Err(stopped_error());
        drop(state);
        queues.remove(self);
        self.feeding.wake.notify_one();
        true
    }

    /// Waits until the queue is loaded.
    pub(super) async fn loaded(&self, broker: &Broker) -> Result<(), ServiceError> {
        self.touch();
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let changed = self.readers.notified();
            if self.with(broker, |_, _, _| ())?.is_some() {
                return Ok(());
            }
            timeout_at(deadline, changed).await.map_err(|_| stopped_error())?;
        }
    }

    /// The number of records that a consumer could acquire now. `None` while the queue is loading.
    pub(super) fn ready_count(&self, broker: &Broker) -> Result<Option<usize>, ServiceError> {
        self.with(broker, |queue, settings, now_ms| {
            let is_paused = self.is_paused(settings, now_ms);
            if is_paused { 0 } else { queue.ready_count() }
        })
    }

    /// Counts the bytes available for delivery, up to `enough`.
    pub(super) fn availability(&self, broker: &Broker, enough: usize) -> Result<Availability, ServiceError> {
        let offsets = self.offsets()?;
        let availability = self.with(broker, |queue, settings, now_ms| {
            if self.is_paused(settings, now_ms) {
                return Some(Availability::Bytes(0));
            }

            match queue.ready_bytes(enough) {
                0 if queue.wanted(offsets.visible_to(settings.isolation), now_ms).is_some() => None,
                bytes => {
                    queue.skip_aborted();
                    Some(Availability::Bytes(bytes))
                }
            }
        })?;

        let mut state = lock(&self.state);
        state.used = Instant::now();
        match (availability.flatten(), &state.unreadable) {
            (Some(availability), _) => Ok(availability),
            (None, Some(error)) => Err(error.clone()),
            (None, None) => {
                self.feeding.wake.notify_one();
                Ok(Availability::Unknown)
            }
        }
    }

    /// Whether the queue is still loading or has records to scan.
    pub(super) fn is_behind(&self, broker: &Broker) -> bool {
        let Ok(offsets) = self.offsets() else { return false };
        lock(&self.state).used = Instant::now();
        let wanted = self.change(broker, |queue, settings, now_ms| {
            queue.wanted(offsets.visible_to(settings.isolation), now_ms).is_some()
        });
        wanted.is_ok_and(|wanted| wanted.unwrap_or(true))
    }

    /// Counts the queue's records by state. Returns `None` if it is not loaded.
    pub(super) async fn count(&self, broker: &Broker) -> Option<Counted> {
        let offsets = self.offsets().ok()?;
        let counted = self.with(broker, |queue, settings, now_ms| {
            let log = offsets.log_start..offsets.visible_to(settings.isolation);
            let counts = queue.counts(log.clone(), now_ms);
            let oldest = queue.start().max(log.start);
            (counts, (oldest < log.end).then_some(oldest))
        });
        let (counts, oldest) = counted.ok()??;

        let timestamp_ms = match oldest {
            // Statistics do not download.
            Some(offset) if offset < offsets.local_start => {
                Some(self.partition.appended_ms(offset)).filter(|ms| *ms > 0)
            }
            Some(offset) => self.timestamp_at(offset).await,
            None => None,
        };
        let oldest_age_ms = timestamp_ms.map(|ms| (broker.clock.now_ms() - ms).max(0));
        Some(Counted { counts, oldest_age_ms })
    }

    /// The maximum timestamp of the batch that contains `offset`.
    async fn timestamp_at(&self, offset: i64) -> Option<i64> {
        let known = lock(&self.state).oldest;
        if known.offset == offset {
            return Some(known.timestamp_ms);
        }

        let read = local_log::run_blocking(&self.partition, move |partition| {
            let (batches, _) = local_log::read(partition, offset, 1, Isolation::ReadUncommitted)?;
            Ok(batches.first().map(|batch| batch.max_timestamp()))
        });
        let timestamp = read.await.ok()?.filter(|ms| *ms >= 0)?;

        lock(&self.state).oldest = OldestRecord { offset, timestamp_ms: timestamp };
        Some(timestamp)
    }

    fn is_paused(&self, settings: &Settings, now_ms: i64) -> bool {
        settings.pauses.covers(self.partition.topic(), self.partition.index(), now_ms)
    }
}

/// Whether the queue has records to scan, and the memory to do so.
pub(super) fn will_scan(
    broker: &Broker,
    (queue, settings): (&Queue, &Settings),
    log_end: i64,
    now_ms: i64,
) -> bool {
    queue.wanted(log_end, now_ms).is_some()
        && broker.state::<Queues>().memory.may_scan(broker, queue, settings)
}

/// The retriable error returned for a queue that has stopped.
fn stopped_error() -> ServiceError {
    ErrorCode::NotLeaderOrFollower.into()
}
