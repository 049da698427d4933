//! Starts the election of a new controller as soon as node heartbeats show that the old one's node is down.
//!
//! openraft's timers elect the controller in all other cases, and whenever this attempt fails. They take over two
//! seconds, because each voter first waits for the leader's lease to expire. Here, each voter that finds the node down
//! ends that lease, and the voters campaign in the order of their ranks. The lease only keeps candidates from disrupting a
//! working leader: no read relies on it.

use std::{sync::Weak, time::Duration};

use log_store::{ReplicaId, Vote};
use openraft::raft::TransferLeaderRequest;
use tokio::time::{Instant, sleep, timeout};

use super::{
    ELECTION_CHECK_INTERVAL, Elections,
    candidate::{self, PreVote},
    watch::ELECTION_STAGGER,
};
use crate::{NodeId, metadata::NO_REPLICA, raft::entry::vote_to_raft};

/// A denied pre-vote would otherwise wait for the old controller's response, and delay the next attempt.
const PRE_VOTE_TIMEOUT: Duration = Duration::from_millis(150);

/// A controller whose node is down, as a voter sees it.
struct Vacancy {
    /// The vote that made it the controller.
    vote: Vote,
    /// This node's place in the campaign order.
    rank: u32,
}

impl Elections {
    /// `None` unless the controller's node is down, and this node is part of a majority that can replace it.
    fn controller_vacancy(&self) -> Option<Vacancy> {
        let metadata = &self.context.metadata;
        let node_of = |replica: u64| self.context.node_of_replica(metadata, ReplicaId(replica));

        let vote = metadata.vote().filter(|vote| vote.committed)?;
        let controller = node_of(vote.node)?;
        // Right after this node's start, every node seems to be down.
        let was_up = self.membership.last_heard_ago(controller).is_some();

        let mut nodes: Vec<NodeId> = metadata.voters().into_iter().filter_map(node_of).collect();
        if !was_up || !self.membership.is_gone(controller, &nodes) {
            return None;
        }

        nodes.sort_unstable();
        Some(Vacancy { vote, rank: self.election_rank(&nodes)? })
    }

    /// Lets this voter grant votes for the rest of the term of `vote`, as it does during a leadership transfer.
    async fn end_controller_lease(&self, vote: Vote) {
        let Some(raft_handle) = self.context.metadata.raft_handle() else { return };
        let to_nobody = TransferLeaderRequest::new(vote_to_raft(vote), NO_REPLICA.0, None);
        // Ignore the error: a stopped Raft task cannot vote.
        let _ = raft_handle.handle_transfer_leader(to_nobody).await;
    }

    /// Campaigns if a majority has ended the lease too, and nobody has begun an election since `vote`.
    async fn campaign_for_controller(&self, vote: Vote) {
        let metadata = &self.context.metadata;
        let Some(transport) = self.context.peer_transport.as_deref() else { return };

        let pre_vote = timeout(PRE_VOTE_TIMEOUT, candidate::pre_vote(metadata, transport)).await;
        if matches!(pre_vote, Ok(PreVote::Granted { .. })) && metadata.vote() == Some(vote) {
            candidate::campaign(metadata, None).await;
        }
    }
}

/// Replaces a controller whose node is down, until this node is dropped.
pub(crate) async fn watch_controller(elections: Weak<Elections>) {
    let mut vacant_since = None;
    loop {
        sleep(ELECTION_CHECK_INTERVAL).await;
        let Some(elections) = elections.upgrade() else { return };
        let Some(Vacancy { vote, rank }) = elections.controller_vacancy() else {
            vacant_since = None;
            continue;
        };

        elections.end_controller_lease(vote).await;
        let since = *vacant_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= ELECTION_STAGGER * rank {
            elections.campaign_for_controller(vote).await;
        }
    }
}
