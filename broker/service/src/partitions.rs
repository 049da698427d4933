//! Finds a partition by topic name or id with one hash lookup, in a table that is kept beside the metadata image.
//!
//! When the image changes, only the topics that differ are updated in the table, so that a new topic costs the same beside ten topics and
//! ten thousand. The handle of a topic also owns its counters, so that counting needs no second lookup.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering},
};

use arc_swap::ArcSwap;
use imbl::{HashMap, ordmap::DiffItem};
use log_store::config::LogConfig;
use replication::{
    Node, Partition,
    metadata::{MetadataImage, TopicInfo},
};
use uuid::Uuid;

use crate::topics::{self, MAX_NAME};

/// What is counted per topic.
#[derive(Debug, Default)]
pub struct TopicCounters {
    /// Records appended.
    pub messages_in: AtomicU64,
    /// Bytes of batches appended.
    pub bytes_in: AtomicU64,
    /// Bytes of batches sent.
    pub bytes_out: AtomicU64,
    /// Partitions in produce requests.
    pub produce_requests: AtomicU64,
    /// Of these, answered by an error.
    pub failed_produce_requests: AtomicU64,
    /// Partitions in fetch requests.
    pub fetch_requests: AtomicU64,
    /// Of these, answered by an error.
    pub failed_fetch_requests: AtomicU64,
}

impl TopicCounters {
    /// Adds to a counter.
    pub fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }
}

/// A topic as request handlers use it.
#[derive(Debug)]
pub struct Topic {
    /// Its metadata.
    pub info: Arc<TopicInfo>,
    /// Its settings: the broker's defaults, changed by what is set on it.
    pub config: LogConfig,
    /// What is counted about it.
    pub counters: Arc<TopicCounters>,
    partitions: Vec<OnceLock<Arc<Partition>>>,
}

impl Topic {
    /// Whether it belongs to the brokers: clients read it, and do not write to it.
    pub fn is_internal(&self) -> bool {
        topics::is_internal(&self.info.name)
    }
}

/// The result of a lookup.
#[derive(Clone, Debug)]
pub enum Lookup {
    /// This node has the partition.
    Here(Arc<Partition>),
    /// It exists, but not on this node (or not yet).
    Elsewhere,
    /// The topic has no such partition.
    Unknown,
}

/// All topics, by name and by id.
pub struct Partitions {
    node: Arc<Node>,
    node_id: i32,
    defaults: LogConfig,
    table: ArcSwap<Table>,
}

/// The topics of one metadata image. A copy shares the topics that it does not change.
#[derive(Clone, Debug, Default)]
struct Table {
    image: Arc<MetadataImage>,
    /// The settings of topics that set nothing themselves.
    defaults: LogConfig,
    by_name: HashMap<Arc<str>, Arc<Topic>>,
    by_id: HashMap<Uuid, Arc<Topic>>,
}

impl Partitions {
    /// A table over the metadata of `node`, whose topics get `defaults` where they set nothing.
    pub fn new(node: Arc<Node>, node_id: i32, defaults: LogConfig) -> Self {
        Self { node, node_id, defaults, table: ArcSwap::default() }
    }

    /// The topic of this name.
    pub fn topic(&self, name: &str) -> Option<Arc<Topic>> {
        if name.len() > MAX_NAME {
            // No topic has such a name, and the time to hash it would grow with its length, which the client chooses.
            return None;
        }
        self.current().by_name.get(name).cloned()
    }

    /// The topic of this id.
    pub fn topic_by_id(&self, id: Uuid) -> Option<Arc<Topic>> {
        self.current().by_id.get(&id).cloned()
    }

    /// The partition of a topic.
    pub fn partition(&self, topic: &Topic, index: i32) -> Lookup {
        let Some(slot) = usize::try_from(index).ok().and_then(|index| topic.partitions.get(index)) else {
            return Lookup::Unknown;
        };
        if let Some(partition) = slot.get() {
            return Lookup::Here(Arc::clone(partition));
        }
        match self.node.partition(topic.info.id, index) {
            Some(partition) => Lookup::Here(Arc::clone(slot.get_or_init(|| partition))),
            None => Lookup::Elsewhere,
        }
    }

    /// The leader of a partition and its epoch, where one is known.
    pub fn leader(&self, topic: &Topic, index: i32) -> Option<(i32, i32)> {
        self.node.leader(&topic.info, index).map(|leader| (leader.node, leader.epoch))
    }

    /// Every topic, in no order.
    pub fn topics(&self) -> Vec<Arc<Topic>> {
        self.current().by_name.values().cloned().collect()
    }

    fn current(&self) -> arc_swap::Guard<Arc<Table>> {
        let image = self.node.metadata();
        let table = self.table.load();
        if Arc::ptr_eq(&table.image, &image) {
            return table;
        }
        let defaults = image.log_defaults(self.node_id, &self.defaults);
        self.table.store(Arc::new(table.next(image, defaults)));
        self.table.load()
    }
}

impl Table {
    fn next(&self, image: Arc<MetadataImage>, defaults: LogConfig) -> Self {
        if self.defaults != defaults {
            // every topic may have other settings now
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

    /// Adds or replaces a topic. It keeps the counters of `known`.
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

/// The settings of a topic. They were valid when they were set; if this version refuses one of them, the defaults apply.
fn settings(info: &TopicInfo, defaults: &LogConfig) -> LogConfig {
    LogConfig::from_settings(&info.configs, defaults).unwrap_or_else(|error| {
        tracing::warn!(topic = %info.name, "topic settings are passed over: {error}");
        defaults.clone()
    })
}
