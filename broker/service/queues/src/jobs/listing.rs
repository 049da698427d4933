//! Lists the jobs of a partition, most recently changed first, by reading the log backwards.

use std::{
    ops::{ControlFlow, Range},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::bounded;
use alluvium_service_core::{
    error::ServiceError,
    keys::{entry::Term, index::IndexedPartition},
    partitions::local_log::{self, READ_BYTES, corrupt, run_blocking},
};
use bytes::Bytes;
use replication::{Isolation, Partition};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    event::{JobCounts, State, Status},
    lifecycle::counts,
};

/// A request stops reading after this long, and returns a cursor.
const SCAN_TIME: Duration = Duration::from_millis(300);
/// A tenth of `SCAN_TIME`, so that a step of twice the size overruns the deadline by little.
const QUICK_STEP: Duration = Duration::from_millis(30);
/// The number of offsets that are read in one step. It doubles after each step that takes less than `QUICK_STEP`.
const STEP: Range<i64> = 16..4096;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub(crate) counts: JobCounts,
    pub(crate) jobs: Vec<(Bytes, Status)>,
    /// The offsets that were searched. The start is 0 if nothing is left before it.
    pub(crate) searched: Range<i64>,
}

/// Finds up to `limit` jobs whose last record is below `before`.
pub(super) async fn list(
    indexed: &Arc<IndexedPartition>,
    state: Option<State>,
    before: i64,
    limit: usize,
    queue_delay_ms: i64,
) -> Result<Listed, ServiceError> {
    let known = indexed.synchronize().await?;
    let log_start = indexed.offsets()?.log_start;
    let end = before.min(known.end);
    let deadline = Instant::now() + SCAN_TIME;
    let jobs_in_state = state.map_or(u64::MAX, |state| counts(known).of(state));

    let mut jobs = Vec::new();
    let mut start = end;
    let mut step = STEP.start;
    while start > log_start
        && jobs.len() < limit
        && (jobs.len() as u64) < jobs_in_state
        && Instant::now() < deadline
    {
        let begun = Instant::now();
        let range = (start - step).max(log_start)..start;
        start = range.start;
        let found =
            run_blocking(&indexed.partition, move |partition| scan(partition, range, state, queue_delay_ms))
                .await?;

        // Only a job's last record is its status.
        let hashes: Vec<_> = found.iter().map(|(id, _)| indexed.hash(Term::Key(id))).collect();
        let last_records = indexed.last(&hashes).await?;
        let current = found
            .into_iter()
            .zip(last_records)
            .filter(|((_, status), last)| last.is_some_and(|last| last.offset == status.offset));
        jobs.extend(current.rev().map(|(job, _)| job));

        if begun.elapsed() < QUICK_STEP {
            step = (step * 2).min(STEP.end);
        }
    }

    if let Some((_, first_omitted)) = jobs.get(limit) {
        // Too many were found. The next request continues with the first one that is left out.
        start = first_omitted.offset + 1;
        jobs.truncate(limit);
    } else if start <= log_start || jobs.len() as u64 >= jobs_in_state {
        // The log is exhausted, or every job in this state has been found.
        start = 0;
    }
    Ok(Listed { counts: counts(known), jobs, searched: start..end })
}

/// Reads the ID and status of each record in `range` that has this state, oldest first. Blocks.
fn scan(
    partition: &Arc<Partition>,
    range: Range<i64>,
    state: Option<State>,
    queue_delay_ms: i64,
) -> Result<Vec<(Bytes, Status)>, ServiceError> {
    let mut found = Vec::new();
    let mut offset = range.start;
    while offset < range.end {
        let (batches, next) = local_log::read(partition, offset, READ_BYTES / 4, Isolation::ReadUncommitted)?;
        for batch in batches.iter().take_while(|batch| batch.base_offset() < range.end) {
            let visited = bounded::for_each(batch, |record| {
                if let Ok(record) = record
                    && range.contains(&record.offset)
                    && state.is_none_or(|state| State::of(&record) == state)
                    && let Some(id) = record.key
                {
                    found.push((Bytes::copy_from_slice(id), Status::shown(&record, queue_delay_ms)));
                }
                ControlFlow::Continue(())
            });
            visited.map_err(corrupt)?;
        }
        offset = next;
    }
    Ok(found)
}
