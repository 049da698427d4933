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
    ArchiveInfo, BrokerInfo, Configs, FIRST_REPLICA, Gone, MetadataRecord, NodeId, PeerInfo, TopicInfo,
    access::Access, catalog::Catalog, definitions::Definitions, delta::TopicDelta, erasures::Erasures,
    features::FeatureLevels, mirrors::MirrorEntries, stated::StatedSettings, tombstones::Tombstones,
};

/// An immutable snapshot of the cluster metadata. Each change creates a new image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetadataImage {
    /// The cluster's id (22 characters, URL-safe base64 of a UUID as Kafka writes it).
    pub cluster_id: String,
    /// Brokers by node id.
    pub brokers: Arc<BTreeMap<NodeId, BrokerInfo>>,
    /// Topics by name.
    pub topics: OrdMap<Arc<str>, Arc<TopicInfo>>,
    /// Topics by id.
    pub topics_by_id: OrdMap<Uuid, Arc<TopicInfo>>,
    pub deleted_topics: Tombstones,
    /// Dynamic broker configs by node ID; the key `None` holds the cluster-wide defaults.
    pub broker_configs: OrdMap<Option<NodeId>, Configs>,
    pub stated: Arc<StatedSettings>,
    /// For collision checks: topic names that contain `.` or `_`, keyed by the name with each `.` replaced by `_`.
    pub by_plain_name: OrdMap<String, Arc<str>>,
    /// The number of replicas on each node that has any.
    pub replica_counts: OrdMap<NodeId, u64>,
    /// The number of replica IDs allocated so far.
    pub allocated_replica_ids: u64,
    /// The first unallocated producer ID.
    pub next_producer_id: i64,
    /// Decommissioned data directories, which may never rejoin.
    pub gone: OrdMap<Uuid, Gone>,
    /// The finalized feature levels.
    pub features: Arc<FeatureLevels>,
    /// Users, ACLs and quotas.
    pub access: Arc<Access>,
    /// Config overrides by group ID.
    pub group_configs: OrdMap<String, Configs>,
    pub catalog: Catalog,
    pub definitions: Definitions,
    pub mirrors: MirrorEntries,
    pub erasures: Erasures,
    pub archive: Option<ArchiveInfo>,
    /// Offset of the next metadata record to apply.
    pub next_offset: i64,
    /// This node's static values for dynamic settings. They are not replicated, and apply until `stated` has values.
    pub static_settings: Arc<Configs>,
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
    pub fn broker_configs(&self, broker: Option<NodeId>) -> &Configs {
        static NONE: Configs = Configs::new();
        self.broker_configs.get(&broker).unwrap_or(&NONE)
    }

    /// A broker's default topic config: the stated defaults, overridden by cluster-wide dynamic configs, then by its own
    /// dynamic configs. `own_defaults` stand in until the cluster has stated ones.
    pub fn log_defaults(&self, broker: NodeId, own_defaults: &LogConfig) -> LogConfig {
        let mut built_in = LogConfig::default();
        built_in.remote.is_enabled = own_defaults.remote.is_enabled;
        let stated = self.stated.values.as_ref();
        let static_defaults = if stated.is_some() { &built_in } else { own_defaults };

        let cluster_wide = self.broker_configs(None);
        let of_broker = self.broker_configs(Some(broker));
        let value_of = |name: &str| {
            of_broker.get(name).or_else(|| cluster_wide.get(name)).or_else(|| stated?.get(name)).cloned()
        };

        let mut configs = Configs::new();
        for setting in TOPIC_SETTINGS {
            if let Some((_, value)) = setting.broker_value(value_of) {
                configs.insert(setting.name.to_owned(), value);
            }
        }

        LogConfig::from_settings(&configs, static_defaults).unwrap_or_else(|error| {
            // Users name this target in `log.level`.
            tracing::warn!(target: "replication::metadata", %error, "ignoring invalid dynamic broker settings");
            let stated = stated.and_then(|values| LogConfig::from_broker_settings(|name| values.get(name).cloned()).ok());
            let mut defaults = stated.unwrap_or_else(|| own_defaults.clone());
            defaults.remote.is_enabled = own_defaults.remote.is_enabled;
            defaults
        })
    }

    /// A preview of the image after a change of dynamic broker configs.
    pub fn with_broker_configs(&self, broker: Option<NodeId>, configs: Configs) -> Self {
        Self { broker_configs: self.broker_configs.update(broker, configs), ..self.clone() }
    }

    pub fn peer(&self, node: NodeId) -> Option<&PeerInfo> {
        self.brokers.get(&node)?.peer.as_ref()
    }

    /// The broker that has this replica of the metadata log.
    pub fn broker_of_metadata_replica(&self, replica: ReplicaId) -> Option<&BrokerInfo> {
        self.brokers.values().find(|broker| broker.peer.as_ref().is_some_and(|peer| peer.replica == replica))
    }

    /// The number of replicas that are assigned to a node.
    pub fn replica_count(&self, node: NodeId) -> u64 {
        self.replica_counts.get(&node).copied().unwrap_or(0)
    }

    /// The first unallocated replica ID.
    pub fn next_replica(&self) -> u64 {
        FIRST_REPLICA + self.allocated_replica_ids
    }

    /// Whether a replica ID has been allocated. If not, the replica is newer than this metadata image.
    pub fn is_replica_id_allocated(&self, replica: ReplicaId) -> bool {
        replica.0 < self.next_replica()
    }

    /// Chooses replica IDs for new partitions. The IDs are consecutive and have not been allocated yet.
    pub fn number(&self, partitions: &[Vec<NodeId>]) -> Vec<Vec<ReplicaId>> {
        let mut free_ids = (self.next_replica()..).map(ReplicaId);
        partitions.iter().map(|nodes| free_ids.by_ref().take(nodes.len()).collect()).collect()
    }

    pub fn apply(&mut self, record: MetadataRecord) {
        match record {
            MetadataRecord::Cluster { id } => self.cluster_id = id,
            MetadataRecord::Archive(archive) => self.archive = Some(archive),
            MetadataRecord::ArchiveRemoved => self.archive = None,
            MetadataRecord::Features(features) => self.features = Arc::new(features),
            MetadataRecord::ProducerIds { next } => self.next_producer_id = self.next_producer_id.max(next),
            MetadataRecord::Replicas { next } => self.allocate_replica_ids_below(next),

            MetadataRecord::Broker(broker) => {
                Arc::make_mut(&mut self.brokers).insert(broker.id, broker);
            }
            MetadataRecord::BrokerGone { directory, gone } => self.decommission(directory, gone),
            MetadataRecord::BrokerConfigs { broker, configs } => {
                if configs.is_empty() {
                    self.broker_configs.remove(&broker);
                } else {
                    self.broker_configs.insert(broker, configs);
                }
                if broker.is_none() {
                    self.outdate_authorizations();
                }
            }
            MetadataRecord::Stated(stated) => {
                if stated.values != self.stated.values {
                    self.outdate_authorizations();
                }
                self.stated = Arc::new(stated);
            }

            MetadataRecord::Topic(topic) => self.put_topic(topic),
            MetadataRecord::TopicChanged(delta) => self.apply_delta(delta),
            MetadataRecord::TopicDeleted { id } => {
                self.remove_topic(id);
                self.catalog.remove_topic(id);
                self.deleted_topics.insert(id);
            }

            MetadataRecord::Access(change) => Arc::make_mut(&mut self.access).apply(change),
            MetadataRecord::GroupConfigs { group, configs } => {
                if configs.is_empty() {
                    self.group_configs.remove(&group);
                } else {
                    self.group_configs.insert(group, configs);
                }
            }
            MetadataRecord::CatalogEntry { topic, name, value } => self.catalog.apply(topic, name, value),
            MetadataRecord::Definition { key, value } => set_or_remove(&mut self.definitions, key, value),
            MetadataRecord::Erasure(change) => self.erasures.apply(change),
            MetadataRecord::MirrorEntry { key, value } => set_or_remove(&mut self.mirrors, key, value),
        }
    }

    /// Settings such as `super.users` decide about access too, and a cached decision holds while `access` is the same.
    fn outdate_authorizations(&mut self) {
        self.access = Arc::new((*self.access).clone());
    }

    fn allocate_replica_ids_below(&mut self, next: u64) {
        self.allocated_replica_ids = self.allocated_replica_ids.max(next.saturating_sub(FIRST_REPLICA));
    }

    fn decommission(&mut self, directory: Uuid, gone: Gone) {
        // A new node may have reused the node ID with a different data directory. That one stays.
        if self.peer(gone.node).is_some_and(|peer| peer.directory == directory) {
            Arc::make_mut(&mut self.brokers).remove(&gone.node);
            self.broker_configs.remove(&Some(gone.node));
            Arc::make_mut(&mut self.stated).remove_node(gone.node);
        }
        self.gone.insert(directory, gone);
    }

    /// Creates or replaces a topic.
    fn put_topic(&mut self, topic: TopicInfo) {
        if let Some(highest) = topic.replicas.iter().flatten().max() {
            self.allocate_replica_ids_below(highest.0 + 1);
        }

        // A rewrite of the metadata log repeats every topic unchanged.
        if self.topics_by_id.get(&topic.id).is_some_and(|known| **known == topic) {
            return;
        }

        self.remove_topic(topic.id);
        if let Some(plain) = plain_name(&topic.name) {
            self.by_plain_name.insert(plain, Arc::clone(&topic.name));
        }
        self.adjust_replica_counts(&topic, 1);

        let topic = Arc::new(topic);
        self.topics.insert(Arc::clone(&topic.name), Arc::clone(&topic));
        self.topics_by_id.insert(topic.id, topic);
    }

    fn apply_delta(&mut self, delta: TopicDelta) {
        coverage::mark("a topic changes by a delta");

        // The topic is unknown only in the obsolete start of a log that has been compacted since.
        let Some(before) = self.topics_by_id.get(&delta.id) else { return };
        if let Some(after) = delta.applied_to(before) {
            self.put_topic(after);
        }
    }

    fn remove_topic(&mut self, id: Uuid) {
        let Some(topic) = self.topics_by_id.remove(&id) else { return };
        self.topics.remove(&topic.name);
        self.adjust_replica_counts(&topic, -1);
        if let Some(plain) = plain_name(&topic.name) {
            self.by_plain_name.remove(&plain);
        }
    }

    /// Adds `per_replica` to a node's count for each replica of `topic` on that node.
    fn adjust_replica_counts(&mut self, topic: &TopicInfo, per_replica: i64) {
        let mut changes = BTreeMap::new();
        for node in topic.partitions.iter().flatten() {
            *changes.entry(*node).or_insert(0) += per_replica;
        }

        for (node, change) in changes {
            let count = self.replica_count(node).saturating_add_signed(change);
            if count == 0 {
                self.replica_counts.remove(&node);
            } else {
                self.replica_counts.insert(node, count);
            }
        }
    }
}

/// Sets a key's value, or removes the key if there is no value.
pub(super) fn set_or_remove<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
