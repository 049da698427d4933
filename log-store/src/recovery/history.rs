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
    pub(super) marked: bool,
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
    pub(super) new: bool,
    /// Whether the WAL holds a pointer to a batch in this replica's segments, instead of the batch itself. If so, the
    /// replica's directory is known to be durable, because it is synced before such a pointer is written.
    pub(super) placed: bool,
    /// The log end at the checkpoint, or the lowest position that a later truncation moved it to. Data after this
    /// position is newer than the checkpoint and must be verified.
    pub(super) unchecked: Option<LogEnd>,
    /// Truncations as (WAL record number, first Raft index removed).
    pub(super) cuts: Vec<(u64, u64)>,
    /// Segments that were closed since the checkpoint, with the position at which each ends.
    pub(super) closed: BTreeMap<i64, u64>,
    /// The error from the first inconsistent WAL record. The replica's later records are ignored.
    pub(super) broken: Option<LogStoreError>,
}

impl ReplicaHistory {
    /// Whether the batch in WAL record `number` survives all later truncations.
    pub(super) fn survives(&self, number: u64, index: u64, mutation: Mutation) -> bool {
        if planted!(mutation, OnlyAfterTheLastCut) {
            return self.cuts.iter().all(|(cut, _)| *cut < number);
        }
        self.broken.is_none() && self.cuts.iter().all(|(cut, from)| *cut < number || index < *from)
    }
}

impl History {
    pub(super) fn read(
        checkpoint: &Checkpoint,
        rounds: &mut WalReader,
        options: &mut RecoveryOptions<'_>,
    ) -> Result<Self, LogStoreError> {
        let mut history = Self {
            states: checkpoint.groups.clone(),
            last_round: checkpoint.position.round,
            batch_bytes: 0,
            uncovered: VecDeque::new(),
            marked: false,
            in_wal: HashSet::new(),
            dropped: HashMap::new(),
            replicas: HashMap::new(),
        };
        for state in checkpoint.groups.iter() {
            let known = ReplicaHistory { unchecked: Some(state.end), ..ReplicaHistory::default() };
            history.replicas.insert(state.replica, known);
        }
        let corrupt: HashSet<_> = checkpoint.corrupt.iter().map(|group| group.replica).collect();
        let mut number = 0;
        let mut bytes = 0;
        while let Some(round) = rounds.next_round()? {
            let mut uncovered = round.padded_len;
            for record in round.records() {
                number += 1;
                let (record, held) = record?;
                if let WalRecord::Placed { head, .. } = &record
                    && held.is_none()
                {
                    uncovered += BatchHeader::decode(head).size() as u64;
                }
                if !corrupt.contains(&record.replica()) {
                    history.fold(number, &record, held.is_some());
                }
            }
            history.last_round = round.number;
            history.marked |= round.marks_recovery();
            history.uncovered.push_back(UncoveredRound { number: round.number, bytes: uncovered });
            bytes += round.padded_len;
            (options.progress)(Progress::Reading(bytes));
        }
        for state in history.states.iter_mut() {
            if !planted!(options.mutation, ClampForgotten) {
                state.clamp(state.committed, state.log_start);
            }
        }
        Ok(history)
    }

    /// Applies one WAL record. `held` means the record is a batch whose data is stored in the WAL.
    fn fold(&mut self, number: u64, record: &WalRecord, held: bool) {
        let replica = record.replica();
        self.in_wal.insert(replica);
        let known = self.replicas.entry(replica).or_default();
        if known.broken.is_some() {
            return;
        }
        let resets = match record {
            WalRecord::Installed { log_id, .. } => {
                self.states.get(replica).is_some_and(|state| !state.holds(*log_id))
            }
            _ => false,
        };
        let before = self.states.get(replica).map(|state| state.end);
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
            WalRecord::Created { .. } => known.new = true,
            WalRecord::Dropped { .. } => _ = self.replicas.remove(&replica),
            WalRecord::Placed { segment, head, .. } => {
                if held {
                    self.batch_bytes += BatchHeader::decode(head).size() as u64;
                } else {
                    known.placed = true;
                }
                known.close_before(before, *segment);
            }
            WalRecord::Cut { after, end, .. } => {
                known.closed.split_off(&end.segment);
                known.cuts.push((number, after.map_or(0, |after| after.index + 1)));
                known.lower_unchecked(*end);
            }
            WalRecord::Installed { next_offset, log_id, .. } if resets => {
                known.cuts.push((number, 0));
                known.closed.clear();
                let (segment, last) = (*next_offset, Some(*log_id));
                known.unchecked = Some(LogEnd { segment, position: 0, last, next_offset: segment });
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

impl ReplicaHistory {
    /// Detects a segment roll: if a batch goes to a different segment than the previous log `end`, records the old
    /// segment's final size.
    fn close_before(&mut self, end: Option<LogEnd>, segment: i64) {
        if let Some(end) = end.filter(|end| end.segment != segment) {
            self.closed.insert(end.segment, end.position);
        }
    }

    /// Whether a segment still has unpurged batches. If not, its file may have been removed.
    pub(super) fn is_needed(&self, state: &GroupState, segment: i64) -> bool {
        let next = self.closed.range(segment + 1..).next().map_or(state.end.segment, |(base, _)| *base);
        let end = if next > segment { next } else { state.end.next_offset };
        state.floor.is_none_or(|(_, floor)| floor < end)
    }

    fn lower_unchecked(&mut self, end: LogEnd) {
        if self.unchecked.is_some_and(|old| (end.segment, end.position) < (old.segment, old.position)) {
            self.unchecked = Some(end);
        }
    }
}
