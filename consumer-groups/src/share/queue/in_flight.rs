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
        let covered_end = self.in_flight_batches.ends.last_key_value().map_or(0, |(_, end)| *end);
        let Some((first_new, _)) = taken.iter().find(|(record, _)| record.offset >= covered_end) else {
            return;
        };
        let Some((last, _)) = taken.last() else { return };

        let mut last_offset = last.offset.max(first_new.offset);
        for record in self.ready.values().take_while(|record| record.batch == last.batch) {
            last_offset = last_offset.max(record.offset);
        }
        self.add_in_flight_batch(first_new.offset..last_offset + 1);
    }

    /// The in-flight batch of a record. A failed record that has none, as after a leader change, forms one with the
    /// failed records that follow it.
    pub(super) fn find_or_form_in_flight_batch(&mut self, offset: i64) -> Option<Range<i64>> {
        let batches = &self.in_flight_batches;
        if let Some(batch) = batches.containing(offset) {
            return Some(batch);
        }

        let joins = |next: &i64| self.tried.contains_key(next) && !batches.ends.contains_key(next);
        let end = (offset..offset + PAGE).take_while(joins).last()? + 1;
        self.add_in_flight_batch(offset..end);
        Some(offset..end)
    }

    fn add_in_flight_batch(&mut self, batch: Range<i64>) {
        let InFlightBatches { ends, pruned_len } = &mut self.in_flight_batches;
        if ends.len() > 2 * *pruned_len {
            ends.retain(|start, end| {
                let has_locked = self.locked.range(*start..*end).next().is_some();
                has_locked || self.tried.range(*start..*end).next().is_some()
            });
            *pruned_len = ends.len();
        }

        ends.insert(batch.start, batch.end);
    }
}
