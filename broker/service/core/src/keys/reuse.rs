//! Finds the keys that clients have used again since the last event, which the stored totals therefore count twice.

use std::{
    ops::{ControlFlow, Range},
    sync::Arc,
};

use super::{
    checks::REUSE,
    entry::{Scanned, Term, for_each, header, visit},
    index::IndexedPartition,
    lifecycle::{KeyState, Lifecycle},
};
use crate::{error::ServiceError, partitions::local_log::run_blocking};

/// The number of offsets that are read, so that a long backlog does not delay the loading of the index. A key that is
/// used again further into such a backlog stays in the count of its former state.
const MAX_OFFSETS: i64 = 10_000;
/// The number of a key's entries that are in memory at once.
const PAGE: usize = 4096;

/// The final states that the clients' records in `range` have replaced. The range has no event.
pub(super) async fn replaced_states(
    indexed: &Arc<IndexedPartition>,
    lifecycle: &'static dyn Lifecycle,
    range: Range<i64>,
) -> Result<Vec<KeyState>, ServiceError> {
    let range = range.start..range.end.min(range.start + MAX_OFFSETS);
    let reusing = run_blocking(&indexed.partition, move |partition| {
        let mut reusing = Vec::new();
        for_each(partition, range, |scanned| {
            if let Scanned::Record(record) = scanned
                && let Some(key) = record.key
                && header(&record, REUSE).is_some()
            {
                reusing.push((Term::Key(key).hash(partition.topic_id()), record.offset));
            }
        })?;
        Ok(reusing)
    });

    let mut replaced = Vec::new();
    for (hash, offset) in reusing.await? {
        replaced.extend(previous_offset(indexed, hash, offset).await?);
    }
    replaced.sort_unstable();

    let states = run_blocking(&indexed.partition, move |partition| {
        let mut states = Vec::new();
        visit(partition, &replaced, |record| {
            states.push(lifecycle.state_of(&record));
            ControlFlow::Continue(())
        })?;
        states.retain(|state| lifecycle.is_final(*state));
        Ok(states)
    });
    states.await
}

/// The offset of a key's last record below `before`.
async fn previous_offset(
    indexed: &Arc<IndexedPartition>,
    hash: u128,
    before: i64,
) -> Result<Option<i64>, ServiceError> {
    let mut previous: Option<i64> = None;
    loop {
        let from = previous.map_or(0, |offset| offset + 1);
        let mut page = indexed.range(hash, from, PAGE).await?;
        page.retain(|offset| *offset < before);

        previous = page.last().copied().or(previous);
        if page.len() < PAGE {
            return Ok(previous);
        }
    }
}
