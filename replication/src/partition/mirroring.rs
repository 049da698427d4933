//! A partition that is a copy of one in another cluster: the mirror's appends, and the guard against other writers.
//!
//! The topic's [`MirrorState`] changes only under the `submit` lock, so each write is checked against one state, and
//! reaches Raft before any write of a later state. A mirror's write names the offset at which it expects the log to end.
//! If an earlier write was dropped, `RaftLog` stores a blank entry instead, so no record can get another offset.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, AtomicI64, Ordering},
};

use futures_util::future::BoxFuture;
use log_store::{LeaderEpoch, Marker, RecordBatch, config::MirrorState, coverage, mirror::Continuation};
use tokio::sync::oneshot;

use super::{
    Offsets, Partition,
    append::{Submit, Write},
};
use crate::{
    ReplicationError,
    appends::completion::{Acks, Completion, Ticket},
    lock,
    raft::entry::Mirrored,
};

/// Whether a partition is a copy, and what it knows of its source.
#[derive(Default)]
pub struct Mirroring {
    /// Whether `state` is set. It keeps the lock off the append path of other topics.
    is_mirrored: AtomicBool,
    state: Mutex<Option<MirrorState>>,
    /// The source's log start offset, as far as retention may follow it.
    source_start: AtomicI64,
}

impl Mirroring {
    pub(super) fn new(state: Option<MirrorState>) -> Self {
        Self { is_mirrored: AtomicBool::new(state.is_some()), state: Mutex::new(state), ..Self::default() }
    }

    /// `None` for an ordinary topic.
    pub fn state(&self) -> Option<MirrorState> {
        if !self.is_mirrored.load(Ordering::Acquire) {
            return None;
        }
        *lock(&self.state)
    }

    /// Changes the state under the partition's `submit` lock.
    pub(super) fn set_state(&self, submit: &Mutex<Submit>, state: Option<MirrorState>) {
        if self.state() != state {
            let _submit = lock(submit);
            *lock(&self.state) = state;
            self.is_mirrored.store(state.is_some(), Ordering::Release);
        }
    }

    /// Fails on a mirrored topic.
    pub fn require_unmirrored(&self) -> Result<(), ReplicationError> {
        match self.state() {
            Some(state) => Err(ReplicationError::Mirrored(state)),
            None => Ok(()),
        }
    }

    /// Lets the next retention check delete the records below the source's log start offset.
    pub fn note_source_start(&self, offset: i64) {
        self.source_start.fetch_max(offset, Ordering::Relaxed);
    }

    /// The highest offset that [`Mirroring::note_source_start`] got.
    pub fn source_start(&self) -> i64 {
        self.source_start.load(Ordering::Relaxed)
    }
}

/// A mirror's batch, with the time from which the source counts its retention.
pub struct CopiedBatch {
    pub batch: RecordBatch,
    pub appended_ms: i64,
}

/// The phase of mirroring that a write belongs to. The write fails if the topic is in another.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Copying,
    /// [`MirrorState::Stopping`].
    Stopping,
}

impl Phase {
    fn of(state: MirrorState) -> Self {
        if state.is_copying() { Self::Copying } else { Self::Stopping }
    }
}

impl Partition {
    pub fn mirroring(&self) -> &Mirroring {
        &self.mirroring
    }

    pub fn mirror_writer(self: &Arc<Self>, leader_epoch: LeaderEpoch) -> MirrorWriter<'_> {
        MirrorWriter { partition: self, leader_epoch }
    }

    /// The largest batch that fits into the write-ahead log.
    pub fn max_batch_bytes(&self) -> usize {
        self.host.max_batch_bytes
    }

    /// Whether this node has no room for a mirror's batches.
    pub fn is_disk_full(&self) -> bool {
        self.host.space.admit().is_err()
    }

    /// The offsets, if this replica leads in `leader_epoch` and has committed all its batches.
    ///
    /// # Errors
    /// [`ReplicationError::NotLeader`] otherwise.
    pub fn settled_offsets(&self, leader_epoch: LeaderEpoch) -> Result<Offsets, ReplicationError> {
        let offsets = self.offsets()?;
        let is_settled = offsets.epoch == leader_epoch && offsets.high_watermark == offsets.log_end;
        if is_settled { Ok(offsets) } else { Err(ReplicationError::NotLeader) }
    }

    /// Whether compaction may have removed records in favor of those from `offset` on. It leaves the active segment alone.
    pub fn may_be_compacted_at(&self, offset: i64) -> bool {
        let log = self.log();
        let is_active = log.segments().last().is_some_and(|active| active.base_offset <= offset);
        log.config().cleanup_policy.compact && (!is_active || log.cleaned_upto() > offset)
    }

    /// The producers that have an open transaction, sorted by ID.
    pub fn open_transactions(&self) -> Vec<(i64, log_store::producer_state::Producer)> {
        if lock(&self.marks).unstable.is_none() {
            return Vec::new();
        }

        let mut producers = self.producers();
        producers.retain(|(_, producer)| producer.transaction_start.is_some());
        producers
    }
}

/// The mirror's writes to a partition. They fail unless this replica leads in the writer's leader epoch.
#[derive(Clone, Copy)]
pub struct MirrorWriter<'a> {
    partition: &'a Arc<Partition>,
    leader_epoch: LeaderEpoch,
}

impl<'a> MirrorWriter<'a> {
    /// Appends the batches of a [`Continuation`] at their own offsets, without checking sequences. `completion` gets
    /// the result of the last one, which succeeds only if all are committed.
    ///
    /// The caller must have confirmed the metadata since `leader_epoch` began. A leader that missed the end of the
    /// mirroring could otherwise append after a client.
    pub fn append(self, batches: Vec<RecordBatch>, completion: Completion) {
        let writes = batches.into_iter().map(Mirrored::Batch).collect();
        self.submit(Phase::Copying, writes, completion);
    }

    /// Like [`MirrorWriter::append`], with the source's append times.
    pub fn append_dated(self, batches: Vec<CopiedBatch>, completion: Completion) {
        let write = |CopiedBatch { batch, appended_ms }| Mirrored::Dated { batch, appended_ms };
        self.submit(Phase::Copying, batches.into_iter().map(write).collect(), completion);
    }

    /// Moves the log end to `target`, the source's log start offset. The markers of open transactions may have been
    /// among the missed offsets, so their records are deleted with all before them, unless the topic is protected.
    ///
    /// # Errors
    /// As [`MirrorWriter::append`]. A repeated call continues the work.
    pub fn skip_to(self, target: i64) -> BoxFuture<'a, Result<(), ReplicationError>> {
        let partition = self.partition;
        Box::pin(async move {
            let mut offsets = partition.settled_offsets(self.leader_epoch)?;
            if offsets.log_end < target && !partition.open_transactions().is_empty() {
                coverage::mark("a mirror misses the end of a transaction");
                if partition.log().config().is_protected {
                    let reason = "the source has deleted the end of an open transaction, and the topic is protected here";
                    return Err(ReplicationError::Storage(reason.to_owned()));
                }

                partition.trim_unguarded(offsets.log_end).await?;
                let reset = vec![Mirrored::ResetProducers { next_offset: offsets.log_end }];
                self.commit(Phase::Copying, reset).await?;
                offsets = partition.settled_offsets(self.leader_epoch)?;
            }

            // Empty batches fill the gap. An empty log stays empty, so its start follows.
            let is_empty = offsets.log_start == offsets.log_end;
            let mut end = offsets.log_end;
            while end < target {
                let gaps = Continuation::toward(end, target);
                if let Some(error) = gaps.error {
                    return Err(ReplicationError::Storage(error.to_string()));
                }
                let writes = gaps.batches.into_iter().map(Mirrored::Batch).collect();
                self.commit(Phase::Copying, writes).await?;
                end = gaps.next_offset;
                if is_empty {
                    partition.trim_unguarded(end).await?;
                }
            }
            Ok(())
        })
    }

    /// Prepares a partition in [`MirrorState::Stopping`] for clients: aborts the open transactions, and forgets the copied
    /// producers, whose IDs a client may have too. Returns where the copy ends.
    ///
    /// # Errors
    /// As [`MirrorWriter::append`]. A repeated call continues the work.
    pub fn stop(self) -> BoxFuture<'a, Result<i64, ReplicationError>> {
        let partition = self.partition;
        Box::pin(async move {
            let end = partition.settled_offsets(self.leader_epoch)?.log_end;
            let mut next_offset = end;

            let open = partition.open_transactions();
            if !open.is_empty() {
                coverage::mark("a failover aborts a transaction");
                let markers = (end..).zip(open).map(|(offset, (id, producer))| {
                    let marker =
                        Marker { commits: false, coordinator_epoch: producer.coordinator_epoch.max(0) };
                    let mut batch = marker.into_batch(id, producer.epoch, partition.now_ms());
                    batch.set_base_offset(offset);
                    Mirrored::Batch(batch)
                });
                self.commit(Phase::Stopping, markers.collect()).await?;

                next_offset = partition.settled_offsets(self.leader_epoch)?.log_end;
                // A batch that was still queued may have taken the offset of a marker.
                if !partition.open_transactions().is_empty() {
                    return Err(ReplicationError::NotLeader);
                }
            }

            let reset = vec![Mirrored::ResetProducers { next_offset }];
            self.commit(Phase::Stopping, reset).await?;
            if partition.log().config().follows_source_start() {
                partition.trim_unguarded(partition.mirroring.source_start().min(end)).await?;
            }
            Ok(end)
        })
    }

    async fn commit(self, phase: Phase, writes: Vec<Mirrored>) -> Result<(), ReplicationError> {
        let (sender, committed) = oneshot::channel();
        self.submit(phase, writes, Completion::Once(sender));
        committed.await.unwrap_or(Err(ReplicationError::Stopping)).map(drop)
    }

    fn submit(self, phase: Phase, mut writes: Vec<Mirrored>, completion: Completion) {
        let partition = self.partition;
        let ticket = Ticket::new(completion, Acks::All);
        // A failover must work on a full disk, so its markers may use the reserved space.
        if phase == Phase::Copying
            && let Err(error) = partition.host.space.admit()
        {
            return ticket.fail(&error);
        }

        let submit = partition.lock_submit(Some(self.leader_epoch));
        // An empty list has no result to report, so it is rejected like a write to a follower.
        let (Some(mut submit), Some(last)) = (submit, writes.pop()) else {
            return ticket.fail(&partition.reject());
        };
        if partition.mirroring.state().map(Phase::of) != Some(phase) {
            return ticket.fail(&ReplicationError::NotLeader);
        }

        // The last write succeeds only if all before it did, so only its result is reported.
        for write in writes {
            partition.submit(
                &mut submit,
                Write::Mirrored(write),
                Ticket::new(Completion::Discard, Acks::All),
            );
        }
        partition.submit(&mut submit, Write::Mirrored(last), ticket);
    }
}
