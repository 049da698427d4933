//! Offsets in logs that a restore has shortened.

use std::collections::HashMap;

use uuid::Uuid;

use super::{Coordinator, offset_record};
use crate::{assigned::PartitionId, record::Record, request::CommittedOffset};

impl Coordinator {
    /// The records that make a queue deliver these offsets again, if it has finished them. `offsets` must be sorted.
    pub fn reopen(&mut self, queue: &str, partition: PartitionId, offsets: &[i64]) -> Vec<Record> {
        self.ledger.reopen(queue, partition, offsets)
    }

    /// The records that move each group and queue back to the end of its partition, if it is beyond that.
    pub fn lower_offsets(
        mut self,
        topic_ids: &HashMap<&str, Uuid>,
        ends: &HashMap<PartitionId, i64>,
    ) -> Vec<Record> {
        let mut records = Vec::new();
        for stored in self.offsets() {
            let Some(&topic_id) = topic_ids.get(&**stored.topic) else { continue };
            let Some(&end_offset) = ends.get(&PartitionId::new(topic_id, stored.partition)) else { continue };
            if stored.committed.offset > end_offset {
                // The committed epoch is that of a lost record.
                let lowered =
                    CommittedOffset { offset: end_offset, leader_epoch: -1, ..stored.committed.clone() };
                records.push(offset_record(stored.key(), &lowered));
            }
        }

        self.ledger.restore(ends, &mut records);
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{GroupConfig, share::ledger::Lease};

    #[test]
    fn a_restored_queue_ends_with_its_log_and_accepts_any_leader() {
        let topic = Uuid::from_u128(1);
        let lease = |leader_epoch| Lease { leader_epoch, id: 7, sequence: 0 };
        let mut lost = Coordinator::new(GroupConfig::default());
        let mut records = Vec::new();
        for (index, start) in [(0, 9), (1, 3)] {
            lost.ledger
                .load("q", PartitionId::new(topic, index), lease(70_000), start, &mut records)
                .unwrap();
        }
        records.extend(lost.lower_offsets(
            &HashMap::new(),
            &[(PartitionId::new(topic, 0), 5), (PartitionId::new(topic, 1), 5)].into(),
        ));
        let mut restored = Coordinator::new(GroupConfig::default());
        for record in &records {
            restored.replay(&record.key, record.value.as_deref()).unwrap();
        }
        assert!(restored.ledger.has_begun("q", topic));
        for (index, start) in [(0, 5), (1, 3)] {
            restored
                .ledger
                .load("q", PartitionId::new(topic, index), lease(65_537), 0, &mut records)
                .unwrap();
            assert_eq!(
                restored.ledger.progress_by_partition("q")[&PartitionId::new(topic, index)].start,
                start
            );
        }
    }
}
