//! One queue, and the task that loads it, feeds it from the log, stores its progress and writes its dead letters.
//!
//! While the coordinator cannot store, the queue keeps its locks and changes, and tries again. It ends if the coordinator refuses its lease.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::log_limit::LineLimit;
use consumer_groups::{
    assigned::PartitionId,
    share::{
        ledger::Lease,
        queue::{Policy, Queue, Room, Verdict},
    },
};
use replication::{FetchWaiter, Isolation, Offsets, Partition};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use super::{
    CATCH_UP, Consumer, Taken,
    calls::Call,
    counts::Counted,
    dead_letters::{self, Dead},
    lock,
    memory::QUEUE_BYTES,
    reading, start,
};
use crate::{
    broker::Broker,
    budget::{Budget, Share},
    caller::{ANSWER, Site},
    clock::entropy,
    error::Refused,
    groups::settings::{COPIES_RECORDS, DEAD_LETTERS, GroupSettings, Reset},
};

/// How soon changes are stored for which no reader waits; also the pause after an error.
const LATER: Duration = Duration::from_secs(1);
/// How often a queue without changes makes sure of its lease.
const CONFIRM: Duration = Duration::from_secs(10);
/// A queue ends when no reader has asked for so long.
const UNUSED: Duration = Duration::from_secs(120);
/// How long other records go first after a page could not be read.
const READ_AGAIN_MS: i64 = 10_000;
/// Most dead letters that are written at a time.
const LETTERS: usize = 1000;

/// What the settings of a group and a topic say about their queues.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Settings {
    pub(super) policy: Policy,
    pub(super) isolation: Isolation,
    pub(super) may_renew: bool,
    pub(super) dead_letters: String,
    pub(super) copies_records: bool,
}

impl Settings {
    fn of(broker: &Broker, group: &str, topic: &str) -> Self {
        let image = broker.node.metadata();
        let settings = GroupSettings::of(&broker.config, &image, group);
        let of_topic = || image.topics.get(topic)?.configs.get("delivery.delay.ms")?.parse().ok();
        let reads_committed = settings.text("share.isolation.level") == "read_committed";
        Self {
            policy: Policy {
                reads_committed,
                lock_ms: settings.number("share.record.lock.duration.ms"),
                delivery_limit: settings.number("share.delivery.count.limit"),
                max_locks: settings.number("share.partition.max.record.locks"),
                lookahead: settings.number("share.lookahead.records"),
                backoff_ms: settings.number("share.retry.backoff.ms"),
                max_backoff_ms: settings.number("share.retry.backoff.max.ms"),
                delay_ms: Some(settings.number("share.delivery.delay.ms"))
                    .filter(|ms| *ms >= 0)
                    .or_else(of_topic)
                    .unwrap_or(0),
                has_dead_letters: !settings.text(DEAD_LETTERS).is_empty(),
            },
            isolation: if reads_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted },
            may_renew: settings.text("share.renew.acknowledge.enable") == "true",
            dead_letters: settings.text(DEAD_LETTERS).to_owned(),
            copies_records: settings.text(COPIES_RECORDS) == "true",
        }
    }
}

/// What a queue has for readers.
pub(super) enum Supply {
    Bytes(usize),
    /// Nothing yet, but it is being loaded or has records to look at.
    Unknown,
}

struct State {
    /// `None` while it is loaded; an error once it has ended.
    queue: Result<Option<Queue>, Refused>,
    settings: Settings,
    /// The version of the metadata that the settings are from.
    version: i64,
    /// The correction of the clock that the locks include.
    correction_ms: i64,
    /// Why the log could not be read at the last try.
    unreadable: Option<Refused>,
    used: Instant,
    /// The number of the last change that was taken to be stored, and when.
    taken: (u64, Instant),
    /// The first unfinished offset at the last count, and its timestamp.
    oldest: (i64, i64),
}

pub(super) struct Hosted {
    pub(super) group: String,
    pub(super) partition: Arc<Partition>,
    pub(super) epoch: i32,
    state: Mutex<State>,
    /// What it holds of the queues' memory.
    held: Mutex<usize>,
    /// Wakes the readers that wait.
    pub(super) readers: Notify,
    /// Each wakes one part of the task.
    feeding: Arc<FetchWaiter>,
    storing: Notify,
    burying: Notify,
    /// The number of the last change that is stored; an error once the queue has ended.
    stored: watch::Sender<Result<u64, Refused>>,
}

impl Hosted {
    pub(super) fn start(
        broker: &Arc<Broker>,
        group: &str,
        partition: Arc<Partition>,
        epoch: i32,
        consumer: Option<Consumer<'_>>,
    ) -> Arc<Self> {
        let state = State {
            queue: Ok(None),
            version: broker.node.metadata().next_offset,
            settings: Settings::of(broker, group, partition.topic()),
            correction_ms: 0,
            unreadable: None,
            used: Instant::now(),
            taken: (0, Instant::now()),
            oldest: (-1, 0),
        };
        let hosted = Arc::new(Self {
            group: group.to_owned(),
            partition,
            epoch,
            state: Mutex::new(state),
            held: Mutex::new(0),
            readers: Notify::new(),
            feeding: Arc::default(),
            storing: Notify::new(),
            burying: Notify::new(),
            stored: watch::Sender::new(Ok(0)),
        });
        broker.queues.memory.set(&mut lock(&hosted.held), QUEUE_BYTES);
        let (unset, ticket) = consumer.map(|it| (it.unset, broker.queues.memory.ticket(it.user))).unzip();
        let (this, broker) = (Arc::clone(&hosted), Arc::clone(broker));
        broker.runtime.clone().spawn(async move {
            let Err(end) = tokio::spawn(Arc::clone(&this).run(Arc::clone(&broker), unset))
                .await
                .unwrap_or_else(|_| Err(gone()));
            let was_loaded =
                !matches!(std::mem::replace(&mut lock(&this.state).queue, Err(end.clone())), Ok(None));
            this.stored.send_modify(|stored| *stored = Err(end));
            this.readers.notify_waiters();
            if !was_loaded {
                // readers get the reason meanwhile
                sleep(LATER).await;
            }
            broker.queues.remove(&this);
            broker.queues.memory.set(&mut lock(&this.held), 0);
            drop(ticket);
        });
        hosted
    }

    pub(super) fn id(&self) -> PartitionId {
        (self.partition.topic_id(), self.partition.index())
    }

    /// Counts the bytes that are ready, up to `enough`.
    pub(super) fn supply(&self, broker: &Broker, enough: usize) -> Result<Supply, Refused> {
        let offsets = self.offsets()?;
        let supply = self.with(broker, |queue, settings, now_ms| match queue.ready_bytes(enough) {
            0 if queue.wanted(offsets.visible_to(settings.isolation), now_ms).is_some() => None,
            bytes => Some(Supply::Bytes(bytes)),
        })?;
        let mut state = lock(&self.state);
        state.used = Instant::now();
        match (supply.flatten(), &state.unreadable) {
            (Some(supply), _) => Ok(supply),
            (None, Some(refused)) => Err(refused.clone()),
            (None, None) => {
                self.feeding.wake.notify_one();
                Ok(Supply::Unknown)
            }
        }
    }

    /// Whether it is being loaded, or has records to look at.
    pub(super) fn is_behind(&self, broker: &Broker) -> bool {
        let Ok(offsets) = self.offsets() else { return false };
        lock(&self.state).used = Instant::now();
        let wanted = self.change(broker, |queue, settings, now_ms| {
            queue.wanted(offsets.visible_to(settings.isolation), now_ms).is_some()
        });
        wanted.is_ok_and(|wanted| wanted.unwrap_or(true))
    }

    /// `None` unless it is loaded.
    pub(super) async fn count(&self, broker: &Broker) -> Option<Counted> {
        let offsets = self.offsets().ok()?;
        let counted = self.with(broker, |queue, settings, now_ms| {
            let log = offsets.log_start..offsets.visible_to(settings.isolation);
            (queue.counts(log.clone(), now_ms), Some(queue.start().max(log.start)).filter(|it| *it < log.end))
        });
        let (counts, start) = counted.ok()??;
        let timestamp = match start {
            Some(start) => self.timestamp_at(start).await,
            None => None,
        };
        Some(Counted { counts, oldest_age_ms: timestamp.map(|ms| (broker.clock.now_ms() - ms).max(0)) })
    }

    /// The latest timestamp in the batch at an offset.
    async fn timestamp_at(&self, offset: i64) -> Option<i64> {
        let known = lock(&self.state).oldest;
        if known.0 == offset {
            return Some(known.1);
        }
        let read = reading::aside(&self.partition, move |partition| {
            let (batches, _) = reading::read(partition, offset, 1, Isolation::ReadUncommitted)?;
            Ok(batches.first().map(|batch| batch.max_timestamp()))
        });
        let timestamp = read.await.ok()?.filter(|ms| *ms >= 0)?;
        lock(&self.state).oldest = (offset, timestamp);
        Some(timestamp)
    }

    /// Locks ready records for a reader, and reads them.
    pub(super) async fn take(
        &self,
        broker: &Broker,
        budget: &Budget,
        member: &str,
        room: &mut Room,
        memory: &mut Share,
    ) -> Result<Option<Taken>, Refused> {
        // A queue that takes long to load must not look empty.
        if matches!(*lock(&self.state), State { queue: Ok(None), taken: (_, begun), .. } if begun.elapsed() >= CATCH_UP)
        {
            return Err(gone());
        }
        if room.records == 0 || !matches!(self.supply(broker, 1)?, Supply::Bytes(1..)) {
            return Ok(None);
        }
        match budget.for_records() {
            0 => {
                // so that the consumer does not ask again at once
                sleep(LATER / 100).await;
                return Ok(None);
            }
            bytes => room.bytes = room.bytes.min(bytes),
        }
        let records = self.change(broker, |queue, _, now_ms| queue.acquire(&member.into(), room, now_ms))?;
        let Some(mut records) = records.filter(|records| !records.is_empty()) else { return Ok(None) };
        let wanted: Vec<_> = records.iter().map(|(record, _)| *record).collect();
        memory.charge(
            wanted.chunk_by(|one, next| one.batch == next.batch).map(|it| it[0].batch_bytes as usize).sum(),
        );
        let read = reading::aside(&self.partition, move |partition| reading::batches_of(partition, &wanted));
        let (batches, gone) = match tokio::try_join!(read, self.confirm_leadership()) {
            Ok((read, ())) => read,
            Err(refused) => {
                self.change(broker, |queue, _, now_ms| {
                    queue.give_back(member, records.iter().map(|(it, _)| it.offset), now_ms)
                })?;
                return Err(refused);
            }
        };
        if !gone.is_empty() {
            let verdicts: Vec<_> = gone.iter().map(|offset| (*offset..=*offset, Verdict::Accept)).collect();
            self.change(broker, |queue, _, now_ms| queue.acknowledge(member, &verdicts, now_ms))?;
            records.retain(|(record, _)| gone.binary_search(&record.offset).is_err());
        }
        broker.metrics.queue_deliveries.inc_by(records.len() as u64);
        Ok(Some(Taken { records, batches }))
    }

    /// A leader that was replaced without knowing it would deliver records that consumers have accepted at its successor.
    async fn confirm_leadership(&self) -> Result<(), Refused> {
        self.partition.confirm_leadership().await?;
        self.offsets().map(drop)
    }

    /// Changes the queue; `None` while it is being loaded.
    pub(super) fn change<T>(
        &self,
        broker: &Broker,
        change: impl FnOnce(&mut Queue, &Settings, i64) -> T,
    ) -> Result<Option<T>, Refused> {
        self.feeding.wake.notify_one();
        self.with(broker, change)
    }

    /// Waits until all changes so far are stored.
    pub(super) async fn stored(&self) -> Result<(), Refused> {
        let (taken, _) = lock(&self.state).taken;
        self.storing.notify_one();
        let mut stored = self.stored.subscribe();
        match timeout(ANSWER / 2, stored.wait_for(|stored| !matches!(stored, Ok(last) if *last <= taken)))
            .await
        {
            Ok(Ok(stored)) => stored.clone().map(drop),
            _ => Err(Refused::new(
                ErrorCode::CoordinatorNotAvailable,
                "the group's coordinator has not stored it yet",
            )),
        }
    }

    /// Brings settings and time up to date, and calls `act`.
    fn with<T>(
        &self,
        broker: &Broker,
        act: impl FnOnce(&mut Queue, &Settings, i64) -> T,
    ) -> Result<Option<T>, Refused> {
        let state = &mut *lock(&self.state);
        let Some(queue) = state.queue.as_mut().map_err(|end| end.clone())? else { return Ok(None) };
        if std::mem::replace(&mut state.version, broker.node.metadata().next_offset) != state.version {
            state.settings = Settings::of(broker, &self.group, self.partition.topic());
            queue.configure(state.settings.policy);
        }
        let (now_ms, correction_ms) = broker.clock.now_and_correction_ms();
        if correction_ms != state.correction_ms {
            queue.clock_was_set(correction_ms - std::mem::replace(&mut state.correction_ms, correction_ms));
        }
        queue.tick(now_ms);
        Ok(Some(act(queue, &state.settings, now_ms)))
    }

    fn offsets(&self) -> Result<Offsets, Refused> {
        Some(self.partition.offsets()?).filter(|offsets| offsets.epoch == self.epoch).ok_or_else(gone)
    }

    async fn run(self: Arc<Self>, broker: Arc<Broker>, unset: Option<Reset>) -> Result<Infallible, Refused> {
        self.offsets()?;
        let lease = Lease { leader_epoch: self.epoch, id: entropy() | 1, sequence: 0 };
        // Clients know no error of coordinators in a fetch.
        let for_readers = |refused: Refused| if refused.error.is_retriable() { gone() } else { refused };
        let progress =
            start::load(&broker, &self.group, &self.partition, lease, unset).await.map_err(for_readers)?;
        let policy = lock(&self.state).settings.policy;
        lock(&self.state).queue = Ok(Some(Queue::new(progress, policy)));
        let Err(end) = tokio::select! {
            end = self.feed(&broker) => end,
            end = self.store(&broker, lease) => end,
            end = self.bury(&broker) => end,
            () = broker.stopping.wait() => Err(gone()),
        };
        // Before any other task runs, so that no reader gets locks that are about to be dropped.
        lock(&self.state).queue = Err(end.clone());
        Err(end)
    }

    /// Reads what the queue wants of the log, and wakes whoever has something to do.
    async fn feed(&self, broker: &Broker) -> Result<Infallible, Refused> {
        self.partition.wait(&self.feeding);
        let (mut log_start, mut has_read) = (0, true);
        loop {
            let offsets = self.offsets()?;
            let State { used, taken: (_, taken), .. } = *lock(&self.state);
            let next = self.with(broker, |queue, settings, now_ms| {
                if offsets.log_start > log_start {
                    let removed = std::mem::replace(&mut log_start, offsets.log_start)..offsets.log_start;
                    self.report_expired(broker, queue.discard(removed));
                }
                self.report_dropped(broker, queue.take_dropped());
                if std::mem::take(&mut has_read) || queue.has_ready() {
                    self.readers.notify_waiters();
                }
                if queue.dead().next().is_some() {
                    self.burying.notify_one();
                }
                let pause = if queue.is_changed() { LATER } else { CONFIRM };
                if taken.elapsed() >= pause {
                    self.storing.notify_one();
                }
                let due_in = Duration::from_millis((queue.next_deadline() - now_ms).max(1).unsigned_abs());
                let wanted = queue.wanted(offsets.visible_to(settings.isolation), now_ms);
                let wanted = broker.queues.memory.allow(broker, &mut lock(&self.held), queue, wanted);
                let scan = wanted.map(|range| reading::Scan {
                    unfinished: queue.unfinished(&range),
                    range,
                    group: self.group.clone(),
                    settings: settings.clone(),
                });
                (used.elapsed() < UNUSED || queue.is_busy() || queue.is_changed())
                    .then_some((scan, pause.min(due_in)))
            });
            match next?.flatten().ok_or_else(gone)? {
                (None, pause) => _ = timeout(pause, self.feeding.wake.notified()).await,
                (Some(scan), _) => {
                    self.read(broker, scan).await?;
                    has_read = true;
                }
            }
        }
    }

    fn report_expired(&self, broker: &Broker, offsets: u64) {
        if offsets > 0 {
            broker.metrics.queue_expired.inc_by(offsets);
            let (group, partition) = (&self.group, &self.partition);
            tracing::warn!(
                group,
                ?partition,
                offsets,
                "records were deleted before their queue had finished them"
            );
        }
    }

    fn report_dropped(&self, broker: &Broker, records: u64) {
        static LINES: LineLimit = LineLimit::new(5);
        broker.metrics.queue_dropped.inc_by(records);
        if records > 0
            && let Some(suppressed) = LINES.allow(broker.clock.now_ms())
        {
            let (group, partition) = (&self.group, &self.partition);
            tracing::warn!(
                group,
                ?partition,
                records,
                suppressed,
                "records were dropped: they were rejected or reached the delivery limit, and the group has no dead-letter topic for them \
                 ({DEAD_LETTERS})"
            );
        }
    }

    async fn read(&self, broker: &Broker, scan: reading::Scan) -> Result<(), Refused> {
        let (before, page) = (scan.settings.clone(), scan.unfinished.as_ref().map(|_| scan.range.start));
        let read = reading::aside(&self.partition, move |partition| scan.run(partition)).await;
        lock(&self.state).unreadable = read.as_ref().err().filter(|_| page.is_none()).cloned();
        match (read, page) {
            (Ok((range, records)), _) => {
                _ = self.with(broker, |queue, settings, now_ms| {
                    (*settings == before).then(|| queue.seen(range, &records, now_ms))
                })?
            }
            (Err(Refused { reason, .. }), Some(offset)) => {
                let (topic, partition) = (&**self.partition.topic(), self.partition.index());
                tracing::warn!(
                    group = self.group,
                    topic,
                    partition,
                    offset,
                    "records of a queue cannot be read: {reason}"
                );
                self.with(broker, |queue, _, now_ms| queue.postpone(offset, now_ms + READ_AGAIN_MS))?;
            }
            (Err(_), None) => sleep(LATER).await,
        }
        Ok(())
    }

    /// Stores one change at a time, so that all acknowledgements that come meanwhile share the next one.
    async fn store(&self, broker: &Arc<Broker>, mut lease: Lease) -> Result<Infallible, Refused> {
        loop {
            self.storing.notified().await;
            lease.sequence += 1;
            lock(&self.state).taken = (lease.sequence, Instant::now());
            let change = self.with(broker, |queue, _, _| queue.take_change())?.ok_or_else(gone)?;
            let store = Call::Store {
                group: self.group.clone(),
                partition: self.id(),
                lease,
                change: change.clone(),
            };
            match store.ask_at(broker, Site::Coordinator(&self.group)).await {
                Ok(()) => self.stored.send_modify(|stored| *stored = Ok(lease.sequence)),
                Err(refused) if refused.error.is_retriable() => {
                    self.with(broker, |queue, _, _| queue.keep_change(&change))?;
                    sleep(LATER / 20).await;
                    self.storing.notify_one();
                }
                Err(refused) => return Err(Refused { error: ErrorCode::NotLeaderOrFollower, ..refused }),
            }
        }
    }

    async fn bury(&self, broker: &Arc<Broker>) -> Result<Infallible, Refused> {
        let mut has_warned = false;
        loop {
            self.burying.notified().await;
            let dead = self.with(broker, |queue, settings, _| {
                let dead = queue.dead().take(LETTERS);
                let dead = dead.map(|(offset, count, cause)| Dead {
                    offset,
                    count,
                    cause,
                    reason: queue.reason(offset),
                });
                (dead.collect::<Vec<_>>(), settings.clone())
            })?;
            let Some((dead, settings)) = dead.filter(|(dead, _)| !dead.is_empty()) else { continue };
            let written = dead_letters::write(broker, self, &settings, &dead).await;
            let had_warned = std::mem::replace(&mut has_warned, written.is_err());
            match written {
                Ok(letters) => {
                    let count = letters.unwrap_or(dead.len());
                    self.change(broker, |queue, _, _| {
                        dead[..count].iter().for_each(|it| queue.bury(it.offset, letters.is_some()))
                    })?;
                    self.storing.notify_one();
                }
                Err(Refused { reason, .. }) => {
                    if !had_warned {
                        tracing::warn!(
                            group = self.group,
                            topic = settings.dead_letters,
                            "dead letters wait in their queue: {reason}"
                        );
                    }
                    sleep(LATER).await;
                    self.burying.notify_one();
                }
            }
        }
    }
}

/// The error of a queue that has ended. Clients ask again.
fn gone() -> Refused {
    ErrorCode::NotLeaderOrFollower.into()
}
