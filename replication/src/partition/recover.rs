//! Creates a partition from its recovered state. Also restarts a partition that a full disk has stopped.

use std::sync::{Arc, Mutex};

use arc_swap::ArcSwapOption;
use log_store::{GroupState, Log, LogId, Threshold, coverage, log::EntryHead, producer_state::ProducerState};
use openraft::StoredMembership;

use super::{
    Identity, Partition, PartitionSetup,
    aborted::marker_at,
    lost_tail::LostTail,
    marks::{Boundary, Marks, Role},
    mirroring::Mirroring,
    returning::Returning,
    saved_producers::{self, Saved},
};
use crate::{
    ReplicationError,
    appends::producers::Producers,
    lock,
    partition::sole_voter::is_only_voter,
    raft::{
        entry::{Payload, to_raft},
        snapshot::SnapshotContents,
    },
    storage::background::Files,
};

impl Partition {
    /// Opens the partition with a recovered or new log. It serves clients once elected leader.
    ///
    /// # Errors
    /// The recovered state cannot be decoded, or the log cannot be read.
    pub(crate) fn new(setup: PartitionSetup<'_>, log: Arc<Log>) -> Result<Arc<Self>, ReplicationError> {
        let (marks, producers) = recovered(setup.state, &log, &setup.host.files, (setup.host.now)())?;
        Ok(Self::assemble(setup, Some(log), marks, producers))
    }

    /// Creates an offline partition that has lost acknowledged data. Every request fails with a storage error.
    pub(crate) fn offline(setup: PartitionSetup<'_>, reason: &str) -> Arc<Self> {
        let mut marks = Marks::new(setup.state, None);
        marks.role = Role::Failed(reason.to_owned());
        Self::assemble(setup, None, marks, Producers::default())
    }

    fn assemble(
        setup: PartitionSetup<'_>,
        log: Option<Arc<Log>>,
        marks: Marks,
        producers: Producers,
    ) -> Arc<Self> {
        let PartitionSetup { state, internal, host } = setup;
        let config = log.as_ref().map(|log| log.config());
        let partition = Arc::new(Self {
            id: Identity {
                topic: Arc::from(state.topic.as_str()),
                topic_id: state.topic_id,
                index: state.partition,
                replica: state.replica,
                internal,
            },
            host,
            mirroring: Mirroring::new(config.as_ref().and_then(|config| config.mirror)),
            returning: Returning::new(config.as_ref().and_then(|config| config.return_state)),
            log: ArcSwapOption::new(log),
            marks: Mutex::new(marks),
            producers: Arc::new(Mutex::new(producers)),
            delayed_writes: Default::default(),
            files: Default::default(),
            submit: Default::default(),
            raft_handle: Default::default(),
            segment_ends: Default::default(),
            local_acks: Default::default(),
            unsent: Default::default(),
            leader_status: Default::default(),
            election: Default::default(),
            readers: Default::default(),
            hibernation: Default::default(),
            damage: Default::default(),
            restart: Default::default(),
            deletion: Default::default(),
            erasure: Default::default(),
            remote: Default::default(),
            cache: Default::default(),
            lost_tail: LostTail::of(state),
        });

        if let Some(config) = &config {
            partition.configure_caching(config);
        }
        if partition.has_lost_tail() {
            partition.note_caching_used();
        }
        partition
    }

    /// Reopens the partition at its last durable log entry, after a failed segment write stopped the Raft task.
    ///
    /// # Errors
    /// As [`Partition::new`], or the replica has been stopped for good meanwhile.
    pub(crate) fn reopen(&self, state: &GroupState, log: Arc<Log>) -> Result<(), ReplicationError> {
        let (marks, producers) = recovered(state, &log, &self.host.files, self.now_ms())?;

        let mut current = lock(&self.marks);
        if current.role.is_final()
            && let Some(error) = current.role.error()
        {
            return Err(error);
        }
        *current = marks;
        drop(current);

        *lock(&self.producers) = producers;
        self.segment_ends.clear();
        self.log.store(Some(log));
        self.restart.resume_writing();
        Ok(())
    }
}

/// Derives the partition's watermarks and producer state from a recovered state and its log. Everything up to the last
/// entry that is known to be committed counts as applied.
fn recovered(
    state: &GroupState,
    log: &Log,
    files: &Files,
    now_ms: i64,
) -> Result<(Marks, Producers), ReplicationError> {
    let snapshot = SnapshotContents::decode(&state.snapshot).map_err(corrupt)?;
    let floor = state.floor.map(|(floor, _)| floor);
    // A snapshot covers only applied entries, so every entry that it covers is committed.
    let covered = snapshot.as_ref().and_then(|snapshot| snapshot.log_id);

    // The last applied entry must not be beyond the log end, or openraft would purge the log (durability rule 4). So
    // clamp it to the log end.
    let applied = state.committed.max(covered).min(state.end.last).max(floor);
    let mut marks = Marks::new(state, applied);

    if let Some(snapshot) = &snapshot {
        marks.membership = snapshot.membership.clone();
        // Installing a snapshot raises the stored log start offset to the purge point, although nothing is deleted.
        // Discard that offset, because `follow_snapshot` cannot lower it, and the released records would be deleted.
        if snapshot.released.is_some() && state.floor.is_some_and(|(_, offset)| state.log_start <= offset) {
            marks.deleted_to = 0;
        }
        marks.follow_snapshot(snapshot);
    }

    replay_controls(state, applied, &mut marks)?;
    marks.snapshot = snapshot;

    marks.high_watermark = match applied {
        Some(applied) => offset_after(applied, state, log)?,
        None => 0,
    };
    marks.local_start = marks.trimmed_to.min(marks.high_watermark);
    log.set_log_start(marks.local_start);

    let producers = match applied {
        Some(applied) => {
            let at = Boundary { log_id: applied, next_offset: marks.high_watermark };
            match usable_saved_producers(state, log, files, floor.max(covered), at, now_ms) {
                Some(Saved { at: saved_at, producers }) => {
                    coverage::mark("recovery uses the producer state of a checkpoint");
                    marks.producers_saved = saved_at.log_id.index;
                    replayed(producers, log, saved_at.log_id.index + 1, applied, now_ms)?
                }
                None => producers_at(at, &state.directory(), log, files, now_ms)?,
            }
        }
        None => {
            marks.unstable = None;
            return Ok((marks, Producers::of_empty_log()));
        }
    };
    marks.unstable = producers.first_unstable_offset();

    Ok((marks, Producers::from_committed(producers)))
}

/// Applies the control entries up to `applied` to `marks`. A Raft membership takes effect as soon as it is in the log,
/// committed or not, so the later ones count too.
fn replay_controls(
    state: &GroupState,
    applied: Option<LogId>,
    marks: &mut Marks,
) -> Result<(), ReplicationError> {
    marks.sole_voter.apply(0, is_only_voter(marks.membership.membership(), state.replica));
    for control in &state.controls {
        let is_applied = Some(control.log_id) <= applied;
        match Payload::decode_control(&control.payload).map_err(corrupt)? {
            Payload::Membership(entry) if is_applied => {
                marks.sole_voter.apply(control.log_id.index, is_only_voter(&entry, state.replica));
                marks.membership = StoredMembership::new(Some(to_raft(control.log_id)), entry);
            }
            Payload::Membership(entry) => {
                marks.sole_voter.recover(control.log_id.index, is_only_voter(&entry, state.replica));
            }
            Payload::Trim { log_start } if is_applied => marks.trim_to(log_start),
            Payload::Release { local_start } if is_applied => marks.release_to(local_start),
            Payload::Blank if is_applied => marks.begin_term(state.topic_id, control.offset),
            _ => {}
        }
    }
    Ok(())
}

/// The Kafka offset that follows the entry `applied`. Reads the log only if the recovered state does not have the answer.
fn offset_after(applied: LogId, state: &GroupState, log: &Log) -> Result<i64, ReplicationError> {
    if state.end.last == Some(applied) {
        return Ok(state.end.next_offset);
    }
    if let Some((floor, offset)) = state.floor
        && floor == applied
    {
        return Ok(offset);
    }
    Ok(boundary_at(log, applied.index)?.next_offset)
}

/// The producer state that was saved with a checkpoint, if it is newer than the producer snapshot at the base offset of
/// the segment in which `applied` ends.
fn usable_saved_producers(
    state: &GroupState,
    log: &Log,
    files: &Files,
    purged: Option<LogId>,
    applied: Boundary,
    now_ms: i64,
) -> Option<Saved> {
    let segment_base =
        log.segments().iter().map(|segment| segment.base_offset).rfind(|base| *base <= applied.next_offset);

    let saved = saved_producers::read(state, log, files, purged, applied.log_id, now_ms)?;
    segment_base.is_none_or(|base| saved.at.next_offset > base).then_some(saved)
}

/// The log ID of the Raft entry at `index`, and the Kafka offset that follows the entry.
pub(super) fn boundary_at(log: &Log, index: u64) -> Result<Boundary, ReplicationError> {
    match log.heads(index..index + 1)?.pop() {
        Some(EntryHead::Control { log_id, offset, .. }) => Ok(Boundary { log_id, next_offset: offset }),
        Some(EntryHead::Batch { log_id, header }) => {
            Ok(Boundary { log_id, next_offset: header.next_offset() })
        }
        None => Err(ReplicationError::Storage(format!("the committed entry {index} is not in the log"))),
    }
}

/// Number of headers to read at a time.
pub(super) const HEADS_AT_A_TIME: Threshold<usize> = Threshold::new("headers to replay", 1..=1024);

/// Rebuilds the committed producer state as of entry `at`: loads the newest `.snapshot` file at or below that entry's
/// offset, then replays the later batch headers.
pub(super) fn producers_at(
    at: Boundary,
    directory: &str,
    log: &Log,
    files: &Files,
    now_ms: i64,
) -> Result<ProducerState, ReplicationError> {
    loop {
        let purged = log.purged();
        let producers = rebuild_producers(at, directory, log, files, now_ms);
        // A purge may have removed entries that were yet to be replayed.
        if log.purged() == purged {
            return producers;
        }
    }
}

fn rebuild_producers(
    at: Boundary,
    directory: &str,
    log: &Log,
    files: &Files,
    now_ms: i64,
) -> Result<ProducerState, ReplicationError> {
    let applied = at.log_id;
    let (first_unpurged, purge_offset) =
        log.purged().map_or((0, 0), |(floor, offset)| (floor.index + 1, offset));

    // The offsets that may have a snapshot, newest first, each with the index of the first entry after it. Skip segments
    // that start before the purge point. Using a segment's producer snapshot requires replaying all later batches, and
    // some of those have been purged.
    let segments = log.segments();
    let candidates = segments
        .iter()
        .rev()
        .filter(|segment| segment.base_offset > purge_offset)
        .map(|segment| (segment.base_offset, segment.first_index.unwrap_or(applied.index + 1)))
        .chain([(purge_offset, first_unpurged)]);

    for (offset, first_index) in candidates {
        if offset > at.next_offset || offset == 0 {
            continue;
        }

        // Producer snapshots are only caches. If a crash left the newest one missing or corrupt, use an earlier one.
        let bytes = files.producer_snapshot(directory, offset);
        let Some(mut producers) = bytes.and_then(|bytes| ProducerState::from_snapshot(&bytes, now_ms).ok())
        else {
            coverage::mark("a producer snapshot is missing");
            continue;
        };

        if offset < at.next_offset {
            // Drop the previous segment's aborted transactions, which are not needed past this offset.
            producers.begin_segment();
        }
        return replayed(producers, log, first_index, applied, now_ms);
    }

    replayed(ProducerState::default(), log, first_unpurged, applied, now_ms)
}

/// Replays the entries from `next` through `applied` into the producer state.
pub(super) fn replayed(
    mut producers: ProducerState,
    log: &Log,
    mut next: u64,
    applied: LogId,
    now_ms: i64,
) -> Result<ProducerState, ReplicationError> {
    // A snapshot is named by its offset, so it may precede a reset at that offset. Repeating a reset changes nothing.
    let first_unpurged = log.purged().map_or(0, |(floor, _)| floor.index + 1);
    while next > first_unpurged && matches!(log.heads(next - 1..next)?.pop(), Some(EntryHead::Control { .. }))
    {
        next -= 1;
    }

    while next <= applied.index {
        let heads = log.merged_heads(next..applied.index + 1, HEADS_AT_A_TIME.get())?;
        let Some(last) = heads.last() else { break };
        next = last.last_entry().index + 1;

        for head in heads {
            let (log_id, header) = match head {
                EntryHead::Batch { log_id, header } => (log_id, header),
                EntryHead::Control { payload, .. } => {
                    if matches!(Payload::decode_control(&payload), Ok(Payload::ResetProducers)) {
                        coverage::mark("a reset of the producers is replayed");
                        producers.reset();
                    }
                    continue;
                }
            };

            if !header.is_control() {
                producers.apply(&header, now_ms);
            } else if let Some(marker) = marker_at(log, log_id)? {
                producers.end_transaction(&header, marker, now_ms);
            }
        }
    }
    Ok(producers)
}

fn corrupt(error: std::io::Error) -> ReplicationError {
    ReplicationError::Storage(error.to_string())
}
