//! Share group queues (Kafka's share-partitions) for the partitions that this node leads.
//!
//! ```text
//!  ShareFetch, HTTP ── wait, take, acknowledge ──> `hosted`: one queue and its task ──> `reading`: the log
//!     `sessions`                                       ├──> `progress`: the group coordinator stores the progress
//!                                                      ├──> `owner`, `driver`: what a feature changes
//!                                                      └──> `dead_letters`
//! ```
//! A queue is loaded on first use. It is unloaded when the leader epoch changes or after it has been idle for a
//! while.
//!
//! Invariants: an acknowledgement succeeds only after it is persisted; a failed record is archived only after its
//! dead-letter record is committed; records are delivered only after a majority of replicas has confirmed that this
//! node is still the leader; a paused queue locks no record, and does everything else.

pub mod api;
pub mod awaited;
pub mod calls;
pub mod counts;
pub mod dead_letters;
pub mod description;
mod disk_target;
pub mod disk_use;
pub mod driver;
pub mod drops;
mod fences;
pub mod hosted;
mod idle;
pub(crate) mod length;
mod memory;
pub mod named;
pub mod offsets;
pub mod owner;
pub mod pauses;
pub mod progress;
pub(crate) mod reading;
pub mod retention;
pub mod routes;
pub(crate) mod sessions;
pub mod settings;
mod start;
pub mod storage;
mod traces;
mod turns;
pub mod unseen;

use std::{
    collections::{HashMap, HashSet},
    ops::{Range, RangeInclusive},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_clock::entropy;
pub use alluvium_config::group::CATCH_UP_TIMEOUT;
pub use alluvium_formats::redrive;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    admission::queue_length::QueueLength,
    broker::{Broker, BrokerInternals},
    configs::group_settings::Reset,
    context::Context,
    error::ServiceError,
    groups::GroupUser,
    lock,
    memory::{Budget, pools::Pool},
    partitions::{Lookup, TopicCounters, downloads::DownloadWait},
    rpc,
};
use consumer_groups::{
    GroupError,
    assigned::PartitionId,
    share::queue::{AckType, FetchLimit, RecordMeta, locks::LockTerms, receipts::Settlement},
};
use futures_util::future::{BoxFuture, Either, select_all};
use log_store::LeaderEpoch;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use self::{
    driver::{Rejection, Report},
    hosted::{Availability, HostedQueue},
    memory::Memory,
    sessions::Sessions,
};

/// Maximum response size. A single batch may exceed it.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

pub fn register(broker: &mut Broker) {
    broker.set_state(Queues::default());
    broker.add_meter(Pool::Queues, |broker| broker.state::<Queues>().memory.used());
    broker.extend::<dyn GroupUser>(&LoadedQueues);
    broker.extend::<dyn QueueLength>(&length::NamedQueues);
    broker.add_task("named queues", named::keep_loaded);
    broker.add_task("idle queues", idle::unload);
    broker.add_task("queue topics", storage::repair);
    calls::register(broker);
    progress::register(broker);
    routes::register(broker);
    broker.set_state(awaited::Workers::default());
    rpc::register::<drops::CountDrops>(broker);
    rpc::register::<api::safeguards::AddSettings>(broker);
    rpc::register::<api::safeguards::ReleaseTopics>(broker);
    unseen::register(broker);
    disk_target::register(broker);
}

struct LoadedQueues;

impl GroupUser for LoadedQueues {
    /// A new group could start after the unfinished records of a protected queue.
    fn needs(&self, broker: &Broker, group: &str) -> bool {
        broker.partitions().topics().iter().filter(|it| it.config.is_protected).any(|topic| {
            topic.config.awaited_groups.iter().any(|it| it == group)
                || topic.has_queue() && **topic.name() == *group
        })
    }

    fn deleted<'a>(&self, broker: &'a Arc<Broker>, group: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            calls::notify_leaders(broker, group).await;
            pauses::end_with_group(broker, group).await;
        })
    }
}

/// A consumer's acknowledgements, in offset order.
pub type AckRanges = Vec<(RangeInclusive<i64>, AckType)>;

/// A member of a share group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ShareConsumer {
    pub group: String,
    pub member: String,
}

/// Records acquired by a consumer.
#[derive(Debug, Serialize, Deserialize)]
pub struct AcquiredBatches {
    /// The records in offset order, each with its delivery count.
    pub records: Vec<(RecordMeta, i16)>,
    /// The encoded batches that contain the records.
    pub batches: bytes::Bytes,
}

/// The consumer on whose behalf a queue is loaded.
#[derive(Clone, Copy)]
pub(crate) struct Consumer<'a> {
    pub user: &'a Principal,
    /// The start position of a new queue if its group does not set `share.auto.offset.reset`.
    pub unset: Reset,
}

/// Whether to load a queue that is not in memory.
#[derive(Clone, Copy)]
enum Absent<'a> {
    Leave,
    /// Load the queue only if it has stored state.
    Load,
    /// Like `Load`, but only if there is memory to spare.
    Count,
    /// Load the queue, initializing it if it is new.
    Begin(Consumer<'a>),
}

/// The queues that are loaded on this node, and their share sessions.
#[derive(Default)]
pub(crate) struct Queues {
    by_group: Mutex<HashMap<String, HashMap<PartitionId, Arc<HostedQueue>>>>,
    memory: Memory,
    drops: drops::Drops,
    unloaded: idle::Unloaded,
    metadata_watch: pauses::MetadataWatch,
    /// Allows one backlog-counting scan at a time, leaving the other blocking threads for consumers.
    counting: Arc<tokio::sync::Mutex<()>>,
    pub sessions: Sessions,
    /// The groups for which this node is running a dead-letter redrive.
    pub redrives: Mutex<HashSet<String>>,
    /// This node tells a group's coordinator that the group has HTTP consumers. This field holds the start of the
    /// current reporting interval, and the groups already reported in that interval.
    pub reported: Mutex<(Option<Instant>, HashSet<String>)>,
}

impl Queues {
    /// Loads the partitions' queues and waits until `min_bytes` are available, a queue fails, or the wait times out.
    pub(crate) async fn wait(
        &self,
        broker: &Arc<Broker>,
        group: &str,
        partitions: &[PartitionId],
        consumer: Consumer<'_>,
        min_bytes: usize,
        wait: Duration,
    ) {
        let begun = Instant::now();
        if self.unloaded.wait(broker, group, partitions, begun + wait).await {
            return;
        }
        let queues: Vec<_> = partitions
            .iter()
            .filter_map(|id| self.open(broker, group, *id, Absent::Begin(consumer)).ok()?)
            .collect();
        if queues.is_empty() || queues.len() < partitions.len() {
            return;
        }
        loop {
            let changed = select_all(queues.iter().map(|queue| Box::pin(queue.readers.notified())));
            let (mut bytes, mut wait) = (0, wait);
            for queue in &queues {
                match queue.availability(broker, min_bytes) {
                    Ok(Availability::Bytes(ready)) => bytes += ready,
                    Ok(Availability::Unknown) => wait = wait.max(CATCH_UP_TIMEOUT),
                    Err(_) => return,
                }
            }
            if bytes >= min_bytes
                || begun.elapsed() >= wait
                || timeout_at(begun + wait, changed).await.is_err()
            {
                return;
            }
        }
    }

    /// Like `wait`, for a consumer that will come back to acquire records. Only as many return as there are records.
    async fn wait_in_turn(
        &self,
        broker: &Arc<Broker>,
        group: &str,
        partitions: &[PartitionId],
        consumer: Consumer<'_>,
        wait: Duration,
    ) {
        let deadline = Instant::now() + wait;
        let is_turn = |id: &PartitionId| match self.open(broker, group, *id, Absent::Leave) {
            Ok(Some(queue)) => match queue.ready_count(broker) {
                Ok(Some(ready)) => lock(&queue.turns).claim(ready),
                _ => true,
            },
            _ => true,
        };
        loop {
            self.wait(broker, group, partitions, consumer, 1, deadline - Instant::now()).await;
            if Instant::now() >= deadline || partitions.iter().any(is_turn) {
                return;
            }
            let queues: Vec<_> = partitions
                .iter()
                .filter_map(|id| self.open(broker, group, *id, Absent::Leave).ok()?)
                .collect();
            let changes: Vec<_> = queues.iter().map(|queue| Box::pin(queue.readers.notified())).collect();
            if !changes.is_empty() {
                let _ = timeout_at(deadline.min(Instant::now() + turns::TURN), select_all(changes)).await;
            }
        }
    }

    /// Whether a consumer would get neither a record nor an error now.
    fn is_empty(&self, broker: &Arc<Broker>, group: &str, id: PartitionId) -> bool {
        match self.open(broker, group, id, Absent::Leave) {
            Ok(Some(queue)) => matches!(queue.availability(broker, 1), Ok(Availability::Bytes(0))),
            Ok(None) => self.unloaded.has_nothing_ready(broker, group, id),
            Err(_) => false,
        }
    }

    /// The number of records that a consumer could acquire now.
    fn ready_count(&self, broker: &Arc<Broker>, group: &str, id: PartitionId) -> usize {
        let queue = self.open(broker, group, id, Absent::Leave).ok().flatten();
        queue.and_then(|queue| queue.ready_count(broker).ok()?).unwrap_or(0)
    }

    /// Acquires available records for a consumer and reads them. Partitions with neither records nor an error are
    /// omitted. If there is nothing else to return, waits for downloads from the bucket.
    pub(crate) async fn take(
        &self,
        broker: &Arc<Broker>,
        budget: &Budget,
        user: &Principal,
        holder: (&ShareConsumer, LockTerms),
        mut partitions: Vec<PartitionId>,
        limit: FetchLimit,
    ) -> Vec<(PartitionId, Result<AcquiredBatches, ServiceError>)> {
        // Start at a random partition, so that none is starved.
        let first = entropy() as usize % partitions.len().max(1);
        partitions.rotate_left(first);
        let replica = |PartitionId { topic_id: topic, index }: &PartitionId| {
            broker.partitions().replica(&*broker.partitions().topic_by_id(*topic)?, *index).ok()
        };
        let mut download = DownloadWait::new(CATCH_UP_TIMEOUT);
        loop {
            let all = self.take_now(broker, budget, user, holder, &partitions, limit).await;
            if all.is_empty()
                || !all.iter().all(|(_, taken)| taken.as_ref().is_err_and(|it| it.is_downloading))
            {
                return all;
            }
            let replicas: Vec<_> = partitions.iter().filter_map(replica).collect();
            if !download.next(&replicas).await {
                return all;
            }
        }
    }

    async fn take_now(
        &self,
        broker: &Arc<Broker>,
        budget: &Budget,
        user: &Principal,
        (consumer, terms): (&ShareConsumer, LockTerms),
        partitions: &[PartitionId],
        mut limit: FetchLimit,
    ) -> Vec<(PartitionId, Result<AcquiredBatches, ServiceError>)> {
        limit.bytes = limit.bytes.min(MAX_RESPONSE_BYTES);
        // This memory reservation lasts only for the read. The caller charges the batches to the budget again as part
        // of its response.
        let mut memory = budget.charge(0);
        let mut all = Vec::new();
        for &id in partitions {
            let taken = match self.open(broker, &consumer.group, id, Absent::Leave) {
                Ok(Some(queue)) => {
                    queue.take(broker, budget, (&consumer.member, terms), &mut limit, &mut memory).await
                }
                Ok(None) if self.unloaded.has_nothing_ready(broker, &consumer.group, id) => Ok(None),
                // The preceding call to `Queues::wait` could not load the queue. Report the memory limit if that was
                // the cause.
                Ok(None) => self.memory.check(broker, Some(user)).map(|()| None),
                Err(error) => Err(error),
            };
            if let (Ok(Some(taken)), Some(topic)) = (&taken, broker.partitions().topic_by_id(id.topic_id)) {
                TopicCounters::add(&topic.counters.bytes_out, taken.batches.len() as u64);
                TopicCounters::add(&topic.counters.messages_out, taken.records.len() as u64);
                broker.accounting().count_read(id, taken.batches.len(), taken.records.len() as u64);
            }
            all.extend(taken.transpose().map(|taken| (id, taken)));
        }
        all
    }

    /// Applies a consumer's acknowledgements. The returned future resolves once they are persisted.
    pub(crate) fn acknowledge(
        &self,
        broker: &Arc<Broker>,
        consumer: &ShareConsumer,
        id: PartitionId,
        acks: &AckRanges,
    ) -> Result<impl Future<Output = Result<(), ServiceError>> + use<>, ServiceError> {
        let queue = self.open(broker, &consumer.group, id, Absent::Leave)?.ok_or(GroupError::NotLocked)?;
        let renewals = acks.iter().filter(|(_, ack_type)| *ack_type == AckType::Renew).count();
        if let Some(driver) = &queue.driver {
            return Ok(Either::Left(driver.acknowledge(broker, &queue, &consumer.member, acks)));
        }
        let applied = queue.change(broker, |queue, settings, now_ms| {
            if renewals > 0 && !settings.may_renew {
                return Err(no_renewals());
            }
            Ok(queue.acknowledge(&consumer.member, acks, now_ms)?)
        });
        applied?.ok_or(GroupError::NotLocked)??;
        let stores = renewals < acks.len();
        Ok(Either::Right(async move { if stores { queue.stored().await } else { Ok(()) } }))
    }

    /// Acknowledges records individually and waits until the change is persisted. Returns the offsets whose locks the
    /// consumer no longer held.
    async fn settle(
        &self,
        broker: &Arc<Broker>,
        consumer: &ShareConsumer,
        id: PartitionId,
        offsets: Vec<i64>,
        settlement: &Settlement,
    ) -> Result<Vec<i64>, ServiceError> {
        let Some(queue) = self.load(broker, &consumer.group, id).await? else { return Ok(offsets) };
        if let Some(driver) = &queue.driver {
            let reports = offsets.into_iter().map(|offset| (offset, Report::default())).collect();
            let rejected =
                driver.settle(broker, &queue, &consumer.member, reports, settlement.clone()).await?;
            return Ok(rejected.into_iter().map(|(offset, _)| offset).collect());
        }
        let terms = LockTerms { duration_ms: settlement.delay_ms, is_stored: true };
        let renews = settlement.ack_type == Some(AckType::Renew);
        let settled = queue.change(broker, |queue, settings, now_ms| {
            if renews && !settings.may_renew {
                return Err(no_renewals());
            }
            let ended = queue.settle(&consumer.member, &offsets, settlement, now_ms);
            Ok((ended, settings.waits_for_store(terms)))
        });
        let Some((ended, is_long)) = settled?.transpose()? else { return Ok(offsets) };
        if ended.len() < offsets.len() && (!renews || is_long) {
            match settlement.ack_type {
                Some(_) => queue.stored().await?,
                None => unseen::give_back(broker, consumer.clone(), id, offsets),
            }
        }
        Ok(ended)
    }

    /// Like `settle`, with a report for each record. The driver stores the locks, so the queue needs no stored state.
    async fn settle_with_reports(
        &self,
        broker: &Arc<Broker>,
        member: &str,
        id: PartitionId,
        reports: Vec<(i64, Report)>,
        settlement: Settlement,
    ) -> Result<Vec<(i64, Rejection)>, ServiceError> {
        let topic = broker
            .partitions()
            .topic_by_id(id.topic_id)
            .filter(|it| it.config.has_jobs)
            .ok_or(ErrorCode::UnknownTopicId)?;
        let queue = named::open(broker, &topic, id.index)?;
        queue
            .driver
            .as_ref()
            .ok_or(ErrorCode::UnknownTopicId)?
            .settle(broker, &queue, member, reports, settlement)
            .await
    }

    /// Calls `Queue::count_notes` for each (member, offset). Also returns the leader epoch, in which they were counted.
    async fn count_notes(
        &self,
        broker: &Arc<Broker>,
        (group, id): (&str, PartitionId),
        locks: &[(String, i64)],
        is_note: bool,
    ) -> Result<(LeaderEpoch, Vec<u32>), ServiceError> {
        let hosted = self.load(broker, group, id).await?.ok_or(GroupError::NotLocked)?;
        let counts = hosted.with(broker, |queue, _, _| {
            locks
                .iter()
                .map(|(member, offset)| queue.count_notes(member, *offset, is_note))
                .collect::<Vec<_>>()
        });
        // A deposed leader misses the notes that its successor has counted.
        hosted.confirm_leadership().await?;
        Ok((hosted.epoch, counts?.ok_or(GroupError::NotLocked)?))
    }

    /// Purges the first part of `offsets`, and returns the number of records and the rest. `None` means all offsets.
    async fn purge(
        &self,
        broker: &Arc<Broker>,
        (group, id): (&str, PartitionId),
        consumer: Consumer<'_>,
        offsets: Option<Range<i64>>,
    ) -> Result<(u64, Range<i64>), ServiceError> {
        let queue =
            self.open(broker, group, id, Absent::Begin(consumer))?.ok_or(ErrorCode::NotLeaderOrFollower)?;
        queue.loaded(broker).await?;
        let (log, Range { start, end }) = (queue.offsets()?, offsets.unwrap_or(0..i64::MAX));
        if let Some(driver) = &queue.driver {
            let unfinished = queue.with(broker, |queue, _, _| queue.start())?.unwrap_or_default();
            let mut rest = start.max(unfinished).max(log.log_start)..end.min(log.high_watermark);
            return Ok((driver.purge(broker, &queue, &mut rest).await?, rest));
        }
        let purged = queue.change(broker, |queue, settings, _| {
            queue.purge(log.log_start..end.min(log.visible_to(settings.isolation)).max(log.log_start))
        })?;
        queue.stored().await.map(|()| (purged.unwrap_or_default(), 0..0))
    }

    /// Loads a queue, whose locks an earlier leader may have stored. Returns `None` if it is not initialized.
    async fn load(
        &self,
        broker: &Arc<Broker>,
        group: &str,
        id: PartitionId,
    ) -> Result<Option<Arc<HostedQueue>>, ServiceError> {
        let Some(queue) = self.open(broker, group, id, Absent::Load)? else { return Ok(None) };
        match queue.loaded(broker).await {
            Err(error) if error.reason == start::NOT_INITIALIZED => Ok(None),
            loaded => loaded.map(|()| Some(queue)),
        }
    }

    /// Releases all records that a consumer has acquired.
    pub(crate) fn abandon(&self, broker: &Broker, consumer: &ShareConsumer) {
        for queue in self.of_group(&consumer.group) {
            if let Some(driver) = &queue.driver {
                driver.abandon(&queue, &consumer.member);
                continue;
            }
            // Ignore errors: a queue that has stopped holds no locks.
            let _ = queue.change(broker, |queue, _, now_ms| queue.abandon(&consumer.member, now_ms));
        }
    }

    /// Closes a connection's share sessions and releases their records.
    pub(crate) fn disconnected(&self, broker: &Broker, connection: &Context) {
        self.sessions.end_of(broker, connection);
    }

    fn of_group(&self, group: &str) -> Vec<Arc<HostedQueue>> {
        lock(&self.by_group).get(group).into_iter().flat_map(HashMap::values).cloned().collect()
    }

    /// Returns the group's queue for a partition that this node leads. `absent` says what to do if it is not loaded.
    fn open(
        &self,
        broker: &Arc<Broker>,
        group: &str,
        id: PartitionId,
        absent: Absent<'_>,
    ) -> Result<Option<Arc<HostedQueue>>, ServiceError> {
        let topic = broker.partitions().topic_by_id(id.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let partition = match broker.partitions().partition(&topic, id.index) {
            Lookup::Here(partition) if !broker.node().may_be_replaced(&partition) => partition,
            Lookup::Here(_) | Lookup::Remote => return Err(ErrorCode::NotLeaderOrFollower.into()),
            Lookup::Unknown => return Err(ErrorCode::UnknownTopicOrPartition.into()),
        };
        // Read the epoch under the lock, so that a queue is never replaced by one of an older epoch.
        let mut by_group = lock(&self.by_group);
        let epoch = partition.offsets()?.epoch;
        if let Some(queue) =
            by_group.get(group).and_then(|queues| queues.get(&id)).filter(|queue| queue.epoch == epoch)
        {
            return Ok(Some(Arc::clone(queue)));
        }
        let consumer = match absent {
            Absent::Leave => return Ok(None),
            // A mirror moves the start offsets of a queue only while that is not loaded.
            Absent::Count if topic.config.mirror.is_some() => return Ok(None),
            Absent::Load | Absent::Count => None,
            Absent::Begin(consumer) => Some(consumer),
        };
        // Each attempt of a job is a record.
        if topic.config.has_jobs && **topic.name() == *group {
            topic.require_unmirrored()?;
        }
        let anybody = matches!(absent, Absent::Load).then(Principal::anonymous);
        self.memory.check(broker, consumer.map(|it| it.user).or(anybody.as_ref()))?;
        self.unloaded.forget(group, Some(id));
        let queue = HostedQueue::start(broker, group, partition, epoch, consumer);
        by_group.entry(group.to_owned()).or_default().insert(id, Arc::clone(&queue));
        Ok(Some(queue))
    }

    fn remove(&self, queue: &Arc<HostedQueue>) {
        let mut by_group = lock(&self.by_group);
        let Some(queues) = by_group.get_mut(&queue.group) else { return };
        if queues.get(&queue.id()).is_some_and(|known| Arc::ptr_eq(known, queue)) {
            queues.remove(&queue.id());
        }
        if queues.is_empty() {
            by_group.remove(&queue.group);
        }
    }
}

fn no_renewals() -> ServiceError {
    ServiceError::new(ErrorCode::InvalidRecordState, "the group has share.renew.acknowledge.enable=false")
}
