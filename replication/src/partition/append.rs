//! The leader's append path: checks a batch, and proposes it to the Raft task. Any thread may append.
//!
//! Lock order: `submit`, then `marks`, then `producers`. A failing `Ticket` locks `producers`.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard},
};

use log_store::{BatchHeader, LeaderEpoch, RecordBatch, batch::marker::Marker, coverage};
use tokio::{
    sync::{Notify, oneshot},
    task::unconstrained,
};

use super::{Offsets, Partition, RaftHandle};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    ProducerKey, ProducerPosition, ReplicationError,
    appends::{
        completion::{Acks, AppendResult, Appended, Completion, InFlightKey, Ticket},
        producers::{Admission, VerificationGuard},
    },
    lock,
    raft::entry::{Mirrored, Proposal, Responder, finish_write},
    tasks,
};

/// `Appended::log_append_time` of a write that has none.
pub(super) const NO_LOG_APPEND_TIME: i64 = -1;

/// Where a checked batch goes.
#[derive(Default)]
pub(super) enum Submit {
    /// This replica is not serving as leader.
    #[default]
    Closed,
    Open(RaftHandle),
    /// The leader hibernates or is waking. The batches are proposed in this order once it is awake.
    Hibernating(Vec<WaitingWrite>),
}

/// A write that waits for the leader to wake.
pub(super) struct WaitingWrite {
    pub(super) write: Write,
    pub(super) ticket: Ticket,
}

/// What waits in line for the Raft task.
pub(super) enum Write {
    Batch(RecordBatch),
    Mirrored(Mirrored),
}

/// A batch on its way to a Raft task.
struct Proposed {
    partition: Arc<Partition>,
    raft_handle: RaftHandle,
    write: Write,
    ticket: Ticket,
}

/// The batches for all Raft tasks of one runtime. Waking a task from another thread costs a system call, so the batches
/// are handed over together, and one task passes them on.
#[derive(Default)]
pub(crate) struct Proposals {
    queued: Mutex<Vec<Proposed>>,
    arrived: Notify,
}

impl fmt::Debug for Proposals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proposals").finish_non_exhaustive()
    }
}

impl Proposals {
    fn push(&self, proposed: Proposed) {
        let mut queued = lock(&self.queued);
        queued.push(proposed);
        let is_first = queued.len() == 1;
        drop(queued);

        if is_first {
            self.arrived.notify_one();
        }
    }

    /// Passes the batches to their Raft tasks, in order. Never returns.
    pub(crate) async fn run(&self) {
        let mut taken = Vec::new();
        loop {
            std::mem::swap(&mut *lock(&self.queued), &mut taken);
            for Proposed { partition, raft_handle, write, ticket } in taken.drain(..) {
                // With `acks=all`, openraft reports the result after the commit. Otherwise the ticket travels with
                // the batch to `Partition::appended`.
                let (ticket, responder) = match ticket.acks() {
                    Acks::All => (None, Some(Responder::new(ticket, finish_write))),
                    Acks::None | Acks::Leader => (Some(ticket), None),
                };
                let proposal = match write {
                    Write::Batch(batch) => Proposal::Batch { batch, ticket },
                    Write::Mirrored(write) => Proposal::Mirrored(write),
                };

                // The Raft task's queue has no limit, so this does not wait. If the task has exited, the ticket is
                // dropped, which fails the append.
                let sent = unconstrained(raft_handle.client_write_ff(proposal, responder)).await;
                if sent.is_err() {
                    partition.restart_if_crashed(&raft_handle);
                }
            }
            self.arrived.notified().await;
        }
    }
}

impl Partition {
    /// Checks the producer's sequence number and submits one batch to Raft, without waiting. Batches are submitted in
    /// the order of the calls. `completion` gets the result once `acks` is satisfied. The caller must already have
    /// validated `batch` with `log_store::batch`.
    ///
    /// Source: KIP-98 (sequences), KIP-185 (five batches in flight).
    pub fn append(self: &Arc<Self>, batch: RecordBatch, acks: Acks, completion: Completion) {
        self.append_in_transaction(batch, acks, completion, None);
    }

    /// Records that a batch was rejected with a retriable error, so that its producer's later batches cannot overtake
    /// the retry.
    pub fn note_rejection(&self, header: &BatchHeader) {
        lock(&self.producers).rejected(ProducerKey::of(header), header.base_sequence);
    }

    /// Call this before asking the transaction coordinator to verify a transactional batch, and pass the returned guard
    /// to `Partition::append_in_transaction`. Returns `None` if the transaction is already open in this partition, so
    /// that no verification is needed.
    pub fn start_verification(&self, producer_id: i64, producer_epoch: i16) -> Option<VerificationGuard> {
        lock(&self.producers).start_verification(producer_id, producer_epoch)
    }

    /// Like `Partition::append`, but for a transactional batch. Call this after the coordinator has verified that this
    /// partition is part of the producer's transaction. Pass the result of `Partition::start_verification` as
    /// `verification`.
    pub fn append_in_transaction(
        self: &Arc<Self>,
        batch: RecordBatch,
        acks: Acks,
        completion: Completion,
        verification: Option<VerificationGuard>,
    ) {
        self.append_checked(batch, acks, completion, verification, None);
    }

    /// Like `Partition::append_in_transaction` with [`Acks::All`], but fails unless this replica still leads in
    /// `leader_epoch`. Use this for a batch that was derived from the partition's own records.
    pub fn append_in_epoch(
        self: &Arc<Self>,
        leader_epoch: LeaderEpoch,
        batch: RecordBatch,
        completion: Completion,
        verification: Option<VerificationGuard>,
    ) {
        self.append_checked(batch, Acks::All, completion, verification, Some(leader_epoch));
    }

    fn append_checked(
        self: &Arc<Self>,
        batch: RecordBatch,
        acks: Acks,
        completion: Completion,
        verification: Option<VerificationGuard>,
        leader_epoch: Option<LeaderEpoch>,
    ) {
        // A sole voter commits a batch as soon as it is durable. Wait for that commit, so that the producer's next
        // request sees the batch.
        let acks = if acks == Acks::Leader && self.is_alone() { Acks::All } else { acks };
        let mut ticket = Ticket::new(completion, acks);
        let header = batch.header();

        // Internal topics (offsets, metadata) may use the reserved space.
        if !self.id.internal
            && let Err(error) = self.host.space.admit()
        {
            self.note_rejection(&header);
            return ticket.fail(&error);
        }
        let limit = self.host.max_batch_bytes;
        if batch.size() > limit {
            return ticket.fail(&ReplicationError::BatchTooLarge { bytes: batch.size(), limit });
        }

        let Some(mut submit) = self.lock_submit(leader_epoch) else {
            self.note_rejection(&header);
            return ticket.fail(&self.reject());
        };
        let writable = self.mirroring.require_unmirrored().and_then(|()| self.returning.require_unblocked());
        if let Err(error) = writable.and_then(|()| self.require_unsealed()) {
            self.note_rejection(&header);
            return ticket.fail(&error);
        }

        let has_sequence = header.has_producer() && header.base_sequence >= 0;
        if has_sequence {
            // `admit` takes the completion over if the batch is a retry of one that is still in flight.
            let mut completion = ticket.into_completion();
            let admission = lock(&self.producers).admit(&header, &mut completion, verification);
            ticket = Ticket::new(completion, acks);
            match admission {
                Ok(Admission::New) => ticket.set_in_flight(InFlightKey {
                    producers: Arc::clone(&self.producers),
                    producer_id: header.producer_id,
                    base_sequence: header.base_sequence,
                }),
                Ok(Admission::Duplicate { base_offset, timestamp }) => {
                    let log_start = lock(&self.marks).log_start();
                    let original = Appended { base_offset, log_start, log_append_time: timestamp };
                    if header.is_transactional() {
                        return self.complete_if_leading(ticket, Ok(original));
                    }
                    return ticket.succeed(original);
                }
                // The retry completes when the original does, so this ticket reports nothing.
                Ok(Admission::Joined) => return drop(ticket.into_completion()),
                Err(error) => return self.complete_if_leading(ticket, Err(error)),
            }
        } else if header.is_transactional()
            && let Err(error) = lock(&self.producers).admit_unsequenced(&header, verification)
        {
            return ticket.fail(&error);
        }

        self.submit(&mut submit, Write::Batch(batch), ticket);
    }

    pub fn producer_position(&self, producer_id: i64) -> ProducerPosition {
        lock(&self.producers).position(producer_id)
    }

    /// Appends a transaction marker. `bumped` means that the marker has a higher producer epoch than the transaction's
    /// batches (KIP-890). If `leader_epoch` is given, this replica must still lead in that epoch. If `position` is
    /// given, the producer must not have written since.
    ///
    /// # Errors
    /// Fails with [`ReplicationError::CoordinatorFenced`], [`ReplicationError::ProducerFenced`],
    /// [`ReplicationError::NotInTransaction`] or [`ReplicationError::NotLeader`]. In each case nothing is appended, and
    /// `completion` gets no result.
    ///
    /// Source: KIP-98, KIP-890, KIP-1228.
    pub fn end_transaction(
        self: &Arc<Self>,
        producer: ProducerKey,
        marker: Marker,
        bumped: bool,
        leader_epoch: Option<LeaderEpoch>,
        position: Option<&ProducerPosition>,
        completion: Completion,
    ) -> Result<(), ReplicationError> {
        let mut submit = self.lock_submit(leader_epoch).ok_or_else(|| self.reject())?;
        if let Some(state) = self.mirroring.state() {
            // Only an operator's request names a position.
            if position.is_some() {
                return Err(ReplicationError::Mirrored(state));
            }
            return self.skip_marker(producer.id, completion);
        }

        if position.is_some_and(|expected| *expected != self.producer_position(producer.id)) {
            return Err(ReplicationError::NotInTransaction { producer: producer.id });
        }
        lock(&self.producers).admit_marker(producer, marker, bumped)?;

        let batch = marker.into_batch(producer.id, producer.epoch, self.now_ms());
        self.submit(&mut submit, Write::Batch(batch), Ticket::new(completion, Acks::All));
        Ok(())
    }

    /// A transaction of this cluster may include a mirrored partition, and must be able to end. It has no records there,
    /// so it needs no marker. If its producer ID has an open transaction, the mirror's state may be stale.
    fn skip_marker(&self, producer_id: i64, completion: Completion) -> Result<(), ReplicationError> {
        if self.open_transactions().iter().any(|(id, _)| *id == producer_id) {
            return Err(ReplicationError::NotLeader);
        }

        let Offsets { high_watermark, log_start, .. } = self.offsets()?;
        let appended =
            Appended { base_offset: high_watermark, log_start, log_append_time: NO_LOG_APPEND_TIME };
        completion.complete(Ok(appended));
        Ok(())
    }

    /// Locks `submit`, if this replica serves as leader, and does so in `leader_epoch` if that is given.
    pub(super) fn lock_submit(&self, leader_epoch: Option<LeaderEpoch>) -> Option<MutexGuard<'_, Submit>> {
        let submit = lock(&self.submit);
        if matches!(*submit, Submit::Closed) {
            return None;
        }
        if leader_epoch.is_some_and(|epoch| epoch != lock(&self.marks).epoch) {
            return None;
        }
        Some(submit)
    }

    /// Passes a batch on while holding the `submit` lock.
    pub(super) fn submit(self: &Arc<Self>, submit: &mut Submit, write: Write, ticket: Ticket) {
        self.hibernation.note_use();
        match submit {
            Submit::Closed => ticket.fail(&ReplicationError::NotLeader),
            Submit::Open(raft_handle) => self.propose(raft_handle, write, ticket),
            Submit::Hibernating(waiting) => {
                waiting.push(WaitingWrite { write, ticket });
                if waiting.len() == 1 {
                    coverage::mark("an append wakes a hibernating leader");
                    self.hibernation.start_waking(self);
                }
            }
        }
    }

    /// Queues a batch for the Raft task.
    pub(super) fn propose(self: &Arc<Self>, raft_handle: &RaftHandle, write: Write, ticket: Ticket) {
        self.host.lane.proposals().push(Proposed {
            partition: Arc::clone(self),
            raft_handle: raft_handle.clone(),
            write,
            ticket,
        });
    }

    /// Reports a result that follows from the producer state alone, once a quorum has confirmed that this replica still
    /// leads. A deposed leader does not know what the producer has written since, or that its transaction has ended.
    fn complete_if_leading(self: &Arc<Self>, ticket: Ticket, result: AppendResult) {
        let complete = move |result: AppendResult| match result {
            Ok(appended) => ticket.succeed(appended),
            Err(error) => ticket.fail(&error),
        };

        let marks = lock(&self.marks);
        let is_alone = marks.sole_voter.is_alone();
        let checked_in_term = marks.leading;
        drop(marks);

        test_hook! {
            let is_alone = is_alone || planted::has(Bug::ProducerErrorWithoutQuorum);
        }
        if is_alone {
            return complete(result);
        }

        let this = Arc::clone(self);
        self.host.lane.runtime().spawn(tasks::boxed(async move {
            let is_confirmed = this.confirm_leadership().await.is_ok();
            let still_leads =
                is_confirmed && checked_in_term.is_some() && lock(&this.marks).leading == checked_in_term;
            complete(if still_leads { result } else { Err(ReplicationError::NotLeader) });
        }));
    }

    /// [`Partition::append`] with [`Acks::All`]; waits for the result.
    pub async fn append_committed(self: &Arc<Self>, batch: RecordBatch) -> AppendResult {
        let (sender, receiver) = oneshot::channel();
        self.append(batch, Acks::All, Completion::Once(sender));
        receiver.await.unwrap_or(Err(ReplicationError::Stopping))
    }
}
