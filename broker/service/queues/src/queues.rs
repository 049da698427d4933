//! Share group queues (Kafka's share-partitions) for the partitions that this node leads.
//!
//! ```text
//!  ShareFetch, HTTP ── wait, take, acknowledge ──> `hosted`: one queue and its task ──> `reading`: the log
//!     `sessions`                                       ├──> `progress`: the group coordinator stores the progress
//!                                                      ├──> `owner`, `driver`: what a feature changes
//!                                                      └──> `dead_letters`
//! ```
//! `consuming` waits and takes, `acknowledging` acknowledges, and this file finds or loads their queues.
//!
//! A queue is one share group's state for one partition. It is loaded on first use. It is unloaded when the leader
//! epoch changes or after it has been idle for a while.
//!
//! Invariants: an acknowledgement succeeds only after it is persisted; a failed record is archived only after its
//! dead-letter record is committed; records are delivered only after a majority of replicas has confirmed that this
//! node is still the leader; a paused queue locks no record, and does everything else.

mod acknowledging;
pub mod api;
pub mod awaited;
pub mod calls;
mod consuming;
pub mod counts;
pub mod dead_letters;
pub mod description;
mod disk_target;
pub mod disk_use;
pub mod driver;
pub mod drops;
pub(crate) mod due;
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
    ops::RangeInclusive,
    sync::{Arc, Mutex},
};

pub use alluvium_config::group::CATCH_UP_TIMEOUT;
pub use alluvium_formats::redrive;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    admission::queue_length::QueueLength,
    broker::{Broker, BrokerInternals},
    configs::group_settings::Reset,
    error::ServiceError,
    groups::GroupUser,
    lock,
    memory::pools::Pool,
    partitions::Lookup,
    rpc,
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{AckType, RecordMeta},
};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::{hosted::HostedQueue, memory::Memory, sessions::Sessions};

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

/// Protects the groups that queues need, and reacts to the deletion of a group.
struct LoadedQueues;

impl GroupUser for LoadedQueues {
    /// A protected topic needs the groups for which it keeps records. If one were deleted, its successor could start
    /// after those records.
    fn needs(&self, broker: &Broker, group: &str) -> bool {
        broker.partitions().topics().iter().filter(|topic| topic.config.is_protected).any(|topic| {
            topic.config.awaited_groups.iter().any(|awaited| awaited == group)
                || (topic.has_queue() && **topic.name() == *group)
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
    /// Do not load the queue.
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
        let loaded = by_group.get(group).and_then(|queues| queues.get(&id));
        if let Some(queue) = loaded
            && queue.epoch == epoch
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
        self.memory.check(broker, consumer.map(|consumer| consumer.user).or(anybody.as_ref()))?;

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
