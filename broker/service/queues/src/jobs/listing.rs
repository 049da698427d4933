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
/// The number of offsets that are read in one step. It grows while the steps are quick.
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
) -> Result<Listed, ServiceError> {
    let (known, log_start) = (indexed.synchronize().await?, indexed.offsets()?.log_start);
    let (end, deadline) = (before.min(known.end), Instant::now() + SCAN_TIME);
    let existing = state.map_or(u64::MAX, |state| counts(known).of(state));
    let (mut jobs, mut start, mut step) = (Vec::new(), end, STEP.start);
    while start > log_start
        && jobs.len() < limit
        && (jobs.len() as u64) < existing
        && Instant::now() < deadline
    {
        let (range, begun) = ((start - step).max(log_start)..start, Instant::now());
        start = range.start;
        let found = run_blocking(&indexed.partition, move |partition| scan(partition, range, state)).await?;
        let hashes: Vec<_> = found.iter().map(|(id, _)| indexed.hash(Term::Key(id))).collect();
        let last = indexed.last(&hashes).await?;
        let current = found
            .into_iter()
            .zip(last)
            .filter(|((_, status), last)| last.is_some_and(|it| it.offset == status.offset));
        jobs.extend(current.rev().map(|(job, _)| job));
        step = if begun.elapsed() < SCAN_TIME / 10 { (step * 2).min(STEP.end) } else { step };
    }
    if let Some((_, first_omitted)) = jobs.get(limit) {
        start = first_omitted.offset + 1;
        jobs.truncate(limit);
    } else if start <= log_start || jobs.len() as u64 >= existing {
        start = 0;
    }
    Ok(Listed { counts: counts(known), jobs, searched: start..end })
}

fn scan(
    partition: &Arc<Partition>,
    range: Range<i64>,
    state: Option<State>,
) -> Result<Vec<(Bytes, Status)>, ServiceError> {
    let (mut found, mut offset) = (Vec::new(), range.start);
    while offset < range.end {
        let (batches, next) = local_log::read(partition, offset, READ_BYTES / 4, Isolation::ReadUncommitted)?;
        for batch in batches.iter().take_while(|it| it.base_offset() < range.end) {
            let visited = bounded::for_each(batch, |record| {
                let record = record.ok().filter(|it| {
                    range.contains(&it.offset) && state.is_none_or(|state| State::of(it) == state)
                });
                found.extend(record.and_then(|it| Some((Bytes::copy_from_slice(it.key?), Status::of(&it)))));
                ControlFlow::Continue(())
            });
            visited.map_err(corrupt)?;
        }
        offset = next;
    }
    Ok(found)
}
