//! The cron schedules of job queues.

use serde::{Deserialize, Serialize};
use serde_json::{Value, value::RawValue};

use crate::UnknownFields;

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewSchedule {
    /// `[SECOND] MINUTE HOUR DAY MONTH WEEKDAY`, or a name such as `@daily`.
    pub cron: String,
    /// An IANA name, such as `Europe/Berlin`. The default is `UTC`.
    pub time_zone: Option<String>,
    /// The payload of each job, at most 4 KiB, written like a record's value.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub payload: Option<Box<RawValue>>,
    pub priority: Option<u8>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Schedule {
    pub name: String,
    pub cron: String,
    pub time_zone: String,
    pub payload: Value,
    pub priority: u8,
    /// The principal whose permissions the submissions need.
    pub creator: String,
    /// The next tick, in milliseconds since the Unix epoch.
    pub next_at: Option<i64>,
    /// How the pattern is read, if cron dialects disagree on it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Schedules {
    pub schedules: Vec<Schedule>,
}
