//! The rules for a topic's settings, and its replication factor.

use alluvium_config::topic_names;
use alluvium_protocol::ErrorCode;
use log_store::config::{DELETION_PROTECTION, DISK_TARGET, MIRROR_SETTINGS, SCHEMA_OWNER, WRITE_CACHING};
use replication::metadata::{Configs, TopicInfo};

use crate::{broker::Broker, error::ServiceError};

const KEY_INDEX: &str = "key.index.enable";
/// The default replication factor, if there are enough brokers.
const DEFAULT_REPLICAS: usize = 3;

/// Checks the settings that depend on each other. `current` is `None` for a new topic. The key index is fixed at creation,
/// because it relies on every record having passed its rules.
pub fn check_settings(current: Option<&Configs>, next: &Configs) -> Result<(), ServiceError> {
    let differs = |name: &str| current.and_then(|configs| configs.get(name)) != next.get(name);
    let is_switched = |name: &str| current.is_some_and(|current| is_on(current, name) != is_on(next, name));
    let cleanup = next.get("cleanup.policy");

    let reason = if let Some(setting) = MIRROR_SETTINGS.iter().find(|setting| differs(setting.name)) {
        format!("'{}' cannot be changed: use 'alluvium mirror'", setting.name)
    } else if let Some(name) = ["jobs.enable", KEY_INDEX].into_iter().find(|name| is_switched(name)) {
        format!("'{name}' can only be set when a topic is created")
    } else if is_on(next, "jobs.enable") && cleanup.is_some_and(|policy| policy.contains("compact")) {
        "a job topic cannot be compacted".to_owned()
    } else if is_on(next, SCHEMA_OWNER) && cleanup.is_none_or(|policy| policy != "compact") {
        "the schema registry's topic needs cleanup.policy=compact, or retention would delete schemas"
            .to_owned()
    } else if is_on(next, SCHEMA_OWNER) && is_on(next, KEY_INDEX) {
        "the schema registry's topic cannot have a key index".to_owned()
    } else if is_on(next, DISK_TARGET) && is_on(next, DELETION_PROTECTION) {
        format!(
            "'{DISK_TARGET}' deletes records, so a topic cannot have it together with '{DELETION_PROTECTION}'"
        )
    } else if is_on(next, DISK_TARGET) && cleanup.is_some_and(|policy| !policy.contains("delete")) {
        format!("'{DISK_TARGET}' needs a cleanup.policy that includes delete")
    } else {
        return Ok(());
    };
    Err(ServiceError::new(ErrorCode::InvalidConfig, reason))
}

/// Rejects `write.caching` for the topics that always sync, because the broker's own state depends on their records.
pub(crate) fn check_caching(topic: &str, configs: &Configs) -> Result<(), ServiceError> {
    if !is_on(configs, WRITE_CACHING) {
        return Ok(());
    }

    let kind = if topic_names::is_listed_as_internal(topic) {
        "an internal topic"
    } else if is_on(configs, "jobs.enable") || is_on(configs, KEY_INDEX) {
        "a topic with a key index, such as that of jobs, of a FIFO queue or of MQTT,"
    } else if is_on(configs, SCHEMA_OWNER) {
        "the schema registry's topic"
    } else {
        return Ok(());
    };
    let reason = format!("{kind} always syncs its records, so it cannot have {WRITE_CACHING}=true");
    Err(ServiceError::new(ErrorCode::InvalidConfig, reason))
}

/// Like `check_settings`, but the broker may add a key index. It does so only to a topic that has never had a record.
pub(crate) fn check_own_change(current: &Configs, next: &Configs) -> Result<(), ServiceError> {
    let mut current = current.clone();
    if let Some(value) = next.get(KEY_INDEX).filter(|value| *value == "true") {
        current.insert(KEY_INDEX.to_owned(), value.clone());
    }
    check_settings(Some(&current), next)
}

/// The replication factor of the broker's own topics: 3 as in Kafka, or the number of brokers if there are fewer.
pub fn internal_factor(broker: &Broker) -> i16 {
    broker.node.metadata().eligible_nodes().len().clamp(1, DEFAULT_REPLICAS) as i16
}

/// The replication factor of a new `__consumer_offsets` or `__transaction_state`. It grows later if more nodes are up.
pub(crate) fn coordinator_factor(broker: &Broker) -> i16 {
    let image = broker.node.metadata();
    let eligible = image.eligible_nodes();
    let live: Vec<_> = eligible.iter().copied().filter(|node| broker.node.is_alive(*node)).collect();
    eligible.len().clamp(1, image.coordinator_factor(&live)) as i16
}

/// The replication factor for a topic that is created without one.
pub fn default_factor(broker: &Broker) -> i16 {
    let brokers = broker.node.metadata().eligible_nodes().len();
    broker.config().default_replication_factor.unwrap_or(brokers.clamp(1, DEFAULT_REPLICAS) as i16)
}

/// A partition's replica count, excluding replicas that a reassignment is removing.
pub fn replicas(topic: &TopicInfo, partition: i32) -> usize {
    let placed = usize::try_from(partition).ok().and_then(|index| topic.partitions.get(index));
    placed.map_or(0, Vec::len) - topic.moving(partition).1.len()
}

fn is_on(configs: &Configs, name: &str) -> bool {
    configs.get(name).is_some_and(|value| value == "true")
}
