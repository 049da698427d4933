//! The record counts of queues, and the earlier offsets of groups.

use serde::{Deserialize, Serialize};

use crate::UnknownFields;

/// A queue's record counts, by state.
#[derive(Clone, Default, Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QueueCounts {
    pub ready: i64,
    pub in_flight: i64,
    pub delayed: i64,
    /// Total number of records sent to the dead-letter topic.
    pub dead_lettered: i64,
    /// Age of the oldest record in the backlog.
    pub oldest_age_ms: Option<i64>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EarlierOffsets {
    /// When the offsets were recorded, or the time of the seek.
    pub time_ms: i64,
    /// A partition that was added later has offset 0. Retention may have deleted the records at an offset.
    pub offsets: Vec<EarlierOffset>,
    /// The partitions in which the group has an offset now, and had none then.
    pub without_offset: Vec<EarlierOffset>,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EarlierOffset {
    pub topic: String,
    pub partition: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<i64>,
}
