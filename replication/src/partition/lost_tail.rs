//! A replica that has lost its page cache while it was caching, as in a power cut. It may lack entries that it has acknowledged.
//!
//! Raft keeps a committed entry because one voter of every majority has it, and denies its vote to a candidate without
//! it. This replica therefore votes as if its log reached a *bound*, which is at or above all that it has acknowledged.
//! The lost entries are all of the term of its last entry, so the first bound is the start of the next term. The other
//! replicas' logs can lower it (`cluster::elections::unclean::lost_tails`). Once the log reaches the bound, the
//! replica is like any other. Until then it caches nothing.

use std::sync::{Arc, Mutex};

use log_store::{Caching, GroupState, LogId, coverage};

use super::{Partition, election::UNCLEAN_EPOCH_STEP};
use crate::lock;
#[cfg(test)]
use crate::tests::planted::{self, Bug};

#[derive(Clone, Copy)]
struct Lost {
    /// The replica votes as if its log ended here.
    bound: LogId,
    /// If records may be lost for good: the term that this replica has entered because of that.
    new_term: Option<u64>,
    /// Whether [`Partition::take_unreported_loss`] has returned `true`.
    is_reported: bool,
}

#[derive(Default)]
pub(super) struct LostTail {
    /// `None` for an ordinary replica.
    state: Mutex<Option<Lost>>,
}

impl LostTail {
    pub(super) fn of(state: &GroupState) -> Self {
        if state.caching != Caching::Lost {
            return Self::default();
        }

        let term = state.end.last.map_or(0, |last| last.term);
        let bound = LogId { term: term + 1, index: 0 };
        Self { state: Mutex::new(Some(Lost { bound, new_term: None, is_reported: false })) }
    }
}

impl Partition {
    pub(crate) fn has_lost_tail(&self) -> bool {
        lock(&self.lost_tail.state).is_some()
    }

    /// Whether a log that ends at `last` has every committed entry that this replica may have lost.
    pub(crate) fn covers_lost_tail(&self, last: Option<LogId>) -> bool {
        test_hook! { if planted::has(Bug::VoteWithLostTail) { return true; } }
        lock(&self.lost_tail.state).is_none_or(|lost| last >= Some(lost.bound))
    }

    /// Notes that no entry after `last` is both committed and still to be found.
    pub(crate) fn limit_lost_tail(&self, last: LogId) {
        if let Some(lost) = &mut *lock(&self.lost_tail.state) {
            lost.bound = lost.bound.min(last);
        }
    }

    /// Gives up the entries after `longest`, which a majority may have lost. Their offsets will be used again, so the
    /// leader epoch jumps as in an unclean election. Every majority has a voter that has come here, and it votes only
    /// after the jump.
    pub(crate) async fn accept_loss(self: &Arc<Self>, longest: LogId) {
        let term = longest.term + UNCLEAN_EPOCH_STEP;
        test_hook! { let term = if planted::has(Bug::LossInSameEpoch) { longest.term } else { term }; }
        if i32::try_from(term + UNCLEAN_EPOCH_STEP).is_err() {
            return self.fail("records may be lost, and its leader epochs are used up");
        }

        self.enter_term(term).await;
        if self.vote().is_none_or(|vote| vote.term < term) {
            return;
        }

        if let Some(lost) = &mut *lock(&self.lost_tail.state) {
            lost.bound = lost.bound.min(longest);
            lost.new_term.get_or_insert(term);
        }
    }

    /// Returns `true` once, after this replica has accepted a loss.
    pub(crate) fn take_unreported_loss(&self) -> bool {
        let mut state = lock(&self.lost_tail.state);
        let Some(lost) = state.as_mut() else { return false };
        if lost.new_term.is_none() || lost.is_reported {
            return false;
        }

        lost.is_reported = true;
        true
    }

    /// Makes this an ordinary replica again, if it has caught up. After a loss, that needs a leader of the new epoch:
    /// until then the other replicas must be able to see that a majority is affected.
    pub(crate) async fn forget_lost_tail_if_whole(self: &Arc<Self>) {
        let Some(Lost { bound, new_term, is_reported }) = *lock(&self.lost_tail.state) else { return };
        let synced = lock(&self.marks).synced;
        let is_in_new_epoch =
            new_term.is_none_or(|term| is_reported && synced.is_some_and(|last| last.term >= term));
        if synced < Some(bound) || !is_in_new_epoch {
            return;
        }

        let is_durable = self.end_lost_state().await;
        if is_durable {
            coverage::mark("a replica with a lost tail catches up");
            *lock(&self.lost_tail.state) = None;
        }
    }
}
