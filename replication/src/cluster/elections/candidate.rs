//! One replica's part in an election: the pre-vote and the candidacy.
//!
//! A replica campaigns only if its log is at least as up to date as the logs of a majority of voters. During joint
//! consensus, this must hold in both voter sets. Any other replica could not win and would waste a term. To avoid a
//! split vote, a candidate denies the pre-vote to a replica with an identical log. If both replicas campaign anyway,
//! the normal Raft vote decides.
//!
//! A campaign can still fail if a vote arrives too late, and the candidate could then stay one term behind forever. So
//! after an election without a winner, a candidate advances to the highest term among the voters before it campaigns
//! again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use log_store::{LogId, ReplicaId, Vote};
use openraft::raft::VoteRequest;
use tokio::time::Instant;

use super::{ELECTION_CHECK_INTERVAL, LEADERLESS_TIMEOUT};
use crate::{
    Partition,
    metadata::NO_REPLICA,
    raft::{
        entry::{to_raft, vote_to_raft},
        transport::{Target, Transport},
    },
};

/// How long a candidate waits for its vote to be persisted. After that the disk counts as stalled, and local replicas
/// stop campaigning.
const VOTE_PERSIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The candidate's vote, a voter's vote, the winner's committed vote and its first entry are synced one after another.
const SYNCS_PER_ELECTION: u32 = 4;

/// Whether a replica is campaigning in an election. The replica's Raft vote cannot show this, because the vote changes
/// only after it has been persisted.
#[derive(Default)]
pub(crate) struct Candidacy(AtomicBool);

impl Partition {
    /// Starts an election.
    pub(super) async fn start_election(self: &Arc<Self>) {
        if let Some(raft_handle) = self.awake().await {
            tracing::debug!(partition = ?self, replica = %self.replica(), "starting election");
            // Ignore the error: a stopped Raft task cannot campaign.
            let _ = raft_handle.trigger().elect(false).await;
        }
    }

    /// Advances to `later_term` if given, starts an election and waits for the result. Returns `false` if this replica
    /// is already campaigning, or if another replica started an election first.
    pub(super) async fn campaign(self: &Arc<Self>, later_term: Option<u64>) -> bool {
        if self.candidacy().0.swap(true, Ordering::Relaxed) {
            return false;
        }
        let has_campaigned = self.elect_and_wait(later_term).await;
        self.candidacy().0.store(false, Ordering::Relaxed);
        has_campaigned
    }

    /// Whether to grant a pre-vote to a candidate whose log ends at `last`. The candidate's log must be at least as up
    /// to date as this replica's. If the logs are equal, this replica must not be campaigning itself. Nothing else is
    /// checked here.
    pub(crate) fn grants_pre_vote(&self, last: Option<LogId>) -> bool {
        let (last, own) = (last.map(to_raft), self.log().last_log_id().map(to_raft));
        last > own || last == own && !self.candidacy().0.load(Ordering::Relaxed)
    }

    async fn elect_and_wait(self: &Arc<Self>, later_term: Option<u64>) -> bool {
        if let Some(term) = later_term {
            self.enter_term(term).await;
            if self.vote().is_none_or(|now| now.term != term || now.committed) {
                return false;
            }
        }
        let (before, begun) = (self.vote(), Instant::now());
        self.start_election().await;
        let wait = async {
            // Campaigning again before the vote is persisted would only waste terms.
            while self.vote() == before && begun.elapsed() < VOTE_PERSIST_TIMEOUT {
                tokio::time::sleep(ELECTION_CHECK_INTERVAL).await;
            }
            // The other syncs of the election may be as slow as that one. Keep denying pre-votes meanwhile.
            let expected = (begun.elapsed() * SYNCS_PER_ELECTION).min(VOTE_PERSIST_TIMEOUT);
            let is_candidate = || self.vote().is_some_and(|it| it.node == self.replica().0);
            tokio::time::sleep_until(begun + LEADERLESS_TIMEOUT).await;
            while is_candidate() && begun.elapsed() < expected {
                tokio::time::sleep(ELECTION_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            _ = self.serving() => {}
            () = wait => {}
        }
        true
    }

    /// Steps down and starts a new election.
    pub(crate) async fn step_down_and_campaign(self: &Arc<Self>) {
        // openraft does not let a leader start an election.
        self.step_down().await;
        self.start_election().await;
    }

    pub(super) async fn step_down(self: &Arc<Self>) {
        if let Some(vote) = self.vote() {
            self.enter_term(vote.term + 1).await;
        }
    }

    /// Advances to `term`, if it is higher, by voting for a nonexistent replica.
    async fn enter_term(self: &Arc<Self>, term: u64) {
        let Some(raft_handle) = self.awake().await else { return };
        // The vote request must pass Raft's up-to-date check, so pretend that the candidate's last log entry is from
        // the new term.
        let vote = Vote { term, node: NO_REPLICA.0, committed: false };
        let mut request = VoteRequest::new(vote_to_raft(vote), Some(to_raft(LogId { term, index: 0 })));
        request.leadership_transfer = true;
        // Ignore the error: a stopped Raft task cannot vote.
        let _ = raft_handle.vote(request).await;
    }

    /// Runs a pre-vote, which changes no state. Returns `None` if no quorum grants the pre-vote, and `Some(None)` if
    /// this replica can campaign right away. `Some(Some(term))` means that the replica must first advance to `term`.
    pub(super) async fn pre_vote(&self, transport: &dyn Transport) -> Option<Option<u64>> {
        let Some(vote) = self.vote().filter(|_| self.is_online()) else { return Some(None) };
        let voter_sets = self.voter_sets();
        let wins = |granted: &BTreeSet<u64>| {
            voter_sets.iter().all(|voters| 2 * voters.intersection(granted).count() > voters.len())
        };
        let last = self.log().last_log_id().map(to_raft);
        let own = self.replica().0;
        let others: BTreeSet<u64> = voter_sets.iter().flatten().copied().filter(|it| *it != own).collect();
        let mut requested: FuturesUnordered<_> = others
            .into_iter()
            .map(async |replica| {
                let target =
                    Target { topic: self.topic_id(), partition: self.index(), replica: ReplicaId(replica) };
                let response = transport.vote(target, VoteRequest::new(vote_to_raft(vote), last), true).await;
                response.ok().filter(|it| it.vote_granted).map(|it| (replica, it.vote.leader_id.term))
            })
            .collect();
        let mut terms = BTreeMap::from([(own, vote.term)]);
        while !wins(&terms.keys().copied().collect()) {
            terms.extend(requested.next().await?);
        }
        if vote.committed {
            return Some(None);
        }
        // A rival candidate from the last election may not have responded yet. Wait briefly for the remaining responses
        // to learn its term.
        let rest = async {
            while let Some(granted) = requested.next().await {
                terms.extend(granted);
            }
        };
        let _ = tokio::time::timeout(ELECTION_CHECK_INTERVAL, rest).await;
        Some(terms.into_values().max().filter(|term| *term > vote.term))
    }
}
