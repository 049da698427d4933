//! A cluster's topics, nodes and health: `GET /v1/topics` and `GET /v1/cluster`. Also the result of a dry run of a write.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Topics {
    pub topics: Vec<ListedTopic>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ListedTopic {
    pub name: String,
    pub partitions: usize,
    pub replicas: usize,
    /// Whether this is an internal topic, such as `__consumer_offsets`.
    pub internal: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Cluster {
    pub id: String,
    /// Whether the cluster passes all checks of `alluvium cluster health`.
    pub healthy: bool,
    /// Descriptions of the failing checks.
    pub problems: Vec<String>,
    pub nodes: Vec<Node>,
    /// Partitions without a leader.
    pub leaderless: Vec<String>,
    /// Partitions with a replica that is not in sync.
    pub under_replicated: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Node {
    pub id: i32,
    pub address: Option<String>,
    pub rack: Option<String>,
    pub alive: bool,
    /// `up`, `down`, `maintenance` or `decommissioning`. `down` can be combined with either of the last two.
    pub state: String,
    /// Whether this node is the active controller.
    pub controller: bool,
    pub leaders: usize,
    pub replicas: usize,
}

/// The result of checking record batches without storing them.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CheckedBatches {
    pub rejected: Vec<RejectedBatch>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RejectedBatch {
    /// The batch's position in the request, from 0.
    pub batch: usize,
    /// The Kafka error code that a Produce request would get.
    pub code: i16,
    /// What is wrong with the batch, or with its first invalid record.
    pub message: String,
}
