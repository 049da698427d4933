//! Finds the jobs that must run again after a restore.
//!
//! A queue that is restored from the bucket may count a job as finished although the job's last event was not uploaded.

use std::{ops::Range, sync::Arc};

use alluvium_service_core::keys::recount::unfinished;
use replication::Partition;

use super::lifecycle::JobStates;

/// The offsets of the pending and running jobs in `range`, in ascending order. Blocks.
///
/// # Errors
/// The log cannot be read.
pub fn unfinished_jobs(partition: &Arc<Partition>, range: Range<i64>) -> Result<Vec<i64>, String> {
    let jobs = unfinished(partition, &JobStates, range).map_err(|error| error.reason.to_string())?;
    let mut offsets: Vec<_> = jobs.iter().map(|job| job.offset).collect();
    offsets.sort_unstable();
    Ok(offsets)
}
