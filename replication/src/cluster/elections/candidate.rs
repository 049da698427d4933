//! One replica's part in an election: the pre-vote and the candidacy.
//!
//! A replica stands only if a majority has no more entries than it, in both sets of voters while these change: else it could not win, and
//! would only use up the term in which another one can. A candidate denies the pre-vote to a replica with the same log, because the two
//! would split the vote. If they stand together all the same, Raft's votes decide.
//!
//! A replica may still stand in vain, if it counts on one whose vote comes too late. So after an election without a winner, a candidate
//! first catches up with the highest term of the others: it could otherwise stay one term behind for ever.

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

use super::{LEADERLESS, LOOK};
use crate::{
    Partition,
    metadata::NO_REPLICA,
    raft::{
        entry::{to_raft, vote_to_raft},
        transport::{Target, Transport},
    },
};

/// How long a candidate waits for its disk. After that the disk counts as stalled, and the node's replicas do not stand.
const VOTE_STORED: Duration = Duration::from_secs(2);

/// Whether a replica stands for election now. Its vote shows that only once the disk has stored it.
#[derive(Default)]
pub(crate) struct Candidacy(AtomicBool);

impl Partition {
    /// Stands for election.
    pub(super) async fn stand(self: &Arc<Self>) {
        if let Some(core) = self.awake().await {
            tracing::debug!(partition = ?self, replica = %self.replica(), "stands for election");
            // a core that ended has no vote
            let _ = core.trigger().elect(false).await;
        }
    }

    /// Stands, after entering a later term if one is given, and waits for the result. `false` if it stands already, or another replica stood first.
    pub(super) async fn campaign(self: &Arc<Self>, later_term: Option<u64>) -> bool {
        if self.candidacy().0.swap(true, Ordering::Relaxed) {
            return false;
        }
        let has_stood = self.stand_and_wait(later_term).await;
        self.candidacy().0.store(false, Ordering::Relaxed);
        has_stood
    }

    /// Whether this replica would vote for one whose log ends with `last`, as far as the logs and its own candidacy decide that.
    pub(crate) fn grants_pre_vote(&self, last: Option<LogId>) -> bool {
        let (last, own) = (last.map(to_raft), self.log().last_log_id().map(to_raft));
        last > own || last == own && !self.candidacy().0.load(Ordering::Relaxed)
    }

    async fn stand_and_wait(self: &Arc<Self>, later_term: Option<u64>) -> bool {
        if let Some(term) = later_term {
            self.enter_term(term).await;
            if self.vote().is_none_or(|now| now.term != term || now.committed) {
                return false;
            }
        }
        let (before, begun) = (self.vote(), Instant::now());
        self.stand().await;
        let _ = tokio::time::timeout(LEADERLESS, self.serving()).await;
        // standing again before the disk has stored the vote would only use up terms
        while self.vote() == before && begun.elapsed() < VOTE_STORED {
            tokio::time::sleep(LOOK).await;
        }
        true
    }

    /// Gives up its lead and stands for election.
    pub(crate) async fn lead_anew(self: &Arc<Self>) {
        // openraft lets no leader stand
        self.step_down().await;
        self.stand().await;
    }

    pub(super) async fn step_down(&self) {
        if let Some(vote) = self.vote() {
            self.enter_term(vote.term + 1).await;
        }
    }

    /// Votes for nobody in a term, if that is later than this replica's.
    async fn enter_term(&self, term: u64) {
        let Some(core) = self.core() else { return };
        // Replicas vote only for those that have no fewer entries, and an entry of that term comes after all of this log.
        let vote = Vote { term, node: NO_REPLICA.0, committed: false };
        let mut request = VoteRequest::new(vote_to_raft(vote), Some(to_raft(LogId { term, index: 0 })));
        request.leadership_transfer = true;
        // a core that ended has no vote
        let _ = core.vote(request).await;
    }

    /// Asks the other voters, and changes nothing. `None` unless those that elect a leader have no more entries than this replica, as far
    /// as it needs them. Otherwise the term that it has to enter before it stands, if any.
    pub(super) async fn pre_vote(&self, transport: &dyn Transport) -> Option<Option<u64>> {
        let Some(vote) = self.vote().filter(|_| self.is_online()) else { return Some(None) };
        let electorates = self.electorates();
        let wins = |granted: &BTreeSet<u64>| {
            electorates.iter().all(|voters| 2 * voters.intersection(granted).count() > voters.len())
        };
        let last = self.log().last_log_id().map(to_raft);
        let own = self.replica().0;
        let others: BTreeSet<u64> = electorates.iter().flatten().copied().filter(|it| *it != own).collect();
        let mut asked: FuturesUnordered<_> = others
            .into_iter()
            .map(async |replica| {
                let target =
                    Target { topic: self.topic_id(), partition: self.index(), replica: ReplicaId(replica) };
                let answer = transport.vote(target, VoteRequest::new(vote_to_raft(vote), last), true).await;
                answer.ok().filter(|it| it.vote_granted).map(|it| (replica, it.vote.leader_id.term))
            })
            .collect();
        let mut terms = BTreeMap::from([(own, vote.term)]);
        while !wins(&terms.keys().copied().collect()) {
            terms.extend(asked.next().await?);
        }
        if vote.committed {
            return Some(None);
        }
        // the rival in the last election need not be among the first to respond
        let rest = async {
            while let Some(granted) = asked.next().await {
                terms.extend(granted);
            }
        };
        let _ = tokio::time::timeout(LOOK, rest).await;
        Some(terms.into_values().max().filter(|term| *term > vote.term))
    }
}
