//! What a replica knows of an election in progress: its own campaign, and the winner's progress toward its first commit.
//!
//! A new leader serves clients, and is announced, only after its first commit. Before that commit, openraft finds the
//! end of each follower's log by a binary search, with one round trip per step. With a long log and busy nodes, the
//! search takes longer than an election. Electing another leader would not help, because its search would take as long.
//! So the follower restarts its election timeout whenever the search advances. This happens only a few times per term,
//! and never after the term's first commit.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use log_store::{LogId, Vote};
use openraft::raft::{AppendEntriesRequest, VoteRequest};

use super::Partition;
use crate::{
    lock,
    metadata::NO_REPLICA,
    raft::entry::{TypeConfig, from_raft, to_raft, vote_to_raft},
};

/// How much an unclean election raises the leader epoch. The lost replicas may have held elections that the survivor
/// missed. Clients remember the epochs of those elections, so the new epoch must jump past them.
pub const UNCLEAN_EPOCH_STEP: u64 = 1 << 16;

/// A new leader's progress as this follower sees it. A later step compares as greater, so `term` must stay first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Step {
    term: u64,
    /// The highest log index that the leader has probed on this follower. It becomes `u64::MAX` once the leader has
    /// committed an entry in its term.
    index: u64,
}

impl Step {
    /// Whether the leader has committed an entry in its term.
    pub(crate) fn has_committed(self) -> bool {
        self.index == u64::MAX
    }
}

#[derive(Default)]
pub(crate) struct Election {
    /// The replica's vote cannot show this, because it changes only after it has been persisted.
    is_campaigning: AtomicBool,
    step: Mutex<Step>,
}

impl Election {
    /// Returns false if the replica is campaigning already.
    pub(crate) fn begin_campaign(&self) -> bool {
        !self.is_campaigning.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn end_campaign(&self) {
        self.is_campaigning.store(false, Ordering::Relaxed);
    }

    /// Records how far the leader that sent `request` has come.
    pub(crate) fn observe(&self, request: &AppendEntriesRequest<TypeConfig>) {
        let term = request.vote.leader_id.term;
        let has_committed =
            request.leader_commit.as_ref().is_some_and(|commit| from_raft(commit).term == term);
        let index = if has_committed { u64::MAX } else { request.prev_log_id.map_or(0, |prev| prev.index) };

        let mut step = lock(&self.step);
        *step = Step { term, index }.max(*step);
    }

    pub(crate) fn step(&self) -> Step {
        *lock(&self.step)
    }
}

impl Partition {
    pub(crate) fn election(&self) -> &Election {
        &self.election
    }

    /// Whether to grant a pre-vote to a candidate whose log ends at `last`. The candidate's log must be at least as up
    /// to date as this replica's. If the logs are equal, this replica must not be campaigning itself. Nothing else is
    /// checked here.
    pub(crate) fn grants_pre_vote(&self, last: Option<LogId>) -> bool {
        if !self.covers_lost_tail(last) {
            return false;
        }

        let candidate_last = last.map(to_raft);
        let own_last = self.log().last_log_id().map(to_raft);
        if candidate_last == own_last {
            return !self.election.is_campaigning.load(Ordering::Relaxed);
        }
        candidate_last > own_last
    }

    /// A candidate votes for itself, so its own log must be one that it would vote for.
    pub(crate) fn may_campaign(&self) -> bool {
        self.open_log().is_none_or(|log| self.covers_lost_tail(log.last_log_id()))
    }

    /// Advances to `term`, if it is higher, by voting for a nonexistent replica.
    pub(crate) async fn enter_term(self: &Arc<Self>, term: u64) {
        let Some(raft_handle) = self.awake().await else { return };

        // The vote request must pass Raft's up-to-date check, so pretend that the candidate's last log entry is from
        // the new term.
        let vote = Vote { term, node: NO_REPLICA.0, committed: false };
        let mut request = VoteRequest::new(vote_to_raft(vote), Some(to_raft(LogId { term, index: 0 })));
        request.leadership_transfer = true;

        // Ignore the error: a stopped Raft task cannot vote.
        let _ = raft_handle.vote(request).await;
    }

    /// Whether this partition may ever have had an unclean election. Every unclean election raises the leader epoch by
    /// `UNCLEAN_EPOCH_STEP`, so an epoch below that value rules one out.
    pub fn had_unclean_election(&self) -> bool {
        self.vote().is_some_and(|vote| vote.term >= UNCLEAN_EPOCH_STEP)
    }
}
