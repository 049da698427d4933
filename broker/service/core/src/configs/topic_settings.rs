//! The rules for a topic's settings, and its replication factor.

use alluvium_config::topic_names;
use alluvium_protocol::ErrorCode;
use log_store::config::{DELETION_PROTECTION, DISK_TARGET, MIRROR_SETTINGS, SCHEMA_OWNER, WRITE_CACHING};
use replication::metadata::{Configs, TopicInfo};

use crate::{broker::Broker, error::ServiceError};

/// Checks the settings that depend on each other. `current` is `None` for a new topic. The key index is fixed at creation,
/// because it relies on every record having passed its rules.
pub fn check_settings(current: Option<&Configs>, next: &Configs) -> Result<(), ServiceError> {
    if let Some(own) =
        MIRROR_SETTINGS.iter().find(|it| current.and_then(|all| all.get(it.name)) != next.get(it.name))
    {
        let reason = format!("'{}' cannot be changed: use 'alluvium mirror'", own.name);
        return Err(ServiceError::new(ErrorCode::InvalidConfig, reason));
    }
    let is_on = |configs: &Configs, name: &str| configs.get(name).is_some_and(|it| it == "true");
    let is_changed = |name: &&str| current.is_some_and(|current| is_on(current, name) != is_on(next, name));
    let reason = match ["jobs.enable", "key.index.enable"].into_iter().find(is_changed) {
        Some(name) => format!("'{name}' can only be set when a topic is created"),
        None if is_on(next, "jobs.enable")
            && next.get("cleanup.policy").is_some_and(|it| it.contains("compact")) =>
        {
            "a job topic cannot be compacted".to_owned()
        }
        None if is_on(next, SCHEMA_OWNER) && next.get("cleanup.policy").is_none_or(|it| it != "compact") => {
            "the schema registry's topic needs cleanup.policy=compact, or retention would delete schemas"
                .to_owned()
        }
        None if is_on(next, SCHEMA_OWNER) && is_on(next, "key.index.enable") => {
            "the schema registry's topic cannot have a key index".to_owned()
        }
        None if is_on(next, DISK_TARGET) && is_on(next, DELETION_PROTECTION) => {
            format!(
                "'{DISK_TARGET}' deletes records, so a topic cannot have it together with '{DELETION_PROTECTION}'"
            )
        }
        None if is_on(next, DISK_TARGET)
            && next.get("cleanup.policy").is_some_and(|it| !it.contains("delete")) =>
        {
            format!("'{DISK_TARGET}' needs a cleanup.policy that includes delete")
        }
        None => return Ok(()),
    };
    Err(ServiceError::new(ErrorCode::InvalidConfig, reason))
}

/// Rejects `write.caching` for the topics that always sync, because the broker's own state depends on their records.
pub(crate) fn check_caching(topic: &str, configs: &Configs) -> Result<(), ServiceError> {
    let is_on = |name: &str| configs.get(name).is_some_and(|value| value == "true");
    if !is_on(WRITE_CACHING) {
        return Ok(());
    }

    let kind = if topic_names::is_listed_as_internal(topic) {
        "an internal topic"
    } else if is_on("jobs.enable") || is_on("key.index.enable") {
        "a topic with a key index, such as that of jobs, of a FIFO queue or of MQTT,"
    } else if is_on(SCHEMA_OWNER) {
        "the schema registry's topic"
    } else {
        return Ok(());
    };
    let reason = format!("{kind} always syncs its records, so it cannot have {WRITE_CACHING}=true");
    Err(ServiceError::new(ErrorCode::InvalidConfig, reason))
}

/// Like `check_settings`, but the broker may add a key index. It does so only to a topic that has never had a record.
pub(crate) fn check_own_change(current: &Configs, next: &Configs) -> Result<(), ServiceError> {
    const KEY_INDEX: &str = "key.index.enable";

    let mut current = current.clone();
    if let Some(value) = next.get(KEY_INDEX).filter(|value| *value == "true") {
        current.insert(KEY_INDEX.to_owned(), value.clone());
    }
    check_settings(Some(&current), next)
}

/// The default replication factor, if there are enough brokers.
const DEFAULT_REPLICAS: usize = 3;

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
