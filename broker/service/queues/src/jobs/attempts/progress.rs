//! The progress that workers have reported, but that is not in the log yet.

use std::sync::Arc;

use alluvium_service_core::{broker::Broker, error::ServiceError, lock};
use replication::Partition;

use super::JobQueue;
use crate::jobs::{
    event::Status,
    owner::loaded,
    store::{self, Tracked},
    transitions::{PROGRESS_INTERVAL_MS, progressed},
};

impl JobQueue {
    /// Stores the progress that had to wait, because a job's progress is stored at most once per
    /// `PROGRESS_INTERVAL_MS`.
    pub(super) async fn store_progress(&self, broker: &Arc<Broker>) -> Result<(), ServiceError> {
        let (known, mut jobs) = self.due_progress(broker.clock.now_ms());
        if jobs.is_empty() {
            return Ok(());
        }

        let decide = |at: usize, status: &Status| {
            // Another event has come first.
            if status.offset != known[at].offset {
                return None;
            }
            Some((progressed(status, known[at].event.progress.clone()), None))
        };
        store::update(broker, &self.indexed(broker)?, &mut jobs, decide).await?;

        for (status, job) in known.iter().zip(&jobs) {
            self.follow(broker, status.event.job, job);
        }
        Ok(())
    }

    fn due_progress(&self, now_ms: i64) -> (Vec<Status>, Vec<Tracked>) {
        let attempts = lock(&self.attempts);
        attempts
            .unstored
            .iter()
            .filter_map(|offset| attempts.running.get(offset))
            .filter(|attempt| now_ms - attempt.status.time_ms >= PROGRESS_INTERVAL_MS)
            .map(|attempt| (attempt.status.clone(), attempt.job()))
            .unzip()
    }
}

/// Adds the progress that workers have reported but that is not stored yet.
pub(in crate::jobs) fn add_progress<'a>(
    broker: &Broker,
    partition: &Partition,
    statuses: impl Iterator<Item = &'a mut Status>,
) {
    let Some(queue) = loaded(broker, partition) else { return };
    let attempts = lock(&queue.attempts);
    for status in statuses {
        if let Some(attempt) = attempts.running.get(&status.event.job)
            && attempt.status.offset == status.offset
        {
            status.event.progress.clone_from(&attempt.status.event.progress);
        }
    }
}
