//! Jobs, and the queues that hold them.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::UnknownFields;

/// A job. Times are milliseconds since the Unix epoch. Fields that have no value are left out.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Job {
    pub id: String,
    /// `pending`, `running`, `completed`, `failed` or `cancelled`. Left out if the caller may not read the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub state: Option<JobState>,
    /// The number of attempts that have started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempts: Option<i16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub submitted_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updated_at: Option<i64>,
    /// The earliest time of the next attempt, if the job is delayed or an attempt has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    /// Why the last attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// A string, or `{"base64": ".."}`. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<Value>,
    /// A string, or `{"base64": ".."}`. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<Value>,
    /// The name-value pairs of the job's record, which include its delay, priority and time to live. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Value>))]
    pub headers: Option<Vec<[Value; 2]>>,
    /// The last 200 changes of state since the submission, oldest first. Not in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Vec<JobChange>>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobChange {
    pub time: i64,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: JobState,
    pub attempt: i16,
    /// Why the attempt failed, if this change ended it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

/// The state of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    Pending,
    Running,
    Completed,
    Failed,
    Cancelled,
    #[serde(untagged)]
    Other(String),
}

impl JobState {
    pub fn name(&self) -> &str {
        match self {
            Self::Pending => "pending",
            Self::Running => "running",
            Self::Completed => "completed",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Other(name) => name,
        }
    }
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Jobs {
    pub counts: JobTotals,
    /// Most recently changed first.
    pub jobs: Vec<Job>,
    /// Pass this as `cursor` to continue. Null at the end. A search is limited in time, so a page may be short or empty.
    pub next: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobQueues {
    pub queues: Vec<JobQueue>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobQueue {
    pub name: String,
    /// Null while a partition has no leader.
    pub counts: Option<JobTotals>,
}

/// The final states also count jobs that retention has deleted, until it has emptied a partition.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct JobTotals {
    pub pending: u64,
    pub running: u64,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
}
