//! Settings that are proposed, but not stored.

use std::collections::BTreeMap;

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::{
        api::{ChangeKind, ConfigChange, ConfigResource, ResourceKind, alter_configs},
        tiering::log_defaults,
    },
    items::{single, truncated, with_api},
    partitions::Topic,
};
use log_store::config::LogConfig;
use replication::{NodeId, metadata::Configs};
use serde::{Deserialize, Serialize};

/// New values by name. `None` restores the default.
pub type Edits = BTreeMap<String, Option<String>>;

/// Kafka's IDs of the config operations.
const SET: ChangeKind = ChangeKind(0);
const DELETE: ChangeKind = ChangeKind(1);

const DENIALS: [ErrorCode; 3] = [
    ErrorCode::TopicAuthorizationFailed,
    ErrorCode::GroupAuthorizationFailed,
    ErrorCode::ClusterAuthorizationFailed,
];

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Proposal {
    Topic(Edits),
    /// The defaults of one broker, or of all.
    Broker {
        node: Option<NodeId>,
        edits: Edits,
    },
}

impl Proposal {
    /// The settings that a topic would have of its own.
    pub(super) fn own_settings(&self, topic: &Topic) -> Configs {
        match self {
            Self::Topic(edits) => edited(&topic.info.configs, edits),
            Self::Broker { .. } => topic.info.configs.clone(),
        }
    }

    /// The configuration that `node` would apply to a topic. `None` if the settings are invalid.
    pub(super) fn config_of(&self, broker: &Broker, topic: &Topic, node: NodeId) -> Option<LogConfig> {
        let image = broker.node().metadata();
        let config = match self {
            Self::Topic(edits) => {
                let overrides = edited(&topic.info.configs, edits);
                LogConfig::from_settings(&overrides, &log_defaults(broker, &image, node))
            }
            Self::Broker { node: scope, edits } => {
                let changed = image.with_broker_configs(*scope, edited(image.broker_configs(*scope), edits));
                LogConfig::from_settings(&topic.info.configs, &log_defaults(broker, &changed, node))
            }
        };
        config.ok()
    }
}

pub(super) fn edited(current: &Configs, edits: &Edits) -> Configs {
    let mut next = current.clone();
    for (name, value) in edits {
        match value {
            Some(value) => next.insert(name.clone(), value.trim().to_owned()),
            None => next.remove(name),
        };
    }
    next
}

/// Whether the controller would reject the edits, which then lose nothing. A lack of permission does not count, so a
/// caller who may not make the change still gets its preview.
pub(super) async fn is_rejected(caller: &Caller, kind: ResourceKind, name: &str, edits: &Edits) -> bool {
    let changes = edits.iter().map(|(name, value)| ConfigChange {
        name: truncated(name),
        kind: if value.is_some() { SET } else { DELETE },
        value: value.as_deref().map(truncated),
    });
    let resources = vec![(ConfigResource { kind, name: truncated(name) }, changes.collect())];

    let validate = |Caller { broker, context }| async move {
        single(alter_configs(&broker, &context, resources, true).await)
    };
    let result = with_api(caller, "IncrementalAlterConfigs", 1).run(validate).await;
    result.is_err_and(|error| !error.error.is_retriable() && !DENIALS.contains(&error.error))
}
