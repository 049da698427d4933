//! Checks a change of the dynamic broker settings: each must have the right scope, be usable, and lock nobody out.

use alluvium_config::{Config, find_dynamic, is_applied_by_config, may_differ_by_broker};
use alluvium_protocol::ErrorCode;
use replication::{NodeId, metadata::Configs};

use crate::{broker::Broker, error::ServiceError};

/// The lowest dynamic values. Below these, nobody could connect to undo the change, and editing the files would not
/// help, because a dynamic value overrides them.
const FLOORS: [(&str, i64); 4] = [
    ("max.connections.per.ip", 5),
    ("connections.max.idle.ms", 1000),
    ("connections.max.reauth.ms", 1000),
    ("sasl.server.max.receive.size", 16_384),
];

/// Whether the setting is one of authentication or authorization.
pub(crate) fn decides_about_access(name: &str) -> bool {
    ["authorizer.", "super.users", "allow.everyone.", "sasl.", "ssl."]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

/// The configuration that would be in effect with these cluster-wide dynamic values.
pub fn config_with(broker: &Broker, dynamic: &Configs) -> Result<Config, ServiceError> {
    let config = broker.live_config.without_dynamic(&broker.node).with_dynamic(dynamic);
    config.map_err(|error| ServiceError::invalid(error.to_string()))
}

/// Checks the `next` dynamic settings of one broker or of all.
pub(crate) fn check_broker_change(
    broker: &Broker,
    node: Option<NodeId>,
    next: &Configs,
) -> Result<(), ServiceError> {
    let image = broker.node.metadata();
    let current = image.broker_configs(node);
    let mut changed = next.iter().filter(|(name, value)| current.get(*name) != Some(value));

    if node.is_some() {
        let is_alone = image.brokers.len() == 1;
        let is_cluster_wide = |name: &str| {
            is_applied_by_config(name)
                || !is_alone && !may_differ_by_broker(name) && find_dynamic(name).is_some()
        };
        return match changed.find(|(name, _)| is_cluster_wide(name)) {
            Some((name, _)) => {
                Err(ServiceError::invalid(format!("{name} is cluster-wide: do not specify a broker")))
            }
            None => Ok(()),
        };
    }

    for (name, value) in changed {
        let is_off = name == "connections.max.reauth.ms" && value == "0";
        if let Some((_, floor)) = FLOORS.iter().find(|(limited, _)| limited == name)
            && value.trim().parse().is_ok_and(|number: i64| number < *floor)
            && !is_off
        {
            return Err(locks_out(&format!("{name} must be at least {floor} at run time")));
        }
    }

    let before = broker.config();
    let after = config_with(broker, next)?;
    if after.is_secure() && next.get("authorizer.class.name").is_some_and(String::is_empty) {
        return Err(ServiceError::invalid("the setting secure needs an authorizer"));
    }
    for (before, after) in before.listeners.iter().zip(&after.listeners) {
        let before = &before.security;
        let after = &after.security;
        if let Some(tls) = &after.tls
            && after.tls != before.tls
        {
            tls.check().map_err(ServiceError::invalid)?;
        }
        if let Some(sasl) = &after.sasl
            && after.sasl != before.sasl
        {
            sasl.check().map_err(ServiceError::invalid)?;
        }
    }
    match after.lockout(&image.access) {
        Some(lockout) if before.lockout(&image.access).is_none() => Err(locks_out(&lockout)),
        _ => Ok(()),
    }
}

fn locks_out(reason: &str) -> ServiceError {
    ServiceError::new(ErrorCode::PolicyViolation, format!("nobody could undo this change: {reason}"))
}
