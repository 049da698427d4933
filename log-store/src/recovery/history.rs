//! Steps 1 and 2 of recovery. Starts from the replica states in the checkpoint, and applies the WAL records to those
//! states in memory.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use super::{Progress, RecoveryOptions};
use crate::{
    BatchHeader, GroupState, GroupStates, LogEnd, LogStoreError, ReplicaId, WalRecord,
    mutation::{Mutation, planted},
    wal::{UncoveredRound, WalReader, checkpoint::Checkpoint},
};

/// The result of replaying the WAL onto the checkpoint's states.
#[derive(Default)]
pub(super) struct History {
    pub(super) states: GroupStates,
    pub(super) last_round: u64,
    /// Total size of the batches whose data is stored in the WAL.
    pub(super) batch_bytes: u64,
    /// The group commits since the checkpoint, oldest first.
    pub(super) uncovered: VecDeque<UncoveredRound>,
    /// Whether the WAL contains an empty group commit. Recovery writes one as a marker when it resumes the WAL.
    pub(super) was_resumed: bool,
    /// Replicas with WAL records since the checkpoint.
    pub(super) in_wal: HashSet<ReplicaId>,
    /// Replicas that were dropped, with the names of their directories.
    pub(super) dropped: HashMap<ReplicaId, String>,
    pub(super) replicas: HashMap<ReplicaId, ReplicaHistory>,
}

/// Per-replica information collected during WAL replay.
#[derive(Default)]
pub(super) struct ReplicaHistory {
    /// Whether the replica was created after the checkpoint. If so, each of its batches has a WAL record, which holds
    /// either the batch or a pointer to the batch.
    pub(super) is_new: bool,
    /// Whether the WAL holds a pointer to a batch in this replica's segments, instead of the batch itself. If so, the
    /// replica's directory is known to be durable, because it is synced before such a pointer is written.
    pub(super) has_placed: bool,
    /// The log end at the checkpoint, or the lowest position that a later truncation moved it to. Data after this
    /// position is newer than the checkpoint and must be verified.
    pub(super) unchecked: Option<LogEnd>,
    pub(super) cuts: Vec<Cut>,
    /// Segments that were closed since the checkpoint, with the position at which each ends.
    pub(super) closed: BTreeMap<i64, u64>,
    /// The error from the first inconsistent WAL record. The replica's later records are ignored.
    pub(super) broken: Option<LogStoreError>,
}

/// A truncation of a log, or an installed snapshot that discarded the log.
pub(super) struct Cut {
    /// The number of its WAL record. The first record after the checkpoint is number 1.
    record_number: u64,
    first_removed_index: u64,
}

impl ReplicaHistory {
    /// Whether the batch with this Raft index, in WAL record `record_number`, survives all later truncations.
    pub(super) fn survives(&self, record_number: u64, index: u64, mutation: Mutation) -> bool {
        let mut later_cuts = self.cuts.iter().filter(|cut| cut.record_number >= record_number);
        if planted!(mutation, OnlyAfterTheLastCut) {
            return later_cuts.next().is_none();
        }
        self.broken.is_none() && later_cuts.all(|cut| index < cut.first_removed_index)
    }

    /// Whether a segment still has unpurged batches. If not, its file may have been removed.
    pub(super) fn is_needed(&self, state: &GroupState, segment: i64) -> bool {
        let next_closed = self.closed.range(segment + 1..).next();
        let next_segment = next_closed.map_or(state.end.segment, |(base, _)| *base);
        let end_offset = if next_segment > segment { next_segment } else { state.end.next_offset };
        state.floor.is_none_or(|(_, floor_offset)| floor_offset < end_offset)
    }

    /// Detects a segment roll: if a batch goes to a different segment than the previous log `end`, records the old
    /// segment's final size.
    fn note_if_rolled(&mut self, end: Option<LogEnd>, segment: i64) {
        if let Some(end) = end
            && end.segment != segment
        {
            self.closed.insert(end.segment, end.position);
        }
    }

    fn lower_unchecked(&mut self, end: LogEnd) {
        if self.unchecked.is_some_and(|old| (end.segment, end.position) < (old.segment, old.position)) {
            self.unchecked = Some(end);
        }
    }
}

impl History {
    /// Replays the WAL to its end. Skips the records of replicas whose state in the checkpoint is corrupt.
    pub(super) fn read(
        checkpoint: &Checkpoint,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<Self, LogStoreError> {
        let mut history = Self {
            states: checkpoint.groups.clone(),
            last_round: checkpoint.position.round,
            ..Self::default()
        };
        for state in checkpoint.groups.iter() {
            let known = ReplicaHistory { unchecked: Some(state.end), ..ReplicaHistory::default() };
            history.replicas.insert(state.replica, known);
        }
        let corrupt: HashSet<_> = checkpoint.corrupt.iter().map(|group| group.replica).collect();

        let mut record_number = 0;
        let mut bytes_read = 0;
        while let Some(round) = rounds.next_round()? {
            let mut uncovered = UncoveredRound { number: round.number, bytes: round.padded_len };
            for record in round.records() {
                record_number += 1;
                let (record, payload) = record?;
                if let WalRecord::Placed { head, .. } = &record
                    && payload.is_none()
                {
                    uncovered.bytes += BatchHeader::decode(head).size() as u64;
                }
                if !corrupt.contains(&record.replica()) {
                    history.fold(record_number, &record, payload.is_some());
                }
            }

            history.last_round = round.number;
            history.was_resumed |= round.marks_recovery();
            history.uncovered.push_back(uncovered);
            bytes_read += round.padded_len;
            (options.progress)(Progress::Reading(bytes_read));
        }

        if !planted!(options.mutation, ClampForgotten) {
            for state in history.states.iter_mut() {
                state.clamp(state.committed, state.log_start);
            }
        }
        Ok(history)
    }

    /// The replicas that have WAL records since the checkpoint, and were not dropped.
    pub(super) fn touched_replicas(&self) -> HashSet<ReplicaId> {
        self.replicas.keys().copied().filter(|replica| self.in_wal.contains(replica)).collect()
    }

    /// Applies one WAL record. `has_payload` means that the record is a batch whose data is stored in the WAL.
    fn fold(&mut self, record_number: u64, record: &WalRecord, has_payload: bool) {
        let replica = record.replica();
        self.in_wal.insert(replica);
        let known = self.replicas.entry(replica).or_default();
        if known.broken.is_some() {
            return;
        }

        // Note what is needed of the old state, before the record changes it.
        let discards_log = match record {
            WalRecord::Installed { log_id, .. } => {
                self.states.get(replica).is_some_and(|state| !state.holds(*log_id))
            }
            _ => false,
        };
        let old_end = self.states.get(replica).map(|state| state.end);
        if let WalRecord::Dropped { .. } = record
            && let Some(state) = self.states.get(replica)
        {
            self.dropped.insert(replica, state.directory());
        }

        if let Err(error) = self.states.fold(record) {
            tracing::error!(%replica, %error, "a write-ahead log record is inconsistent with the replica's state; the replica stays offline");
            known.broken = Some(error);
            return;
        }

        match record {
            WalRecord::Created { .. } => known.is_new = true,
            WalRecord::Dropped { .. } => {
                self.replicas.remove(&replica);
            }
            WalRecord::Placed { segment, head, .. } => {
                if has_payload {
                    self.batch_bytes += BatchHeader::decode(head).size() as u64;
                } else {
                    known.has_placed = true;
                }
                known.note_if_rolled(old_end, *segment);
            }
            WalRecord::Cut { after, end, .. } => {
                // The segment that the log now ends in is active again, and later ones are gone.
                known.closed.split_off(&end.segment);
                let first_removed_index = after.map_or(0, |after| after.index + 1);
                known.cuts.push(Cut { record_number, first_removed_index });
                known.lower_unchecked(*end);
            }
            WalRecord::Installed { next_offset, log_id, .. } if discards_log => {
                known.cuts.push(Cut { record_number, first_removed_index: 0 });
                known.closed.clear();
                known.unchecked = Some(LogEnd {
                    segment: *next_offset,
                    position: 0,
                    last: Some(*log_id),
                    next_offset: *next_offset,
                });
            }
            WalRecord::Vote { .. }
            | WalRecord::Control { .. }
            | WalRecord::Batch { .. }
            | WalRecord::Purge { .. }
            | WalRecord::Installed { .. }
            | WalRecord::Snapshot { .. }
            | WalRecord::Caching { .. } => {}
        }
    }
}
