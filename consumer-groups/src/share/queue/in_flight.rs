//! In-flight batches: the offset ranges that Kafka's share consumers first acquired in one fetch. Kafka redelivers and
//! throttles records by these ranges. They are not stored.

use std::{collections::BTreeMap, ops::Range};

use super::{PAGE, Queue, RecordMeta};

#[derive(Debug, Default)]
pub(super) struct InFlightBatches {
    /// The end of each range, by its start. The ranges do not overlap.
    ends: BTreeMap<i64, i64>,
    /// The number of ranges after the finished ones were last removed. They are removed whenever it has doubled.
    pruned_len: usize,
}

impl InFlightBatches {
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    fn containing(&self, offset: i64) -> Option<Range<i64>> {
        let (start, end) = self.ends.range(..=offset).next_back()?;
        (offset < *end).then_some(*start..*end)
    }
}

impl Queue {
    /// Makes an in-flight batch of the new records in `taken`, and the rest of their last record batch.
    pub(super) fn begin_in_flight_batch(&mut self, taken: &[(RecordMeta, i16)]) {
        let covered = self.in_flight_batches.ends.last_key_value().map_or(0, |(_, end)| *end);
        let first = taken.iter().find(|(it, _)| it.offset >= covered);
        let Some(((first, _), (last, _))) = first.zip(taken.last()) else { return };
        let rest = self.ready.values().take_while(|it| it.batch == last.batch).map(|it| it.offset);
        let end = rest.fold(last.offset.max(first.offset), i64::max) + 1;
        self.add_in_flight_batch(first.offset..end);
    }

    /// The in-flight batch of a record. A failed record that has none, as after a leader change, forms one with the
    /// failed records that follow it.
    pub(super) fn in_flight_batch(&mut self, offset: i64) -> Option<Range<i64>> {
        let batches = &self.in_flight_batches;
        if let Some(batch) = batches.containing(offset) {
            return Some(batch);
        }
        let joins = |it: &i64| self.tried.contains_key(it) && !batches.ends.contains_key(it);
        let end = (offset..offset + PAGE).take_while(joins).last()? + 1;
        self.add_in_flight_batch(offset..end);
        Some(offset..end)
    }

    fn add_in_flight_batch(&mut self, batch: Range<i64>) {
        let InFlightBatches { ends, pruned_len } = &mut self.in_flight_batches;
        if ends.len() > 2 * *pruned_len {
            ends.retain(|start, end| {
                self.locked.range(*start..*end).next().is_some()
                    || self.tried.range(*start..*end).next().is_some()
            });
            *pruned_len = ends.len();
        }
        ends.insert(batch.start, batch.end);
    }
}
