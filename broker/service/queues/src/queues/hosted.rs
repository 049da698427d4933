//! A queue in memory, and its background task. The task loads the queue, feeds it records from the log, persists the
//! queue's progress and writes dead-letter records.
//!
//! While the group coordinator is unavailable, the queue retries, and keeps its record locks and unpersisted changes.
//! To store the queue's progress, this node needs a token called a lease. If the coordinator rejects the lease, the
//! queue stops.

mod dead_lettering;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_clock::{ClockReading, entropy};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::Reset,
    error::ServiceError,
    groups::coordinator_of,
    memory::{Budget, Share},
    partitions::local_log::{self, MAX_INLINE_BYTES},
    rpc::{Call, routing::REQUEST_TIMEOUT},
    tasks,
};
use consumer_groups::{
    assigned::PartitionId,
    share::{
        Progress,
        ledger::Lease,
        queue::{AckType, FetchLimit, Policy, Queue, RecordMeta, jobs::Outcome, locks::LockTerms},
    },
};
use futures_util::future::OptionFuture;
use log_store::LeaderEpoch;
use replication::{FetchWaiter, Isolation, Offsets, Partition};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout, timeout_at},
};
use uuid::Uuid;

use super::{
    AcquiredBatches, CATCH_UP_TIMEOUT, Consumer, Queues, ShareConsumer,
    counts::Counted,
    driver::Driver,
    drops::{self, DropReason},
    fences::Fences,
    idle::Idle,
    lock,
    memory::QUEUE_BYTES,
    owner::owners,
    progress::{Store, StoreWithLocks},
    reading,
    settings::Settings,
    start,
    traces::Traces,
    turns::Turns,
    unseen,
};

/// If no consumer is waiting for a change to be persisted, the write is delayed by this long. This is also the backoff
/// after an error.
const STORE_DELAY: Duration = Duration::from_secs(1);
/// How often a queue asks the group coordinator whether this node still owns the queue (holds its lease). Applies while
/// the queue has no changes to persist.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A queue is unloaded after this long without a consumer request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to postpone a range of records that could not be re-read. Other records are delivered in the meantime.
const READ_RETRY_MS: i64 = 10_000;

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
    /// Whether the current or last scan is of released records.
    scans_released: bool,
    /// Until when released records are postponed after a store fault. The queue must not look empty meanwhile.
    postponed_until_ms: i64,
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

pub struct HostedQueue {
    pub group: String,
    pub partition: Arc<Partition>,
    pub epoch: LeaderEpoch,
    state: Mutex<State>,
    /// Bytes charged to the queue memory limit for this queue.
    held: Mutex<usize>,
    pub(crate) driver: Option<Box<dyn Driver>>,
    pub(super) turns: Mutex<Turns>,
    /// The topics that already have a copy of a dead letter that waits for another one, by offset.
    pub partial_letters: Mutex<BTreeMap<i64, Vec<Uuid>>>,
    /// Lock this after `state`.
    pub(super) fences: Mutex<Fences>,
    /// Lock this after `state`.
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

impl HostedQueue {
    pub(super) fn start(
        broker: &Arc<Broker>,
        group: &str,
        partition: Arc<Partition>,
        epoch: LeaderEpoch,
        consumer: Option<Consumer<'_>>,
    ) -> Arc<Self> {
        let state = State {
            queue: Ok(None),
            version: broker.node().metadata().next_offset,
            settings: Settings::of(broker, group, partition.topic()),
            correction_ms: 0,
            unreadable: None,
            scans_released: false,
            postponed_until_ms: 0,
            used: Instant::now(),
            active: Instant::now(),
            last_sent: SentChange { sequence: 0, at: Instant::now() },
            oldest: OldestRecord { offset: -1, timestamp_ms: 0 },
        };
        let hosted = Arc::new(Self {
            group: group.to_owned(),
            partition,
            epoch,
            driver: owners(broker).find_map(|it| it.driver(&state.settings)),
            state: Mutex::new(state),
            held: Mutex::new(0),

            turns: Mutex::default(),
            partial_letters: Mutex::default(),
            fences: Mutex::default(),
            traces: Mutex::default(),
            readers: Notify::new(),
            feeding: Arc::default(),
            storing: Notify::new(),
            dead_lettering: Notify::new(),
            stored: watch::Sender::new(Ok(0)),
        });
        broker.state::<Queues>().memory.set(&mut lock(&hosted.held), QUEUE_BYTES);
        let (unset, ticket) =
            consumer.map(|it| (it.unset, broker.state::<Queues>().memory.ticket(it.user))).unzip();
        let unset = unset.map(|it| lock(&hosted.state).settings.default_reset.unwrap_or(it));
        let (this, broker) = (Arc::clone(&hosted), Arc::clone(broker));
        tasks::spawn_on(hosted.partition.runtime(), async move {
            let Err(end) = tasks::spawn(Arc::clone(&this).run(Arc::clone(&broker), unset))
                .await
                .unwrap_or_else(|_| Err(stopped_error()));
            let was_loaded =
                !matches!(std::mem::replace(&mut lock(&this.state).queue, Err(end.clone())), Ok(None));
            this.stored.send_modify(|stored| *stored = Err(end));
            this.readers.notify_waiters();
            this.interrupt_deliveries(&broker);
            if !was_loaded {
                // Keep the failed queue registered briefly, so that consumers see why it failed to load.
                sleep(STORE_DELAY).await;
            }
            broker.state::<Queues>().remove(&this);
            broker.state::<Queues>().memory.set(&mut lock(&this.held), 0);
            drop(ticket);
        });
        hosted
    }

    pub fn id(&self) -> PartitionId {
        PartitionId::new(self.partition.topic_id(), self.partition.index())
    }

    pub fn policy(&self) -> Policy {
        lock(&self.state).settings.policy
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

    fn is_paused(&self, settings: &Settings, now_ms: i64) -> bool {
        settings.pauses.covers(self.partition.topic(), self.partition.index(), now_ms)
    }

    /// The number of records that a consumer could acquire now. `None` while the queue is loading.
    pub(super) fn ready_count(&self, broker: &Broker) -> Result<Option<usize>, ServiceError> {
        self.with(
            broker,
            |queue, settings, now_ms| if self.is_paused(settings, now_ms) { 0 } else { queue.ready_count() },
        )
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
            (queue.counts(log.clone(), now_ms), Some(queue.start().max(log.start)).filter(|it| *it < log.end))
        });
        let (counts, start) = counted.ok()??;
        let timestamp = match start {
            // Statistics do not download.
            Some(start) if start < offsets.local_start => {
                Some(self.partition.appended_ms(start)).filter(|ms| *ms > 0)
            }
            Some(start) => self.timestamp_at(start).await,
            None => None,
        };
        Some(Counted { counts, oldest_age_ms: timestamp.map(|ms| (broker.clock.now_ms() - ms).max(0)) })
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

    /// Acquires available records for a consumer and reads them. It does not wait for a download, during which a lock
    /// could expire and count as a delivery, but fails with `ServiceError::is_downloading`.
    pub(super) async fn take(
        self: &Arc<Self>,
        broker: &Arc<Broker>,
        budget: &Budget,
        (member, terms): (&str, LockTerms),
        limit: &mut FetchLimit,
        memory: &mut Share,
    ) -> Result<Option<AcquiredBatches>, ServiceError> {
        // A queue that is still loading looks empty to consumers. If loading takes too long, return an error instead.
        if matches!(*lock(&self.state), State { queue: Ok(None), last_sent, .. } if last_sent.at.elapsed() >= CATCH_UP_TIMEOUT)
        {
            return Err(stopped_error());
        }
        if limit.records == 0 {
            return Ok(None);
        }
        let availability = self.availability(broker, 1)?;
        if !matches!(availability, Availability::Bytes(1..)) {
            let State { scans_released, postponed_until_ms, .. } = *lock(&self.state);
            let awaits_bucket = scans_released && matches!(availability, Availability::Unknown)
                || postponed_until_ms > broker.clock.now_ms();
            return if awaits_bucket { Err(ServiceError::downloading()) } else { Ok(None) };
        }
        match budget.for_records() {
            0 => {
                // Memory is exhausted. Pause so that the consumer does not retry in a tight loop.
                sleep(STORE_DELAY / 100).await;
                return Ok(None);
            }
            bytes => limit.bytes = limit.bytes.min(bytes),
        }
        lock(&self.turns).arrive();
        if let Some(driver) = &self.driver {
            return self.take_driven(broker, &**driver, (member, terms), limit, memory).await;
        }
        let before = *limit;
        let mut records = self.acquire(broker, (member, terms), limit, memory)?;
        if records.is_empty() {
            return Ok(None);
        }
        let read = self.read_acquired(broker, member, &records);
        let waits = lock(&self.state).settings.waits_for_store(terms);
        let stored = async { if waits { self.stored().await } else { Ok(()) } };
        let confirmed = async { tokio::try_join!(stored, self.confirm_leadership()) };
        let is_released = self.offsets().is_ok_and(|offsets| records[0].0.offset < offsets.local_start);
        let read = if is_released {
            // Only the locks of the records that are in the cache are to be stored.
            async { Ok((read.await?, confirmed.await?)) }.await
        } else {
            tokio::try_join!(confirmed, read).map(|(confirmed, read)| (read, confirmed))
        };
        let reading::Batches { bytes: batches, gone: missing, unread } = match read {
            Ok((read, _)) => read,
            Err(error) => {
                let unlocked = self.give_back(broker, member, &records);
                *limit = before;
                // After a download the member acquires the records again, and a late call would end those locks.
                if !error.is_downloading {
                    let offsets: Vec<_> = records.iter().map(|(record, _)| record.offset).collect();
                    self.give_back_stored(broker, (member, terms), offsets);
                }
                return unlocked.and(Err(error));
            }
        };
        records.truncate(records.len() - unread);
        if !missing.is_empty() {
            let acks: Vec<_> = missing.iter().map(|offset| (*offset..=*offset, AckType::Accept)).collect();
            self.change(broker, |queue, _, now_ms| queue.acknowledge(member, &acks, now_ms))?;
            records.retain(|(record, _)| missing.binary_search(&record.offset).is_err());
        }
        broker.metrics.queue_deliveries.inc_by(records.len() as u64);
        let taken = AcquiredBatches { records, batches: batches.into() };
        self.begin_deliveries(broker, member, &taken);
        Ok(Some(taken))
    }

    /// Reads the batches of locked records, and unlocks those that remain unread.
    async fn read_acquired(
        &self,
        broker: &Broker,
        member: &str,
        records: &[(RecordMeta, i16)],
    ) -> Result<reading::Batches, ServiceError> {
        let wanted: Vec<_> = records.iter().map(|(record, _)| *record).collect();
        let bytes: usize =
            wanted.chunk_by(|one, next| one.batch == next.batch).map(|it| it[0].batch_bytes as usize).sum();
        let first = (bytes <= MAX_INLINE_BYTES).then_some(wanted[0].offset);
        let read = local_log::run(&self.partition, first, move |it, waiting| {
            reading::batches_of(it, &wanted, waiting)
        });
        let read = read.await?;
        if read.unread > 0 {
            self.give_back(broker, member, &records[records.len() - read.unread..])?;
        }
        Ok(read)
    }

    fn give_back(
        &self,
        broker: &Broker,
        member: &str,
        records: &[(RecordMeta, i16)],
    ) -> Result<(), ServiceError> {
        let offsets = records.iter().map(|(it, _)| it.offset);
        self.change(broker, |queue, _, now_ms| queue.give_back(member, offsets, now_ms)).map(drop)
    }

    /// Locks records, and charges their batches to `memory`.
    fn acquire(
        &self,
        broker: &Broker,
        (member, terms): (&str, LockTerms),
        limit: &mut FetchLimit,
        memory: &mut Share,
    ) -> Result<Vec<(RecordMeta, i16)>, ServiceError> {
        let records = self.change(broker, |queue, settings, now_ms| {
            if self.is_fenced(member) || self.is_paused(settings, now_ms) {
                Vec::new()
            } else {
                queue.acquire(&member.into(), terms, limit, now_ms)
            }
        })?;
        lock(&self.state).active = Instant::now();
        let records = records.unwrap_or_default();
        let batches = records.chunk_by(|one, next| one.0.batch == next.0.batch);
        memory.charge(batches.map(|it| it[0].0.batch_bytes as usize).sum());
        Ok(records)
    }

    fn is_fenced(&self, member: &str) -> bool {
        lock(&self.fences).is_fenced(member)
    }

    /// Acquires records until the driver delivers some.
    async fn take_driven(
        self: &Arc<Self>,
        broker: &Arc<Broker>,
        driver: &dyn Driver,
        (member, terms): (&str, LockTerms),
        limit: &mut FetchLimit,
        memory: &mut Share,
    ) -> Result<Option<AcquiredBatches>, ServiceError> {
        let (deadline, before) = (Instant::now() + CATCH_UP_TIMEOUT, *limit);
        let _delivery = lock(&self.fences).begin_delivery(member);
        loop {
            let mut own = broker.budget.charge(0);
            let records = self.acquire(broker, (member, terms), limit, &mut own)?;
            if records.is_empty() {
                return Ok(None);
            }
            let offsets: Vec<_> = records.iter().map(|(record, _)| record.offset).collect();
            let started = driver.deliver(broker, self, records, member, terms.duration_ms).await;
            let started = started.inspect_err(|_| self.give_back_stored(broker, (member, terms), offsets))?;
            if !started.records.is_empty() && self.is_fenced(member) {
                // `EndLocks` came before these attempts were committed, and may have given up.
                let offsets = started.records.iter().map(|(it, _)| it.offset).collect();
                self.give_back_stored(broker, (member, terms), offsets);
                return Ok(None);
            }
            if !started.records.is_empty() {
                memory.charge(started.batches.len());
                broker.metrics.queue_deliveries.inc_by(started.records.len() as u64);
                self.begin_deliveries(broker, member, &started);
                return Ok(Some(started));
            }
            *limit = before;
            if Instant::now() >= deadline {
                return Ok(None);
            }
        }
    }

    /// Ends the locks of a failed delivery, which may be stored already.
    fn give_back_stored(&self, broker: &Arc<Broker>, (member, terms): (&str, LockTerms), offsets: Vec<i64>) {
        if terms.is_stored {
            let consumer = ShareConsumer { group: self.group.clone(), member: member.to_owned() };
            unseen::give_back(broker, consumer, self.id(), offsets);
        }
    }

    /// Confirms leadership with a quorum. A deposed leader could otherwise deliver records that were already
    /// acknowledged at the new leader.
    pub(super) async fn confirm_leadership(&self) -> Result<(), ServiceError> {
        self.partition.confirm_leadership().await?;
        self.offsets().map(drop)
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

    /// Waits until all changes so far are persisted.
    pub(super) async fn stored(&self) -> Result<(), ServiceError> {
        let last_sent = lock(&self.state).last_sent;
        self.storing.notify_one();
        let mut stored = self.stored.subscribe();
        match timeout(
            REQUEST_TIMEOUT / 2,
            stored.wait_for(|stored| !matches!(stored, Ok(last) if *last <= last_sent.sequence)),
        )
        .await
        {
            Ok(Ok(stored)) => stored.clone().map(drop),
            _ => Err(ServiceError::new(
                ErrorCode::CoordinatorNotAvailable,
                "the group coordinator has not stored the change yet",
            )),
        }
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
            queue.on_clock_jump(correction_ms - std::mem::replace(&mut state.correction_ms, correction_ms));
        }
        queue.tick(now_ms);
        let result = act(queue, &state.settings, now_ms);
        self.end_deliveries(broker, queue.take_endings());
        Ok(Some(result))
    }

    pub fn offsets(&self) -> Result<Offsets, ServiceError> {
        Some(self.partition.offsets()?)
            .filter(|offsets| offsets.epoch == self.epoch)
            .ok_or_else(stopped_error)
    }

    async fn run(
        self: Arc<Self>,
        broker: Arc<Broker>,
        unset: Option<Reset>,
    ) -> Result<Infallible, ServiceError> {
        let log_end = self.offsets()?.log_end;
        if let Some(driver) = &self.driver {
            driver.begin(log_end);
        }
        let lease = Lease { leader_epoch: self.epoch.get(), id: entropy() | 1, sequence: 0 };
        // Clients do not expect coordinator errors in a fetch response, so map them to NOT_LEADER_OR_FOLLOWER.
        let for_consumers = |error: ServiceError| match error.error {
            code if code.is_retriable() && code != ErrorCode::NotLeaderOrFollower => stopped_error(),
            _ => error,
        };
        let progress =
            start::load(&broker, &self.group, &self.partition, lease, unset).await.map_err(for_consumers)?;
        let mut queue = Queue::new(progress, self.policy());
        let ClockReading { now_ms, correction_ms } = broker.clock.read();
        queue.resume_locks(now_ms);
        {
            let state = &mut *lock(&self.state);
            (state.queue, state.correction_ms) = (Ok(Some(queue)), correction_ms);
        }
        let Err(end) = tokio::select! {
            end = self.feed(&broker) => end,
            end = self.store(&broker, lease) => end,
            end = self.write_dead_letters(&broker) => end,
            Some(end) = OptionFuture::from(self.driver.as_ref().map(|it| it.run(&broker, &self))) => end,
            () = broker.stopping.wait() => Err(stopped_error()),
        };
        // Mark the queue as stopped before yielding, so that no consumer acquires locks that are about to be dropped.
        lock(&self.state).queue = Err(end.clone());
        Err(end)
    }

    /// Reads record metadata from the log into the queue. Wakes waiting consumers, and this queue's other background
    /// tasks, when they have work.
    async fn feed(self: &Arc<Self>, broker: &Arc<Broker>) -> Result<Infallible, ServiceError> {
        self.partition.wait(&self.feeding);
        let (mut log_start, mut has_read) = (0, true);
        loop {
            let (offsets, has_just_read) = (self.offsets()?, has_read);
            let State { used, last_sent, .. } = *lock(&self.state);
            let version = broker.node().metadata().next_offset;
            let mut is_paused = false;
            let next = self.with(broker, |queue, settings, now_ms| {
                is_paused = self.is_paused(settings, now_ms);
                if offsets.log_start > log_start {
                    let removed = std::mem::replace(&mut log_start, offsets.log_start)..offsets.log_start;
                    drops::report(broker, self, DropReason::Retention, queue.discard(removed));
                }
                let log = offsets.log_start..offsets.visible_to(settings.isolation);
                // Records that are about to be read may turn out to be delayed, and then do not count.
                if let Some(max) = settings.max_ready
                    && !will_scan(broker, (queue, settings), log.end, now_ms)
                {
                    queue.drop_head(queue.ready_length(log, |it| self.partition.size_from(it), now_ms), max);
                }
                for (cause, records) in queue.take_dropped() {
                    drops::report(broker, self, cause.into(), records);
                }
                if std::mem::take(&mut has_read) || queue.has_ready() && !is_paused {
                    self.readers.notify_waiters();
                }
                if queue.dead().next().is_some() {
                    self.dead_lettering.notify_one();
                }
                let interval = if queue.is_changed() { STORE_DELAY } else { LEASE_CHECK_INTERVAL };
                let store_in = interval.checked_sub(last_sent.at.elapsed()).unwrap_or_else(|| {
                    self.storing.notify_one();
                    interval
                });
                let due_ms =
                    queue.next_deadline().min(settings.pauses.next_expiry(now_ms).unwrap_or(i64::MAX));
                let due_in = Duration::from_millis((due_ms - now_ms).max(1).unsigned_abs());
                // Evicted records expire, and delayed ones may have a higher priority.
                let due_in = if settings.policy.reads_backlog && queue.has_ready() {
                    due_in.min(STORE_DELAY)
                } else {
                    due_in
                };
                let wanted = queue.wanted(offsets.visible_to(settings.isolation), now_ms);
                let wanted = broker.state::<Queues>().memory.allow(
                    broker,
                    &mut lock(&self.held),
                    (queue, settings),
                    wanted,
                );
                let scan = wanted.map(|range| reading::Scan {
                    unfinished: queue.unfinished(&range),
                    range,
                    group: self.group.clone(),
                    settings: settings.clone(),
                    hash_below: 0,
                });
                (used.elapsed() < IDLE_TIMEOUT || queue.is_busy() || queue.is_changed())
                    .then_some((scan, store_in.min(due_in)))
            });
            match next?.flatten().ok_or_else(stopped_error)? {
                (None, idle) => tokio::select! {
                    _ = timeout(idle, self.feeding.wake.notified()) => {}
                    () = broker.state::<Queues>().metadata_watch.changed(broker, version), if is_paused => {}
                },
                // A read may complete without yielding, and other tasks share this thread.
                (Some(_), _) if has_just_read => tokio::task::yield_now().await,
                (Some(scan), _) => {
                    lock(&self.state).scans_released =
                        scan.range.start.max(offsets.log_start) < offsets.local_start;
                    self.read(broker, scan).await?;
                    has_read = true;
                }
            }
        }
    }

    async fn read(
        self: &Arc<Self>,
        broker: &Arc<Broker>,
        mut scan: reading::Scan,
    ) -> Result<(), ServiceError> {
        scan.hash_below = self.driver.as_ref().map_or(0, |it| it.begin_scan());
        let (before, page) = (scan.settings.clone(), scan.unfinished.as_ref().map(|_| scan.range.start));
        let read = scan.complete(&self.partition).await;
        lock(&self.state).active = Instant::now();
        lock(&self.state).unreadable =
            read.as_ref().err().filter(|it| page.is_none() && !it.is_downloading).cloned();
        match (read, page) {
            (Ok(reading::Scanned { range, mut records, key_hashes, cancelled, .. }), _) => {
                if let Some(driver) = &self.driver {
                    // After an error, the records are checked when a consumer acquires them.
                    let _ = driver.check_scanned(broker, self, &mut records, &key_hashes).await;
                }
                _ = self.with(broker, |queue, settings, now_ms| {
                    // A purge may have moved the queue's end past the range.
                    let is_current =
                        settings.scans_like(&before) && queue.is_new(range.start) == page.is_none();
                    is_current.then(|| queue.seen(range, &records, now_ms));
                    settings.max_ready.inspect(|max| queue.drop_head(queue.known_length(), *max));
                    // An earlier leader may not have stored that a delayed job is finished.
                    for job in cancelled {
                        queue.resolve(job, Outcome::Finished, now_ms);
                    }
                })?
            }
            // The store's own deadlines end a download that hangs.
            (Err(error), _) if error.is_downloading => {}
            (Err(ServiceError { reason, .. }), Some(offset)) => {
                let (topic, partition) = (&**self.partition.topic(), self.partition.index());
                tracing::warn!(
                    group = self.group,
                    topic,
                    partition,
                    offset,
                    "failed to read queue records: {reason}"
                );
                self.with(broker, |queue, _, now_ms| queue.postpone(offset, now_ms + READ_RETRY_MS))?;
                let mut state = lock(&self.state);
                if state.scans_released {
                    state.postponed_until_ms = broker.clock.now_ms() + READ_RETRY_MS;
                }
            }
            (Err(_), None) => sleep(STORE_DELAY).await,
        }
        if let Some(driver) = &self.driver {
            driver.end_scan(broker, self);
        }
        Ok(())
    }

    /// Persists changes one request at a time. Acknowledgements that arrive in the meantime are batched into the next
    /// request.
    async fn store(&self, broker: &Arc<Broker>, mut lease: Lease) -> Result<Infallible, ServiceError> {
        loop {
            self.storing.notified().await;
            lease.sequence += 1;
            lock(&self.state).last_sent = SentChange { sequence: lease.sequence, at: Instant::now() };
            let change = self.with(broker, |queue, _, _| queue.take_change())?.ok_or_else(stopped_error)?;
            match self.send_change(broker, lease, &change).await {
                Ok(()) => self.stored.send_modify(|stored| *stored = Ok(lease.sequence)),
                Err(error) if error.error.is_retriable() => {
                    self.with(broker, |queue, _, _| queue.keep_change(&change))?;
                    sleep(STORE_DELAY / 20).await;
                    self.storing.notify_one();
                }
                Err(error) => {
                    return Err(ServiceError { error: ErrorCode::NotLeaderOrFollower, ..error });
                }
            }
        }
    }

    async fn send_change(
        &self,
        broker: &Arc<Broker>,
        lease: Lease,
        change: &Progress,
    ) -> Result<(), ServiceError> {
        let group = self.group.clone();
        let partition = self.id();
        let change = change.clone();
        let coordinator = coordinator_of(&self.group);
        if change.has_locks() {
            StoreWithLocks { group, partition, lease, change: change.into() }.send(broker, coordinator).await
        } else {
            Store { group, partition, lease, change }.send(broker, coordinator).await
        }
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
