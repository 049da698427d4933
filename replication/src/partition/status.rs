//! What a replica knows in any role, leader or not: who leads, and what was applied here.

use std::{
    cmp,
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use log_store::{LogId, LogSlice, RecordBatch, ReplicaId, Vote, log::Waiting};
use openraft::{Instant, ReadPolicy, async_runtime::WatchReceiver};
use tokio::{sync::oneshot, time::timeout};

use super::{
    Commits, Health, Offsets, Partition, Role,
    completion::{Acks, AppendResult, Completion, Ticket},
    epoch_of,
};
use crate::{
    ReplicationError, lock,
    metadata::TopicInfo,
    raft::{
        entry::{Committed, Proposal, Responder, from_raft},
        invariants::Violation,
    },
};

/// How long a leader waits for the others to confirm that it leads.
const CONFIRMED: Duration = Duration::from_millis(1500);

impl Partition {
    /// The replica that leads as far as this one knows, and its epoch.
    pub(crate) fn leader(&self) -> Option<(ReplicaId, i32)> {
        let vote = lock(&self.marks).vote.filter(|vote| vote.committed)?;
        Some((ReplicaId(vote.node), epoch_of(vote.term)))
    }

    /// Whether this replica was elected and has not lost its leadership since.
    pub(crate) fn is_elected(&self) -> bool {
        lock(&self.marks).leading.is_some()
    }

    /// Whether it neither serves nor has ended: another replica leads, or nobody.
    pub(crate) fn is_waiting(&self) -> bool {
        matches!(lock(&self.marks).role, Role::Waiting)
    }

    /// Whether another replica leads, or may lead: the one that a client asks is not the one to answer.
    pub fn is_led_elsewhere(&self) -> bool {
        let marks = lock(&self.marks);
        !marks.alone && matches!(marks.role, Role::Waiting)
    }

    /// The offsets of a replica that another one leads. Its high watermark is that of the leader a moment ago.
    ///
    /// # Errors
    /// It follows nobody, or not yet with all records that the leader has kept.
    pub fn follower_offsets(&self) -> Result<Offsets, ReplicationError> {
        let applied = self.applied_offsets()?.filter(|_| self.is_led_elsewhere());
        let (applied, (_, epoch)) = applied.zip(self.leader()).ok_or(ReplicationError::NotLeader)?;
        let marks = lock(&self.marks);
        Ok(Offsets {
            log_start: applied.start,
            last_stable: marks.last_stable().min(applied.end),
            high_watermark: applied.end,
            durable_end: marks.durable_end,
            log_end: self.log().next_offset(),
            epoch,
        })
    }

    /// On the leader: how many replicas are in sync, itself among them. Those that a reassignment adds do not count yet.
    pub fn replicas_in_sync(&self, topic: &TopicInfo) -> usize {
        let in_sync = self.in_sync();
        let counts = |(place, replica): &(usize, &ReplicaId)| {
            **replica == self.replica || in_sync >> place & 1 == 1 && !topic.moves.joining.contains(replica)
        };
        topic.replicas_of(self.index).iter().enumerate().filter(counts).count()
    }

    /// Asks the other replicas whether this one still leads. What it has committed after that is all there is.
    ///
    /// # Errors
    /// It does not, or a majority does not answer.
    pub async fn confirm_leadership(&self) -> Result<(), ReplicationError> {
        if self.is_alone() {
            return self.offsets().map(drop);
        }
        let core = self.core().ok_or(ReplicationError::NotLeader)?;
        let confirmed = timeout(CONFIRMED, core.ensure_linearizable(ReadPolicy::ReadIndex)).await;
        // replicas that do not answer could keep it waiting for ever
        confirmed.is_ok_and(|confirmed| confirmed.is_ok()).then_some(()).ok_or(ReplicationError::NotLeader)
    }

    /// The offsets of the records that were applied here. `None` while records before them are missing: after a snapshot the
    /// log may begin within what the leader has removed, until the entry that removed it is applied.
    ///
    /// # Errors
    /// The replica is offline, or ends.
    pub(crate) fn applied_offsets(&self) -> Result<Option<Range<i64>>, ReplicationError> {
        let marks = lock(&self.marks);
        match &marks.role {
            Role::Serving | Role::Waiting => {}
            role => return Err(role.error().unwrap_or(ReplicationError::NotLeader)),
        }
        let is_whole = marks.snapshot.as_ref().is_none_or(|snapshot| snapshot.log_start <= marks.log_start);
        Ok(is_whole.then_some(marks.log_start..marks.high_watermark))
    }

    /// Reads whole batches from `offset` up to `end`, which was applied.
    ///
    /// # Errors
    /// The records cannot be read.
    pub(crate) fn read_applied(
        &self,
        offset: i64,
        max_bytes: usize,
        end: i64,
    ) -> Result<Vec<LogSlice>, ReplicationError> {
        let read = self.log().read(offset, max_bytes, true, end, Waiting::ForDisk);
        read.map(|read| read.slices).map_err(|error| self.read_failed(error))
    }

    /// Appends a batch if this replica still leads in `epoch`, and waits until it is committed.
    ///
    /// # Errors
    /// The error of the append.
    pub(crate) async fn append_in(self: &Arc<Self>, epoch: i32, batch: RecordBatch) -> AppendResult {
        if self.offsets().map_err(|_| self.refuse())?.epoch != epoch {
            return Err(ReplicationError::NotLeader);
        }
        let core = self.core().ok_or(ReplicationError::NotLeader)?;
        let (sender, receiver) = oneshot::channel();
        let ticket = Ticket::new(Completion::Once(sender), Acks::All);
        let responder = Responder::new(ticket, Ticket::finish_write);
        let write = core.write(Proposal::Batch { batch, ticket: None }).responder(responder);
        if write.with_leader(Committed::new(u64::from(epoch.unsigned_abs()))).await.is_err() {
            self.check(&core);
        }
        receiver.await.unwrap_or(Err(ReplicationError::Stopping))
    }

    /// For a leader with other voters whose log has uncommitted entries, if only the first of its epoch: the last applied one.
    pub(crate) fn awaits_commit_after(&self) -> Option<Option<LogId>> {
        let marks = lock(&self.marks);
        let leads = marks.leading.is_some() && !marks.alone;
        (leads && marks.applied < self.log().last_log_id()).then_some(marks.applied)
    }

    pub(crate) fn set_commits(&self, commits: Commits) {
        let before = self.commits.swap(commits as u8, Ordering::Relaxed);
        if (before == Commits::Stuck as u8) != (commits == Commits::Stuck) {
            self.changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn candidacy(&self) -> &crate::cluster::elections::Candidacy {
        &self.candidacy
    }

    pub(crate) fn takeover(&self) -> &crate::cluster::elections::Takeover {
        &self.takeover
    }

    /// See [`Commits::Stuck`].
    pub(crate) fn is_stuck(&self) -> bool {
        self.commits.load(Ordering::Relaxed) == Commits::Stuck as u8
    }

    /// For the leader: whether a commit may be waiting for this follower.
    pub(crate) fn waits_for(&self, follower: ReplicaId) -> bool {
        let is_late = self.commits.load(Ordering::Relaxed) != Commits::Timely as u8 || self.is_waiting();
        is_late && self.voters().contains(&follower.0)
    }

    /// Whether entries are on their way to this replica's disk.
    pub(crate) fn is_flushing(&self) -> bool {
        self.open_log().is_some_and(|log| lock(&self.marks).durable < log.last_log_id())
    }

    /// Checks the entries that a leader names against a committed one. A leader has every committed entry, unless
    /// it, or a replica that voted for it, lost acknowledged writes unnoticed.
    pub(crate) fn check_leader(
        &self,
        leader: Vote,
        committed: LogId,
        mut named: impl Iterator<Item = LogId>,
    ) -> Result<(), Violation> {
        let own = self.vote();
        // a deposed leader may have other entries
        if leader.term < own.map_or(0, |own| own.term).max(committed.term) {
            return Ok(());
        }
        if leader.term == committed.term
            && own.is_some_and(|own| own.term == leader.term && own.committed && own.node != leader.node)
        {
            return Err(Violation::SecondLeader { committed, leader: leader.node });
        }
        let contradicts = |entry: &LogId| match entry.term.cmp(&committed.term) {
            cmp::Ordering::Equal => false,
            cmp::Ordering::Greater => entry.index <= committed.index,
            cmp::Ordering::Less if entry.index >= committed.index => true,
            // after a power cut the log may end in entries that the committed one was about to replace
            cmp::Ordering::Less => {
                self.term_at(committed.index) == Some(committed.term)
                    && self.term_at(entry.index).is_some_and(|own| own != entry.term)
            }
        };
        named.find(contradicts).map_or(Ok(()), |leaders| Err(Violation::Diverged { committed, leaders }))
    }

    /// The term of an entry, if the log has it.
    fn term_at(&self, index: u64) -> Option<u64> {
        let log = self.open_log()?;
        let is_held =
            log.floor().is_none_or(|floor| floor.index < index) && index <= log.last_log_id()?.index;
        log.terms().iter().rfind(|it| is_held && it.first_index <= index).map(|it| it.term)
    }

    /// For the leader: about how many bytes of batches each other replica lacks, by its id.
    pub(crate) fn bytes_behind(&self) -> Vec<(ReplicaId, u64)> {
        let (progress, _) = self.progress().unwrap_or_default();
        let others = progress.into_iter().filter(|(replica, _)| *replica != self.replica);
        others.map(|(replica, index)| (replica, self.log().bytes_after(index))).collect()
    }

    /// All replicas of the group, voters or not, as of the last entry that was applied.
    pub(crate) fn members(&self) -> Vec<u64> {
        lock(&self.marks).membership.membership().nodes().map(|(id, _)| *id).collect()
    }

    /// How this replica is.
    pub(crate) fn health(&self) -> Health {
        match lock(&self.marks).role {
            Role::Failed(_) => Health::Damaged,
            Role::Serving | Role::Waiting if lock(&self.unreadable).values().any(|it| it.is_lost) => {
                Health::Damaged
            }
            Role::Serving | Role::Waiting => Health::Well,
            _ => Health::Ends,
        }
    }

    /// The segments that get no more batches, by their first offsets, with their bytes.
    pub(crate) fn closed_segments(&self) -> Vec<(i64, u64)> {
        let log = self.log.load();
        let segments = log.iter().flat_map(|log| log.segments());
        segments
            .filter(|segment| !segment.active)
            .map(|segment| (segment.base_offset, segment.size))
            .collect()
    }

    /// Has a closed segment read. A damaged batch is then an error for its readers, and in [`Partition::damage`].
    pub(crate) fn check_at_rest(self: &Arc<Self>, segment: i64) {
        self.files.check(self, crate::storage::background::Check::Segment(segment));
    }

    /// The replicas that elect the group's leader, as far as this one knows; none if it knows of no group.
    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.electorates().into_iter().flatten().collect()
    }

    /// The sets of replicas of which a leader needs a majority each: two while the voters change, else one.
    pub(crate) fn electorates(&self) -> Vec<BTreeSet<u64>> {
        let Some(core) = self.core() else {
            // a replica that rests has applied its whole log
            return lock(&self.marks).membership.membership().get_joint_config().clone();
        };
        let metrics = core.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().clone()
    }

    /// For the leader: the other replicas that have answered nothing for so long.
    pub(crate) fn silent_for(&self, time: Duration) -> Vec<ReplicaId> {
        let Some(core) = self.core() else { return Vec::new() };
        let metrics = core.metrics();
        let metrics = metrics.borrow_watched();
        let answers = metrics.heartbeat.iter().flatten().filter(|(id, _)| **id != self.replica().0);
        let silent = answers.filter(|(_, at)| at.as_ref().is_none_or(|at| at.elapsed() > time));
        silent.map(|(id, _)| ReplicaId(*id)).collect()
    }

    /// For the leader: whether a follower has an entry of this epoch. At first, a new leader counts all followers as in sync.
    pub(crate) fn is_followed_by(&self, follower: ReplicaId) -> bool {
        let Some(core) = self.core() else { return false };
        let metrics = core.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.replication.as_ref().and_then(|it| it.get(&follower.0)?.as_ref());
        last.is_some_and(|last| from_raft(last).term == metrics.current_term)
    }

    /// For the leader: the last entry that each replica is known to have, by its id, and the last committed one.
    pub(crate) fn progress(&self) -> Option<(Vec<(ReplicaId, u64)>, u64)> {
        let core = self.core()?;
        let metrics = core.metrics();
        let metrics = metrics.borrow_watched();
        let replicas = metrics.replication.as_ref()?.iter();
        let replicas =
            replicas.map(|(id, log_id)| (ReplicaId(*id), log_id.as_ref().map_or(0, |it| it.index)));
        Some((replicas.collect(), metrics.cluster_committed.as_ref().map_or(0, |log_id| log_id.index)))
    }
}
