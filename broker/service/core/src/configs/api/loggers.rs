//! The config resource of a broker's loggers (KIP-412). Each broker serves its own, and stores nothing.

use std::collections::{BTreeMap, HashSet};

use alluvium_config::loggers::{AUDIT, LevelChange, Levels, Loggers, ROOT, level_name, parse_level};
use alluvium_protocol::{ErrorCode, Str};
use replication::metadata::Configs;
use tracing::level_filters::LevelFilter;

use super::{
    ConfigChange, ConfigEntry, Source,
    changes::{DELETE, SET, check_keys},
};
use crate::{
    access::{
        CLUSTER,
        trail::{self, Actor, Change, SettingChange},
    },
    broker::Broker,
    context::Context,
    error::ServiceError,
};

/// Kafka's `ConfigType` ID of a string.
const STRING: i8 = 2;

pub(super) fn entries(
    broker: &Broker,
    node: &str,
    keys: Option<&HashSet<&str>>,
) -> Result<Vec<ConfigEntry>, ServiceError> {
    let mut levels = loggers_of(broker, node)?.levels().map_err(ServiceError::invalid)?;
    levels.retain(|name, _| keys.is_none_or(|keys| keys.contains(name.as_str())));

    let entries = levels.into_iter().map(|(name, level)| ConfigEntry {
        read_only: name == AUDIT,
        name: Str::from(name),
        value: Some(Str::from(level_name(level))),
        source: Source::BrokerLogger,
        synonyms: Vec::new(),
        kind: STRING,
        documentation: None,
    });
    Ok(entries.collect())
}

/// Applies all changes or none. The caller has authorized them.
pub(super) fn alter(
    broker: &Broker,
    context: &Context,
    node: &str,
    changes: &[ConfigChange],
    validate_only: bool,
) -> Result<(), ServiceError> {
    let loggers = loggers_of(broker, node)?;
    check_keys(changes)?;
    let mut levels = BTreeMap::new();
    for change in changes {
        levels.insert(change.name.as_str(), new_level(loggers, change)?);
    }
    if validate_only {
        return Ok(());
    }

    let LevelChange { before, after } = loggers.change(&levels).map_err(invalid_config)?;
    let mut settings = SettingChange::between(&as_configs(before), &as_configs(after));
    // The other loggers have only inherited a level.
    settings.retain(|setting| levels.contains_key(setting.name.as_str()));
    if !settings.is_empty() {
        let what = format!("changed the log levels of broker {node}");
        let change = Change::new("settings_changed", CLUSTER, what).settings(settings);
        trail::record(broker, Actor::Client(context), change);
    }
    Ok(())
}

fn loggers_of(broker: &Broker, node: &str) -> Result<&'static Loggers, ServiceError> {
    let own = broker.node_id;
    if node != own.to_string() {
        return Err(ServiceError::invalid(format!(
            "this is broker {own}; send the request to broker '{node}'"
        )));
    }
    Loggers::installed()
        .ok_or_else(|| ServiceError::invalid("an embedded broker has no loggers: its host sets up logging"))
}

/// Validates a change, with Kafka's error codes. Returns `None` for one that removes a logger's own level.
fn new_level(loggers: &Loggers, change: &ConfigChange) -> Result<Option<LevelFilter>, ServiceError> {
    let name = change.name.as_str();
    if !loggers.exists(name) {
        return Err(invalid_config(format!("there is no logger '{name}'")));
    }
    if name == AUDIT {
        return Err(invalid_config(format!("only log.level can change the level of '{AUDIT}'")));
    }

    match change.kind {
        SET => parse_level(change.value.as_deref().unwrap_or_default())
            .map(Some)
            .map_err(|reason| invalid_config(format!("invalid level for logger '{name}': {reason}"))),
        DELETE if name == ROOT => {
            Err(ServiceError::invalid("the level of the root logger cannot be deleted"))
        }
        DELETE => Ok(None),
        _ => Err(ServiceError::invalid("the level of a logger can only be set or deleted")),
    }
}

fn as_configs(levels: Levels) -> Configs {
    levels.into_iter().map(|(name, level)| (name, level_name(level))).collect()
}

fn invalid_config(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::InvalidConfig, reason)
}
