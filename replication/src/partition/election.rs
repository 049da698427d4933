//! Tracks, on a follower, a new leader's progress toward its first commit.
//!
//! A new leader serves clients, and is announced, only after its first commit. Before that commit, openraft finds the
//! end of each follower's log by a binary search, with one round trip per step. With a long log and busy nodes, the
//! search takes longer than an election. Electing another leader would not help, because its search would take as long.
//! So the follower restarts its election timeout whenever the search advances. This happens only a few times per term,
//! and never after the term's first commit.

use std::sync::Mutex;

use openraft::raft::AppendEntriesRequest;

use crate::{
    lock,
    raft::entry::{TypeConfig, from_raft},
};

/// A new leader's progress as this follower sees it: (term, index). The index is the highest log index that the leader
/// has probed on this follower. It becomes `u64::MAX` once the leader has committed an entry in its term.
pub(crate) type Step = (u64, u64);

#[derive(Default)]
pub(crate) struct Takeover(Mutex<Step>);

impl Takeover {
    pub(crate) fn observe(&self, request: &AppendEntriesRequest<TypeConfig>) {
        let term = request.vote.leader_id.term;
        let has_committed = request.leader_commit.as_ref().is_some_and(|it| from_raft(it).term == term);
        let index = if has_committed { u64::MAX } else { request.prev_log_id.map_or(0, |it| it.index) };
        let mut step = lock(&self.0);
        *step = (term, index).max(*step);
    }

    pub(crate) fn step(&self) -> Step {
        *lock(&self.0)
    }
}
