//! The last hour of traffic and lag, and recent events: `/v1/history` and `/v1/events`.

use serde::{Deserialize, Serialize};

use crate::lag::Status;

/// Series of equal length. Value `n` is the average over the `step_ms` from `start_ms + n * step_ms`, and is null if
/// nothing was measured.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct History {
    pub start_ms: i64,
    pub step_ms: i64,
    /// All topics but the internal ones. Without DESCRIBE on the cluster, the topics that the caller may describe.
    pub total: TrafficSeries,
    /// The duration of Kafka Produce requests, estimated from a histogram. Empty without DESCRIBE on the cluster.
    pub produce_p50_ms: Vec<Option<f32>>,
    pub produce_p99_ms: Vec<Option<f32>>,
    pub topics: Vec<TopicSeries>,
    pub groups: Vec<GroupSeries>,
}

/// Rates per second.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TrafficSeries {
    pub records_in: Vec<Option<f32>>,
    pub records_out: Vec<Option<f32>>,
    pub bytes_in: Vec<Option<f32>>,
    pub bytes_out: Vec<Option<f32>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopicSeries {
    pub name: String,
    #[serde(flatten)]
    pub traffic: TrafficSeries,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupSeries {
    pub name: String,
    /// In records. For a queue, its backlog.
    pub lag: Vec<Option<i64>>,
    /// A lower bound on the age of the oldest unconsumed record.
    pub behind_ms: Vec<Option<i64>>,
    /// Records committed per second.
    pub consumed: Vec<Option<f32>>,
    /// `catching_up` or `falling_behind`, by the last 30 seconds; null if the lag has no clear direction.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub trend: Option<Status>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Events {
    /// Newest first.
    pub events: Vec<Event>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Event {
    /// Milliseconds since the Unix epoch.
    pub time: i64,
    /// `broker_down`, `broker_up`, `broker_started`, `broker_state`, `controller`, `replicas`, `rebalance` or `change`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: EventKind,
    pub message: String,
    /// The node ID of the broker that reported the event.
    pub reported_by: i32,
    pub group: Option<String>,
    /// The number of affected partitions, and the first few of them.
    pub count: usize,
    pub partitions: Vec<String>,
    /// Set for the kind `change`.
    pub change: Option<Change>,
}

/// A change that can delete or skip records, reduce redundancy or lock somebody out.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = AuditedChange))]
pub struct Change {
    /// Such as `topic_deleted`.
    pub action: String,
    /// Null if the broker acted on its own.
    pub user: Option<String>,
    /// As in an ACL.
    pub resource_type: String,
    pub resource: String,
    /// The number of records that were deleted or skipped, if it is known.
    pub records: Option<u64>,
    /// Empty without DESCRIBE_CONFIGS on the resource.
    pub settings: Vec<ChangedSetting>,
}

/// A value is null where the default applies.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangedSetting {
    pub name: String,
    pub old: Option<String>,
    pub new: Option<String>,
}

/// What an [`Event`] reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    BrokerDown,
    BrokerUp,
    BrokerStarted,
    BrokerState,
    Controller,
    Replicas,
    Rebalance,
    Change,
    #[serde(untagged)]
    Other(String),
}

impl EventKind {
    pub fn as_str(&self) -> &str {
        match self {
            Self::BrokerDown => "broker_down",
            Self::BrokerUp => "broker_up",
            Self::BrokerStarted => "broker_started",
            Self::BrokerState => "broker_state",
            Self::Controller => "controller",
            Self::Replicas => "replicas",
            Self::Rebalance => "rebalance",
            Self::Change => "change",
            Self::Other(name) => name,
        }
    }
}
