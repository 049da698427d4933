//! Compares a partition's records with the source's, at the same offsets.
//!
//! In a compacted topic, either cluster may lack a record. There, a pass takes these steps:
//! 1. It merges the logs, and collects the keys whose last record only one cluster has.
//! 2. It reads on beyond the compared range, and drops the keys that are written again there. Compaction may have
//!    removed their earlier records.
//! 3. It looks for the values that a tombstone deletes in only one cluster.
//! 4. It reads each value that is left, a *suspect*, once more. Compaction removes a tombstone only after the values
//!    before it, so a value that is still there was not deleted during the pass.
//!
//! If the keys do not fit into memory, each pass takes one range of their hashes.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
};

use alluvium_client::lock;
use alluvium_service_core::error::ServiceError;
use replication::Isolation;

use super::{
    last_values::{LastValues, Suspect},
    logs::{Chunk, Entry, Logs, Side, passing},
};
use crate::{copying::requests::CompareRequest, report::Comparison};

/// Compares the records within `wanted` that both clusters can have, and reports to `result`.
pub(super) async fn run(
    request: CompareRequest,
    wanted: Range<i64>,
    result: Arc<Mutex<Comparison>>,
) -> Result<(), ServiceError> {
    let copied = request.range.clone();
    let copy_start =
        request.mirror.start_offset(&request.topic, request.partition).unwrap_or(0).max(copied.start);
    let is_compacted = request.is_compacted;
    let is_stopped = !request.mirror.topics.contains_key(&request.topic);
    let Some(logs) = Logs::open(request).await? else {
        lock(&result).difference = Some("the source's topic was deleted and recreated".to_owned());
        return Ok(());
    };

    let source = logs.range(Side::Source, Isolation::ReadUncommitted).await?;
    // The comparison ends with the shorter log. In a compacted topic, it also ends at an open transaction.
    let mut end = wanted.end.min(copied.end).min(source.end);
    if is_compacted {
        for side in [Side::Source, Side::Here] {
            end = end.min(logs.range(side, Isolation::ReadCommitted).await?.end);
        }
    }
    let counted_from = wanted.start.min(end);
    let lag = (source.end - copied.end).max(0);
    *lock(&result) = Comparison { next: Some(counted_from), end, lag, ..Comparison::default() };

    // A compacted topic is read from its start, because the last values also depend on what earlier calls have counted.
    let start = copy_start.max(source.start).max(if is_compacted { 0 } else { counted_from });
    let mut scan = Scan { logs, range: start..end, counted_from, is_compacted, is_stopped, result };
    let mut difference = scan.find_difference().await?;
    if difference.is_none() && source.end < copied.end {
        difference =
            Some(format!("the source's log ends at offset {}, and the copy at {}", source.end, copied.end));
    }
    lock(&scan.result).difference = difference;
    Ok(())
}

struct Scan {
    logs: Logs,
    /// The offsets to compare. The start follows the retention of both clusters.
    range: Range<i64>,
    /// The records below this offset are in the result, or in an earlier one.
    counted_from: i64,
    is_compacted: bool,
    /// Whether clients may have written here.
    is_stopped: bool,
    result: Arc<Mutex<Comparison>>,
}

impl Scan {
    async fn find_difference(&mut self) -> Result<Option<String>, ServiceError> {
        let mut next_hash = Some(0);
        while let Some(first_hash) = next_hash {
            let mut values = LastValues::from_hash(first_hash);
            if let Some(difference) = self.merge_logs(&mut values).await? {
                return Ok(Some(difference));
            }
            next_hash = values.next_hash();

            self.read_later(Side::Source, &mut values).await?;
            let is_complete_here = self.read_later(Side::Here, &mut values).await?;
            self.recall_deleted(&mut values).await?;

            let mut suspects = values.into_suspects();
            if self.is_stopped && !is_complete_here {
                // A client may have deleted the key here, with a tombstone that has expired.
                suspects.retain(|suspect| suspect.side == Side::Here);
            }
            if let Some(suspect) = self.confirm(&suspects).await? {
                return Ok(Some(describe(suspect)));
            }
        }
        Ok(None)
    }

    /// Step 1. Returns the first difference.
    async fn merge_logs(&mut self, values: &mut LastValues) -> Result<Option<String>, ServiceError> {
        let mut source = Chunk { reached: self.range.start, ..Chunk::default() };
        let mut here = Chunk { reached: self.range.start, ..Chunk::default() };
        loop {
            let reached = source.reached.min(here.reached).min(self.range.end);
            let difference = self.merge(&mut source, &mut here, reached, values);
            if difference.is_some() || reached >= self.range.end {
                return Ok(difference);
            }

            // The side that is behind has no entries left.
            let (side, chunk) =
                if source.reached == reached { (Side::Source, &mut source) } else { (Side::Here, &mut here) };
            let offset = reached.max(self.range.start);
            *chunk = self.logs.read(side, offset).await?;
            if chunk.reached == reached {
                return Err(passing(format!("a log has shrunk to offset {offset} during the comparison")));
            }
            self.range.start = self.range.start.max(chunk.log.start);
        }
    }

    /// Compares the entries below `end`, and removes them.
    fn merge(
        &mut self,
        source: &mut Chunk,
        here: &mut Chunk,
        end: i64,
        values: &mut LastValues,
    ) -> Option<String> {
        let mut result = lock(&self.result);
        loop {
            let first_offset = |chunk: &Chunk| chunk.entries.front().map_or(end, Entry::offset);
            let offset = first_offset(source).min(first_offset(here));
            if offset >= end {
                break;
            }
            let source_entry = take_at(source, offset);
            let own_entry = take_at(here, offset);
            if offset < self.range.start {
                continue;
            }

            // An offset is counted once, although several passes or calls may read it.
            let count = u64::from(offset >= self.counted_from);
            match (source_entry, own_entry) {
                (Some(theirs), Some(ours)) if theirs.fingerprint != ours.fingerprint => {
                    return Some(format!("the record at offset {offset} differs"));
                }
                (Some(_), Some(_)) => result.equal += count,
                _ if self.is_compacted => result.compacted += count,
                (Some(_), None) => return Some(format!("the record at offset {offset} is missing here")),
                (None, _) => return Some(format!("the record at offset {offset} is missing at the source")),
            }

            // A key is settled if both clusters update it alike at this offset, and in doubt if only one does.
            match (source_entry, own_entry) {
                (Some(theirs), Some(ours)) if theirs.update == ours.update => values.settle(&ours),
                // If both have the record, its transaction is committed in only one cluster.
                (Some(theirs), _) if theirs.update.is_some() => values.doubt(Side::Source, &theirs),
                (_, Some(ours)) => values.doubt(Side::Here, &ours),
                _ => {}
            }
        }

        self.counted_from = self.counted_from.max(end);
        result.next = Some(self.counted_from);
        None
    }

    /// Step 2: drops the keys that are written after the range. Returns whether the offsets that it has read had no
    /// gaps.
    async fn read_later(&mut self, side: Side, values: &mut LastValues) -> Result<bool, ServiceError> {
        let mut offset = self.range.end;
        let mut is_complete = true;
        while !values.is_empty() {
            let chunk = self.logs.read(side, offset).await?;
            for entry in &chunk.entries {
                values.settle(entry);
            }
            is_complete &= chunk.entries.len() as i64 == chunk.reached - offset;
            self.range.start = self.range.start.max(chunk.log.start);

            if chunk.reached >= chunk.log.end {
                break;
            }
            offset = chunk.reached;
        }
        Ok(is_complete)
    }

    /// Step 3: reads this cluster's log again, up to the last tombstone that only one cluster has.
    async fn recall_deleted(&mut self, values: &mut LastValues) -> Result<(), ServiceError> {
        let Some(end) = values.last_lone_tombstone() else { return Ok(()) };
        let mut offset = self.range.start;
        while offset < end {
            let chunk = self.logs.read(Side::Here, offset).await?;
            for entry in &chunk.entries {
                values.recall(entry);
            }
            if chunk.reached >= chunk.log.end {
                break;
            }
            offset = chunk.reached;
        }
        Ok(())
    }

    /// Step 4: the first suspect whose record is still there, and is not below the other cluster's log start.
    async fn confirm(&mut self, suspects: &[Suspect]) -> Result<Option<Suspect>, ServiceError> {
        let mut source = Chunk::default();
        let mut here = Chunk::default();
        for suspect in suspects {
            if suspect.offset < self.range.start {
                continue;
            }
            let chunk = if suspect.side == Side::Source { &mut source } else { &mut here };
            if chunk.reached <= suspect.offset {
                *chunk = self.logs.read(suspect.side, suspect.offset).await?;
            }
            if chunk.entries.binary_search_by_key(&suspect.offset, Entry::offset).is_err() {
                continue;
            }

            for side in [Side::Source, Side::Here] {
                let start = self.logs.range(side, self.logs.isolation).await?.start;
                self.range.start = self.range.start.max(start);
            }
            if suspect.offset >= self.range.start {
                return Ok(Some(*suspect));
            }
        }
        Ok(None)
    }
}

fn take_at(chunk: &mut Chunk, offset: i64) -> Option<Entry> {
    if chunk.entries.front()?.offset() == offset { chunk.entries.pop_front() } else { None }
}

fn describe(Suspect { side, offset, is_outdated }: Suspect) -> String {
    let (place, other_place) = match side {
        Side::Source => ("at the source", "here"),
        Side::Here => ("here", "at the source"),
    };
    let other_value = if is_outdated { "a later value" } else { "no value, or an earlier one" };
    format!(
        "the record at offset {offset} is the last value of its key {place}, but {other_place} the key has {other_value}"
    )
}
