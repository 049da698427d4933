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
//! `scan` chooses the replicas to check. `candidate` runs one election.
//! `balance` restores preferred leaders, and `unclean` recovers partitions that have lost their majority.

mod balance;
pub(crate) mod candidate;
mod scan;
pub(crate) mod unclean;
pub(crate) mod uploaded;

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::{BufMut, BytesMut};
use futures_util::{StreamExt, future::join_all, stream};
use log_store::{ReplicaId, Threshold, Vote};
use tokio::{sync::Semaphore, time::Instant};

pub(crate) use self::balance::balance_leaders;
use self::scan::Scan;
use super::placement::NodeState;
use crate::{
    Partition,
    context::NodeContext,
    controller::Controller,
    lock,
    membership::Membership,
    metadata::{MetadataImage, TopicInfo},
    partition::{Health, PartitionKey, election::Step},
    peers::NodeRequest,
    tasks,
};

/// How often to check for leaderless Raft groups.
const ELECTION_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Delay between the candidacies of successive replicas.
const ELECTION_STAGGER: Duration = Duration::from_millis(150);
/// How long to tolerate a leaderless Raft group whose nodes are all up. The delay gives any election in progress time
/// to finish.
const LEADERLESS_TIMEOUT: Duration = Duration::from_millis(600);
/// The maximum backoff factor for elections. Each term without a leader doubles the `ELECTION_STAGGER` delay, up to
/// this factor. From the third such term, `LEADERLESS_TIMEOUT` doubles too. Without backoff, replicas on slow disks or
/// overloaded nodes could split the vote forever. They could also depose each new leader before it is announced.
const MAX_BACKOFF: u32 = 16;
/// An unreachable node's position in the campaign order. It applies when no peer can reach the node, and the peers can
/// elect a leader without it. The node does not see the peers' elections and would disrupt them, so it campaigns late.
/// It still campaigns eventually, because a peer's replica may be offline.
const UNREACHABLE_RANK: usize = 40;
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

/// Why a Raft group needs an election.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ElectionReason {
    /// The leader's node is down.
    Gone,
    /// There is no leader, or the leader cannot commit.
    Leaderless,
}

/// A replica's election timer.
#[derive(Clone, Copy)]
struct ElectionTimer {
    partition: PartitionKey,
    since: Instant,
    need: ElectionReason,
    /// The replica's vote at the last check.
    vote: Option<Vote>,
    /// The new leader's progress toward its first commit at the last check.
    step: Step,
    /// The number of term changes without a leader being elected, which determines the election backoff. The count
    /// restarts whenever the Raft group has a leader or lacks a majority.
    terms: u32,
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

    /// A partition's voters as (node, replica), in assignment order.
    fn members(&self, image: &MetadataImage, partition: &Partition) -> Vec<(i32, ReplicaId)> {
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return Vec::new() };
        let nodes = usize::try_from(partition.index()).ok().and_then(|at| topic.partitions.get(at));
        let placed = nodes.into_iter().flatten().copied();
        let placed = placed.zip(topic.replicas_of(partition.index()).iter().copied());
        // Exclude learners that are still catching up, and removed replicas.
        let voters = partition.voters();
        placed.filter(|(_, replica)| voters.is_empty() || voters.contains(&replica.0)).collect()
    }

    /// Whether a move adds this replica, and its leader has not reached it yet. That lasts while the move is paused or
    /// waits for disk space. Such a replica cannot campaign, and would only delay the elections of others.
    fn awaits_first_entry(&self, partition: &Partition) -> bool {
        let image = self.context.metadata();
        let topic = image.topics_by_id.get(&partition.topic_id());
        partition.voters().is_empty()
            && topic.is_some_and(|topic| topic.moves.joining.contains(&partition.replica()))
    }

    /// Why a local replica needs an election, if it does.
    fn needs_election(&self, partition: &Partition, nodes: &[i32]) -> Option<ElectionReason> {
        let own = self.context.node_id();
        let Some((leader, epoch)) = partition.leader() else { return Some(ElectionReason::Leaderless) };
        // The leader's node can be unknown: if the leader was removed from the Raft group, the replica assignment may
        // no longer list it.
        let Some(node) = self.context.node_of_replica(partition, leader) else {
            return Some(ElectionReason::Leaderless);
        };
        if node == own {
            // openraft's stored `Vote` says that the local replica won the last election. If the vote dates from before
            // a restart, the replica no longer leads, so an election is needed. If the replica was just elected, no
            // election is needed: it starts serving once its first entry is committed.
            return (!partition.is_elected()).then_some(ElectionReason::Leaderless);
        }
        if self.membership.is_gone(node, nodes) {
            return Some(ElectionReason::Gone);
        }
        let leads = self.membership.is_reported_leader(node, leader, epoch)
            && !self.membership.is_isolated(node, nodes);
        (!leads).then_some(ElectionReason::Leaderless)
    }

    /// This node's election rank among a Raft group's live nodes; lower ranks campaign first. `None` if no majority is
    /// alive or the local disk is stalled.
    fn election_rank(&self, nodes: &[i32]) -> Option<u32> {
        let progress = self.context.replicas.progress();
        if progress.is_disk_stalled() {
            return None;
        }
        let image = self.context.metadata();
        let mut live: Vec<_> = nodes.iter().filter(|node| !self.membership.is_gone(**node, nodes)).collect();
        // Nodes that are about to stop campaign last.
        live.sort_by_key(|node| image.node_state(**node) != NodeState::Serves);
        let place = live.iter().position(|node| **node == self.context.node_id())?;
        let is_unreachable = self.membership.is_unreachable();
        let connected = || {
            live.iter()
                .filter(|it| {
                    self.membership.live_peers().contains(it) && !self.membership.is_isolated(***it, nodes)
                })
                .count()
        };
        let place = if is_unreachable && 2 * connected() > nodes.len() {
            UNREACHABLE_RANK
        } else if progress.is_on_probation() || self.context.space.admit().is_err() || is_unreachable {
            place + live.len()
        } else {
            place
        };
        (2 * live.len() > nodes.len()).then_some(place as u32)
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
        let shared = self.context.replicas.partitions().into_iter().filter(|it| !it.is_alone());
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
    fn shutdown_successor(&self, partition: &Partition) -> Option<(i32, ReplicaId)> {
        if partition.replica() == self.context.metadata.replica() {
            return self.metadata_successor();
        }
        partition.offsets().ok()?;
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
    ) -> impl Iterator<Item = (i32, ReplicaId)> + 'a {
        self.in_sync_voters(partition, topic).filter(|(node, _)| self.membership.accepts_leadership(*node))
    }

    /// Candidates for a leadership transfer when the leader must step down. Yields the result of `Self::successors`
    /// first. Then yields the in-sync voters on recently stalled nodes, which are normally avoided.
    pub(crate) fn any_successors<'a>(
        &'a self,
        partition: &Partition,
        topic: &'a TopicInfo,
    ) -> impl Iterator<Item = (i32, ReplicaId)> + 'a {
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
    ) -> impl Iterator<Item = (i32, ReplicaId)> + 'a {
        self.in_sync_voters(partition, topic).filter(|(node, _)| self.membership.is_willing_to_lead(*node))
    }

    /// The partition's in-sync voters, except for this node's replica and replicas on nodes in maintenance.
    fn in_sync_voters<'a>(
        &'a self,
        partition: &Partition,
        topic: &'a TopicInfo,
    ) -> impl Iterator<Item = (i32, ReplicaId)> + 'a {
        let (in_sync, own) = (partition.in_sync(), self.context.node_id());
        let (image, voters) = (self.context.metadata(), partition.voters());
        let replicas = topic.replicas_of(partition.index()).iter().copied();
        let nodes = usize::try_from(partition.index()).ok().and_then(|at| topic.partitions.get(at));
        let placed = nodes.into_iter().flatten().copied().zip(replicas).enumerate();
        placed
            .filter(move |(place, (node, replica))| {
                in_sync >> place & 1 == 1
                    && *node != own
                    && voters.contains(&replica.0)
                    && !topic.moves.joining.contains(replica)
                    && image.node_state(*node) == NodeState::Serves
            })
            .map(|(_, placed)| placed)
    }

    /// Chooses the next controller, as (node, replica): the most up-to-date of the other live metadata voters. Prefers
    /// nodes that are not about to stop. Returns `None` if this node is not the controller.
    fn metadata_successor(&self) -> Option<(i32, ReplicaId)> {
        let (progress, _) = self.context.metadata.progress().filter(|_| self.context.is_metadata_leader())?;
        let (image, voters) = (self.context.metadata(), self.context.metadata.voters());
        let others = progress
            .into_iter()
            .filter(|(it, _)| *it != self.context.metadata.replica() && voters.contains(&it.0));
        let live = others.filter_map(|(replica, index)| {
            let node = self
                .context
                .node_of_replica(&self.context.metadata, replica)
                .filter(|node| self.membership.is_alive(*node))?;
            let serves = image.node_state(node) == NodeState::Serves;
            Some((serves, self.membership.accepts_leadership(node), index, (node, replica)))
        });
        live.max().map(|(.., to)| to)
    }

    /// Transfers a partition's leadership to another replica. Writes are rejected during the transfer, and clients
    /// retry them.
    pub(crate) async fn transfer_leadership(
        &self,
        partition: Arc<Partition>,
        (node, replica): (i32, ReplicaId),
    ) {
        // If the controller role is being transferred, first let the metadata changes in progress finish. New changes
        // wait during the transfer, and are then forwarded to the new controller.
        let _no_decisions = match partition.replica() == self.context.metadata.replica() {
            true => tokio::time::timeout(TRANSFER_TIMEOUT, self.controller.pause_requests()).await.ok(),
            false => None,
        };
        let peer_transport = self.context.peer_transport.clone();
        let (runtime, is_unreachable) =
            (partition.lane().runtime().clone(), self.membership.is_unreachable());
        let moves = async move {
            let Some(raft_handle) = partition.awake().await else { return };
            let _ = raft_handle.trigger().transfer_leader(replica.0).await;
            let led_here = async || {
                while partition.offsets().is_ok() {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            };
            if tokio::time::timeout(TRANSFER_TIMEOUT, led_here()).await.is_ok() {
                return;
            }
            if let Some(peer_transport) = peer_transport
                && let Some(address) = peer_transport.registry.address_of_node(node)
            {
                tracing::warn!(
                    ?partition,
                    node,
                    "a leader transfer timed out; asking its target to start an election"
                );
                let replica = replica.0.to_be_bytes().to_vec().into();
                let _ = peer_transport
                    .send_request(&address, NodeRequest::TakeOver, replica, TRANSFER_TIMEOUT)
                    .await;
            }
            if tokio::time::timeout(TRANSFER_TIMEOUT, led_here()).await.is_err() {
                // After a transfer attempt, openraft rejects writes until the next election.
                match is_unreachable {
                    // The transfer target is unreachable, so it may have won the election without this node knowing. Do
                    // not campaign against it.
                    true => candidate::step_down(&partition).await,
                    false => candidate::step_down_and_campaign(&partition).await,
                }
            }
        };
        // Spawn, so that the transfer completes even if the caller is cancelled. A join error is expected during
        // shutdown.
        let _ = runtime.spawn(tasks::boxed(moves)).await;
    }

    /// Transfers a partition's leadership to node `to`, forwarding the request to the current leader if needed.
    ///
    /// # Errors
    /// The target is already the leader or is not eligible.
    pub(crate) async fn move_leader(
        &self,
        topic: &TopicInfo,
        partition: i32,
        to: i32,
    ) -> Result<(), NotMoved> {
        let leader = self.membership.leader(topic, partition).ok_or(NotMoved::CannotLead)?;
        if leader.node == to {
            return Err(NotMoved::AlreadyLeader);
        }
        if leader.node == self.context.node_id() {
            let here = self.context.replicas.partition(topic.id, partition).ok_or(NotMoved::CannotLead)?;
            let successor =
                self.successors(&here, topic).find(|(node, _)| *node == to).ok_or(NotMoved::CannotLead)?;
            self.transfer_leadership(here, successor).await;
            return Ok(());
        }
        let peer_transport = self.context.peer_transport.as_ref().ok_or(NotMoved::CannotLead)?;
        let address = peer_transport.registry.address_of_node(leader.node).ok_or(NotMoved::CannotLead)?;
        let mut body = BytesMut::with_capacity(24);
        body.put_slice(topic.id.as_bytes());
        body.put_i32(partition);
        body.put_i32(to);
        let moved = peer_transport
            .send_request(&address, NodeRequest::MoveLeader, body.freeze(), SHUTDOWN_TRANSFER_TIMEOUT)
            .await;
        moved.map(drop).map_err(|_| NotMoved::CannotLead)
    }

    /// Starts an election on a local replica at its leader's request.
    pub(crate) async fn take_over(&self, replica: ReplicaId) {
        if let Some(partition) = self.context.replicas.by_replica(replica) {
            candidate::start_election(&partition).await;
        }
    }
}

/// The queue of local replicas that are waiting to start an election.
struct ElectionQueue {
    waiting: Mutex<HashSet<ReplicaId>>,
    turns: Semaphore,
}

impl ElectionQueue {
    /// Waits for an election permit, then campaigns. Skips the campaign if the replica's vote changed or its leader
    /// came back in the meantime. Returns the partition only if the replica campaigned.
    async fn start_election(
        &self,
        elections: &Elections,
        partition: Arc<Partition>,
        vote: Option<Vote>,
        nodes: Vec<i32>,
    ) -> Option<Arc<Partition>> {
        let _turn = self.turns.acquire().await;
        lock(&self.waiting).remove(&partition.replica());
        let is_needed = || {
            // While this replica is still flushing the leader's entries, the local disk is to blame for the delay. In
            // that case, campaign only if the leader is gone.
            let is_due = |need| need == ElectionReason::Gone || !partition.is_flushing();
            partition.vote() == vote && elections.needs_election(&partition, &nodes).is_some_and(is_due)
        };
        if !is_needed() || elections.awaits_first_entry(&partition) || !partition.may_campaign() {
            return None;
        }
        let later_term = candidate::pre_vote(&partition, elections.context.peer_transport.as_deref()?)
            .await
            .filter(|_| is_needed())?;
        let has_campaigned = candidate::campaign(&partition, later_term).await;
        has_campaigned.then_some(partition)
    }
}

/// Starts elections for local Raft groups that need a leader, until the node is dropped.
pub(crate) async fn watch_leaders(elections: Weak<Elections>) {
    let mut needs: HashMap<ReplicaId, ElectionTimer> = HashMap::new();
    let mut scan = Scan::default();
    let queue = Arc::new(ElectionQueue {
        waiting: Mutex::default(),
        turns: Semaphore::new(MAX_CONCURRENT_ELECTIONS.get()),
    });
    loop {
        // Scanning thousands of Raft groups slows down elections, so scan less often while many elections are queued.
        let ahead = lock(&queue.waiting).len() / MAX_CONCURRENT_ELECTIONS.get();
        tokio::time::sleep(ELECTION_CHECK_INTERVAL * ahead.clamp(1, 10) as u32).await;
        let Some(elections) = elections.upgrade() else { return };
        // A queued replica is checked when its turn comes, or if it changes before that.
        let queued = lock(&queue.waiting).clone();
        let pending = needs.iter().filter(|(replica, _)| !queued.contains(replica));
        let partitions = scan.next(&elections, pending.map(|(_, timer)| timer.partition));
        if needs.is_empty() && partitions.is_empty() {
            continue;
        }
        let image = elections.context.metadata();
        let mut start_election = Vec::new();
        let before = std::mem::take(&mut needs);
        let later = Instant::now() + LEADERLESS_TIMEOUT;
        let still_queued = before.iter().filter(|(replica, _)| queued.contains(replica));
        needs.extend(
            still_queued.map(|(replica, timer)| (*replica, ElectionTimer { since: later, ..*timer })),
        );
        for partition in partitions {
            needs.remove(&partition.replica());
            // Fast path: most Raft groups have a leader, so skip those before looking up voters. The lookups would
            // otherwise take most of the scan's time.
            let topic = image.topics_by_id.get(&partition.topic_id()).filter(|topic| topic.is_settled());
            let placed =
                topic.and_then(|topic| topic.partitions.get(usize::try_from(partition.index()).ok()?));
            if !partition.is_waiting()
                || placed.is_some_and(|nodes| elections.needs_election(&partition, nodes).is_none())
            {
                continue;
            }
            let members = elections.members(&image, &partition);
            let nodes: Vec<i32> = members.iter().map(|(node, _)| *node).collect();
            let Some(need) = elections.needs_election(&partition, &nodes) else { continue };
            let (vote, step) = (partition.vote(), partition.election().step());
            // If another replica has campaigned or won, restart the election timer so that the other replica has time
            // to take over.
            let is_same =
                |last: Option<Vote>| vote == last || vote.is_some_and(|it| it.node == partition.replica().0);
            let last = before.get(&partition.replica());
            let since = last
                .filter(|it| {
                    it.need == need && is_same(it.vote) && (need == ElectionReason::Gone || it.step == step)
                })
                .map_or_else(Instant::now, |it| it.since);
            let term = |vote: Option<Vote>| vote.map(|it| it.term);
            let terms = last.map_or(0, |it| it.terms + u32::from(term(it.vote) != term(vote)));
            let Some(place) = elections.election_rank(&nodes) else {
                needs.insert(
                    partition.replica(),
                    ElectionTimer {
                        partition: partition.key(),
                        since: Instant::now(),
                        need,
                        vote,
                        step,
                        terms: 0,
                    },
                );
                continue;
            };
            let place =
                if partition.health() == Health::Corrupt { place + nodes.len() as u32 } else { place };
            let backoff = 2_u32.saturating_pow(terms).min(MAX_BACKOFF);
            let delay = match need {
                ElectionReason::Gone => ELECTION_STAGGER * place,
                ElectionReason::Leaderless => {
                    ELECTION_STAGGER * place * backoff + LEADERLESS_TIMEOUT * (backoff / 4).max(1)
                }
            };
            let is_queued = lock(&queue.waiting).contains(&partition.replica());
            let should_campaign = since.elapsed() >= delay || is_queued;
            start_election
                .extend((should_campaign && !is_queued).then(|| (Arc::clone(&partition), vote, nodes)));
            // Delay the next attempt, in case this election has no winner.
            let since = if should_campaign { Instant::now() + LEADERLESS_TIMEOUT } else { since };
            needs.insert(
                partition.replica(),
                ElectionTimer { partition: partition.key(), since, need, vote, step, terms },
            );
        }
        elections.membership.set_leaderless(needs.keys().copied());
        if start_election.is_empty() {
            continue;
        }
        lock(&queue.waiting).extend(start_election.iter().map(|(partition, ..)| partition.replica()));
        let queue = Arc::clone(&queue);
        tasks::spawn(async move {
            let campaigns = start_election
                .into_iter()
                .map(|(partition, vote, nodes)| queue.start_election(&elections, partition, vote, nodes));
            let campaigned: Vec<_> = join_all(campaigns).await.into_iter().flatten().collect();
            if !campaigned.is_empty() {
                elections
                    .context
                    .note("leader elections started for partitions without a leader", names(&campaigned));
            }
        });
    }
}

fn names<'a>(partitions: impl IntoIterator<Item = &'a Arc<Partition>>) -> Vec<String> {
    partitions.into_iter().map(|partition| format!("{partition:?}")).collect()
}
