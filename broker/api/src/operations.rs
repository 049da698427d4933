//! How full a cluster is, who uses it, and the restart of a broker: `/v1/cluster/capacity`, `/v1/cluster/top` and
//! `/v1/brokers/{id}/restart`.

use serde::{Deserialize, Serialize};

use crate::UnknownFields;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterCapacity {
    pub resources: Vec<ResourceUse>,
    /// Sentences: the limit that growth meets first, and when a disk is full.
    pub outlook: Vec<String>,
    /// The brokers whose load is unknown.
    pub silent_nodes: Vec<i32>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ResourceUse {
    pub broker: i32,
    /// `cpu` in cores, `memory` and `disk` in bytes, or `replicas`.
    pub resource: String,
    /// The fullest part of the resource, such as a memory pool. May be empty.
    pub part: String,
    #[cfg_attr(feature = "openapi", schema(value_type = f64))]
    pub used: serde_json::Number,
    pub limit: u64,
    pub percent: u32,
    /// With the other broker lost whose loss matters most. Null if that is unknown, or there is none.
    pub percent_broker_lost: Option<u32>,
    pub percent_rack_lost: Option<u32>,
    /// For a disk, once it is known.
    pub growth_bytes_per_day: Option<i64>,
    /// For a disk that grows.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub days_left: Option<serde_json::Number>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterTop {
    /// By kind, and the busiest first.
    pub rows: Vec<TopEntry>,
    pub racks: Vec<RackTraffic>,
    /// The brokers whose traffic is missing.
    pub silent_nodes: Vec<i32>,
    /// Whether a broker has left out its least busy rows, so that some sums are too low.
    pub truncated: bool,
}

/// Rates are per second.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopEntry {
    /// `user`, `client`, `topic` or `partition`.
    pub kind: String,
    /// For a client, `CLIENT_ID@ADDRESS`.
    pub name: String,
    /// For a client.
    pub user: Option<String>,
    pub write_bytes: u64,
    pub read_bytes: u64,
    /// For a topic or partition. Transaction markers count.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub write_records: Option<serde_json::Number>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    pub read_records: Option<serde_json::Number>,
    /// For a user or client: the time that quotas made it wait, summed over its connections.
    pub throttled_percent: Option<u32>,
    /// For a user or client: its busiest topics on Kafka's protocol.
    pub topics: Vec<String>,
    /// For a partition that the caller may read: the most frequent keys of its latest records.
    pub keys: Vec<FrequentKey>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FrequentKey {
    /// The first 64 bytes, with escapes if they are not UTF-8.
    pub key: String,
    pub percent: u32,
}

/// Bytes per second.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RackTraffic {
    /// `replication`, `forwarded`, `produce` or `fetch`.
    pub traffic: String,
    pub within: u64,
    pub between: u64,
    /// With a client or broker that names no rack.
    pub unknown: u64,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RestartRequest {
    /// Without it, the broker is only checked. With the `run` of that response, it restarts once; repeat the request
    /// until the state is `restarted`.
    pub run: Option<String>,
    /// Restart even if that interrupts writes.
    #[serde(default)]
    pub force: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestartProgress {
    /// `ready`, `waiting`, `restarting` or `restarted`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: RestartState,
    /// What it waits for.
    pub reason: Option<String>,
    /// Differs after each start. This and `version` are null while the broker does not respond.
    pub run: Option<String>,
    pub version: Option<String>,
    /// For a request without `run`: the version that a restart would run.
    pub installed: Option<String>,
    /// The settings whose cluster value it takes only at its next start.
    pub outdated: Vec<String>,
}

/// How far the restart of a broker has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartState {
    Ready,
    Waiting,
    Restarting,
    Restarted,
    #[serde(untagged)]
    Other(String),
}

impl RestartState {
    pub fn as_str(&self) -> &str {
        match self {
            Self::Ready => "ready",
            Self::Waiting => "waiting",
            Self::Restarting => "restarting",
            Self::Restarted => "restarted",
            Self::Other(name) => name,
        }
    }
}
