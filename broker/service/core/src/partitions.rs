//! A table derived from the metadata image that finds a partition by topic name or ID with one hash lookup.
//!
//! When the image changes, only the changed topics are updated, so the cost of adding a topic does not depend on how
//! many exist. Each topic's entry also holds its metric counters, which avoids a second lookup.

pub mod downloads;
pub mod local_log;
pub mod losses;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use alluvium_config::topic_names::{self, MAX_NAME};
use alluvium_protocol::{ErrorCode, Str};
use arc_swap::ArcSwap;
use imbl::{HashMap, ordmap::DiffItem};
use log_store::config::LogConfig;
use replication::{
    Node, NodeId, Partition, ReplicationError,
    metadata::{MetadataImage, TopicInfo},
};
use uuid::Uuid;

use crate::error::{CurrentLeader, ServiceError};

const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How a request identifies a topic.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TopicKey {
    Name(Str),
    Id(Uuid),
}

/// Per-topic metric counters.
#[derive(Debug, Default)]
pub struct TopicCounters {
    /// Records appended.
    pub messages_in: AtomicU64,
    /// Records sent. See `log_store::LogRead::records`.
    pub messages_out: AtomicU64,
    /// Bytes of batches appended.
    pub bytes_in: AtomicU64,
    /// Bytes of batches sent.
    pub bytes_out: AtomicU64,
    /// Produce requests, counted once per partition.
    pub produce_requests: AtomicU64,
    /// Failed produce requests, counted once per failed partition.
    pub failed_produce_requests: AtomicU64,
    /// The same, by the name of the error.
    pub produce_errors: Mutex<BTreeMap<&'static str, u64>>,
    /// Fetch requests, counted once per partition.
    pub fetch_requests: AtomicU64,
    /// Failed fetch requests, counted once per failed partition.
    pub failed_fetch_requests: AtomicU64,
}

impl TopicCounters {
    pub fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn add_produce_error(&self, code: ErrorCode) {
        Self::add(&self.failed_produce_requests, 1);
        *crate::lock(&self.produce_errors).entry(code.name()).or_default() += 1;
    }
}

/// A handle to a topic. It gives no access to records. A front end that shows its settings must use `configs::describe`,
/// which checks DESCRIBE_CONFIGS.
#[derive(Debug)]
pub struct Topic {
    pub info: Arc<TopicInfo>,
    /// The effective configuration: broker defaults plus topic overrides.
    pub config: LogConfig,
    pub counters: Arc<TopicCounters>,
    partitions: Vec<OnceLock<Arc<Partition>>>,
}

impl Topic {
    pub fn name(&self) -> &Arc<str> {
        &self.info.name
    }

    pub fn id(&self) -> Uuid {
        self.info.id
    }

    pub fn partition_count(&self) -> usize {
        self.info.partitions.len()
    }

    /// Whether this is an internal topic, which clients may read but not write.
    pub fn is_internal(&self) -> bool {
        topic_names::is_internal(&self.info.name)
    }

    /// The name of the state in which a mirror makes the topic read-only.
    pub fn mirror_state(&self) -> Option<&'static str> {
        let returning = self.config.return_state.map(|state| state.name());
        self.config.mirror.map(|state| state.name()).or(returning)
    }

    /// Whether the topic keeps the unfinished records of the share group that has its name.
    pub fn has_queue(&self) -> bool {
        self.config.has_jobs || self.config.awaited_groups.iter().any(|group| **group == **self.name())
    }

    /// Fails while a mirror writes the topic.
    pub fn require_unmirrored(&self) -> Result<(), ServiceError> {
        match self.config.mirror {
            Some(state) => Err(ReplicationError::Mirrored(state).into()),
            None => Ok(()),
        }
    }

    pub fn required_in_sync(&self, index: i32) -> RequiredInSync {
        let assigned = self.info.partitions.get(index as usize).map_or(1, Vec::len);
        let (adding, _removing) = self.info.moving(index);
        let replicas = assigned - adding.len();
        let factor = replicas.max(self.info.former_factor(index));

        let majority = replicas / 2 + 1;
        let needed = (self.config.min_insync_replicas as usize).min(factor).max(majority);
        RequiredInSync { needed, replicas, factor }
    }

    /// Returns `index` if the topic has that partition.
    pub fn check_partition(&self, index: i32) -> Result<i32, ServiceError> {
        let count = self.info.partitions.len() as i32;
        if !(0..count).contains(&index) {
            let reason = format!("topic '{}' has partitions 0 to {}, not {index}", self.info.name, count - 1);
            return Err(ServiceError::new(ErrorCode::UnknownTopicOrPartition, reason));
        }
        Ok(index)
    }
}

/// The ISR size that an `acks=all` write to a partition needs.
pub struct RequiredInSync {
    pub needed: usize,
    /// The number of replicas, without those that a reassignment is adding.
    pub(crate) replicas: usize,
    /// The replication factor, which exceeds `replicas` after `alluvium recover` has dropped some.
    pub factor: usize,
}

/// The result of a partition lookup.
#[derive(Clone, Debug)]
pub enum Lookup {
    /// This node has a replica of the partition.
    Here(Arc<Partition>),
    /// The partition exists, but this node has no replica of it (or none yet).
    Remote,
    /// The topic has no such partition.
    Unknown,
}

/// All topics, by name and by id.
pub struct Partitions {
    node: Arc<Node>,
    node_id: NodeId,
    defaults: LogConfig,
    table: ArcSwap<Table>,
    /// This mutex is held while `table` is replaced, so that an older table cannot replace a newer one.
    updating: Mutex<()>,
}

/// The topics of one metadata image. Clones share their unchanged entries.
#[derive(Clone, Debug, Default)]
struct Table {
    image: Arc<MetadataImage>,
    /// The default topic configuration.
    defaults: LogConfig,
    by_name: HashMap<Arc<str>, Arc<Topic>>,
    by_id: HashMap<Uuid, Arc<Topic>>,
}

impl Partitions {
    /// Creates a table that tracks the metadata of `node`. `defaults` is the default topic configuration.
    pub(crate) fn new(node: Arc<Node>, node_id: NodeId, defaults: LogConfig) -> Self {
        Self { node, node_id, defaults, table: ArcSwap::default(), updating: Mutex::default() }
    }

    pub fn topic(&self, name: &str) -> Option<Arc<Topic>> {
        if name.len() > MAX_NAME {
            // No topic name is this long. Return early to avoid hashing arbitrarily long client input.
            return None;
        }
        self.current().by_name.get(name).cloned()
    }

    pub fn topic_by_id(&self, id: Uuid) -> Option<Arc<Topic>> {
        self.current().by_id.get(&id).cloned()
    }

    /// Waits until this node knows that a topic is deleted. An append would go on looking for its leader.
    pub async fn deleted(&self, id: Uuid) {
        while self.topic_by_id(id).is_some() {
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
    }

    /// Looks up a topic and checks its name with `authorize`. A lookup by name is authorized first, so a denial does
    /// not reveal whether the topic exists.
    pub(crate) fn authorized_topic(
        &self,
        key: &TopicKey,
        authorize: impl FnOnce(&str) -> Result<(), ErrorCode>,
    ) -> Result<Arc<Topic>, ErrorCode> {
        match key {
            TopicKey::Name(name) => {
                authorize(name)?;
                self.topic(name).ok_or(ErrorCode::UnknownTopicOrPartition)
            }
            TopicKey::Id(id) => {
                let topic = self.topic_by_id(*id).ok_or(ErrorCode::UnknownTopicId)?;
                authorize(&topic.info.name)?;
                Ok(topic)
            }
        }
    }

    /// Looks up the local replica of a partition. If there is none, returns the error code to send to the client.
    pub fn replica(&self, topic: &Topic, index: i32) -> Result<Arc<Partition>, ErrorCode> {
        match self.partition(topic, index) {
            Lookup::Here(partition) => Ok(partition),
            Lookup::Remote => Err(ErrorCode::NotLeaderOrFollower),
            Lookup::Unknown => Err(ErrorCode::UnknownTopicOrPartition),
        }
    }

    /// Looks up the local replica of a partition.
    pub fn partition(&self, topic: &Topic, index: i32) -> Lookup {
        let Some(slot) = usize::try_from(index).ok().and_then(|index| topic.partitions.get(index)) else {
            return Lookup::Unknown;
        };
        if let Some(partition) = slot.get() {
            return Lookup::Here(Arc::clone(partition));
        }

        match self.node.assigned_partition(&topic.info, index) {
            Some(partition) => Lookup::Here(Arc::clone(slot.get_or_init(|| partition))),
            None => Lookup::Remote,
        }
    }

    /// The partition's leader, if known.
    pub fn leader(&self, topic: &Topic, index: i32) -> Option<CurrentLeader> {
        self.node
            .leader(&topic.info, index)
            .map(|leader| CurrentLeader { node: leader.node, epoch: leader.epoch })
    }

    /// All topics, in no particular order.
    pub fn topics(&self) -> Vec<Arc<Topic>> {
        self.current().by_name.values().cloned().collect()
    }

    /// The table of the node's current metadata image. The first caller to see a new image builds it.
    fn current(&self) -> arc_swap::Guard<Arc<Table>> {
        let table = self.table.load();
        if Arc::ptr_eq(&table.image, &self.node.metadata()) {
            return table;
        }

        // Another thread may have replaced the table while this one waited for the lock.
        let _updating = crate::lock(&self.updating);
        let image = self.node.metadata();
        let table = self.table.load();
        if !Arc::ptr_eq(&table.image, &image) {
            let defaults = image.log_defaults(self.node_id, &self.defaults);
            self.table.store(Arc::new(table.next(image, defaults)));
        }
        self.table.load()
    }
}

impl Table {
    fn next(&self, image: Arc<MetadataImage>, defaults: LogConfig) -> Self {
        if self.defaults != defaults {
            // New defaults can change every topic's effective configuration, so rebuild the table.
            let mut next = Self { defaults, ..Self::default() };
            for topic in image.topics.values() {
                next.insert(topic, self.by_id.get(&topic.id));
            }
            return Self { image, ..next };
        }

        let mut next = self.clone();
        for difference in self.image.topics.diff(&image.topics) {
            match difference {
                DiffItem::Add(_, topic) => next.insert(topic, None),
                DiffItem::Remove(_, former) => next.remove(former),
                DiffItem::Update { old: (_, former), new: (_, topic) } => {
                    next.remove(former);
                    next.insert(topic, self.by_id.get(&topic.id));
                }
            }
        }
        Self { image, ..next }
    }

    /// Adds or replaces a topic, carrying over the counters of its previous entry `known`.
    fn insert(&mut self, info: &Arc<TopicInfo>, known: Option<&Arc<Topic>>) {
        let topic = Arc::new(Topic {
            info: Arc::clone(info),
            config: settings(info, &self.defaults),
            counters: known.map(|topic| Arc::clone(&topic.counters)).unwrap_or_default(),
            partitions: info.partitions.iter().map(|_| OnceLock::new()).collect(),
        });
        self.by_name.insert(Arc::clone(&info.name), Arc::clone(&topic));
        self.by_id.insert(info.id, topic);
    }

    fn remove(&mut self, info: &TopicInfo) {
        self.by_name.remove(&*info.name);
        self.by_id.remove(&info.id);
    }
}

/// A topic's effective configuration. The overrides were valid when they were set; if this broker version rejects any
/// of them, the defaults are used.
fn settings(info: &TopicInfo, defaults: &LogConfig) -> LogConfig {
    LogConfig::from_settings(&info.configs, defaults).unwrap_or_else(|error| {
        tracing::warn!(topic = %info.name, "ignoring invalid topic settings: {error}");
        defaults.clone()
    })
}
