//! The metadata image, and how each record changes it.

use std::{collections::BTreeMap, sync::Arc};

use imbl::OrdMap;
use log_store::{
    ReplicaId,
    config::{LogConfig, TOPIC_SETTINGS},
    coverage,
};
use uuid::Uuid;

use super::{
    ArchiveInfo, BrokerInfo, Configs, FIRST_REPLICA, Gone, MetadataRecord, PeerInfo, TopicInfo,
    access::Access, catalog, definitions, features::FeatureLevels, mirrors, tombstones,
};

/// An immutable snapshot of the cluster metadata. Each change creates a new image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetadataImage {
    /// The cluster's id (22 characters, URL-safe base64 of a UUID as Kafka writes it).
    pub cluster_id: String,
    /// Brokers by node id.
    pub brokers: Arc<BTreeMap<i32, BrokerInfo>>,
    /// Topics by name.
    pub topics: OrdMap<Arc<str>, Arc<TopicInfo>>,
    /// Topics by id.
    pub topics_by_id: OrdMap<Uuid, Arc<TopicInfo>>,
    pub(crate) deleted_topics: tombstones::Tombstones,
    /// Dynamic broker configs by node ID; the key `None` holds the cluster-wide defaults.
    pub(crate) broker_configs: OrdMap<Option<i32>, Configs>,
    /// For collision checks: topic names that contain `.` or `_`, keyed by the name with each `.` replaced by `_`.
    pub(crate) by_plain_name: OrdMap<String, Arc<str>>,
    /// The number of replicas on each node that has any.
    pub(crate) replica_counts: OrdMap<i32, u64>,
    /// The number of replica IDs allocated so far.
    pub(crate) allocated_replica_ids: u64,
    /// The first unallocated producer ID.
    pub(crate) next_producer_id: i64,
    /// Decommissioned data directories, which may never rejoin.
    pub(crate) gone: OrdMap<Uuid, Gone>,
    /// The finalized feature levels.
    pub features: Arc<FeatureLevels>,
    /// Users, ACLs and quotas.
    pub access: Arc<Access>,
    /// Config overrides by group ID.
    pub group_configs: imbl::OrdMap<String, Configs>,
    pub catalog: catalog::Catalog,
    pub definitions: definitions::Definitions,
    pub mirrors: mirrors::MirrorEntries,
    pub archive: Option<ArchiveInfo>,
    /// Offset of the next metadata record to apply.
    pub next_offset: i64,
    /// This node's static values for dynamic settings. They are not replicated, and apply where no dynamic value is
    /// set.
    pub(crate) static_settings: Arc<Configs>,
}

/// The topic name as it appears in metrics, with each `.` replaced by `_`. Returns `None` if the name contains neither
/// `.` nor `_`, because such a name cannot collide with another.
fn plain_name(name: &str) -> Option<String> {
    name.contains(['.', '_']).then(|| name.replace('.', "_"))
}

impl MetadataImage {
    /// The topic whose name differs from `name` only by `.` and `_`, and so looks the same in metrics.
    pub fn colliding(&self, name: &str) -> Option<&Arc<TopicInfo>> {
        let other = self.by_plain_name.get(&plain_name(name)?)?;
        self.topics.get(other).filter(|topic| &*topic.name != name)
    }

    /// The dynamic configs of one broker, or the cluster-wide defaults for `None`.
    pub fn broker_configs(&self, broker: Option<i32>) -> &Configs {
        static NONE: Configs = Configs::new();
        self.broker_configs.get(&broker).unwrap_or(&NONE)
    }

    /// A broker's default topic config: its static defaults, overridden by cluster-wide dynamic configs, then by its
    /// own dynamic configs.
    pub fn log_defaults(&self, broker: i32, own: &LogConfig) -> LogConfig {
        let (all, this) = (self.broker_configs(None), self.broker_configs(Some(broker)));
        let changed = |name: &str| this.get(name).or_else(|| all.get(name)).cloned();
        let configs: Configs = TOPIC_SETTINGS
            .iter()
            .filter_map(|setting| Some((setting.name.to_owned(), setting.broker_value(changed)?.1)))
            .collect();
        LogConfig::from_settings(&configs, own).unwrap_or_else(|error| {
            tracing::warn!(%error, "ignoring invalid dynamic broker settings");
            own.clone()
        })
    }

    /// A preview of the image after a change of dynamic broker configs.
    pub fn with_broker_configs(&self, broker: Option<i32>, configs: Configs) -> Self {
        Self { broker_configs: self.broker_configs.update(broker, configs), ..self.clone() }
    }

    pub(crate) fn peer(&self, node: i32) -> Option<&PeerInfo> {
        self.brokers.get(&node)?.peer.as_ref()
    }

    /// The id for the next replica.
    pub(crate) fn next_replica(&self) -> u64 {
        FIRST_REPLICA + self.allocated_replica_ids
    }

    /// Marks all replica IDs below `next` as allocated.
    fn count_replicas(&mut self, next: u64) {
        self.allocated_replica_ids = self.allocated_replica_ids.max(next.saturating_sub(FIRST_REPLICA));
    }

    /// Whether a replica ID has been allocated. If not, the replica is newer than this metadata image.
    pub(crate) fn is_replica_id_allocated(&self, replica: ReplicaId) -> bool {
        replica.0 < self.next_replica()
    }

    /// Chooses replica IDs for new partitions. The IDs are consecutive and have not been allocated yet.
    pub(crate) fn number(&self, partitions: &[Vec<i32>]) -> Vec<Vec<ReplicaId>> {
        let mut numbers = (self.next_replica()..).map(ReplicaId);
        partitions.iter().map(|nodes| numbers.by_ref().take(nodes.len()).collect()).collect()
    }

    pub(crate) fn apply(&mut self, record: MetadataRecord) {
        match record {
            MetadataRecord::Cluster { id } => self.cluster_id = id,
            MetadataRecord::Archive(archive) => self.archive = Some(archive),
            MetadataRecord::Broker(broker) => _ = Arc::make_mut(&mut self.brokers).insert(broker.id, broker),
            MetadataRecord::Topic(topic) => {
                let last = topic.replicas.iter().flatten().max();
                self.count_replicas(last.map_or(0, |last| last.0 + 1));
                if self.topics_by_id.get(&topic.id).is_some_and(|known| **known == topic) {
                    // The topic is unchanged. This record is a duplicate that compaction of the metadata log appended.
                    return;
                }
                self.remove_topic(topic.id);
                if let Some(plain) = plain_name(&topic.name) {
                    self.by_plain_name.insert(plain, Arc::clone(&topic.name));
                }
                self.count_nodes(&topic, 1);
                let topic = Arc::new(topic);
                self.topics.insert(Arc::clone(&topic.name), Arc::clone(&topic));
                self.topics_by_id.insert(topic.id, topic);
            }
            MetadataRecord::TopicChanged(delta) => {
                coverage::mark("a topic changes by a delta");
                // The topic is unknown only in the obsolete start of a log that has been compacted since.
                if let Some(topic) =
                    self.topics_by_id.get(&delta.id).and_then(|topic| delta.applied_to(topic))
                {
                    self.apply(MetadataRecord::Topic(topic));
                }
            }
            MetadataRecord::TopicDeleted { id } => {
                self.remove_topic(id);
                self.catalog.remove_topic(id);
                self.deleted_topics.insert(id);
            }
            MetadataRecord::CatalogEntry { topic, name, value } => self.catalog.apply(topic, name, value),
            MetadataRecord::Definition { key, value: Some(value) } => _ = self.definitions.insert(key, value),
            MetadataRecord::Definition { key, value: None } => _ = self.definitions.remove(&key),
            MetadataRecord::MirrorEntry { key, value: Some(value) } => _ = self.mirrors.insert(key, value),
            MetadataRecord::MirrorEntry { key, value: None } => _ = self.mirrors.remove(&key),
            MetadataRecord::ProducerIds { next } => self.next_producer_id = self.next_producer_id.max(next),
            MetadataRecord::Replicas { next } => self.count_replicas(next),
            MetadataRecord::BrokerGone { directory, gone } => {
                let of = |broker: &BrokerInfo| broker.peer.as_ref().map(|peer| peer.directory);
                // A new node may have reused the node ID with a different data directory. So remove the broker only if
                // its directory matches.
                if self.brokers.get(&gone.node).and_then(of) == Some(directory) {
                    Arc::make_mut(&mut self.brokers).remove(&gone.node);
                    self.broker_configs.remove(&Some(gone.node));
                }
                self.gone.insert(directory, gone);
            }
            MetadataRecord::Access(change) => Arc::make_mut(&mut self.access).apply(change),
            MetadataRecord::GroupConfigs { group, configs } => match configs.is_empty() {
                true => _ = self.group_configs.remove(&group),
                false => _ = self.group_configs.insert(group, configs),
            },
            MetadataRecord::Features(features) => self.features = Arc::new(features),
            MetadataRecord::BrokerConfigs { broker, configs } => match configs.is_empty() {
                true => _ = self.broker_configs.remove(&broker),
                false => _ = self.broker_configs.insert(broker, configs),
            },
        }
    }

    /// The number of replicas that are assigned to a node.
    pub fn replica_count(&self, node: i32) -> u64 {
        self.replica_counts.get(&node).copied().unwrap_or(0)
    }

    /// Adds a topic's replicas to the counts of their nodes, or subtracts them if `sign` is -1.
    fn count_nodes(&mut self, topic: &TopicInfo, sign: i64) {
        let mut changes = BTreeMap::new();
        topic.partitions.iter().flatten().for_each(|node| *changes.entry(*node).or_insert(0) += sign);
        for (node, change) in changes {
            match self.replica_count(node).saturating_add_signed(change) {
                0 => self.replica_counts.remove(&node),
                count => self.replica_counts.insert(node, count),
            };
        }
    }

    fn remove_topic(&mut self, id: Uuid) {
        let Some(topic) = self.topics_by_id.remove(&id) else { return };
        self.topics.remove(&topic.name);
        self.count_nodes(&topic, -1);
        if let Some(plain) = plain_name(&topic.name) {
            self.by_plain_name.remove(&plain);
        }
    }
}
