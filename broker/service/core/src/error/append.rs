//! Why a batch failed.

use alluvium_formats::time::Rfc3339;
use alluvium_protocol::{ErrorCode, Str};
use log_store::batch::{BatchError, RejectionReason};

use crate::error::{CurrentLeader, HasErrorCode, ServiceError};

/// The error for one batch. A request can list any number of partitions, and the response repeats the error message for
/// each. To keep responses small, messages therefore omit the topic name, and most are static strings.
#[derive(Clone, Debug)]
pub struct AppendError {
    pub code: ErrorCode,
    pub message: Str,
    /// The invalid records: their index in the batch, and the reason.
    pub records: Vec<(i32, Str)>,
    /// See `AppendOptions::leader_hints`.
    pub leader: Option<CurrentLeader>,
}

impl AppendError {
    pub fn new(code: ErrorCode, message: impl Into<Str>) -> Self {
        Self { code, message: message.into(), records: Vec::new(), leader: None }
    }

    pub(crate) fn from_static(code: ErrorCode, message: &'static str) -> Self {
        Self::new(code, Str::from_static(message))
    }
}

impl From<BatchError> for AppendError {
    fn from(error: BatchError) -> Self {
        let BatchError::Rejected(records) = &error else { return Self::new(error.code(), error.to_string()) };

        let records: Vec<_> =
            records.iter().map(|record| (record.index, Str::from(format_reason(record.reason)))).collect();
        let (index, reason) = &records[0];
        let message = format!("{} record(s) rejected; first: record {index}, {reason}", records.len());
        Self { records, ..Self::new(error.code(), message) }
    }
}

impl From<AppendError> for ServiceError {
    fn from(error: AppendError) -> Self {
        Self::new(error.code, &*error.message)
    }
}

/// Formats the reason for rejecting a record, showing timestamps as dates.
fn format_reason(reason: RejectionReason) -> String {
    match reason {
        RejectionReason::Timestamp { timestamp, earliest, latest } => {
            let (side, limit, setting) =
                if timestamp > latest { ("ahead", latest, "after") } else { ("back", earliest, "before") };
            format!(
                "timestamp {timestamp} ({}) is too far {side}: message.timestamp.{setting}.max.ms allows up to {}",
                Rfc3339(timestamp),
                Rfc3339(limit)
            )
        }
        other => other.to_string(),
    }
}
