//! The durable state of one replica, and how the records of the write-ahead log change it.
//!
//! ```text
//!   checkpoint --> GroupStates --fold(record)--> GroupStates --> next checkpoint
//!                      |  as of round R             |  as of round R + n
//!                      '--- recovery reads rounds, the running node folds each round once it is durable
//! ```
//! [`GroupStates::fold`] is the only code that changes a state ("folding" a record means applying it). Recovery folds
//! the WAL's group commits ("rounds") into the checkpoint's states. The running node keeps a copy of every group's state
//! as of the last durable round, called the shadow; a checkpoint is this copy written to disk. Tests compare the two.
//!
//! # Invariants
//! `fold` checks these first. A record that would violate one is rejected and changes nothing.
//! - Votes never go backwards, and a replica never votes for two candidates in one term. If a different candidate wins
//!   the term, the stored vote changes to the winner (`Vote::may_follow`).
//! - Entries are contiguous: a batch has the next index, terms never decrease, and a batch starts at the log end
//!   offset, either at the end of the active segment or at byte 0 of a new segment with that base offset.
//! - A truncation ends at an existing entry, never below the last purged entry (`floor`), which never decreases.
//! - `floor <= end`, `log_start <= end`, `committed <= end` (the last two are clamped, not checked; durability rule 4).

use std::collections::{BTreeMap, btree_map};

use bytes::Bytes;
use uuid::Uuid;

use crate::{
    BatchHeader, Caching, LogStoreError,
    raft::{ControlEntry, LogEnd, LogId, ReplicaId, TermStart, Vote},
    wal::WalRecord,
};

/// The durable state of one replica, excluding batch data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupState {
    pub replica: ReplicaId,
    pub topic_id: Uuid,
    pub topic: String,
    pub partition: i32,
    /// The last saved vote.
    pub vote: Option<Vote>,
    /// Terms with an entry in the log, oldest first.
    pub terms: Vec<TermStart>,
    /// Raft entries that are not record batches and have not been purged, in index order.
    pub controls: Vec<ControlEntry>,
    /// The last Raft entry purged from the start of the log, and the offset after that entry.
    pub floor: Option<(LogId, i64)>,
    /// The end of the log.
    pub end: LogEnd,
    /// First offset that may be read.
    pub log_start: i64,
    /// The last known committed entry, never above `end.last`.
    pub committed: Option<LogId>,
    /// Metadata of the last installed or built snapshot; opaque to this crate.
    pub snapshot: Bytes,
    pub caching: Caching,
}

impl GroupState {
    /// The first offset that the segments must have. The records before it are deleted or released.
    pub fn local_start(&self) -> i64 {
        self.log_start.max(self.floor_offset())
    }

    /// The offset after the last purged entry; 0 if nothing was purged.
    fn floor_offset(&self) -> i64 {
        self.floor.map_or(0, |(_, offset)| offset)
    }

    /// A replica that was just created: an empty log that begins at offset 0.
    pub fn new(replica: ReplicaId, topic_id: Uuid, topic: String, partition: i32) -> Self {
        Self {
            replica,
            topic_id,
            topic,
            partition,
            vote: None,
            terms: Vec::new(),
            controls: Vec::new(),
            floor: None,
            end: LogEnd { segment: 0, position: 0, last: None, next_offset: 0 },
            log_start: 0,
            committed: None,
            snapshot: Bytes::new(),
            caching: Caching::Off,
        }
    }

    /// The name of the partition's directory.
    pub fn directory(&self) -> String {
        format!("{}-{}", self.topic, self.partition)
    }

    /// The term of the entry at `index`, if it is in the log or is the last purged entry (`floor`).
    pub fn term_at(&self, index: u64) -> Option<u64> {
        if let Some((floor, _)) = self.floor
            && floor.index >= index
        {
            return (floor.index == index).then_some(floor.term);
        }

        let term_start = self.terms.iter().rev().find(|start| start.first_index <= index)?;
        let last = self.end.last?;
        (index <= last.index).then_some(term_start.term)
    }

    /// Stores the running partition's committed entry and log start offset, and clamps both to the log end. openraft
    /// needs the clamping: it purges the whole log if the applied entry is past the end, and it fails to start if the
    /// committed entry is.
    pub fn clamp(&mut self, committed: Option<LogId>, log_start: i64) {
        self.committed = match (committed, self.end.last) {
            (Some(committed), Some(last)) if committed.index > last.index => Some(last),
            (Some(committed), Some(_)) => Some(committed),
            _ => None,
        };
        self.log_start = log_start.min(self.end.next_offset);
    }

    /// Applies one WAL record to this replica's state. [`WalRecord::Created`] and [`WalRecord::Dropped`] change the set
    /// of replicas instead, see [`GroupStates::fold`].
    ///
    /// # Errors
    /// [`LogStoreError::Invariant`] if the record is inconsistent with the state, which is left unchanged.
    pub fn fold(&mut self, record: &WalRecord) -> Result<(), LogStoreError> {
        match record {
            WalRecord::Vote { vote, .. } => self.fold_vote(*vote),
            WalRecord::Control { log_id, offset, payload, .. } => {
                self.fold_control(*log_id, *offset, payload)
            }
            WalRecord::Batch { index, segment, position, batch, .. } => {
                self.fold_batch(*index, &batch.header(), *segment, *position)
            }
            WalRecord::Placed { index, segment, position, head, .. } => {
                self.fold_batch(*index, &BatchHeader::decode(head), *segment, *position)
            }
            WalRecord::Cut { after, end, .. } => self.fold_cut(*after, *end),
            WalRecord::Purge { floor, offset, .. } => self.fold_purge(*floor, *offset),
            WalRecord::Installed { log_id, snapshot, next_offset, .. } => {
                self.fold_installed(*log_id, snapshot, *next_offset)
            }
            WalRecord::Snapshot { snapshot, .. } => {
                self.snapshot = snapshot.clone();
                Ok(())
            }
            WalRecord::Caching { caching, .. } => {
                self.caching = *caching;
                Ok(())
            }
            WalRecord::Created { .. } | WalRecord::Dropped { .. } => {
                Err(self.invalid("a Created or Dropped record was applied to a single group".to_owned()))
            }
        }
    }

    fn fold_vote(&mut self, vote: Vote) -> Result<(), LogStoreError> {
        if let Some(old) = self.vote
            && !vote.may_follow(old)
        {
            return Err(self.invalid(format!("vote {vote:?} after {old:?}")));
        }
        self.vote = Some(vote);
        Ok(())
    }

    fn fold_control(&mut self, log_id: LogId, offset: i64, payload: &Bytes) -> Result<(), LogStoreError> {
        // Allow gaps between Raft indexes, because openraft's storage test suite skips indexes when it appends control
        // entries.
        if log_id.index < self.next_index() || offset != self.end.next_offset {
            return Err(self
                .invalid(format!("control entry {log_id:?} at offset {offset}, the end is {:?}", self.end)));
        }

        self.push_entry(log_id)?;
        self.controls.push(ControlEntry { log_id, offset, payload: payload.clone() });
        Ok(())
    }

    fn fold_batch(
        &mut self,
        index: u64,
        header: &BatchHeader,
        segment: i64,
        position: u64,
    ) -> Result<(), LogStoreError> {
        let end = self.end;
        let term = header.partition_leader_epoch.max(0).cast_unsigned().into();
        let log_id = LogId { term, index };

        let continues_segment = segment == end.segment && position == end.position;
        let starts_segment = segment == end.next_offset && position == 0;
        let has_next_position = continues_segment || starts_segment;
        let has_next_index = log_id.index == self.next_index() || end.last.is_none();
        let offsets = header.base_offset..header.next_offset();
        let has_next_offsets = offsets.start == end.next_offset && !offsets.is_empty();
        if !(has_next_position && has_next_index && has_next_offsets) {
            return Err(self.invalid(format!(
                "batch {log_id:?} of offsets {offsets:?} at {segment}:{position}, the end is {end:?}"
            )));
        }

        self.push_entry(log_id)?;
        self.end.last = Some(header.last_entry(log_id));
        self.end.segment = segment;
        self.end.position = position + header.size() as u64;
        self.end.next_offset = offsets.end;
        Ok(())
    }

    fn next_index(&self) -> u64 {
        self.end.last.map_or(0, |last| last.index + 1)
    }

    fn push_entry(&mut self, log_id: LogId) -> Result<(), LogStoreError> {
        let last_term = self.end.last.map_or(0, |last| last.term);
        if log_id.term < last_term {
            return Err(self.invalid(format!("entry {log_id:?} has a lower term than {last_term}")));
        }

        let starts_term = self.terms.last().is_none_or(|start| start.term < log_id.term);
        if starts_term {
            self.terms.push(TermStart {
                term: log_id.term,
                first_index: log_id.index,
                start_offset: self.end.next_offset,
            });
        }
        self.end.last = Some(log_id);
        Ok(())
    }

    fn fold_cut(&mut self, after: Option<LogId>, end: LogEnd) -> Result<(), LogStoreError> {
        let is_at_entry = match after {
            Some(after) => self.holds(after),
            None => self.floor.is_none(),
        };
        let is_within_log = (self.floor_offset()..=self.end.next_offset).contains(&end.next_offset)
            && (end.segment, end.position) <= (self.end.segment, self.end.position);
        if !is_at_entry || end.last != after || !is_within_log {
            return Err(
                self.invalid(format!("truncation after {after:?} to {end:?}, the end is {:?}", self.end))
            );
        }

        let is_kept = |index: u64| after.is_some_and(|after| index <= after.index);
        self.terms.retain(|start| is_kept(start.first_index));
        self.controls.retain(|control| is_kept(control.log_id.index));
        self.end = end;
        self.clamp(self.committed, self.log_start);
        Ok(())
    }

    fn fold_purge(&mut self, floor: LogId, offset: i64) -> Result<(), LogStoreError> {
        let end = self.end;
        let rises =
            self.floor.is_none_or(|(old, old_offset)| old.index <= floor.index && old_offset <= offset);
        let is_past_end = end.last.is_none_or(|last| last.index < floor.index);
        let fits_log = if is_past_end {
            // Purging past the log end is allowed only if the log holds no record batches, so that none is lost.
            offset == end.next_offset && self.floor_offset() == offset
        } else {
            offset <= end.next_offset && self.holds(floor)
        };
        if !rises || !fits_log {
            return Err(self.invalid(format!(
                "purge to {floor:?} (offset {offset}) from {:?}, the end is {end:?}",
                self.floor
            )));
        }

        if is_past_end {
            self.end.last = Some(floor);
        }
        self.raise_floor(floor, offset);
        Ok(())
    }

    fn raise_floor(&mut self, floor: LogId, offset: i64) {
        self.floor = Some((floor, offset));
        self.controls.retain(|control| control.log_id.index > floor.index);

        // Keep the terms that have an entry above the floor. A term ends just before the next one starts, and the last
        // term ends with the log.
        let last_index = self.end.last.map_or(0, |last| last.index);
        let earlier_term_ends = self.terms.iter().skip(1).map(|next| next.first_index - 1);
        let term_ends: Vec<u64> = earlier_term_ends.chain([last_index]).collect();

        let mut term_ends = term_ends.into_iter();
        self.terms.retain(|_| term_ends.next().is_some_and(|term_end| term_end > floor.index));
    }

    fn fold_installed(
        &mut self,
        log_id: LogId,
        snapshot: &Bytes,
        next_offset: i64,
    ) -> Result<(), LogStoreError> {
        let below_floor =
            self.floor.is_some_and(|(floor, offset)| log_id.index < floor.index || next_offset < offset);
        let below_committed = self.committed.is_some_and(|committed| log_id.index < committed.index);
        if below_floor || below_committed {
            return Err(
                self.invalid(format!("snapshot {log_id:?} below {:?} or {:?}", self.floor, self.committed))
            );
        }

        if self.holds(log_id) {
            // The replica may have acknowledged the entries after the snapshot to a leader, so keep those entries.
            if next_offset > self.end.next_offset {
                return Err(
                    self.invalid(format!("snapshot {log_id:?} of offset {next_offset} above the end"))
                );
            }
        } else {
            self.terms.clear();
            self.controls.clear();
            self.end = LogEnd { segment: next_offset, position: 0, last: Some(log_id), next_offset };
        }

        self.raise_floor(log_id, next_offset);
        self.log_start = self.log_start.max(next_offset);
        self.committed = Some(log_id);
        self.snapshot = snapshot.clone();
        Ok(())
    }

    /// Whether the log contains an entry with this index and term. If so, installing a snapshot at that entry keeps the
    /// later entries.
    pub fn holds(&self, log_id: LogId) -> bool {
        self.term_at(log_id.index) == Some(log_id.term)
    }

    fn invalid(&self, reason: String) -> LogStoreError {
        LogStoreError::Invariant { replica: self.replica, reason }
    }
}

/// The states of all replicas of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStates {
    groups: BTreeMap<ReplicaId, GroupState>,
}

impl GroupStates {
    /// Applies one WAL record.
    ///
    /// # Errors
    /// [`LogStoreError::Invariant`] if the record is inconsistent with the state, which is left unchanged.
    pub fn fold(&mut self, record: &WalRecord) -> Result<(), LogStoreError> {
        let replica = record.replica();
        let invalid = |reason: &str| LogStoreError::Invariant { replica, reason: reason.to_owned() };

        match record {
            WalRecord::Created { topic_id, topic, partition, .. } => match self.groups.entry(replica) {
                btree_map::Entry::Occupied(_) => Err(invalid("the replica exists already")),
                btree_map::Entry::Vacant(vacant) => {
                    vacant.insert(GroupState::new(replica, *topic_id, topic.clone(), *partition));
                    Ok(())
                }
            },
            WalRecord::Dropped { .. } => match self.groups.remove(&replica) {
                Some(_) => Ok(()),
                None => Err(invalid("no such replica was created")),
            },
            other => match self.groups.get_mut(&replica) {
                Some(group) => group.fold(other),
                None => Err(invalid("no such replica was created")),
            },
        }
    }

    pub fn get(&self, replica: ReplicaId) -> Option<&GroupState> {
        self.groups.get(&replica)
    }

    /// Returns a replica's state, so that the caller can update it with [`GroupState::clamp`].
    pub fn get_mut(&mut self, replica: ReplicaId) -> Option<&mut GroupState> {
        self.groups.get_mut(&replica)
    }

    /// Adds or replaces a whole state; for reading a checkpoint, and for tests.
    pub fn insert(&mut self, state: GroupState) {
        self.groups.insert(state.replica, state);
    }

    pub fn remove(&mut self, replica: ReplicaId) -> Option<GroupState> {
        self.groups.remove(&replica)
    }

    /// All states, in replica ID order.
    pub fn iter(&self) -> impl Iterator<Item = &GroupState> {
        self.groups.values()
    }

    /// All states, in replica ID order, for [`GroupState::clamp`].
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut GroupState> {
        self.groups.values_mut()
    }

    pub fn len(&self) -> usize {
        self.groups.len()
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }
}
