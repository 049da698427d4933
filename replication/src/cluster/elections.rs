//! Leader elections driven by node heartbeats, and leadership transfers.
//!
//! ```text
//!  the leader's node is down    ┐
//!  there is no leader           ├─> the first live replica in assignment order starts an election,
//!  the leader is isolated       │   the next one a little later
//!  the leader has stepped down  ┘
//!  this node is shutting down   ──> each local leader transfers leadership to an in-sync replica
//!    or is unreachable
//!  the leader is not the        ──> it transfers leadership as soon as the preferred replica is in sync
//!    preferred replica
//! ```
//! openraft's per-group election timers would need per-group heartbeats. Instead, each pair of nodes shares one heartbeat for all
//! Raft groups. A node counts as down for a group only if no majority of that group's nodes can reach it, so a single broken link
//! deposes no leader.
//!
//! `scan` chooses the replicas to check, and `watch` decides when they campaign. `candidate` runs one election.
//! `balance` restores preferred leaders, and `unclean` recovers partitions that have lost their majority.
//! `controller` does for the metadata what `watch` does for partitions, but only if the leader's node is down.

mod balance;
pub(crate) mod candidate;
mod controller;
mod scan;
pub(crate) mod unclean;
pub(crate) mod uploaded;
mod watch;

use std::{sync::Arc, time::Duration};

use bytes::{BufMut, BytesMut};
use futures_util::{StreamExt, stream};
use log_store::{ReplicaId, Threshold};

pub(crate) use self::{balance::balance_leaders, controller::watch_controller, watch::watch_leaders};
use super::placement::NodeState;
use crate::{
    NodeId, Partition, context::NodeContext, controller::Controller, membership::Membership,
    metadata::TopicInfo, peers::NodeRequest, tasks,
};

/// How often to check for leaderless Raft groups.
const ELECTION_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long to tolerate a leaderless Raft group whose nodes are all up. The delay gives any election in progress time
/// to finish.
const LEADERLESS_TIMEOUT: Duration = Duration::from_millis(600);
/// Maximum concurrent elections per node. Thousands at once would time out and restart.
const MAX_CONCURRENT_ELECTIONS: Threshold<usize> = Threshold::new("concurrent elections", 2..=256);
/// Timeout for a leadership transfer. After it, the target is asked to start an election.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a shutdown waits for leadership transfers: this time, plus `SHUTDOWN_TIME_PER_LEADER` for each of them, up
/// to `MAX_SHUTDOWN_TRANSFER_TIMEOUT`.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
const SHUTDOWN_TIME_PER_LEADER: Duration = Duration::from_millis(3);
const MAX_SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum concurrent leadership transfers during a shutdown. Thousands at once would all time out.
const MAX_SHUTDOWN_TRANSFERS: usize = 64;
/// How long a stopping node stays up after transferring leadership, so that it can point clients to the new leaders.
const SHUTDOWN_LINGER: Duration = Duration::from_millis(300);

/// Why a leader was not moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotMoved {
    /// The target node is already the leader.
    #[error("it is already the partition leader")]
    AlreadyLeader,
    /// The target node is down, or its replica is not in sync.
    #[error("its replica is not in sync")]
    CannotLead,
}

/// Starts elections for the replicas on this node, and transfers leadership from those replicas to others.
pub(crate) struct Elections {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
}

impl Elections {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        controller: &Arc<Controller>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            controller: Arc::clone(controller),
        })
    }

    /// For a controlled shutdown, transfers this node's partition and metadata leaderships to in-sync replicas, where
    /// possible. Peers then do not transfer leadership back to this node.
    pub(crate) async fn resign_leadership(&self) {
        if self.context.peer_transport.is_none() {
            return;
        }

        self.membership.begin_leaving();
        let moves = self.shutdown_moves();
        if moves.is_empty() {
            return;
        }
        self.context.note("transferring leadership: this node is shutting down", names(&moves));

        let limit = SHUTDOWN_TRANSFER_TIMEOUT + SHUTDOWN_TIME_PER_LEADER * moves.len() as u32;
        let moved = async {
            self.transfer_all(moves).await;
            // If a successor failed, this node leads again, and may also have taken over from that successor.
            self.transfer_all(self.shutdown_moves()).await;
        };
        let _ = tokio::time::timeout(limit.min(MAX_SHUTDOWN_TRANSFER_TIMEOUT), moved).await;
        tokio::time::sleep(SHUTDOWN_LINGER).await;
    }

    /// The Raft groups whose leadership can be transferred. Those in use come first, in case the time runs out.
    fn shutdown_moves(&self) -> Vec<Arc<Partition>> {
        let shared = self.context.replicas.partitions().into_iter().filter(|partition| !partition.is_alone());
        let mut moves: Vec<_> = std::iter::once(Arc::clone(&self.context.metadata))
            .chain(shared)
            .filter(|partition| self.shutdown_successor(partition).is_some())
            .collect();
        moves.sort_by_cached_key(|partition| partition.is_hibernating());
        moves
    }

    /// Transfers the leadership of `moves`, and waits briefly for the new leaders.
    async fn transfer_all(&self, moves: Vec<Arc<Partition>>) {
        // Each successor is chosen when its transfer starts, because peers may fail or stop in the meantime.
        let transfer = |partition: Arc<Partition>| async move {
            if let Some(to) = self.shutdown_successor(&partition) {
                self.transfer_leadership(partition, to).await;
            }
        };
        stream::iter(moves.clone()).for_each_concurrent(MAX_SHUTDOWN_TRANSFERS, transfer).await;

        let elected = async {
            for partition in &moves {
                while partition.leader().is_none() {
                    tokio::time::sleep(ELECTION_CHECK_INTERVAL).await;
                }
            }
        };
        let _ = tokio::time::timeout(SHUTDOWN_TRANSFER_TIMEOUT, elected).await;
    }

    /// The replica that takes over a Raft group in a controlled shutdown, if this node leads the group.
    fn shutdown_successor(&self, partition: &Partition) -> Option<(NodeId, ReplicaId)> {
        if partition.replica() == self.context.metadata.replica() {
            return self.metadata_successor();
        }
        let is_leader = partition.is_leader();
        if !is_leader {
            return None;
        }

        let image = self.context.metadata();
        let topic = image.topics_by_id.get(&partition.topic_id())?;
        // Prefer a successor that is known to be able to reach this node. Right after startup, no heartbeat has
        // confirmed that for any peer. Rather than wait, fall back to an in-sync replica without that confirmation.
        self.any_successors(partition, topic).chain(self.willing_successors(partition, topic)).next()
    }

    /// The eligible leadership transfer targets as (node, replica), in assignment order.
    pub(crate) fn successors<'a>(
        &'a self,
        partition: &Partition,
        topic: &'a TopicInfo,
    ) -> impl Iterator<Item = (NodeId, ReplicaId)> + 'a {
        self.in_sync_voters(partition, topic).filter(|(node, _)| self.membership.accepts_leadership(*node))
    }

    /// Candidates for a leadership transfer when the leader must step down. Yields the result of `Self::successors`
    /// first. Then yields the in-sync voters on recently stalled nodes, which are normally avoided.
    pub(crate) fn any_successors<'a>(
        &'a self,
        partition: &Partition,
        topic: &'a TopicInfo,
    ) -> impl Iterator<Item = (NodeId, ReplicaId)> + 'a {
        let on_probation = self
            .in_sync_voters(partition, topic)
            .filter(|(node, _)| self.membership.is_only_on_probation(*node));
        self.successors(partition, topic).chain(on_probation)
    }

    /// Like [`Elections::successors`], but includes replicas whose nodes cannot reach this one.
    fn willing_successors<'a>(
        &'a self,
        partition: &Partition,
        topic: &'a TopicInfo,
    ) -> impl Iterator<Item = (NodeId, ReplicaId)> + 'a {
        self.in_sync_voters(partition, topic).filter(|(node, _)| self.membership.is_willing_to_lead(*node))
    }

    /// The partition's in-sync voters, except for this node's replica and replicas on nodes in maintenance.
    fn in_sync_voters<'a>(
        &'a self,
        partition: &Partition,
        topic: &'a TopicInfo,
    ) -> impl Iterator<Item = (NodeId, ReplicaId)> + 'a {
        let in_sync = partition.in_sync();
        let own = self.context.node_id();
        let image = self.context.metadata();
        let voters = partition.voters();

        assignment(topic, partition.index())
            .enumerate()
            .filter(move |(position, (node, replica))| {
                in_sync & (1 << position) != 0
                    && *node != own
                    && voters.contains(&replica.0)
                    && !topic.moves.joining.contains(replica)
                    && image.node_state(*node) == NodeState::Serves
            })
            .map(|(_, voter)| voter)
    }

    /// Chooses the next controller, as (node, replica): the most up-to-date of the other live metadata voters. Prefers
    /// nodes that are not about to stop. Returns `None` if this node is not the controller.
    fn metadata_successor(&self) -> Option<(NodeId, ReplicaId)> {
        let metadata = &self.context.metadata;
        let progress = metadata.progress()?.match_indexes;
        if !self.context.is_metadata_leader() {
            return None;
        }

        let image = self.context.metadata();
        let voters = metadata.voters();
        let other_voters = progress
            .into_iter()
            .filter(|(replica, _)| *replica != metadata.replica() && voters.contains(&replica.0));
        let ranked = other_voters.filter_map(|(replica, matched)| {
            let node = self
                .context
                .node_of_replica(metadata, replica)
                .filter(|node| self.membership.is_alive(*node))?;
            let serves = image.node_state(node) == NodeState::Serves;
            let preference = (serves, self.membership.accepts_leadership(node), matched);
            Some((preference, (node, replica)))
        });
        ranked.max().map(|(_, successor)| successor)
    }

    /// Transfers a partition's leadership to another replica. Writes are rejected during the transfer, and clients
    /// retry them.
    pub(crate) async fn transfer_leadership(
        &self,
        partition: Arc<Partition>,
        (node, replica): (NodeId, ReplicaId),
    ) {
        // If the controller role is being transferred, first let the metadata changes in progress finish. New changes
        // wait during the transfer, and are then forwarded to the new controller.
        let _paused_requests = if partition.replica() == self.context.metadata.replica() {
            tokio::time::timeout(TRANSFER_TIMEOUT, self.controller.pause_requests()).await.ok()
        } else {
            None
        };

        let peer_transport = self.context.peer_transport.clone();
        let runtime = partition.lane().runtime().clone();
        let is_unreachable = self.membership.is_unreachable();
        let transfer = async move {
            let Some(raft_handle) = partition.awake().await else { return };
            // A target that wakes from hibernation campaigns only after an AppendEntries request has confirmed its log.
            let _ = raft_handle.trigger().heartbeat().await;
            let _ = raft_handle.trigger().transfer_leader(replica.0).await;
            if wait_until_deposed(&partition).await {
                return;
            }

            if let Some(peer_transport) = peer_transport
                && let Some(address) = peer_transport.registry.address_of_node(node)
            {
                tracing::warn!(
                    ?partition,
                    node = node.0,
                    "a leader transfer timed out; asking its target to start an election"
                );
                let body = replica.0.to_be_bytes().to_vec().into();
                let _ = peer_transport
                    .send_request(&address, NodeRequest::TakeOver, body, TRANSFER_TIMEOUT)
                    .await;
            }
            if wait_until_deposed(&partition).await {
                return;
            }

            // After a transfer attempt, openraft rejects writes until the next election.
            if is_unreachable {
                // No peer can reach this node, so the target may have won the election without this node knowing. Do
                // not campaign against it.
                candidate::step_down(&partition).await;
            } else {
                candidate::step_down_and_campaign(&partition).await;
            }
        };

        // Spawn, so that the transfer completes even if the caller is cancelled. A join error is expected during
        // shutdown.
        let _ = runtime.spawn(tasks::boxed(transfer)).await;
    }

    /// Transfers a partition's leadership to node `to`, forwarding the request to the current leader if needed.
    ///
    /// # Errors
    /// The target is already the leader or is not eligible.
    pub(crate) async fn move_leader(
        &self,
        topic: &TopicInfo,
        partition: i32,
        to: NodeId,
    ) -> Result<(), NotMoved> {
        let leader = self.membership.leader(topic, partition).ok_or(NotMoved::CannotLead)?;
        if leader.node == to {
            return Err(NotMoved::AlreadyLeader);
        }

        if leader.node == self.context.node_id() {
            let local = self.context.replicas.partition(topic.id, partition).ok_or(NotMoved::CannotLead)?;
            let successor =
                self.successors(&local, topic).find(|(node, _)| *node == to).ok_or(NotMoved::CannotLead)?;
            self.transfer_leadership(local, successor).await;
            return Ok(());
        }

        let peer_transport = self.context.peer_transport.as_ref().ok_or(NotMoved::CannotLead)?;
        let address = peer_transport.registry.address_of_node(leader.node).ok_or(NotMoved::CannotLead)?;
        let mut body = BytesMut::with_capacity(24);
        body.put_slice(topic.id.as_bytes());
        body.put_i32(partition);
        body.put_i32(to.0);

        let moved = peer_transport
            .send_request(&address, NodeRequest::MoveLeader, body.freeze(), SHUTDOWN_TRANSFER_TIMEOUT)
            .await;
        moved.map(drop).map_err(|_| NotMoved::CannotLead)
    }

    /// Starts an election on a local replica at its leader's request.
    pub(crate) async fn take_over(&self, replica: ReplicaId) {
        if let Some(partition) = self.context.replicas.by_replica(replica) {
            candidate::start_election_if_eligible(&partition).await;
        }
    }
}

/// A partition's replicas as (node, replica), in assignment order.
fn assignment(topic: &TopicInfo, partition: i32) -> impl Iterator<Item = (NodeId, ReplicaId)> {
    let nodes = usize::try_from(partition).ok().and_then(|index| topic.partitions.get(index));
    nodes.into_iter().flatten().copied().zip(topic.replicas_of(partition).iter().copied())
}

/// Waits until the local replica no longer leads. Returns `false` if it still does after `TRANSFER_TIMEOUT`.
async fn wait_until_deposed(partition: &Partition) -> bool {
    let deposed = async {
        while partition.is_leader() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(TRANSFER_TIMEOUT, deposed).await.is_ok()
}

fn names<'a>(partitions: impl IntoIterator<Item = &'a Arc<Partition>>) -> Vec<String> {
    partitions.into_iter().map(|partition| format!("{partition:?}")).collect()
}
