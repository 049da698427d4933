//! Which settings of a mirrored topic follow its source.

use alluvium_protocol::ErrorCode;
use log_store::config::{
    MIRROR_NAME, QUEUE_SETTINGS, SCHEMA_OWNER, SCHEMA_SETTINGS, TOPIC_SETTINGS, TopicSetting, WRITE_CACHING,
};
use replication::metadata::Configs;

use super::api::topic_entries;
use crate::{broker::Broker, error::ServiceError};

/// Whether a mirror copies the setting. Those of replication, durability and tiered storage, and the disk target, belong
/// to each cluster. The settings that keep records from being deleted have rules of their own, in `mirrors::safeguards`.
pub fn is_copied(name: &str) -> bool {
    let has_name = |settings: &[TopicSetting]| settings.iter().any(|setting| setting.name == name);
    match name {
        "internal.segment.bytes" | "min.insync.replicas" | SCHEMA_OWNER => false,
        "flush.messages" | "flush.ms" | WRITE_CACHING => false,
        "dedupe.window.ms" | "key.index.enable" => true,
        _ if name.starts_with("remote.") || name.starts_with("local.retention.") => false,
        _ => {
            TOPIC_SETTINGS.iter().any(|setting| setting.name == name && setting.has_effect)
                || has_name(QUEUE_SETTINGS)
                || has_name(SCHEMA_SETTINGS)
        }
    }
}

/// The values of the copied settings for a topic with these overrides. Alluvium's own settings appear only if they are set.
pub fn effective(broker: &Broker, overrides: &Configs) -> Configs {
    let entries = topic_entries(broker, overrides, None).into_iter().filter(|entry| is_copied(&entry.name));
    entries.filter_map(|entry| Some((entry.name.to_string(), entry.value?.to_string()))).collect()
}

/// Rejects a change that the topic's mirror would take back.
pub(super) fn check_change(broker: &Broker, current: &Configs, next: &Configs) -> Result<(), ServiceError> {
    let Some(mirror) = current.get(MIRROR_NAME) else { return Ok(()) };
    let before = effective(broker, current);
    let after = effective(broker, next);
    let changed = before.keys().chain(after.keys()).find(|name| before.get(*name) != after.get(*name));
    let owner = (current.get(SCHEMA_OWNER) != next.get(SCHEMA_OWNER)).then_some(SCHEMA_OWNER);
    let Some(name) = changed.map(String::as_str).or(owner) else { return Ok(()) };

    let reason = format!(
        "'{name}' follows the source of mirror '{mirror}': change it there, or promote the topic first"
    );
    Err(ServiceError::new(ErrorCode::PolicyViolation, reason))
}
