//! Tracks, on a follower, a new leader's progress toward its first commit.
//!
//! A leader serves, and is announced, only after its first commit. Before that, openraft finds the end of each
//! follower's log by a binary search, one round trip per step. With a long log and busy nodes that takes longer than an
//! election, and the next leader would need as long. So each step forward restarts the follower's election timeout. A
//! term has few steps, and none after its first commit.

use std::sync::Mutex;

use openraft::raft::AppendEntriesRequest;

use crate::{
    lock,
    raft::entry::{TypeConfig, from_raft},
};

/// (term, highest log index that the term's leader has probed on this follower). The index is `u64::MAX` once that
/// leader has committed an entry.
pub(super) type Step = (u64, u64);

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

    pub(super) fn step(&self) -> Step {
        *lock(&self.0)
    }
}
