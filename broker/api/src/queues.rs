//! Receiving and acknowledging the records of a queue.

use serde::{Deserialize, Serialize};
use serde_json::{Value, value::RawValue};

use crate::lists::bounded;

/// The response to `receive`, as a client reads it. The broker writes it from a type of its own, which serializes the
/// records' bytes without copying them.
#[derive(Deserialize)]
pub struct Received {
    pub records: Vec<Delivery>,
}

/// A locked record. Its key, value and headers are strings if they are valid UTF-8, and `{"base64": ".."}` otherwise.
#[derive(Deserialize)]
pub struct Delivery {
    pub partition: i32,
    pub offset: i64,
    pub key: Value,
    pub value: Value,
    /// Name-value pairs.
    pub headers: Vec<[Value; 2]>,
    /// The number of this delivery attempt, starting at 1.
    pub delivery_count: i16,
    pub receipt: String,
    pub lock_ms: u64,
    /// In a job queue, the job's ID.
    pub job: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Receipts {
    #[serde(deserialize_with = "bounded")]
    pub receipts: Vec<String>,
    /// For `reject` and `release`: the reason to store in the dead-letter record, or as a job's error, up to 1 KiB.
    #[serde(alias = "error")]
    pub reason: Option<String>,
    /// For `release`: the delay before redelivery, in seconds or as a duration such as `"1h30m"`.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub delay: Option<Box<RawValue>>,
    /// For `renew`: the new duration of the lock, from 1 s to 12 h.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub lock: Option<Box<RawValue>>,
    /// For `ack` in a job queue: the result of one job, at most 256 KiB, written like a record's value.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub result: Option<Box<RawValue>>,
    /// Instead of `result`: one result per receipt.
    #[serde(default, deserialize_with = "bounded")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Object>, required = false))]
    pub results: Vec<Box<RawValue>>,
    /// In a job queue: how far the jobs have got, at most 1 KiB.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub progress: Option<Box<RawValue>>,
}
