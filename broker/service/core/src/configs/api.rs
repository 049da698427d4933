//! The settings of topics, brokers and groups, and the levels of broker loggers.
//!
//! When an operation covers several resources, those that the client is not authorized for come last in the results.

pub mod alter;
mod audit;
mod changes;
mod defaults;
pub mod describe;
mod entries;
mod loggers;
mod overrides;
mod remote;
mod routed;

use alluvium_protocol::{ErrorCode, Str};
pub(crate) use alter::alter_one;
pub use alter::authorize_changes;
pub use alter::{ConfigValues, alter, alter_configs, replace_configs};
pub(crate) use changes::{APPEND, SUBTRACT};
pub use changes::{ChangeKind, ConfigChange};
pub use describe::TopicFacts;
pub use describe::{DescribeOptions, describe, describe_configs, differences};
pub(crate) use entries::topic_entries;
pub use entries::{ConfigEntry, Source};
pub use overrides::set_node_state;
use replication::metadata::access::acl::{Operation::DescribeConfigs, ResourceType};
pub use routed::{broker_overrides, describe_broker};

use crate::{
    access::{AccessCheck, CLUSTER, Resource},
    broker::Broker,
    context::Context,
};

/// Kafka's config resource type ID. It is not an enum, because an unknown ID must still go through authorization and be
/// echoed in the response.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ResourceKind(pub i8);

pub const TOPIC: ResourceKind = ResourceKind(2);
pub const BROKER: ResourceKind = ResourceKind(4);
const BROKER_LOGGER: ResourceKind = ResourceKind(8);
/// Client metrics subscriptions. This broker has no settings for them.
pub const CLIENT_METRICS: ResourceKind = ResourceKind(16);
pub const GROUP: ResourceKind = ResourceKind(32);

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct ConfigResource {
    pub kind: ResourceKind,
    /// For a broker, its node ID, or empty for the cluster-wide defaults.
    pub name: Str,
}

impl ConfigResource {
    pub fn new(kind: i8, name: Str) -> Self {
        Self { kind: ResourceKind(kind), name }
    }

    fn acl_resource(&self) -> Resource<'_> {
        match self.kind {
            TOPIC => (ResourceType::Topic, &self.name),
            GROUP => (ResourceType::Group, &self.name),
            _ => CLUSTER,
        }
    }
}

/// Lists the brokers, their loggers, the groups with overrides, and the topics. An empty `kinds` selects all of them. Requires
/// DESCRIBE_CONFIGS on the cluster.
pub fn list_resources(
    broker: &Broker,
    context: &Context,
    kinds: &[ResourceKind],
) -> Result<Vec<ConfigResource>, ErrorCode> {
    AccessCheck::new(broker, context).require(DescribeConfigs, CLUSTER)?;
    if kinds.iter().any(|kind| ![TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP].contains(kind)) {
        return Err(ErrorCode::UnsupportedVersion);
    }
    let is_selected = |kind| kinds.is_empty() || kinds.contains(&kind);
    let resource = |kind, name: &str| ConfigResource { kind, name: name.into() };
    let image = broker.node.metadata();
    let mut resources = Vec::new();
    for kind in [BROKER, BROKER_LOGGER] {
        if is_selected(kind) {
            resources.extend(image.brokers.keys().map(|id| resource(kind, &id.to_string())));
        }
    }
    if is_selected(GROUP) {
        resources.extend(image.group_configs.keys().map(|name| resource(GROUP, name)));
    }
    if is_selected(TOPIC) {
        resources.extend(image.topics.keys().map(|name| resource(TOPIC, name)));
    }
    Ok(resources)
}
