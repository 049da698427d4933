//! What a seek does in each partition.

use serde::{Deserialize, Serialize};

/// A seek's effect in one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Jump {
    pub topic: String,
    pub partition: i32,
    /// The committed offset; null if the group has none.
    pub from: Option<i64>,
    pub to: i64,
    /// How many records the group reads again; null if it has no committed offset.
    pub replayed: Option<u64>,
    /// How many records the group passes. Except for a skip, it is null if the group has no committed offset.
    pub skipped: Option<u64>,
    /// Present if not all records could be counted, so that `replayed` or `skipped` may be too high.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub upper_bound: bool,
    /// The first record that a distance passes.
    pub next: Option<NextRecord>,
}

/// The next record that a group would get. Its key and value are cut short, and escaped for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NextRecord {
    pub offset: i64,
    /// Null if the record has no timestamp.
    pub timestamp_ms: Option<i64>,
    pub key: Option<String>,
    pub value: Option<String>,
}
