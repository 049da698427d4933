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
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use log_store::ReplicaId;
use openraft::raft::VoteRequest;
use tokio::time::Instant;

use super::{ELECTION_CHECK_INTERVAL, LEADERLESS_TIMEOUT};
use crate::{
    Partition,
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

/// Starts an election, unless the replica may not campaign or its Raft task cannot run.
pub(super) async fn start_election_if_eligible(partition: &Arc<Partition>) {
    if !partition.may_campaign() {
        return;
    }
    if let Some(raft_handle) = partition.awake().await {
        tracing::debug!(?partition, replica = %partition.replica(), "starting election");
        // Ignore the error: a stopped Raft task cannot campaign.
        let _ = raft_handle.trigger().elect(false).await;
    }
}

/// Advances to `later_term` if given, starts an election and waits for the result. Returns `false` if this replica
/// is already campaigning, or if another replica started an election first.
pub(super) async fn campaign(partition: &Arc<Partition>, later_term: Option<u64>) -> bool {
    if !partition.election().begin_campaign() {
        return false;
    }
    let has_campaigned = elect_and_wait(partition, later_term).await;
    partition.election().end_campaign();
    has_campaigned
}

async fn elect_and_wait(partition: &Arc<Partition>, later_term: Option<u64>) -> bool {
    if let Some(term) = later_term {
        partition.enter_term(term).await;
        if partition.vote().is_none_or(|now| now.term != term || now.committed) {
            return false;
        }
    }

    let before = partition.vote();
    let begun = Instant::now();
    start_election_if_eligible(partition).await;

    let wait = async {
        // Campaigning again before the vote is persisted would only waste terms.
        while partition.vote() == before && begun.elapsed() < VOTE_PERSIST_TIMEOUT {
            tokio::time::sleep(ELECTION_CHECK_INTERVAL).await;
        }

        // The other syncs of the election may be as slow as that one. Keep denying pre-votes meanwhile.
        let expected = (begun.elapsed() * SYNCS_PER_ELECTION).min(VOTE_PERSIST_TIMEOUT);
        let is_candidate = || partition.vote().is_some_and(|vote| vote.node == partition.replica().0);
        tokio::time::sleep_until(begun + LEADERLESS_TIMEOUT).await;
        while is_candidate() && begun.elapsed() < expected {
            tokio::time::sleep(ELECTION_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = partition.serving() => {}
        () = wait => {}
    }
    true
}

/// Steps down and starts a new election.
pub(crate) async fn step_down_and_campaign(partition: &Arc<Partition>) {
    // openraft does not let a leader start an election.
    step_down(partition).await;
    start_election_if_eligible(partition).await;
}

/// Enters the next term, which ends the replica's leadership.
pub(super) async fn step_down(partition: &Arc<Partition>) {
    if let Some(vote) = partition.vote() {
        partition.enter_term(vote.term + 1).await;
    }
}

/// The result of a pre-vote.
pub(super) enum PreVote {
    /// The replica may campaign. It must first advance to `later_term`, if a voter is in one.
    Granted {
        later_term: Option<u64>,
    },
    Denied,
}

/// Asks the voters whether they would elect this replica. That changes no state.
pub(super) async fn pre_vote(partition: &Partition, transport: &dyn Transport) -> PreVote {
    let vote = match partition.vote() {
        Some(vote) if partition.is_online() => vote,
        _ => return PreVote::Granted { later_term: None },
    };

    let voter_sets = partition.voter_sets();
    let last = partition.log().last_log_id().map(to_raft);
    let own = partition.replica().0;
    let others: BTreeSet<u64> = voter_sets.iter().flatten().copied().filter(|voter| *voter != own).collect();
    // Each request yields the voter and its term if the pre-vote is granted.
    let mut requests: FuturesUnordered<_> = others
        .into_iter()
        .map(async |voter| {
            let target = Target {
                topic: partition.topic_id(),
                partition: partition.index(),
                replica: ReplicaId(voter),
            };
            let response =
                transport.vote(target, VoteRequest::new(vote_to_raft(vote), last), true).await.ok()?;
            response.vote_granted.then_some((voter, response.vote.leader_id.term))
        })
        .collect();

    let is_quorum = |granted: &BTreeSet<u64>| {
        voter_sets.iter().all(|voters| 2 * voters.intersection(granted).count() > voters.len())
    };
    let mut terms = BTreeMap::from([(own, vote.term)]);
    while !is_quorum(&terms.keys().copied().collect()) {
        let Some(granted) = requests.next().await else { return PreVote::Denied };
        terms.extend(granted);
    }
    if vote.committed {
        return PreVote::Granted { later_term: None };
    }

    // The last election had no winner, and a rival candidate may not have responded yet. Wait briefly for the remaining
    // responses to learn its term.
    let remaining = async {
        while let Some(granted) = requests.next().await {
            terms.extend(granted);
        }
    };
    let _ = tokio::time::timeout(ELECTION_CHECK_INTERVAL, remaining).await;
    PreVote::Granted { later_term: terms.into_values().max().filter(|term| *term > vote.term) }
}
