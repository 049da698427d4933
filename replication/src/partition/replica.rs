//! Callbacks from the Raft log storage and state machine into the partition: votes, appends, durability, commits and
//! shutdown. `apply` has the callback for committed entries, and `snapshots` those for snapshots.

mod apply;
mod snapshots;

use std::{ops::Range, sync::Arc, task::Waker};

use log_store::{LeaderEpoch, Log, LogId, RecordBatch, ReplicaId, Vote, batch::crc32c, coverage};
use openraft::{EmptyNode, Membership};

use super::{
    Partition, PartitionKey, RaftHandle, append::Submit, changes::Changed, marks::Role,
    sole_voter::is_only_voter,
};
use crate::{
    ReplicationError,
    appends::{
        completion::{Acks, Appended, Ticket},
        producers::log_append_time,
    },
    lock,
    raft::{
        invariants::{CommitBasis, Violation},
        snapshot::Members,
    },
    storage::{lane::Lane, pacer::Pacer},
    tasks,
};

/// How far a replica has applied its log.
pub(crate) struct AppliedState {
    /// The last applied entry.
    pub(crate) last: Option<LogId>,
    /// The Raft membership in effect at that entry.
    pub(crate) membership: Members,
}

/// The marks that a checkpoint stores.
pub(crate) struct CheckpointMarks {
    /// The last applied entry, which the checkpoint stores as the last committed one.
    pub(crate) committed: Option<LogId>,
    pub(crate) log_start: i64,
}

impl Partition {
    pub(crate) fn replica(&self) -> ReplicaId {
        self.id.replica
    }

    pub(crate) fn key(&self) -> PartitionKey {
        (self.id.topic_id, self.id.index)
    }

    /// The log.
    ///
    /// # Panics
    /// If the partition has been offline since startup. Such a partition has no Raft task, so a call from the Raft task
    /// never panics.
    pub(crate) fn log(&self) -> Arc<Log> {
        self.log.load_full().expect("a partition without a log has no Raft task and is offline")
    }

    pub(crate) fn lane(&self) -> &Arc<Lane> {
        &self.host.lane
    }

    pub(crate) fn pacer(&self) -> &Arc<Pacer> {
        &self.host.files.pacer
    }

    pub(crate) fn now_ms(&self) -> i64 {
        (self.host.now)()
    }

    /// The Raft handle, if a Raft task is running.
    pub(crate) fn raft_handle(&self) -> Option<RaftHandle> {
        lock(&self.raft_handle).clone()
    }

    pub(crate) fn has_raft_task(&self) -> bool {
        lock(&self.raft_handle).is_some()
    }

    /// Sets the Raft handle.
    pub(crate) fn attach(&self, raft_handle: RaftHandle) {
        *lock(&self.raft_handle) = Some(raft_handle);
        self.note_local_change();
    }

    /// Takes the Raft handle if `condition` holds while it is locked.
    pub(super) fn detach_if(&self, condition: impl FnOnce() -> bool) -> Option<RaftHandle> {
        let mut attached = lock(&self.raft_handle);
        if attached.is_none() || !condition() {
            return None;
        }
        let raft_handle = attached.take();
        drop(attached);

        self.note_local_change();
        raft_handle
    }

    /// Whether this replica is the only voter of its group.
    pub(crate) fn is_alone(&self) -> bool {
        lock(&self.marks).sole_voter.is_alone()
    }

    /// Whether this replica is a working leader or follower.
    pub(crate) fn is_online(&self) -> bool {
        matches!(lock(&self.marks).role, Role::Serving | Role::Waiting)
    }

    /// Records the initial voters of a new Raft group.
    pub(crate) fn note_initial_voters(&self, voters: &[ReplicaId]) {
        lock(&self.marks).sole_voter.initialize(voters == [self.id.replica]);
    }

    /// Whether the log has never had an entry, so the Raft group is uninitialized.
    pub(crate) fn is_blank(&self) -> bool {
        self.log.load().as_ref().is_some_and(|log| log.last_log_id().is_none())
    }

    /// Lets entries be applied with gaps between them.
    #[cfg(test)]
    pub(crate) fn allow_gaps(&self) {
        lock(&self.marks).invariants.gaps_allowed = true;
    }

    /// Marks everything up to `log_id` as applied.
    #[cfg(test)]
    pub(crate) fn pretend_applied(&self, log_id: LogId) {
        lock(&self.marks).applied = Some(log_id);
    }

    /// The last saved vote.
    pub(crate) fn vote(&self) -> Option<Vote> {
        lock(&self.marks).vote
    }

    /// The last entry known to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        lock(&self.marks).committed
    }

    /// The last applied entry, and the Raft membership in effect at that entry.
    pub(crate) fn applied(&self) -> AppliedState {
        let marks = lock(&self.marks);
        AppliedState { last: marks.applied, membership: marks.membership.clone() }
    }

    /// The last applied entry and the log start, as a checkpoint stores them.
    pub(crate) fn checkpoint_marks(&self) -> CheckpointMarks {
        let marks = lock(&self.marks);
        CheckpointMarks { committed: marks.applied, log_start: marks.log_start() }
    }

    /// Called before a vote is saved. If the vote ends this replica's leadership, the replica stops serving now,
    /// without waiting for the vote to be durable.
    pub(crate) fn before_save_vote(&self, vote: Vote) -> Result<(), Violation> {
        let is_deposed = {
            let mut marks = lock(&self.marks);
            marks.invariants.vote(vote)?;
            marks.leading.is_some_and(|term| vote.term != term || vote.node != self.id.replica.0)
        };
        if is_deposed {
            self.leave(Role::Waiting);
        }
        Ok(())
    }

    /// Called when a vote is durable.
    pub(crate) fn vote_saved(&self, vote: Vote) {
        let mut marks = lock(&self.marks);
        marks.vote = Some(vote);
        let has_won = vote.committed && vote.node == self.id.replica.0;
        if has_won && !marks.role.is_final() {
            marks.leading = Some(vote.term);
        }
        drop(marks);

        self.note_local_change();
    }

    /// Called after a batch has been appended in memory, and checks invariants. `ticket` is the handle that reports the
    /// append's result. With `acks=0` the result is reported now. Otherwise the handle is queued until the batch is
    /// durable. If `starts_segment` is set, a producer snapshot will be written when the batch is applied.
    pub(crate) fn appended(
        &self,
        log_id: LogId,
        batch: &RecordBatch,
        starts_segment: bool,
        ticket: Option<Ticket>,
    ) -> Result<(), Violation> {
        if starts_segment && batch.base_offset() > 0 {
            self.segment_ends.add(batch.base_offset());
        }

        let log_start = {
            let mut marks = lock(&self.marks);
            marks.invariants.entry(log_id, batch.header().crc)?;
            let is_for_followers = !marks.sole_voter.is_alone() && marks.leading == Some(log_id.term);
            if is_for_followers {
                let followers = marks.membership.nodes().count().saturating_sub(1);
                lock(&self.unsent).keep(log_id, batch, followers, self.host.lane.unsent_budget());
            }
            marks.log_start()
        };

        let Some(ticket) = ticket else { return Ok(()) };
        let appended = Appended {
            base_offset: batch.base_offset(),
            log_start,
            log_append_time: log_append_time(&batch.header()),
        };
        match ticket.acks() {
            Acks::None => ticket.succeed(appended),
            Acks::Leader | Acks::All => self.await_durable(log_id, appended, ticket),
        }
        Ok(())
    }

    /// A leader caches batches in memory to send to its followers. Returns the cached batches for a prefix of
    /// `indexes`.
    pub(crate) fn take_unsent(&self, indexes: Range<u64>, max_bytes: u64) -> Vec<(LogId, RecordBatch)> {
        let Some(term) = lock(&self.marks).leading else { return Vec::new() };
        lock(&self.unsent).take(term, indexes, max_bytes)
    }

    /// Whether the log has an entry after `index`. If not, wakes the task when this leader appends a batch.
    pub(crate) fn has_entries_after(&self, index: Option<u64>, waker: &Waker) -> bool {
        // Lock first, so that no batch is cached between the check and the registration.
        let mut unsent = lock(&self.unsent);
        let has_entries = self.log().last_log_id().map(|last| last.index) > index;
        if !has_entries {
            unsent.wake_on_batch(waker);
        }
        has_entries
    }

    /// Evicts cached batches up to an index. Followers that still need them are served from disk.
    pub(crate) fn forget_unsent(&self, upto: u64) {
        lock(&self.unsent).forget(upto);
    }

    /// Completes an append once it is locally durable, or fails it immediately if the replica is no longer serving. The
    /// Raft task of such a replica may still append batches that it accepted earlier. Those batches never reach the
    /// disk, and their log indexes will be reused.
    fn await_durable(&self, log_id: LogId, appended: Appended, ticket: Ticket) {
        let marks = lock(&self.marks);
        match marks.role.error() {
            None => self.local_acks.add(log_id.index, appended, ticket),
            Some(error) => {
                drop(marks);
                ticket.fail(&error);
            }
        }
    }

    /// Called before a membership entry is appended. The new membership takes effect as soon as the entry is appended,
    /// even if the entry is not committed.
    pub(crate) fn before_append_membership(&self, index: u64, membership: &Membership<u64, EmptyNode>) {
        lock(&self.marks).sole_voter.append(index, is_only_voter(membership, self.id.replica));
    }

    /// Called when a control entry (a Raft entry other than a record batch) has been appended in memory.
    pub(crate) fn appended_control(&self, log_id: LogId, payload: &[u8]) -> Result<(), Violation> {
        lock(&self.marks).invariants.entry(log_id, crc32c(payload))
    }

    /// Called when everything up to `last` is locally durable, or cached if there is no `synced_offset`.
    pub(crate) fn durable(&self, last: LogId, synced_offset: Option<i64>) -> Result<(), Violation> {
        let mut marks = lock(&self.marks);
        marks.invariants.reported_durable(last)?;
        // The log may have been truncated before an earlier append's completion arrived.
        marks.durable = marks.durable.max(Some(last));
        if let Some(next_offset) = synced_offset {
            marks.note_synced(last, next_offset);
        }
        drop(marks);

        self.local_acks.succeed_through(last.index);
        Ok(())
    }

    /// Called when the log has been truncated after `last`.
    pub(crate) fn cut(&self, last: Option<LogId>, next_offset: i64) {
        self.local_acks.truncate(last);
        self.segment_ends.truncate(next_offset);

        let mut marks = lock(&self.marks);
        marks.invariants.cut(last);
        marks.sole_voter.truncate(last.map(|last| last.index));
        marks.durable = last;
        marks.synced = last;
        marks.durable_end = next_offset;
    }

    /// Called when openraft advances the commit index.
    pub(crate) fn commit(&self, committed: Option<LogId>) -> Result<(), Violation> {
        let mut marks = lock(&self.marks);
        // A leader with followers may commit entries that only they have stored so far.
        let leads_alone = marks.sole_voter.is_alone() && marks.leading.is_some();
        let basis =
            if leads_alone { CommitBasis::OwnDisk { durable: marks.durable } } else { CommitBasis::Quorum };
        marks.invariants.commit(committed, basis)?;

        marks.committed = committed;
        self.host.lane.note_commit();
        Ok(())
    }

    /// Starts serving as leader, unless another thread has stopped the replica meanwhile.
    fn begin_serving(&self) {
        {
            let mut submit = lock(&self.submit);
            let mut marks = lock(&self.marks);
            let (Role::Waiting, Some(term)) = (&marks.role, marks.leading) else { return };

            if !marks.sole_voter.is_alone() {
                lock(&self.producers).elected();
            }
            self.leader_status.begin_term();
            *submit = self.raft_handle().map_or(Submit::Closed, Submit::Open);
            coverage::mark_if("a leader inherits an open transaction", || marks.unstable.is_some());
            marks.role = Role::Serving;
            marks.epoch = LeaderEpoch::of_term(term);
        }

        tracing::debug!(partition = ?self, replica = %self.id.replica, end = ?self.log().last_log_id(), "serves");
        self.note_change();
    }

    /// Tells peers and control loops to look at this replica again. Call this after the change.
    pub(crate) fn note_change(&self) {
        self.host.changes.announced.note(self.as_changed());
        self.note_local_change();
    }

    /// Like [`Partition::note_change`], for a change that does not concern peers.
    pub(super) fn note_local_change(&self) {
        self.host.changes.local.note(self.as_changed());
    }

    fn as_changed(&self) -> Changed {
        Changed { replica: self.id.replica, topic: self.id.topic_id, partition: self.id.index }
    }

    /// Removes obsolete segments on a follower after an entry has advanced the local start offset. On the leader,
    /// `Partition::trim` removes them.
    pub(crate) fn spawn_purge_unless_serving(self: &Arc<Self>) {
        if matches!(lock(&self.marks).role, Role::Serving) {
            return;
        }

        let this = Arc::clone(self);
        self.host.lane.runtime().spawn(tasks::boxed(async move {
            this.close_below(this.log().log_start());
            this.purge_trimmed().await;
        }));
    }

    /// Stops serving and switches to `role`. All pending appends fail with the error that corresponds to `role`. They
    /// fail before any watermark moves.
    pub(super) fn leave(&self, role: Role) {
        tracing::debug!(partition = ?self, replica = %self.id.replica, ?role, "stopped serving");
        let error = role.error().unwrap_or(ReplicationError::NotLeader);

        let previous_submit = {
            let mut submit = lock(&self.submit);
            let mut marks = lock(&self.marks);
            // The only way out of a final role is the deletion of a failed replica.
            let deletes_failed = matches!(role, Role::Deleted) && matches!(marks.role, Role::Failed(_));
            if marks.role.is_final() && !deletes_failed {
                return;
            }
            marks.role = role;
            marks.leading = None;
            std::mem::replace(&mut *submit, Submit::Closed)
        };
        self.hibernation.forget_followers();
        self.note_change();

        if let Submit::Hibernating(waiting) = previous_submit {
            for waiting_write in waiting {
                waiting_write.ticket.fail(&error);
            }
        }
        lock(&self.unsent).clear();
        self.local_acks.fail_all(&error);

        let retries = lock(&self.producers).lose_in_flight();
        coverage::mark_if("a retry waits for a batch whose leader is deposed", || !retries.is_empty());
        for completion in retries {
            completion.complete(Err(error.clone()));
        }
        self.readers.wake();
    }

    /// Takes the partition offline after a storage failure or invariant violation. All later requests get a storage
    /// error.
    pub(crate) fn fail(&self, reason: &str) {
        tracing::error!(partition = ?self, reason, "partition is offline");
        self.leave(Role::Failed(reason.to_owned()));
    }

    /// Stops the partition because a segment is shorter than it should be, so appending would leave a hole in the file.
    /// The partition does not restart automatically, although it would after a full disk.
    pub(crate) fn corrupt(&self, reason: &str) {
        let has_stopped = self.stop_writing(Role::Failed(reason.to_owned()));
        if has_stopped {
            tracing::error!(partition = ?self, reason, "partition is offline: nothing more is written to it");
        }
    }

    /// Stops the partition because its topic was deleted.
    pub(crate) fn delete(&self) {
        self.leave(Role::Deleted);
    }

    /// Stops the partition for node shutdown.
    pub(crate) fn stop(&self) {
        self.leave(Role::Stopping);
    }
}

#[cfg(test)]
mod tests {
    use log_store::disk::RealDisk;

    use super::*;
    use crate::{
        Isolation, Node, Waiting,
        tests::{Clock, batch, disk::TestDisk, options_on, partition},
    };

    /// If the disk cannot return some records, only the clients that ask for these records get an error. All others are
    /// served, in this partition too, and the health check reports the corruption.
    #[tokio::test]
    async fn unreadable_records_fail_and_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let disk = TestDisk::over(Arc::new(RealDisk));
        let options = options_on(Arc::new(disk.clone()), dir.path(), &Clock::new());
        let node = Node::start(options).await.unwrap();
        let (bad, good) = (partition(&node, "bad").await, partition(&node, "good").await);
        for partition in [&bad, &good] {
            for value in ["one", "two"] {
                partition.append_committed(batch(&[value])).await.unwrap();
            }
        }
        let read = |partition: &Arc<Partition>, offset| {
            let isolation = Isolation::ReadUncommitted;
            partition
                .read(offset, 1 << 20, true, isolation, Waiting::ForDisk)
                .map(|read| read.ready().unwrap().bytes)
        };
        assert!(read(&bad, 1).unwrap() > 0);
        assert_eq!(bad.corruption(), None);
        bad.append_committed(batch(&["three"])).await.unwrap();
        disk.fail_reads("bad-0/00000000000000000000.log");
        for _ in 0..2 {
            assert!(matches!(read(&bad, 1), Err(ReplicationError::Storage(_))));
        }
        assert!(read(&good, 1).unwrap() > 0);
        assert_eq!(bad.append_committed(batch(&["four"])).await.unwrap().base_offset, 3);
        let corruption = bad.corruption().unwrap();
        assert_eq!(corruption.matches("bad-0/00000000000000000000.log").count(), 1, "{corruption}");
        assert_eq!(good.corruption(), None);
        node.abandon();
    }
}
