//! Creating, purging and deleting a queue.

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::UnknownFields;

/// Durations are seconds, or text such as `"1h30m"`. A field that is left out keeps its value or default.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewQueue {
    /// Whether the records are jobs, which have a status and a result. Only for a new queue.
    pub jobs: Option<bool>,
    /// `amqp` or `sqs`: also declares the queue for the clients of that protocol.
    pub protocol: Option<String>,
    /// With `amqp`: the path has the queue's AMQP name in this virtual host, which need not be a legal topic name.
    pub vhost: Option<String>,
    /// Only for a new queue (default 1).
    pub partitions: Option<i32>,
    /// Whether to create the dead-letter topic `NAME.dead` (default true, or false with `protocol`).
    pub dead_letters: Option<bool>,
    /// Maximum delivery attempts per record; 0 for no limit.
    pub attempts: Option<u16>,
    /// The delay before the first retry, which doubles with each attempt.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub backoff: Option<Box<RawValue>>,
    /// How long a record stays locked for its consumer.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub lock: Option<Box<RawValue>>,
    /// How long a record may wait before it expires, with a unit, as in `1h`; 0 for ever.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub ttl: Option<Box<RawValue>>,
    /// The number of unfinished records per partition at which appends get status 429; -1 for no limit.
    pub max_records: Option<i64>,
    /// `key` delivers the records of each key one at a time, in order. The default is `none`.
    pub order: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NamedQueue {
    pub name: String,
    pub jobs: bool,
    pub partitions: usize,
    /// The dead-letter topic.
    pub dead_letters: Option<String>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeletedQueue {
    pub deleted_topics: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Purged {
    pub purged: u64,
    pub next: Option<String>,
}
