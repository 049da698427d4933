//! The list of all queues, and the description of one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{UnknownFields, clients::Client, forwarding::Route, groups::QueueCounts, pauses::PauseEntry};

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Queues {
    pub queues: Vec<ListedQueue>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ListedQueue {
    pub name: String,
    /// What has created it: `named`, `jobs`, `amqp`, `sqs`, or `share` for a plain share group.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: QueueKind,
    pub state: String,
    pub amqp: Option<AmqpName>,
    pub pauses: Vec<PauseEntry>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Queue {
    pub name: String,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: QueueKind,
    pub state: String,
    pub amqp: Option<AmqpName>,
    /// Null unless all partition leaders respond.
    pub counts: Option<QueueCounts>,
    /// The topics that are deleted with the queue.
    pub owned_topics: Vec<String>,
    /// The policy that is in effect. Empty without the permission to describe settings.
    pub settings: Vec<QueueSetting>,
    pub dead_letters: DeadLetterTarget,
    pub declarations: Vec<Declaration>,
    pub bindings: Vec<QueueBinding>,
    /// Those that depend on a user's permissions. Empty without the permission to describe the cluster.
    pub routes: Vec<Route>,
    pub consumers: Vec<Client>,
    /// The records that were dropped since the brokers started, by reason.
    pub dropped: BTreeMap<String, u64>,
    pub warnings: Vec<String>,
    /// The pauses that are in effect.
    pub pauses: Vec<PauseEntry>,
    /// What can lose or reject records while the queue is paused, whether or not it is now.
    pub pause_warnings: Vec<String>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

/// What has created a queue. `Share` is a plain share group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueueKind {
    Named,
    Jobs,
    Amqp,
    Sqs,
    Share,
    #[serde(untagged)]
    Other(String),
}

impl QueueKind {
    pub fn name(&self) -> &str {
        match self {
            Self::Named => "named",
            Self::Jobs => "jobs",
            Self::Amqp => "amqp",
            Self::Sqs => "sqs",
            Self::Share => "share",
            Self::Other(name) => name,
        }
    }
}

impl From<&str> for QueueKind {
    fn from(name: &str) -> Self {
        match name {
            "named" => Self::Named,
            "jobs" => Self::Jobs,
            "amqp" => Self::Amqp,
            "sqs" => Self::Sqs,
            "share" => Self::Share,
            other => Self::Other(other.to_owned()),
        }
    }
}

/// The name by which AMQP clients know a queue.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AmqpName {
    pub name: String,
    pub vhost: String,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QueueSetting {
    pub name: String,
    pub value: String,
    /// `default`, `topic`, `queue`, `amqp` or `sqs`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub source: SettingSource,
    /// The declared value that this one overrides.
    pub declared: Option<String>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

/// Where the value of a queue's setting comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SettingSource {
    Default,
    Topic,
    Queue,
    Amqp,
    Sqs,
    #[serde(untagged)]
    Other(String),
}

impl SettingSource {
    pub fn name(&self) -> &str {
        match self {
            Self::Default => "default",
            Self::Topic => "topic",
            Self::Queue => "queue",
            Self::Amqp => "amqp",
            Self::Sqs => "sqs",
            Self::Other(name) => name,
        }
    }
}

impl From<&str> for SettingSource {
    fn from(name: &str) -> Self {
        match name {
            "default" => Self::Default,
            "topic" => Self::Topic,
            "queue" => Self::Queue,
            "amqp" => Self::Amqp,
            "sqs" => Self::Sqs,
            other => Self::Other(other.to_owned()),
        }
    }
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeadLetterTarget {
    pub topic: Option<String>,
    pub exchange: Option<String>,
    pub routing_key: Option<String>,
    /// The queues that the exchange may route them to.
    pub queues: Vec<String>,
    /// Whether records wait there for a redrive. Null if that is unknown.
    pub pending: Option<bool>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Declaration {
    pub protocol: String,
    pub attributes: Vec<DeclaredAttribute>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeclaredAttribute {
    pub name: String,
    pub value: String,
    /// False if it is ignored or overridden.
    pub has_effect: bool,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QueueBinding {
    pub exchange: String,
    pub routing_key: String,
    pub arguments: String,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}
