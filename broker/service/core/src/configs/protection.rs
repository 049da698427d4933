//! Enforces `deletion.protection` for records and settings. The controller itself refuses to delete a protected topic.
//!
//! A legacy request that replaces all of a topic's settings keeps the protection, even if it omits it. A protected
//! topic cannot opt in to the disk target, and a storage cap does not delete its acknowledged messages early.

use std::time::Duration;

use alluvium_protocol::ErrorCode;
use log_store::config::LogConfig;
use replication::{
    NodeId,
    metadata::{Configs, MetadataError},
};
use uuid::Uuid;

use crate::{broker::Broker, caller::Caller, error::ServiceError};

/// How long a cluster without protected topics waits for its controller.
const BRIEF_WAIT: Duration = Duration::from_secs(2);

/// Catches up with the controller, and returns whether the local metadata can be trusted to say which topics are
/// protected. If no topic is protected, that is true even without a controller, so that such a cluster does not depend
/// on one.
pub async fn is_known(broker: &Broker) -> bool {
    let has_no_protected_topic =
        || broker.node.metadata().topics.values().all(|topic| topic.require_unprotected().is_ok());
    let confirmed = broker.node.confirmed_metadata();
    if has_no_protected_topic() {
        matches!(tokio::time::timeout(BRIEF_WAIT, confirmed).await, Ok(Ok(_))) || has_no_protected_topic()
    } else {
        confirmed.await.is_ok()
    }
}

/// Fails if a topic is protected, also if this node has not heard of that yet.
pub async fn confirm_unprotected(caller: &Caller, topic: Uuid) -> Result<(), ServiceError> {
    if !is_known(&caller.broker).await {
        caller.confirm_metadata().await?;
    }
    let image = caller.broker.node.metadata();
    let Some(info) = image.topics_by_id.get(&topic) else { return Ok(()) };
    Ok(info.require_unprotected()?)
}

/// Rejects the `next` settings of a topic if it stays protected, and would keep fewer records.
pub fn check_topic(
    broker: &Broker,
    name: &str,
    current: &Configs,
    next: &Configs,
) -> Result<(), ServiceError> {
    let image = broker.node.metadata();
    for node in image.brokers.keys() {
        let defaults = super::tiering::log_defaults(broker, &image, *node);
        compare(name, (current, &defaults), (next, &defaults))?;
    }
    Ok(())
}

/// Rejects the `next` settings of one broker or of all, if a protected topic that inherits them would keep fewer records.
pub(super) fn check_defaults(
    broker: &Broker,
    scope: Option<NodeId>,
    next: &Configs,
) -> Result<(), ServiceError> {
    let image = broker.node.metadata();
    let changed = image.with_broker_configs(scope, next.clone());
    for node in image.brokers.keys() {
        let before = image.log_defaults(*node, &broker.config().log_defaults);
        let after = changed.log_defaults(*node, &broker.config().log_defaults);
        if before == after {
            continue;
        }

        for topic in image.topics.values().filter(|topic| topic.require_unprotected().is_err()) {
            compare(&topic.name, (&topic.configs, &before), (&topic.configs, &after)).map_err(|error| {
                ServiceError::new(error.error, format!("{}, or give it its own value", error.reason))
            })?;
        }
    }
    Ok(())
}

/// Compares two pairs of a topic's settings and their defaults.
fn compare(
    name: &str,
    before: (&Configs, &LogConfig),
    after: (&Configs, &LogConfig),
) -> Result<(), ServiceError> {
    let configs = [before, after].map(|(own, defaults)| LogConfig::from_settings(own, defaults));
    let [Ok(before), Ok(after)] = configs else { return Ok(()) };
    if !before.is_protected || !after.is_protected {
        return Ok(());
    }

    let Some(setting) = after.keeps_less_than(&before) else { return Ok(()) };
    let protected = MetadataError::Protected(name.to_owned());
    let reason = format!("this change of {setting} could delete records, but {protected}");
    Err(ServiceError::new(ErrorCode::PolicyViolation, reason))
}
