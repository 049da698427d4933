//! AlterConfigs (33), versions 0 to 2: replaces all config overrides of a resource (KIP-133). Settings missing from the
//! request revert to their defaults, which is why clients prefer IncrementalAlterConfigs. Both APIs use `alter`.
//!
//! - A topic accepts the same settings as in CreateTopics.
//! - A broker (by ID) or the whole cluster (empty name) accepts the topic defaults, under their broker-level names.
//!   They apply immediately to topics without an override. `NODE_SETTINGS` (node state and replica moves) are accepted
//!   too. Any other broker setting needs a restart and is rejected.
//! - A group accepts `GROUP_SETTINGS`, whether or not the group exists.
//! - Each resource is updated atomically. If a resource is listed twice, both entries are rejected.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::alter_configs::{
        AlterConfigsRequest, AlterConfigsResource, AlterConfigsResourceResponse, AlterConfigsResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    config,
    error::ServiceError,
    groups, topics,
};
use log_store::config::{LogConfig, TopicSetting, normalized};
use replication::{
    metadata::{Configs, MetadataImage},
    placement::NODE_SETTINGS,
};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let named = ResourceCounts::of(request.resources.iter().map(|it| (it.resource_type, &it.resource_name)));
    let mut responses = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let altered = match named.check(resource.resource_type, &resource.resource_name) {
            Ok(()) => replace(broker, &resource, request.validate_only).await,
            Err(refused) => Err(refused),
        };
        let (error_code, error_message) = outcome(altered);
        responses.push(AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
        });
    }
    AlterConfigsResponse { throttle_time_ms: 0, responses }
}

async fn replace(
    broker: &Arc<Broker>,
    resource: &AlterConfigsResource,
    validate_only: bool,
) -> Result<(), ServiceError> {
    check_keys(resource.configs.iter().map(|config| (&config.name, config.value.is_none())))?;
    let configs = resource.configs.iter();
    let all: Configs = configs
        .filter_map(|config| Some((config.name.to_string(), config.value.as_ref()?.to_string())))
        .collect();
    alter(broker, resource.resource_type, &resource.resource_name, validate_only, |_, _| Ok(all)).await
}

/// Converts a result to the error code and message fields of a response.
pub(crate) fn outcome(altered: Result<(), ServiceError>) -> (i16, Option<Str>) {
    match altered {
        Ok(()) => (ErrorCode::None.number(), None),
        Err(refused) => refused.fields(),
    }
}

/// Number of occurrences of each resource in a request.
pub(crate) struct ResourceCounts(HashMap<(i8, Str), usize>);

impl ResourceCounts {
    pub(crate) fn of<'a>(resources: impl Iterator<Item = (i8, &'a Str)>) -> Self {
        let mut named = HashMap::new();
        for (kind, name) in resources {
            *named.entry((kind, name.clone())).or_default() += 1;
        }
        Self(named)
    }

    /// # Errors
    /// The resource appears more than once in the request.
    pub(crate) fn check(&self, kind: i8, name: &Str) -> Result<(), ServiceError> {
        match self.0.get(&(kind, name.clone())) {
            Some(2..) => {
                Err(ServiceError::new(ErrorCode::InvalidRequest, "duplicate resource in the request"))
            }
            _ => Ok(()),
        }
    }
}

/// Validates the config keys of one resource. Each item is a key and whether its required value is missing.
///
/// # Errors
/// A key is duplicated or has no value.
pub(crate) fn check_keys<'a>(keys: impl Iterator<Item = (&'a Str, bool)>) -> Result<(), ServiceError> {
    let mut seen = HashSet::new();
    for (name, lacks_value) in keys {
        if !seen.insert(name) {
            let reason = format!("duplicate config key '{name}'");
            return Err(ServiceError::new(ErrorCode::InvalidRequest, reason));
        }
        if lacks_value {
            return Err(ServiceError::new(ErrorCode::InvalidRequest, format!("'{name}' has no value")));
        }
    }
    Ok(())
}

/// Looks up a setting by name. Each resource type has its own set of names.
pub(crate) type Find = fn(&str) -> Result<&'static TopicSetting, ServiceError>;

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;

/// Updates the config overrides of a topic, broker or group. `change` computes the new overrides from the current ones.
///
/// # Errors
/// The resource does not exist or the new settings are invalid. Nothing is changed.
pub(crate) async fn alter(
    broker: &Arc<Broker>,
    kind: i8,
    name: &Str,
    validate_only: bool,
    change: impl FnOnce(&Configs, Find) -> Result<Configs, ServiceError> + Send + 'static,
) -> Result<(), ServiceError> {
    match kind {
        TOPIC if name.is_empty() => {
            // Kafka returns INVALID_REQUEST here, although other APIs return INVALID_TOPIC_EXCEPTION for an empty name.
            Err(ServiceError::new(
                ErrorCode::InvalidRequest,
                "the topic name is empty; default configs are not supported for topics",
            ))
        }
        TOPIC => {
            if let Some(reason) = topics::name_error(name) {
                return Err(ServiceError::new(ErrorCode::InvalidTopicException, reason));
            }
            let image = broker.node.metadata();
            let topic = image.topics.get(name.as_str()).ok_or_else(|| {
                ServiceError::new(ErrorCode::UnknownTopicOrPartition, format!("there is no topic '{name}'"))
            })?;
            let change = move |now: &Configs| -> Result<Configs, ServiceError> {
                let next = normalized(&change(now, find_topic_setting)?).map_err(invalid)?;
                Ok(if validate_only { now.clone() } else { next })
            };
            broker.node.alter_topic::<ServiceError>(topic.id, change).await.map(drop)
        }
        GROUP if name.is_empty() || name.len() > i16::MAX as usize => {
            Err(ServiceError::new(ErrorCode::InvalidRequest, "a group name must be 1 to 32767 bytes long"))
        }
        GROUP => {
            let own = Arc::clone(broker);
            let change = move |now: &Configs| -> Result<Configs, ServiceError> {
                let next = change(now, groups::settings::find)?;
                let next = groups::settings::checked(&own.config, &own.node.metadata(), now, next)?;
                Ok(if validate_only { now.clone() } else { next })
            };
            broker.node.alter_group(name.to_string(), change).await
        }
        BROKER => {
            let own = broker.config.node_id;
            let image = broker.node.metadata();
            let which = match name.as_str() {
                "" => None,
                name if name == own.to_string() => Some(own),
                // The request was forwarded by another broker.
                name if image.brokers.keys().any(|id| id.to_string() == name) => name.parse().ok(),
                _ => {
                    let reason = format!("this is broker {own}; send the request to broker '{name}'");
                    return Err(ServiceError::new(ErrorCode::InvalidRequest, reason));
                }
            };
            let change = move |now: &Configs| -> Result<Configs, ServiceError> {
                let mut next = change(now, find_broker_setting)?;
                for (name, value) in &mut next {
                    // An invalid value is reported below, under the setting's broker-level name.
                    *value = find_broker_setting(name)?.normalize(value).unwrap_or_else(|_| value.clone());
                }
                // Kafka returns INVALID_REQUEST for an invalid broker config value (KAFKA-13609).
                LogConfig::from_broker_settings(|name| next.get(name).cloned())
                    .map_err(|error| ServiceError::new(ErrorCode::InvalidRequest, error.to_string()))?;
                check_node_settings(&image, which, now, &next)?;
                Ok(if validate_only { now.clone() } else { next })
            };
            broker.node.alter_broker::<ServiceError>(which, change).await
        }
        other => {
            let reason = format!("unsupported config resource type {other}");
            Err(ServiceError::new(ErrorCode::InvalidRequest, reason))
        }
    }
}

/// Sets a broker's `node.state`, to put it in service, drain its leaderships or decommission it.
///
/// # Errors
/// The broker cannot be decommissioned.
pub(crate) async fn set_state(
    broker: &Arc<Broker>,
    node: i32,
    state: &'static str,
) -> Result<(), ServiceError> {
    let set = move |now: &Configs, _: Find| {
        let mut next = now.clone();
        next.insert("node.state".to_owned(), state.to_owned());
        Ok(next)
    };
    alter(broker, BROKER, &Str::from(node.to_string()), false, set).await
}

/// Validates the dynamic broker settings that are not topic defaults.
fn check_node_settings(
    image: &MetadataImage,
    which: Option<i32>,
    now: &Configs,
    next: &Configs,
) -> Result<(), ServiceError> {
    let refuse = |reason: String| Err(ServiceError::new(ErrorCode::InvalidRequest, reason));
    for setting in NODE_SETTINGS {
        let Some(value) = next.get(setting.name) else { continue };
        if let Err(error) = setting.check(value) {
            return refuse(error.to_string());
        }
        match (setting.name, which) {
            ("node.state", None) => return refuse("node.state must be set on a specific broker".to_owned()),
            (name @ ("replica.moves.enable" | "replica.moves.paused"), Some(_)) => {
                return refuse(format!("{name} is cluster-wide: do not specify a broker"));
            }
            ("node.state", Some(node)) if value == "leaves" && now.get(setting.name) != Some(value) => {
                image.may_leave(node)?;
            }
            _ => {}
        }
    }
    Ok(())
}

fn invalid(error: log_store::config::SettingError) -> ServiceError {
    ServiceError::new(ErrorCode::InvalidConfig, error.to_string())
}

fn find_topic_setting(name: &str) -> Result<&'static TopicSetting, ServiceError> {
    TopicSetting::find(name).map_err(invalid)
}

/// Looks up a dynamic broker setting: a topic default or a node setting. As in Kafka, only the synonym with the highest
/// precedence is dynamic: `log.retention.ms`, but not `log.retention.hours`.
fn find_broker_setting(name: &str) -> Result<&'static TopicSetting, ServiceError> {
    let setting =
        config::SETTINGS.iter().find(|setting| setting.name == name).and_then(|setting| setting.topic);
    setting.or_else(|| NODE_SETTINGS.iter().find(|setting| setting.name == name)).ok_or_else(|| {
        let reason = format!(
            "Cannot update '{name}' dynamically: set it in the file, the environment or a flag, and restart the broker. \
             'alluvium cluster config get' lists what can be changed at run time"
        );
        ServiceError::new(ErrorCode::InvalidRequest, reason)
    })
}
