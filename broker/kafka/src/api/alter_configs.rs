//! AlterConfigs (33), versions 0 to 2: replaces everything that is set on a topic or a broker (KIP-133). Settings that the request does not
//! name get their default again, which is why clients prefer [`super::incremental_alter_configs`]; both change configurations by [`alter`].
//!
//! - A topic takes every setting that CreateTopics takes.
//! - A broker (by its id) and all brokers (the empty name) take the settings that are defaults of topics, by the broker's names. Topics that
//!   do not set them follow at once. They also take the settings that say what a broker is there for, and how replicas move
//!   (`replication::placement`). Any other setting of a broker needs a restart, and is refused.
//! - A group takes those of `groups::settings`, whether it exists or not.
//! - A resource changes as a whole or not at all. One that is named twice is refused both times.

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
    error::Refused,
    groups, topics,
};
use log_store::config::{LogConfig, TopicSetting, normalized};
use replication::{
    metadata::{Configs, MetadataImage},
    placement::NODE_SETTINGS,
};

/// Answers a request.
pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let named = Named::of(request.resources.iter().map(|it| (it.resource_type, &it.resource_name)));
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
) -> Result<(), Refused> {
    check_keys(resource.configs.iter().map(|config| (&config.name, config.value.is_none())))?;
    let configs = resource.configs.iter();
    let all: Configs = configs
        .filter_map(|config| Some((config.name.to_string(), config.value.as_ref()?.to_string())))
        .collect();
    alter(broker, resource.resource_type, &resource.resource_name, validate_only, |_, _| Ok(all)).await
}

/// The error code and message for a resource.
pub(crate) fn outcome(altered: Result<(), Refused>) -> (i16, Option<Str>) {
    match altered {
        Ok(()) => (ErrorCode::None.number(), None),
        Err(refused) => refused.fields(),
    }
}

/// How often a request names each resource.
pub(crate) struct Named(HashMap<(i8, Str), usize>);

impl Named {
    pub(crate) fn of<'a>(resources: impl Iterator<Item = (i8, &'a Str)>) -> Self {
        let mut named = HashMap::new();
        for (kind, name) in resources {
            *named.entry((kind, name.clone())).or_default() += 1;
        }
        Self(named)
    }

    /// # Errors
    /// It is named more than once.
    pub(crate) fn check(&self, kind: i8, name: &Str) -> Result<(), Refused> {
        match self.0.get(&(kind, name.clone())) {
            Some(2..) => {
                Err(Refused::new(ErrorCode::InvalidRequest, "the request names this resource more than once"))
            }
            _ => Ok(()),
        }
    }
}

/// Checks the configurations of one resource: each is named once, and has a value where it needs one.
///
/// # Errors
/// One is named twice, or lacks its value.
pub(crate) fn check_keys<'a>(keys: impl Iterator<Item = (&'a Str, bool)>) -> Result<(), Refused> {
    let mut seen = HashSet::new();
    for (name, lacks_value) in keys {
        if !seen.insert(name) {
            let reason = format!("the request names '{name}' more than once");
            return Err(Refused::new(ErrorCode::InvalidRequest, reason));
        }
        if lacks_value {
            return Err(Refused::new(ErrorCode::InvalidRequest, format!("'{name}' has no value")));
        }
    }
    Ok(())
}

/// Finds a setting by the name that this kind of resource has for it.
pub(crate) type Find = fn(&str) -> Result<&'static TopicSetting, Refused>;

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;

/// Changes what is set on a topic or a broker: `change` makes the new settings from the present ones.
///
/// # Errors
/// There is no such resource, or it does not take the new settings; nothing has changed.
pub(crate) async fn alter(
    broker: &Arc<Broker>,
    kind: i8,
    name: &Str,
    validate_only: bool,
    change: impl FnOnce(&Configs, Find) -> Result<Configs, Refused> + Send + 'static,
) -> Result<(), Refused> {
    match kind {
        TOPIC if name.is_empty() => {
            // Kafka's code here; other requests get 17 (INVALID_TOPIC_EXCEPTION) for such a name.
            Err(Refused::new(
                ErrorCode::InvalidRequest,
                "the topic is not named; topics have no common settings",
            ))
        }
        TOPIC => {
            if let Some(reason) = topics::name_error(name) {
                return Err(Refused::new(ErrorCode::InvalidTopicException, reason));
            }
            let image = broker.node.metadata();
            let topic = image.topics.get(name.as_str()).ok_or_else(|| {
                Refused::new(ErrorCode::UnknownTopicOrPartition, format!("there is no topic '{name}'"))
            })?;
            let change = move |now: &Configs| -> Result<Configs, Refused> {
                let next = normalized(&change(now, of_topic)?).map_err(invalid)?;
                Ok(if validate_only { now.clone() } else { next })
            };
            broker.node.alter_topic::<Refused>(topic.id, change).await.map(drop)
        }
        GROUP if name.is_empty() || name.len() > i16::MAX as usize => {
            Err(Refused::new(ErrorCode::InvalidRequest, "a group's name has 1 to 32767 bytes"))
        }
        GROUP => {
            let own = Arc::clone(broker);
            let change = move |now: &Configs| -> Result<Configs, Refused> {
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
                // Another broker has passed the request on.
                name if image.brokers.keys().any(|id| id.to_string() == name) => name.parse().ok(),
                _ => {
                    let reason = format!("this is broker {own}; broker '{name}' has to be asked itself");
                    return Err(Refused::new(ErrorCode::InvalidRequest, reason));
                }
            };
            let change = move |now: &Configs| -> Result<Configs, Refused> {
                let mut next = change(now, of_broker)?;
                for (name, value) in &mut next {
                    // A wrong value is reported below, under the broker's name of the setting.
                    *value = of_broker(name)?.normalize(value).unwrap_or_else(|_| value.clone());
                }
                // Kafka's code for a value that a broker does not take (KAFKA-13609).
                LogConfig::from_broker_settings(|name| next.get(name).cloned())
                    .map_err(|error| Refused::new(ErrorCode::InvalidRequest, error.to_string()))?;
                check_node_settings(&image, which, now, &next)?;
                Ok(if validate_only { now.clone() } else { next })
            };
            broker.node.alter_broker::<Refused>(which, change).await
        }
        other => {
            let reason = format!("resources of type {other} have no configurations here");
            Err(Refused::new(ErrorCode::InvalidRequest, reason))
        }
    }
}

/// Has a broker serve, lead nothing for a while, or leave.
///
/// # Errors
/// It cannot leave.
pub(crate) async fn set_state(broker: &Arc<Broker>, node: i32, state: &'static str) -> Result<(), Refused> {
    let set = move |now: &Configs, _: Find| {
        let mut next = now.clone();
        next.insert("node.state".to_owned(), state.to_owned());
        Ok(next)
    };
    alter(broker, BROKER, &Str::from(node.to_string()), false, set).await
}

/// Checks the settings of brokers that are no defaults of topics.
fn check_node_settings(
    image: &MetadataImage,
    which: Option<i32>,
    now: &Configs,
    next: &Configs,
) -> Result<(), Refused> {
    let refuse = |reason: String| Err(Refused::new(ErrorCode::InvalidRequest, reason));
    for setting in NODE_SETTINGS {
        let Some(value) = next.get(setting.name) else { continue };
        if let Err(error) = setting.check(value) {
            return refuse(error.to_string());
        }
        match (setting.name, which) {
            ("node.state", None) => return refuse("each broker has a node.state of its own".to_owned()),
            (name @ ("replica.moves.enable" | "replica.moves.paused"), Some(_)) => {
                return refuse(format!("{name} holds for all brokers: name none"));
            }
            ("node.state", Some(node)) if value == "leaves" && now.get(setting.name) != Some(value) => {
                image.may_leave(node)?;
            }
            _ => {}
        }
    }
    Ok(())
}

fn invalid(error: log_store::config::SettingError) -> Refused {
    Refused::new(ErrorCode::InvalidConfig, error.to_string())
}

/// A setting of topics.
fn of_topic(name: &str) -> Result<&'static TopicSetting, Refused> {
    TopicSetting::find(name).map_err(invalid)
}

/// The setting of topics for which a broker's setting is the default. As in Kafka only the strongest name can change at run time:
/// `log.retention.ms`, and not `log.retention.hours`.
fn of_broker(name: &str) -> Result<&'static TopicSetting, Refused> {
    let setting =
        config::SETTINGS.iter().find(|setting| setting.name == name).and_then(|setting| setting.topic);
    setting.or_else(|| NODE_SETTINGS.iter().find(|setting| setting.name == name)).ok_or_else(|| {
        let reason = format!(
            "Cannot update '{name}' dynamically: set it in the file, the environment or a flag, and restart the broker. \
             'alluvium cluster config get' lists what can be changed at run time"
        );
        Refused::new(ErrorCode::InvalidRequest, reason)
    })
}
