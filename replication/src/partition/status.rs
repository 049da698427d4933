//! Queries on a replica's leadership, membership and applied state, for both leaders and followers.

use std::{cmp, collections::BTreeSet, ops::Range, pin::pin, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use log_store::{ControlEntry, LeaderEpoch, LogId, LogSlice, RecordBatch, ReplicaId, Vote, log::Waiting};
use openraft::{Instant, ReadPolicy, async_runtime::WatchReceiver, type_config::alias::InstantOf};
use tokio::{sync::oneshot, time::timeout};

use super::{Health, Offsets, Partition, RaftHandle, marks::Role};
use crate::{
    ReplicationError,
    appends::completion::{Acks, AppendResult, Completion, Ticket},
    lock,
    metadata::TopicInfo,
    raft::{
        entry::{Committed, Payload, Proposal, Responder, TypeConfig, finish_write, from_raft},
        invariants::Violation,
    },
    tasks,
};

/// How long a confirmation of leadership waits for a quorum before it asks again.
const READ_INDEX_ROUND: Duration = Duration::from_millis(250);
/// It fails after this many rounds.
const READ_INDEX_ROUNDS: usize = 6;

/// How far a leader has replicated its log.
#[derive(Default)]
pub(crate) struct ReplicationProgress {
    /// Each replica's match index, including the leader's own.
    pub(crate) match_indexes: Vec<(ReplicaId, u64)>,
    pub(crate) commit_index: u64,
}

/// A commit that a leader waits for. Two equal values mean that the leader has applied nothing in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AwaitedCommit {
    /// The last entry that the leader has applied.
    pub(crate) applied: Option<LogId>,
}

impl Partition {
    /// The last known leader replica and its epoch.
    pub(crate) fn leader(&self) -> Option<(ReplicaId, LeaderEpoch)> {
        let vote = lock(&self.marks).vote.filter(|vote| vote.committed)?;
        Some((ReplicaId(vote.node), LeaderEpoch::of_term(vote.term)))
    }

    /// Whether this replica was elected and has not lost its leadership since.
    pub(crate) fn is_elected(&self) -> bool {
        lock(&self.marks).leading.is_some()
    }

    /// Whether this replica is online but not serving as leader.
    pub(crate) fn is_waiting(&self) -> bool {
        matches!(lock(&self.marks).role, Role::Waiting)
    }

    /// Whether another replica is or may be the leader, so that clients should be redirected.
    pub fn has_remote_leader(&self) -> bool {
        let marks = lock(&self.marks);
        !marks.sole_voter.is_alone() && matches!(marks.role, Role::Waiting)
    }

    /// A follower's offsets. Its high watermark slightly trails the leader's.
    ///
    /// # Errors
    /// The replica has no leader, or is still catching up after a snapshot.
    pub fn follower_offsets(&self) -> Result<Offsets, ReplicationError> {
        let applied = self.applied_offsets()?.ok_or(ReplicationError::NotLeader)?;
        if !self.has_remote_leader() {
            return Err(ReplicationError::NotLeader);
        }
        let (_, epoch) = self.leader().ok_or(ReplicationError::NotLeader)?;

        let marks = lock(&self.marks);
        Ok(Offsets {
            log_start: applied.start,
            local_start: marks.local_start.min(applied.end),
            last_stable: marks.last_stable().min(applied.end),
            high_watermark: applied.end,
            durable_end: marks.durable_end,
            log_end: self.log().next_offset(),
            epoch,
        })
    }

    /// On the leader: the ISR size, including the leader and excluding replicas that a reassignment is adding.
    pub fn replicas_in_sync(&self, topic: &TopicInfo) -> usize {
        let isr_mask = self.in_sync();
        let mut count = 0;
        for (place, replica) in topic.replicas_of(self.id.index).iter().enumerate() {
            let is_leader = *replica == self.id.replica;
            if is_leader || ((isr_mask >> place) & 1 == 1 && !topic.moves.joining.contains(replica)) {
                count += 1;
            }
        }
        count
    }

    /// Confirms leadership with a quorum (Raft ReadIndex). On success, this replica has every committed entry.
    ///
    /// # Errors
    /// This replica is not the leader, or no majority responds.
    pub fn confirm_leadership(self: &Arc<Self>) -> BoxFuture<'_, Result<(), ReplicationError>> {
        Box::pin(async move {
            if self.is_alone() {
                return self.require_serving();
            }
            if !self.is_elected() {
                return Err(ReplicationError::NotLeader);
            }

            let raft_handle = self.awake().await.ok_or(ReplicationError::NotLeader)?;
            let mut confirmed = pin!(raft_handle.ensure_linearizable(ReadPolicy::ReadIndex));
            for _ in 0..READ_INDEX_ROUNDS {
                if let Ok(result) = timeout(READ_INDEX_ROUND, &mut confirmed).await {
                    return result.map(drop).map_err(|_| ReplicationError::NotLeader);
                }
                // A change of the voters discards the heartbeats in flight, and openraft sends no others for this read.
                if self.is_alone() {
                    return self.require_serving();
                }
                let _ = raft_handle.trigger().heartbeat().await;
            }
            Err(ReplicationError::NotLeader)
        })
    }

    /// The range of offsets that this replica has applied. `None` while a snapshot replaces the log, and afterwards
    /// until the replica has reached the leader's log start offset.
    ///
    /// # Errors
    /// The replica is offline, stopping or deleted.
    pub(crate) fn applied_offsets(&self) -> Result<Option<Range<i64>>, ReplicationError> {
        let marks = lock(&self.marks);
        match &marks.role {
            Role::Serving | Role::Waiting => {}
            role => return Err(role.error().unwrap_or(ReplicationError::NotLeader)),
        }

        let is_installing = self.open_log().is_some_and(|log| log.floor() > marks.applied);
        let is_below_log_start = marks.local_start < marks.trimmed_to;
        if is_installing || is_below_log_start {
            return Ok(None);
        }
        Ok(Some(marks.log_start()..marks.high_watermark))
    }

    /// For the metadata log: the offset at which the rewrite that begins at `log_start` ends. An image that is built
    /// from `log_start` lacks topics and ACLs until it reaches this offset.
    ///
    /// For the metadata log, `None` means that this replica does not have the whole rewrite yet, so no image that is
    /// built from its log may be used.
    ///
    /// The `Trim` entry that moves the log start offset to a rewrite follows its last batch, and so marks its end. The
    /// log start offset alone proves nothing, because a snapshot also sets it.
    pub(crate) fn rewrite_end(&self, log_start: i64) -> Option<i64> {
        let log = self.log();
        // A log that `doctor` has repaired is renumbered from index 1, and has no control entries left.
        if log_start == 0 || log.floor().is_some_and(|floor| floor.index <= 1) {
            return Some(log_start);
        }

        let marks_the_end = |control: &ControlEntry| {
            let payload = Payload::decode_control(&control.payload);
            matches!(payload, Ok(Payload::Trim { log_start: to }) if to >= log_start)
        };
        log.controls_upto(u64::MAX).into_iter().find(marks_the_end).map(|control| control.offset)
    }

    /// Reads whole batches from `offset` up to `end`. This replica must already have applied all batches below `end`.
    ///
    /// # Errors
    /// The records cannot be read.
    pub fn read_applied(
        &self,
        offset: i64,
        max_bytes: usize,
        end: i64,
    ) -> Result<Vec<LogSlice>, ReplicationError> {
        let hidden = self.hidden();
        let read = self.log().read(offset, max_bytes, true, end, Waiting::ForDisk);
        let slices = read.map_err(|error| self.read_failed(error))?.slices;
        let Some(hidden) = hidden else { return Ok(slices) };
        Ok(hidden.filter(&slices)?.map_or(slices, |rest| vec![LogSlice::Bytes(rest)]))
    }

    /// Appends a batch if this replica still leads in `epoch`, and waits until it is committed.
    pub(crate) async fn append_in(self: &Arc<Self>, epoch: LeaderEpoch, batch: RecordBatch) -> AppendResult {
        let offsets = self.offsets().map_err(|_| self.reject())?;
        if offsets.epoch != epoch {
            return Err(ReplicationError::NotLeader);
        }
        let raft_handle = self.raft_handle().ok_or(ReplicationError::NotLeader)?;

        let (sender, receiver) = oneshot::channel();
        let ticket = Ticket::new(Completion::Once(sender), Acks::All);
        // openraft checks the term again, because it may change while the proposal is queued.
        let sent = raft_handle
            .write(Proposal::Batch { batch, ticket: None })
            .responder(Responder::new(ticket, finish_write))
            .with_leader(Committed::new(epoch.term()))
            .await;
        if sent.is_err() {
            self.restart_if_crashed(&raft_handle);
        }
        receiver.await.unwrap_or(Err(ReplicationError::Stopping))
    }

    /// Returns the last applied entry if this replica leads a group of several voters and has uncommitted entries. The
    /// leader's initial no-op counts as an entry, and so does a waking leader's wait for a majority. Otherwise returns
    /// `None`.
    pub(crate) fn awaits_commit_after(&self) -> Option<AwaitedCommit> {
        let marks = lock(&self.marks);
        if marks.leading.is_none() || marks.sole_voter.is_alone() {
            return None;
        }

        let awaits_commit = marks.applied < self.log().last_log_id() || self.hibernation.is_waking();
        awaits_commit.then_some(AwaitedCommit { applied: marks.applied })
    }

    /// Whether the log has entries that are not yet durable locally.
    pub(crate) fn is_flushing(&self) -> bool {
        self.open_log().is_some_and(|log| lock(&self.marks).durable < log.last_log_id())
    }

    /// Checks that the log IDs in a leader's request do not contradict a locally committed entry. Raft guarantees that
    /// a leader has every committed entry. A contradiction therefore means that the leader or one of its voters
    /// silently lost acknowledged writes.
    pub(crate) fn check_leader(
        &self,
        leader: Vote,
        committed: LogId,
        mut named: impl Iterator<Item = LogId>,
    ) -> Result<(), Violation> {
        // A deposed leader may have other entries.
        let own_vote = self.vote();
        let current_term = own_vote.map_or(0, |own| own.term).max(committed.term);
        if leader.term < current_term {
            return Ok(());
        }

        let knows_other_leader =
            own_vote.is_some_and(|own| own.term == leader.term && own.committed && own.node != leader.node);
        if leader.term == committed.term && knows_other_leader {
            return Err(Violation::SecondLeader { committed, leader: leader.node });
        }

        // Terms never decrease along a log.
        let contradicts = |entry: &LogId| match entry.term.cmp(&committed.term) {
            cmp::Ordering::Equal => false,
            cmp::Ordering::Greater => entry.index <= committed.index,
            cmp::Ordering::Less if entry.index >= committed.index => true,
            // After a power cut, the local log may lack the committed entry, and end in stale entries that were about
            // to be overwritten. So compare terms only if the local log has the committed entry.
            cmp::Ordering::Less => {
                self.term_at(committed.index) == Some(committed.term)
                    && self.term_at(entry.index).is_some_and(|own| own != entry.term)
            }
        };
        match named.find(contradicts) {
            Some(entry) => Err(Violation::Diverged { committed, leaders: entry }),
            None => Ok(()),
        }
    }

    /// Checks that a leader that was elected after a loss does not overwrite records. This replica may have their only copy,
    /// and may not know that they were acknowledged.
    pub(crate) fn check_given_up(
        &self,
        leader: Vote,
        mut named: impl Iterator<Item = LogId>,
    ) -> Result<(), Violation> {
        const MIN_JUMP: u64 = super::election::UNCLEAN_EPOCH_STEP / 2;
        if leader.term < MIN_JUMP || self.vote().is_some_and(|own| own.term > leader.term) {
            return Ok(());
        }
        let Some(log) = self.open_log() else { return Ok(()) };
        let Some(last) = log.last_log_id() else { return Ok(()) };

        let overwrites_records = |entry: &LogId| {
            entry.term > last.term + MIN_JUMP
                && entry.index <= last.index
                && log.bytes_after(entry.index.saturating_sub(1)) > 0
        };
        match named.find(overwrites_records) {
            Some(entry) => Err(Violation::GivenUp { last, leaders: entry }),
            None => Ok(()),
        }
    }

    /// The term of an entry, if the log has it.
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        let log = self.open_log()?;
        let is_purged = log.floor().is_some_and(|floor| index <= floor.index);
        if is_purged || index > log.last_log_id()?.index {
            return None;
        }
        log.terms().iter().rfind(|start| start.first_index <= index).map(|start| start.term)
    }

    /// On the leader: each follower's approximate lag in bytes.
    pub(crate) fn bytes_behind(&self) -> Vec<(ReplicaId, u64)> {
        let match_indexes = self.progress().unwrap_or_default().match_indexes;
        match_indexes
            .into_iter()
            .filter(|(replica, _)| *replica != self.id.replica)
            .map(|(replica, match_index)| (replica, self.log().bytes_after(match_index)))
            .collect()
    }

    /// All voters and learners as of the last applied entry.
    pub(crate) fn members(&self) -> Vec<u64> {
        lock(&self.marks).membership.membership().nodes().map(|(id, _)| *id).collect()
    }

    pub(crate) fn health(&self) -> Health {
        match lock(&self.marks).role {
            Role::Failed(_) => Health::Corrupt,
            Role::Serving | Role::Waiting if self.damage.has_lost_data() => Health::Corrupt,
            Role::Serving | Role::Waiting => Health::Healthy,
            _ => Health::Inactive,
        }
    }

    /// The base offsets of the segments that are no longer appended to.
    pub(crate) fn closed_segments(&self) -> Vec<i64> {
        let Some(log) = self.open_log() else { return Vec::new() };
        log.segments()
            .into_iter()
            .filter(|segment| !segment.active)
            .map(|segment| segment.base_offset)
            .collect()
    }

    /// The current voters as known locally; empty if the Raft group is not initialized.
    pub(crate) fn voters(&self) -> BTreeSet<u64> {
        self.voter_sets().into_iter().flatten().collect()
    }

    /// The voter sets that each need a majority: two during joint consensus, otherwise one.
    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<u64>> {
        let Some(raft_handle) = self.raft_handle() else {
            // A hibernating replica has applied its whole log, so the applied membership is current.
            return lock(&self.marks).membership.membership().get_joint_config().clone();
        };

        let metrics = raft_handle.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().clone()
    }

    /// The voter sets that an election may need a majority of. Until a change of the voters is committed, some replicas
    /// may not have it, so the sets from before it count too. The newest set is the last.
    pub(crate) fn electoral_sets(&self) -> Vec<BTreeSet<u64>> {
        let mut sets = self.voter_sets();
        if let Some(raft_handle) = self.raft_handle() {
            let committed = Arc::clone(&raft_handle.metrics().borrow_watched().committed_membership_config);
            for voters in committed.membership().get_joint_config().iter().rev() {
                if !voters.is_empty() && !sets.contains(voters) {
                    sets.insert(0, voters.clone());
                }
            }
        }
        sets
    }

    /// The replicas whose votes count in any election. One that is still being promoted does not help the group to
    /// survive a failure.
    pub(crate) fn established_voters(&self) -> BTreeSet<u64> {
        self.electoral_sets().into_iter().reduce(|all, voters| &all & &voters).unwrap_or_default()
    }

    /// On the leader: the followers that have not responded within `time`.
    pub(crate) fn silent_for(&self, time: Duration) -> Vec<ReplicaId> {
        let followers = self.followers().unwrap_or_default();
        followers
            .into_iter()
            .filter(|follower| follower.replica != self.id.replica)
            .filter(|follower| follower.responded.is_none_or(|at| at.elapsed() > time))
            .map(|follower| follower.replica)
            .collect()
    }

    /// Whether `follower` has replicated an entry of the current leader epoch. Meaningful only on the leader. This is
    /// stricter than ISR membership, because a new leader starts with all followers in the ISR.
    pub(crate) fn is_followed_by(&self, follower: ReplicaId) -> bool {
        let term = lock(&self.marks).leading;
        let has_entry_of_term = |known: &Follower| known.matched.is_some_and(|last| Some(last.term) == term);
        let followers = self.followers().unwrap_or_default();
        followers.iter().any(|known| known.replica == follower && has_entry_of_term(known))
    }

    /// On the leader: each replica's match index, and the commit index.
    pub(crate) fn progress(&self) -> Option<ReplicationProgress> {
        // Read the commit index first, so that it is not newer than the match indexes.
        let commit_index = self.committed().map_or(0, |last| last.index);
        let match_indexes = self
            .followers()?
            .into_iter()
            .map(|follower| (follower.replica, follower.matched.map_or(0, |last| last.index)))
            .collect();
        Some(ReplicationProgress { match_indexes, commit_index })
    }

    /// On the leader: the progress of all replicas, including this one. A leader that has woken from hibernation starts
    /// from what it knew before.
    pub(super) fn followers(&self) -> Option<Vec<Follower>> {
        let current = self.raft_handle().and_then(|raft_handle| Follower::all_of(&raft_handle));
        let remembered = self.hibernation.followers();
        let Some(mut current) = current else { return (!remembered.is_empty()).then(|| remembered.clone()) };

        for follower in &mut current {
            if let Some(before) = remembered.iter().find(|before| before.replica == follower.replica) {
                follower.matched = follower.matched.max(before.matched);
                follower.responded = follower.responded.or(before.responded);
            }
        }
        Some(current)
    }

    /// Sends a heartbeat, and with it the commit index, to all followers. Does not wait.
    pub(crate) fn send_heartbeat(self: &Arc<Self>) {
        let this = Arc::clone(self);
        self.host.lane.runtime().spawn(tasks::boxed(async move {
            let raft_handle = match this.raft_handle() {
                Some(raft_handle) => Some(raft_handle),
                None => this.writable().await.map(|awake| awake.clone()),
            };
            if let Some(raft_handle) = raft_handle {
                // The Raft task may have exited.
                let _ = raft_handle.trigger().heartbeat().await;
            }
        }));
    }
}

/// A leader's knowledge of one replica.
#[derive(Clone, Copy, Debug)]
pub(super) struct Follower {
    replica: ReplicaId,
    /// The last entry that the replica is known to have.
    pub(super) matched: Option<LogId>,
    /// When the last request that it acknowledged was sent.
    responded: Option<InstantOf<TypeConfig>>,
}

impl Follower {
    /// What a Raft task knows of each replica. `None` unless it leads.
    fn all_of(raft_handle: &RaftHandle) -> Option<Vec<Self>> {
        let metrics = raft_handle.metrics();
        let metrics = metrics.borrow_watched();
        let last_response = |id: &u64| {
            let sent_at = metrics.heartbeat.as_ref()?.get(id)?.as_ref()?;
            Some(**sent_at)
        };

        let followers = metrics.replication.as_ref()?.iter().map(|(id, matched)| Self {
            replica: ReplicaId(*id),
            matched: matched.as_ref().map(from_raft),
            responded: last_response(id),
        });
        Some(followers.collect())
    }
}
