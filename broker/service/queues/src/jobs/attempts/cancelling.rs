//! Cancels the pending jobs of a purge, and removes cancelled jobs from the queue.

use std::{ops::Range, sync::Arc};

use alluvium_service_core::{broker::Broker, error::ServiceError, lock};
use replication::Partition;

use super::JobQueue;
use crate::jobs::{
    event::{State, Status},
    owner::loaded,
    store::{self, Tracked},
    transitions::cancellation,
};

/// The number of offsets that a purge handles in one step.
const PURGE_STEP: i64 = 4096;

impl JobQueue {
    /// Cancels the pending jobs at the start of `offsets`, and removes that part from it. Returns their number.
    pub(in crate::jobs) async fn purge_jobs(
        &self,
        broker: &Arc<Broker>,
        offsets: &mut Range<i64>,
    ) -> Result<u64, ServiceError> {
        let step = offsets.start..offsets.end.min(offsets.start.saturating_add(PURGE_STEP));
        let read = store::read(&self.hosted.partition, step.clone().collect(), Tracked::of).await?;
        // The other records are events, which point to their job's record.
        let is_job = |(offset, job): &(i64, Tracked)| {
            job.status.as_ref().is_some_and(|status| status.event.job == *offset)
        };
        let (job_offsets, mut jobs): (Vec<_>, Vec<_>) = read.into_iter().filter(is_job).unzip();

        let cancel = |at: usize, status: &Status| {
            let cancelled = cancellation(status)?;
            let is_pending = status.event.state == State::Pending && status.event.job == job_offsets[at];
            is_pending.then_some(cancelled)
        };
        store::update(broker, &self.indexed(broker)?, &mut jobs, cancel).await?;

        jobs.retain(|job| job.is_changed);
        cancelled(broker, &self.hosted.partition, &jobs);
        offsets.start = step.end;
        Ok(jobs.len() as u64)
    }
}

/// Tells the partition's queue, if it is loaded, of jobs that were cancelled.
pub(in crate::jobs) fn cancelled(broker: &Broker, partition: &Partition, jobs: &[Tracked]) {
    let Some(queue) = loaded(broker, partition) else { return };
    for job in jobs.iter().filter(|job| job.is_changed) {
        let Some(offset) = job.status.as_ref().map(|status| status.event.job) else { continue };
        lock(&queue.attempts).note_cancellation(offset);
        queue.follow(broker, offset, job);
    }
}
