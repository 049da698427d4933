//! Rebuilds the coordinator from its log, and writes its state as a snapshot.

use std::sync::Arc;

use bytes::Bytes;

use super::{Coordinator, Group, Outcome, offset_record, stored_bytes};
use crate::{
    Producer,
    classic::{ClassicGroup, GroupContext, Withheld},
    error::RecordError,
    own_record::KEY_VERSION,
    pending::{OffsetKey, PendingEntry},
    record::{GroupMetadata, Key, Record},
    request::CommittedOffset,
};

impl Coordinator {
    /// Replays one record of the partition. Must be called in offset order.
    ///
    /// # Errors
    /// [`RecordError`] if the record cannot be decoded; the state is then unchanged.
    pub fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordError> {
        match Key::decode(key)? {
            Key::Offset { group_id, topic, partition } => {
                self.replay_offset(&OffsetKey { group_id, topic, partition }, value)
            }
            Key::Group { group_id } => self.replay_classic_group(&group_id, value),
            Key::Unknown { version: KEY_VERSION } => self.replay_own(key, value),
            Key::Unknown { .. } => Ok(()),
        }
    }

    fn replay_offset(&mut self, key: &OffsetKey, value: Option<&[u8]>) -> Result<(), RecordError> {
        let Some(value) = value else {
            self.take_offset(key);
            self.remove_if_unused(&key.group_id);
            return Ok(());
        };

        // Compacting this log appends a copy of every live offset. If such a copy were treated as a new commit, it
        // would supersede pending transactional offsets. So skip a record that equals the stored offset.
        let committed = CommittedOffset::decode(value)?;
        if self.find_offset(&key.group_id, &key.topic, key.partition) != Some(&committed) {
            self.put_offset(key, committed, 0);
        }
        Ok(())
    }

    fn replay_classic_group(&mut self, group_id: &Arc<str>, value: Option<&[u8]>) -> Result<(), RecordError> {
        let Some(value) = value else {
            self.replace_group(group_id, ClassicGroup::new(group_id.clone(), 0));
            self.remove_if_unused(group_id);
            return Ok(());
        };

        let metadata = GroupMetadata::decode(value)?;
        metadata.check_distinct()?;

        let classic = ClassicGroup::load(group_id.clone(), metadata, Bytes::copy_from_slice(value));
        self.replace_group(group_id, classic);
        Ok(())
    }

    pub(super) fn replay_withheld(
        &mut self,
        group_id: &Arc<str>,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        let withheld = Withheld::decode(group_id, value)?;
        let group = self.groups.entry(group_id.clone()).or_insert_with(|| Group::new(group_id, 0));

        self.live_bytes -= stored_bytes(&group.classic);
        group.classic.withheld = withheld;
        self.live_bytes += stored_bytes(&group.classic);
        self.remove_if_unused(group_id);
        Ok(())
    }

    /// Replays a transactional record, which takes effect when its transaction commits.
    ///
    /// # Errors
    /// As [`Coordinator::replay`].
    pub fn replay_in_transaction(
        &mut self,
        producer: Producer,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        let Key::Offset { group_id, topic, partition } = Key::decode(key)? else { return Ok(()) };
        let Some(value) = value else { return Ok(()) };
        let offset_key = OffsetKey { group_id, topic, partition };
        let committed = CommittedOffset::decode(value)?;

        // Compaction of this log appends a copy of every pending transactional offset. If the offset is already
        // pending, skip the copy, so that the offset keeps its original place in the write order.
        if !self.pending.contains(producer, &offset_key, &committed) {
            self.put_pending(producer, offset_key, committed);
        }
        Ok(())
    }

    /// Starts the timeouts once the whole partition was replayed.
    pub fn loaded(&mut self, now_ms: i64) -> Outcome {
        let mut outcome = Outcome::default();
        let context = &mut GroupContext {
            now_ms,
            config: &self.config,
            catalog: &*self.catalog,
            deadlines: &mut self.deadlines,
            outcome: &mut outcome,
        };
        for group in self.groups.values_mut() {
            group.classic.loaded(context);
            if let Some(assigned) = &mut group.assigned {
                assigned.loaded(context);
            }
        }

        self.schedule_expiry(now_ms);
        outcome
    }

    /// Returns the whole state as records, for compacting the log. Replaying these records into an empty coordinator
    /// gives the same state as replaying the log. A failover can interrupt compaction, leaving the old log followed by
    /// a prefix of these records. Replaying such a log must also give the same state.
    pub fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        let classic_groups = self.groups.iter().filter_map(|(group_id, group)| {
            let value = group.classic.stored()?.clone();
            Some(Record::new(Key::Group { group_id: group_id.clone() }.encode(), Some(value)))
        });
        let withheld = self.groups.values().filter_map(|group| group.classic.withheld.record().cloned());
        let assigned_groups =
            self.groups.values().flat_map(|group| &group.assigned).flat_map(|group| group.records());
        let share_partitions = self.ledger.records();
        let committed_offsets = self.offsets().map(|stored| offset_record(stored.key(), stored.committed));
        let superseded_offsets = self.pending.superseded().into_iter().map(pending_record);
        let pending_offsets = self.pending.not_superseded().into_iter().map(pending_record);

        // The last write wins on replay. So the transactional offsets that a later commit has superseded must precede
        // the committed offsets, and the other transactional offsets must follow them.
        superseded_offsets
            .chain(withheld)
            .chain(classic_groups)
            .chain(assigned_groups)
            .chain(share_partitions)
            .chain(committed_offsets)
            .chain(pending_offsets)
    }
}

fn pending_record(entry: PendingEntry<'_>) -> Record {
    Record { transaction: Some(entry.producer), ..offset_record(entry.key.clone(), &entry.offset.committed) }
}
