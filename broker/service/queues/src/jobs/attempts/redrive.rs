//! Prepares the dead letters of failed jobs for a redrive.

use std::{collections::HashMap, sync::Arc};

use alluvium_formats::records::json::ConsumedRecord;
use alluvium_service_core::{broker::Broker, error::ServiceError};

use super::JobQueue;
use crate::jobs::{
    event::State,
    store::{self, Tracked},
};

/// The `alluvium-reuse` header for the dead letter of each failed job, by offset. It says which job with the same ID
/// the redriven one may replace: only this failure (`failed@OFFSET`), any failure (`failed`), or none (`false`).
pub(in crate::jobs) async fn reuse_headers(
    broker: &Arc<Broker>,
    queue: &JobQueue,
    records: &[ConsumedRecord],
) -> Result<HashMap<i64, String>, ServiceError> {
    let mut jobs: Vec<_> =
        records.iter().map(|record| Tracked::new(record.key.clone().unwrap_or_default(), None)).collect();
    store::refresh(&queue.indexed(broker)?, &mut jobs.iter_mut().collect::<Vec<_>>()).await?;

    let header = |(record, job): (&ConsumedRecord, Tracked)| {
        let value = match job.status.filter(|status| status.event.job == record.offset) {
            Some(status) if status.event.state == State::Failed => format!("failed@{}", status.offset),
            // The index has not reached the failure yet.
            Some(_) => "failed".to_owned(),
            // The ID has been used for another job since, or is gone.
            None => "false".to_owned(),
        };
        (record.offset, value)
    };
    Ok(records.iter().zip(jobs).map(header).collect())
}
