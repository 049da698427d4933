//! The rules for the topic settings of tiered storage. As in Kafka, a topic that is not tiered can have any values.

use alluvium_config::bucket::URL;
use alluvium_protocol::ErrorCode;
use log_store::config::{LogConfig, REMOTE_STORAGE};
use replication::{
    NodeId,
    metadata::{Configs, MetadataImage},
};

use crate::{broker::Broker, error::ServiceError};

/// Whether the cluster has a bucket. This node may still lack the URL, while it is added to one node at a time.
pub(crate) fn has_bucket(broker: &Broker) -> bool {
    broker.config().has_bucket() || broker.node.metadata().archive.is_some()
}

/// Whether a topic setting, which need not be normalized, switches tiered storage on.
pub fn enables(name: &str, value: Option<&str>) -> bool {
    name == REMOTE_STORAGE && value.is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
}

/// Checks the `next` settings of a topic. `current` is `None` for a new one.
pub fn check_topic(
    broker: &Broker,
    name: &str,
    current: Option<&Configs>,
    next: &Configs,
) -> Result<(), ServiceError> {
    let newly_set =
        |name: &str| next.get(name).filter(|value| current.and_then(|all| all.get(name)) != Some(value));
    if newly_set(REMOTE_STORAGE).is_some_and(|value| value == "true") {
        require_bucket(broker)?;
    }
    if !has_bucket(broker) {
        return Ok(());
    }

    let image = broker.node.metadata();
    for node in image.brokers.keys() {
        let defaults = log_defaults(broker, &image, *node);
        let Ok(after) = LogConfig::from_settings(next, &defaults) else { continue };
        if let Some(Ok(before)) = current.map(|configs| LogConfig::from_settings(configs, &defaults)) {
            check_change(name, &before, &after)?;
        }
        if after.remote.is_enabled {
            let retention_ms = after.retention_ms.map(i64::unsigned_abs);
            check_local_retention("retention.ms", newly_set("local.retention.ms"), retention_ms)?;
            let local_bytes = newly_set("local.retention.bytes");
            check_local_retention("retention.bytes", local_bytes, after.retention_bytes)?;
        }
    }
    Ok(())
}

/// The topic defaults of `node`. Once the cluster has an archive, topics are tiered by default, even if this node lacks
/// the bucket's URL.
pub fn log_defaults(broker: &Broker, image: &MetadataImage, node: NodeId) -> LogConfig {
    let mut defaults = image.log_defaults(node, &broker.config().log_defaults);
    defaults.remote.is_enabled |= image.archive.is_some();
    defaults
}

fn require_bucket(broker: &Broker) -> Result<(), ServiceError> {
    if !has_bucket(broker) {
        return reject(format!("{REMOTE_STORAGE}=true needs a bucket: set {URL} on every broker"));
    }
    Ok(())
}

fn check_change(name: &str, before: &LogConfig, after: &LogConfig) -> Result<(), ServiceError> {
    if before.remote.is_enabled && !after.remote.is_enabled && !after.remote.deletes_on_disable {
        return reject(format!(
            "{REMOTE_STORAGE}=false deletes the records of topic '{name}' in the bucket: confirm that with \
             remote.log.delete.on.disable=true, or only stop the uploads with remote.log.copy.disable=true"
        ));
    }
    Ok(())
}

fn check_local_retention(name: &str, local: Option<&String>, total: Option<u64>) -> Result<(), ServiceError> {
    match (local, total) {
        (Some(local), Some(total))
            if local == "-1" || local.parse().is_ok_and(|limit: u64| limit > total) =>
        {
            reject(format!("local.{name}={local} keeps more than {name}={total}: lower it, or raise {name}"))
        }
        _ => Ok(()),
    }
}

fn reject(reason: String) -> Result<(), ServiceError> {
    Err(ServiceError::new(ErrorCode::InvalidConfig, reason))
}
