//! Incremental changes to a set of config overrides (KIP-339).

use std::collections::HashSet;

use alluvium_protocol::{ErrorCode, Str};
use log_store::config::SettingKind;
use replication::metadata::Configs;

use super::overrides::Find;
use crate::error::ServiceError;

/// Kafka's ID for a config operation, such as SET or DELETE. Only the controller rejects an unknown ID, so this type
/// must hold any value and is not an enum.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ChangeKind(pub i8);

pub(super) const SET: ChangeKind = ChangeKind(0);
pub(super) const DELETE: ChangeKind = ChangeKind(1);
pub(crate) const APPEND: ChangeKind = ChangeKind(2);
pub(crate) const SUBTRACT: ChangeKind = ChangeKind(3);

#[derive(Clone)]
pub struct ConfigChange {
    pub name: Str,
    pub kind: ChangeKind,
    /// Ignored by DELETE, and otherwise required.
    pub value: Option<Str>,
}

pub(super) fn check_keys(changes: &[ConfigChange]) -> Result<(), ServiceError> {
    let mut seen = HashSet::new();
    for ConfigChange { name, kind, value } in changes {
        if !seen.insert(name) {
            return Err(ServiceError::invalid(format!("duplicate config key '{name}'")));
        }
        if *kind != DELETE && value.is_none() {
            return Err(ServiceError::invalid(format!("'{name}' has no value")));
        }
    }
    Ok(())
}

pub(super) fn apply(configs: &mut Configs, change: &ConfigChange, find: Find) -> Result<(), ServiceError> {
    let name = change.name.as_str();
    let value = change.value.as_deref().unwrap_or_default();
    match change.kind {
        SET => _ = configs.insert(name.to_owned(), value.to_owned()),
        DELETE => _ = configs.remove(name),
        operation @ (APPEND | SUBTRACT) => {
            let setting = find(name)?;
            if !matches!(
                setting.kind,
                SettingKind::List | SettingKind::ListOf(_) | SettingKind::ThrottledReplicas
            ) {
                let reason = format!("'{name}' is not a list, so it does not support append or subtract");
                return Err(ServiceError::new(ErrorCode::InvalidConfig, reason));
            }
            let current = configs.get(name).map_or(setting.default, String::as_str);
            let mut entries: Vec<&str> = entries_of(current).collect();
            for entry in entries_of(value) {
                match operation {
                    APPEND if !entries.contains(&entry) => entries.push(entry),
                    SUBTRACT => entries.retain(|other| *other != entry),
                    _ => {}
                }
            }
            let entries = entries.join(",");
            configs.insert(name.to_owned(), entries);
        }
        ChangeKind(other) => {
            let reason =
                format!("unknown config operation {other}: 0 sets, 1 deletes, 2 appends, 3 subtracts");
            return Err(ServiceError::invalid(reason));
        }
    }
    Ok(())
}

fn entries_of(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}
