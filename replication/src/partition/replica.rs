//! Callbacks from the Raft log storage and state machine into the partition: votes, appends, durability, commits,
//! snapshots and shutdown.

use std::{ops::Range, sync::Arc, task::Waker};

use bytes::Bytes;
use log_store::{
    Log, LogId, RecordBatch, ReplicaId, Vote, batch::crc32c, coverage, producer_state::ProducerState,
    wal::WalRecord,
};
use openraft::{EmptyNode, Membership, StoredMembership};
use tokio::sync::oneshot;

use super::{
    Partition, PartitionKey, RaftHandle,
    aborted::marker_at,
    append::Submit,
    changes::Changed,
    leader_status::Commits,
    marks::{Boundary, Marks, Role, epoch_of},
    recover::producers_at,
    storage::{
        background::Job,
        flusher::{AfterDurable, Work},
        lane::Lane,
    },
};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    ReplicationError,
    appends::{
        completion::{Acks, Appended, Completion, Ticket},
        producers::{Producers, log_append_time},
    },
    lock,
    raft::{
        entry::{Applied, Payload, to_raft},
        invariants::{Invariants, Violation},
        snapshot::{Members, SnapshotContents},
    },
    tasks,
};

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
        let raft_handle = lock(&self.raft_handle).take_if(|_| condition())?;
        self.note_local_change();
        Some(raft_handle)
    }

    /// Whether this replica is the only voter of its group.
    pub(crate) fn is_alone(&self) -> bool {
        lock(&self.marks).alone
    }

    /// Whether this replica is a working leader or follower.
    pub(crate) fn is_online(&self) -> bool {
        matches!(lock(&self.marks).role, Role::Serving | Role::Waiting)
    }

    /// Records the initial voters of a new Raft group.
    pub(crate) fn starts_with(&self, voters: &[ReplicaId]) {
        lock(&self.marks).alone = voters == [self.id.replica];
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
    pub(crate) fn applied(&self) -> (Option<LogId>, Members) {
        let marks = lock(&self.marks);
        (marks.applied, marks.membership.clone())
    }

    /// The last applied entry and the log start, as a checkpoint stores them.
    pub(crate) fn checkpoint_marks(&self) -> (Option<LogId>, i64) {
        let marks = lock(&self.marks);
        (marks.applied, marks.log_start())
    }

    /// Called before a vote is saved. If the vote ends this replica's leadership, the replica stops serving now,
    /// without waiting for the vote to be durable.
    pub(crate) fn before_save_vote(&self, vote: Vote) -> Result<(), Violation> {
        let deposed = {
            let mut marks = lock(&self.marks);
            marks.invariants.vote(vote)?;
            let kept = marks.leading.is_some_and(|term| term == vote.term && vote.node == self.id.replica.0);
            marks.leading.is_some() && !kept
        };
        if deposed {
            self.leave(Role::Waiting);
        }
        Ok(())
    }

    /// Called when a vote is durable.
    pub(crate) fn vote_saved(&self, vote: Vote) {
        let mut marks = lock(&self.marks);
        marks.vote = Some(vote);
        if vote.committed && vote.node == self.id.replica.0 && !marks.role.is_final() {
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
            if !marks.alone && marks.leading == Some(log_id.term) {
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
    pub(crate) fn before_append_membership(&self, membership: &Membership<u64, EmptyNode>) {
        if membership.voter_ids().any(|voter| voter != self.id.replica.0) {
            lock(&self.marks).alone = false;
        }
    }

    /// Called when a control entry (a Raft entry other than a record batch) has been appended in memory.
    pub(crate) fn appended_control(&self, log_id: LogId, payload: &[u8]) -> Result<(), Violation> {
        lock(&self.marks).invariants.entry(log_id, crc32c(payload))
    }

    /// Called when everything up to `last` is locally durable, or cached if there is no `synced_offset`.
    pub(crate) fn durable(&self, last: LogId, synced_offset: Option<i64>) -> Result<(), Violation> {
        {
            let mut marks = lock(&self.marks);
            marks.invariants.reported_durable(last)?;
            // The log may have been truncated before an earlier append's completion arrived.
            marks.durable = marks.durable.max(Some(last));
            if let Some(next_offset) = synced_offset {
                marks.note_synced(last, next_offset);
            }
        }
        self.local_acks.succeed_through(last.index);
        Ok(())
    }

    /// Called when the log has been truncated after `last`.
    pub(crate) fn cut(&self, last: Option<LogId>, next_offset: i64) {
        self.local_acks.truncate(last);
        self.segment_ends.truncate(next_offset);
        let mut marks = lock(&self.marks);
        marks.invariants.cut(last);
        marks.durable = last;
        marks.synced = last;
        marks.durable_end = next_offset;
    }

    /// Called when openraft advances the commit index.
    pub(crate) fn commit(&self, committed: Option<LogId>) -> Result<(), Violation> {
        let mut marks = lock(&self.marks);
        let durable = (marks.alone && marks.leading.is_some()).then_some(marks.durable);
        marks.invariants.commit(committed, durable)?;
        marks.committed = committed;
        self.host.lane.note_commit();
        Ok(())
    }

    /// Applies entries in order, moves the high watermark, and only then acknowledges the appends.
    pub(crate) fn apply(
        &self,
        entries: &mut Vec<(LogId, Payload)>,
        results: &mut Vec<Applied>,
    ) -> Result<(), Violation> {
        let now_ms = self.now_ms();
        let mut joined = Vec::new();
        let mut serves = false;
        let mut has_new_members = false;
        let removed;
        {
            let mut marks = lock(&self.marks);
            let mut producers = None;
            for (log_id, payload) in entries.drain(..) {
                marks.invariants.apply(log_id)?;
                if let Some(control) = payload.encode_control() {
                    marks.invariants.entry(log_id, crc32c(&control))?;
                }
                marks.applied = Some(log_id);
                if let Payload::Head(header) = &payload
                    && header.entries() > 1
                {
                    marks.applied = Some(header.last_entry(log_id));
                    marks.invariants.skip_to(header.last_entry(log_id));
                }
                serves |= marks.leading == Some(log_id.term);
                results.push(match payload {
                    Payload::Skipped | Payload::Mirrored(_) => Applied::Nothing,
                    Payload::ResetProducers => {
                        producers.get_or_insert_with(|| lock(&self.producers)).committed_mut().reset();
                        Applied::Appended(Appended {
                            base_offset: marks.high_watermark,
                            log_start: marks.log_start(),
                            log_append_time: -1,
                        })
                    }
                    Payload::Blank => {
                        let offset = marks.high_watermark;
                        marks.begin_term(self.id.topic_id, offset);
                        Applied::Nothing
                    }
                    Payload::Membership(membership) => {
                        // Unsent batches may be cached for a follower that this membership change removed, so evict
                        // those batches.
                        self.forget_unsent(log_id.index);
                        has_new_members = true;
                        marks.alone = membership.voter_ids().all(|voter| voter == self.id.replica.0);
                        marks.membership = StoredMembership::new(Some(to_raft(log_id)), membership);
                        Applied::Nothing
                    }
                    Payload::Trim { log_start } => {
                        marks.trim_to(log_start);
                        Applied::Trimmed(marks.log_start())
                    }
                    Payload::Release { local_start } => {
                        marks.release_to(local_start);
                        Applied::Trimmed(marks.log_start())
                    }
                    Payload::Batch { batch, .. } | Payload::Copy { batch, .. } => self.apply_batch(
                        &mut marks,
                        log_id,
                        &batch.header(),
                        &mut producers,
                        &mut joined,
                        now_ms,
                    )?,
                    Payload::Head(header) => {
                        self.apply_batch(&mut marks, log_id, &header, &mut producers, &mut joined, now_ms)?
                    }
                });
            }
            if let Some(producers) = &producers {
                marks.unstable = producers.first_unstable_offset();
            }
            Invariants::offsets(marks.local_start, marks.high_watermark, self.log().next_offset())?;
            self.log().set_log_start(marks.local_start);
            if let Some(applied) = marks.applied {
                self.log().applied(applied);
            }
            // Only the membership as of the leader's own term counts. A leader that replays its log can pass through
            // older ones, in which it was not a voter yet.
            let is_waiting = matches!(marks.role, Role::Waiting);
            removed = serves && (has_new_members || is_waiting) && {
                let mut voters = marks.membership.voter_ids().peekable();
                voters.peek().is_some() && !voters.any(|it| it == self.id.replica.0)
            };
            serves &= is_waiting;
        }
        self.set_commits(Commits::Timely);
        if removed {
            coverage::mark("a leader is removed from its voters");
            // openraft lets a leader keep leading after it is demoted to learner, so stop serving explicitly. The
            // periodic check for leaderless partitions then starts an election. For the metadata group, the progress
            // watchdog triggers the election instead.
            self.leave(Role::Waiting);
        } else if serves {
            self.begin_serving();
        }
        for (completion, appended) in joined {
            Completion::complete(completion, Ok(appended));
        }
        self.readers.wake();
        Ok(())
    }

    /// Starts serving as leader, unless another thread has stopped the replica meanwhile.
    fn begin_serving(&self) {
        {
            let mut submit = lock(&self.submit);
            let mut marks = lock(&self.marks);
            let (Role::Waiting, Some(term)) = (&marks.role, marks.leading) else { return };
            if !marks.alone {
                lock(&self.producers).elected();
            }
            self.leader_status.begin_term();
            *submit = self.raft_handle().map_or(Submit::Closed, Submit::Open);
            coverage::mark_if("a leader inherits an open transaction", || marks.unstable.is_some());
            (marks.role, marks.epoch) = (Role::Serving, epoch_of(term));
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

    fn apply_batch<'a>(
        &'a self,
        marks: &mut Marks,
        log_id: LogId,
        header: &log_store::BatchHeader,
        producers: &mut Option<std::sync::MutexGuard<'a, Producers>>,
        joined: &mut Vec<(Completion, Appended)>,
        now_ms: i64,
    ) -> Result<Applied, Violation> {
        marks.invariants.entry(log_id, header.crc)?;
        marks.high_watermark = header.next_offset();
        marks.release_to(marks.trimmed_to);
        let appended = Appended {
            base_offset: header.base_offset,
            log_start: marks.log_start(),
            log_append_time: log_append_time(header),
        };
        if self.segment_ends.reach(header.base_offset) {
            let producers = producers.get_or_insert_with(|| lock(&self.producers));
            self.host.files.write_producer_snapshot(
                &self.directory(),
                header.base_offset,
                producers.to_snapshot(),
            );
            self.segment_ends.close(header.base_offset, producers.committed_mut());
        }
        if header.is_control() {
            let marker = marker_at(&self.log(), log_id);
            let marker = marker.map_err(|error| Violation::Marker { log_id, reason: error.to_string() })?;
            if let Some(marker) = marker {
                let producers = producers.get_or_insert_with(|| lock(&self.producers));
                producers.end_transaction(header, marker, now_ms);
            }
        } else if header.has_producer() {
            let producers = producers.get_or_insert_with(|| lock(&self.producers));
            joined
                .extend(producers.apply(header, now_ms).into_iter().map(|completion| (completion, appended)));
        }
        Ok(Applied::Appended(appended))
    }

    /// Removes obsolete segments on a follower after an entry has advanced the local start offset. On the leader,
    /// `Partition::trim` removes them.
    pub(crate) fn trimmed(self: &Arc<Self>) {
        if matches!(lock(&self.marks).role, Role::Serving) {
            return;
        }
        let this = Arc::clone(self);
        self.host.lane.runtime().spawn(tasks::boxed(async move {
            this.close_below(this.log().log_start());
            this.release().await;
        }));
    }

    /// Stops serving and switches to `role`. All pending appends fail with the error that corresponds to `role`. They
    /// fail before any watermark moves.
    pub(super) fn leave(&self, role: Role) {
        tracing::debug!(partition = ?self, replica = %self.id.replica, ?role, "stopped serving");
        let error = role.error().unwrap_or(ReplicationError::NotLeader);
        let before = {
            let mut submit = lock(&self.submit);
            let mut marks = lock(&self.marks);
            let is_removed = matches!(role, Role::Deleted) && matches!(marks.role, Role::Failed(_));
            if marks.role.is_final() && !is_removed {
                return;
            }
            marks.role = role;
            marks.leading = None;
            std::mem::take(&mut *submit)
        };
        self.hibernation.forget_followers();
        self.note_change();
        if let Submit::Hibernating(waiting) = before {
            waiting.into_iter().for_each(|(_, ticket)| ticket.fail(&error));
        }
        lock(&self.unsent).clear();
        self.local_acks.fail_all(&error);
        let joined = lock(&self.producers).lose_in_flight();
        coverage::mark_if("a retry waits for a batch whose leader is deposed", || !joined.is_empty());
        for completion in joined {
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
        if self.stop_writing(Role::Failed(reason.to_owned())) {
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

    /// Takes a Raft snapshot at the entry stored in `marks.boundary`, or returns `None` if no entry is stored.
    /// Concurrent `Partition::release` calls each request a snapshot, but the first request clears the boundary. The
    /// other requests must not take a snapshot at a later entry instead, because openraft would then purge the log up
    /// to that later entry.
    pub(crate) fn take_snapshot(&self) -> Option<SnapshotContents> {
        let mut marks = lock(&self.marks);
        let (Boundary { log_id, next_offset }, members) = marks.boundary.take()?;
        let is_newer = marks.snapshot.as_ref().and_then(|snapshot| snapshot.log_id) < Some(log_id);
        is_newer.then(|| marks.take_snapshot(&self.log(), Some(log_id), next_offset, members))
    }

    /// Takes a snapshot at the last applied entry. openraft requests this when it starts with a purged log and no
    /// snapshot. In production every purge also persists a snapshot, so only openraft's storage test suite gets here.
    pub(crate) fn take_snapshot_now(&self) -> SnapshotContents {
        let mut marks = lock(&self.marks);
        let (applied, high_watermark) = (marks.applied, marks.high_watermark);
        let members = marks.membership.clone();
        marks.take_snapshot(&self.log(), applied, high_watermark, members)
    }

    /// Persists the producer state as of `at`, the last entry of a Raft snapshot. That state cannot be rebuilt once the
    /// earlier batches are purged. If the snapshot came from the leader, `received_producers` holds the state to
    /// persist.
    pub(super) async fn persist_producers(
        self: &Arc<Self>,
        at: Boundary,
        received_producers: Option<Bytes>,
    ) -> Result<(), ReplicationError> {
        test_hook! {
            if planted::has(Bug::ProducersNotKept) {
                return Ok(());
            }
        }
        let (sender, kept) = oneshot::channel();
        let this = Arc::clone(self);
        let keep = move |log: &Log| {
            let bytes = match received_producers {
                Some(bytes) => bytes,
                None => producers_at(at, &this.directory(), log, &this.host.files, this.now_ms())?
                    .to_snapshot()
                    .into(),
            };
            let kept = this.host.files.keep_producer_snapshot(&this.directory(), at.next_offset, &bytes);
            kept.map_err(|error| ReplicationError::Storage(error.to_string()))
        };
        let this = Arc::clone(self);
        // Run on the background worker, because this blocks on the disk.
        self.host.files.add(Job::Run(Box::new(move |_| {
            // The receiver may have been dropped.
            let _ = sender.send(this.in_directory(keep).unwrap_or(Err(ReplicationError::TopicDeleted)));
        })));
        kept.await.unwrap_or(Err(ReplicationError::Stopping))
    }

    /// The last snapshot with the producer state attached, for sending to a follower.
    pub(crate) fn snapshot_to_send(&self) -> Result<Option<SnapshotContents>, ReplicationError> {
        let Some(mut snapshot) = self.snapshot() else { return Ok(None) };
        test_hook! {
            if planted::has(Bug::SnapshotWithoutProducers) {
                return Ok(Some(snapshot));
            }
        }
        if let Some(log_id) = snapshot.log_id {
            let at = Boundary { log_id, next_offset: snapshot.next_offset };
            let mut producers =
                producers_at(at, &self.directory(), &self.log(), &self.host.files, self.now_ms())?;
            // The follower may get the rest of the log from another leader, which has compacted the markers away.
            producers.close_ended(lock(&self.producers).committed_mut());
            snapshot.producers = producers.to_snapshot().into();
        }
        Ok(Some(snapshot))
    }

    /// The last snapshot taken or installed.
    pub(crate) fn snapshot(&self) -> Option<SnapshotContents> {
        lock(&self.marks).snapshot.clone()
    }

    /// Installs a snapshot from a leader, which replaces everything up to its end.
    pub(crate) async fn install(self: &Arc<Self>, mut contents: SnapshotContents) -> std::io::Result<()> {
        let Some(last) = contents.log_id else { return Ok(()) };
        let at = Boundary { log_id: last, next_offset: contents.next_offset };
        let known = match std::mem::take(&mut contents.producers) {
            none if none.is_empty() => ProducerState::default(),
            received_producers => ProducerState::from_snapshot(&received_producers, self.now_ms())
                .map_err(std::io::Error::other)?,
        };
        self.persist_producers(at, Some(known.to_snapshot().into())).await.map_err(std::io::Error::other)?;
        self.end_caching().await?;
        let replica = self.id.replica;
        coverage::mark_if("a snapshot replaces a replica's log", || !self.id.internal && !self.is_blank());
        coverage::mark_if("a new replica starts from a snapshot", || self.is_blank());
        coverage::mark_if("a snapshot has an open transaction", || known.first_unstable_offset().is_some());
        let (sender, durable) = oneshot::channel();
        let snapshot = contents.encode();
        let work = if self.log().last_log_id().is_some_and(|end| end.index >= last.index) {
            // The log already reaches the snapshot's last entry, so keep it and only record the snapshot.
            Work::record(WalRecord::Snapshot { replica, snapshot }, AfterDurable::Signal(sender))
        } else {
            let next_offset = contents.next_offset;
            let mut files = self.log().install(last, next_offset).map_err(std::io::Error::other)?;
            let kept = self.host.files.snapshot_path(&self.directory(), next_offset);
            files.retain(|file| *file != kept);
            Work::record(
                WalRecord::Installed { replica, log_id: last, snapshot, next_offset },
                AfterDurable::Remove(files, sender),
            )
        };
        self.host.lane.push(work);
        durable.await.map_err(|_| std::io::Error::other("the flusher stopped"))?;
        // Hold the lock, so that no fetch combines the new transaction state with the old offsets.
        let mut marks = lock(&self.marks);
        marks.unstable = known.first_unstable_offset();
        self.segment_ends.restart_at(contents.next_offset);
        *lock(&self.producers) = Producers::from_committed(known);

        self.installed(&mut marks, contents);
        Ok(())
    }

    fn installed(&self, marks: &mut Marks, contents: SnapshotContents) {
        marks.applied = contents.log_id;
        marks.durable = marks.durable.max(contents.log_id);
        if let Some(last) = contents.log_id {
            marks.note_synced(last, contents.next_offset);
        }
        marks.committed = marks.committed.max(contents.log_id);
        marks.membership = contents.membership.clone();
        marks.high_watermark = marks.high_watermark.max(contents.next_offset);
        // The snapshot may skip the start of a term; see `Marks::begin_term`.
        marks.cancel_trim_above(0);
        marks.follow_snapshot(&contents);
        coverage::mark_if("a snapshot has released records", || marks.has_released());
        match marks.has_released() {
            true => marks.release_to(self.log().log_start()),
            false => marks.trim_to(self.log().log_start()),
        }
        marks.invariants.installed(contents.log_id);
        marks.snapshot = Some(contents);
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
            partition.read(offset, 1 << 20, true, isolation, Waiting::ForDisk).map(|read| read.bytes)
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
