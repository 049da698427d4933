//! Decides when each local replica starts an election, and limits how many do so at once.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use log_store::{ReplicaId, Vote};
use tokio::{sync::Semaphore, time::Instant};

use super::{
    ELECTION_CHECK_INTERVAL, Elections, LEADERLESS_TIMEOUT, MAX_CONCURRENT_ELECTIONS, assignment,
    candidate::{self, PreVote},
    names,
    scan::Scan,
};
use crate::{
    NodeId, Partition,
    cluster::placement::NodeState,
    lock,
    metadata::MetadataImage,
    partition::{Health, PartitionKey, election::Step},
    tasks,
};

/// Delay between the candidacies of successive replicas.
pub(super) const ELECTION_STAGGER: Duration = Duration::from_millis(150);
/// The maximum backoff factor for elections. Each term without a leader doubles the `ELECTION_STAGGER` delay, up to
/// this factor. From the third such term, `LEADERLESS_TIMEOUT` doubles too. Without backoff, replicas on slow disks or
/// overloaded nodes could split the vote forever. They could also depose each new leader before it is announced.
const MAX_BACKOFF: u32 = 16;
/// An unreachable node's position in the campaign order. It applies when no peer can reach the node, and the peers can
/// elect a leader without it. The node does not see the peers' elections and would disrupt them, so it campaigns late.
/// It still campaigns eventually, because a peer's replica may be offline.
const UNREACHABLE_RANK: usize = 40;
/// While elections are queued, `ELECTION_CHECK_INTERVAL` grows by at most this factor.
const MAX_CHECK_SLOWDOWN: usize = 10;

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
    /// When the wait began. After a campaign it lies in the future, which delays the next one.
    since: Instant,
    reason: ElectionReason,
    /// The replica's vote at the last check.
    vote: Option<Vote>,
    /// The new leader's progress toward its first commit at the last check.
    step: Step,
    /// The number of term changes without a leader being elected, which determines the election backoff. The count
    /// restarts whenever the Raft group has a leader or lacks a majority.
    failed_terms: u32,
}

impl ElectionTimer {
    /// The timer of a replica that needs an election. It continues `last` unless the election has made progress.
    fn next(last: Option<&Self>, partition: &Partition, reason: ElectionReason) -> Self {
        let vote = partition.vote();
        let step = partition.election().step();
        let mut timer =
            Self { partition: partition.key(), since: Instant::now(), reason, vote, step, failed_terms: 0 };
        let Some(last) = last else { return timer };

        // If another replica has campaigned or won, restart the timer so that it has time to take over.
        let is_own_vote = vote.is_some_and(|vote| vote.node == partition.replica().0);
        let has_new_rival = vote != last.vote && !is_own_vote;
        // A new leader's first commit may be waiting for this replica's disk, and that time is not the leader's fault.
        let delays_leader = !step.has_committed() && partition.is_flushing();
        let has_advanced = reason == ElectionReason::Leaderless && (step != last.step || delays_leader);
        if reason == last.reason && !has_new_rival && !has_advanced {
            timer.since = last.since;
        }

        timer.failed_terms = last.failed_terms;
        if vote.map(|vote| vote.term) != last.vote.map(|vote| vote.term) {
            timer.failed_terms += 1;
        }
        timer
    }

    /// How long a replica of this rank waits before it campaigns.
    fn delay(&self, rank: u32) -> Duration {
        match self.reason {
            ElectionReason::Gone => ELECTION_STAGGER * rank,
            ElectionReason::Leaderless => {
                let backoff = 2_u32.saturating_pow(self.failed_terms).min(MAX_BACKOFF);
                ELECTION_STAGGER * rank * backoff + LEADERLESS_TIMEOUT * (backoff / 4).max(1)
            }
        }
    }
}

/// The nodes of a partition's voters, in assignment order.
fn voter_nodes(image: &MetadataImage, partition: &Partition) -> Vec<NodeId> {
    let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return Vec::new() };

    // Exclude learners that are still catching up, and removed replicas.
    let voters = partition.voters();
    assignment(topic, partition.index())
        .filter(|(_, replica)| voters.is_empty() || voters.contains(&replica.0))
        .map(|(node, _)| node)
        .collect()
}

impl Elections {
    /// Whether a move adds this replica, and its leader has not reached it yet. That lasts while the move is paused or
    /// waits for disk space. Such a replica cannot campaign, and would only delay the elections of others.
    fn awaits_first_entry(&self, partition: &Partition) -> bool {
        let image = self.context.metadata();
        let topic = image.topics_by_id.get(&partition.topic_id());
        partition.voters().is_empty()
            && topic.is_some_and(|topic| topic.moves.joining.contains(&partition.replica()))
    }

    /// Why a local replica needs an election, if it does. `nodes` are those of its Raft group's voters.
    fn needs_election(&self, partition: &Partition, nodes: &[NodeId]) -> Option<ElectionReason> {
        let Some((leader, epoch)) = partition.leader() else { return Some(ElectionReason::Leaderless) };
        // The leader's node can be unknown: if the leader was removed from the Raft group, the replica assignment may
        // no longer list it.
        let Some(node) = self.context.node_of_replica(partition, leader) else {
            return Some(ElectionReason::Leaderless);
        };

        let leads = if node == self.context.node_id() {
            // openraft's stored `Vote` says that the local replica won the last election. If the vote dates from before
            // a restart, the replica no longer leads, so an election is needed. If the replica was just elected, no
            // election is needed: it starts serving once its first entry is committed.
            partition.is_elected()
        } else if self.membership.is_gone(node, nodes) {
            return Some(ElectionReason::Gone);
        } else {
            self.membership.is_reported_leader(node, leader, epoch)
                && !self.membership.is_isolated(node, nodes)
        };
        if leads { None } else { Some(ElectionReason::Leaderless) }
    }

    /// Whether a partition has a leader, and its topic has no reassignment in progress. This needs no lookup of voters.
    fn has_settled_leader(&self, image: &MetadataImage, partition: &Partition) -> bool {
        let topic = image.topics_by_id.get(&partition.topic_id()).filter(|topic| topic.is_settled());
        let nodes = topic.and_then(|topic| topic.partitions.get(usize::try_from(partition.index()).ok()?));
        nodes.is_some_and(|nodes| self.needs_election(partition, nodes).is_none())
    }

    /// This node's election rank among a Raft group's live nodes; lower ranks campaign first. `None` if no majority is
    /// alive or the local disk is stalled.
    pub(super) fn election_rank(&self, nodes: &[NodeId]) -> Option<u32> {
        let progress = self.context.replicas.progress();
        if progress.is_disk_stalled() {
            return None;
        }

        let image = self.context.metadata();
        let mut live: Vec<NodeId> =
            nodes.iter().copied().filter(|node| !self.membership.is_gone(*node, nodes)).collect();
        // Nodes that are about to stop campaign last.
        live.sort_by_key(|node| image.node_state(*node) != NodeState::Serves);
        let position = live.iter().position(|node| *node == self.context.node_id())?;

        let is_unreachable = self.membership.is_unreachable();
        let is_connected = |node: NodeId| {
            self.membership.live_peers().contains(&node) && !self.membership.is_isolated(node, nodes)
        };
        let peers_have_majority =
            || 2 * live.iter().filter(|node| is_connected(**node)).count() > nodes.len();
        let rank = if is_unreachable && peers_have_majority() {
            UNREACHABLE_RANK
        } else if progress.is_on_probation() || self.context.is_disk_full() || is_unreachable {
            // This node would be a poor leader, so all others go first.
            position + live.len()
        } else {
            position
        };

        let is_majority_alive = 2 * live.len() > nodes.len();
        is_majority_alive.then_some(rank as u32)
    }
}

/// A local replica whose election timer has expired.
struct Candidacy {
    partition: Arc<Partition>,
    /// The replica's vote when the timer expired.
    vote: Option<Vote>,
    voter_nodes: Vec<NodeId>,
}

/// The queue of local replicas that are waiting to start an election.
struct ElectionQueue {
    waiting: Mutex<HashSet<ReplicaId>>,
    permits: Semaphore,
}

impl ElectionQueue {
    /// Queues the candidacies, and runs their elections in the background.
    fn submit(self: &Arc<Self>, elections: Arc<Elections>, candidacies: Vec<Candidacy>) {
        lock(&self.waiting).extend(candidacies.iter().map(|candidacy| candidacy.partition.replica()));

        let queue = Arc::clone(self);
        tasks::spawn(async move {
            let campaigns =
                candidacies.into_iter().map(|candidacy| queue.campaign_if_needed(&elections, candidacy));
            let campaigned: Vec<_> = join_all(campaigns).await.into_iter().flatten().collect();
            if !campaigned.is_empty() {
                elections
                    .context
                    .note("leader elections started for partitions without a leader", names(&campaigned));
            }
        });
    }

    /// Waits for an election permit, then campaigns. Skips the campaign if the replica's vote changed or its leader
    /// came back in the meantime. Returns the partition only if the replica campaigned.
    async fn campaign_if_needed(
        &self,
        elections: &Elections,
        candidacy: Candidacy,
    ) -> Option<Arc<Partition>> {
        let _permit = self.permits.acquire().await;
        let Candidacy { partition, vote, voter_nodes } = candidacy;
        lock(&self.waiting).remove(&partition.replica());

        let is_needed = || {
            // While this replica is still flushing the leader's entries, the local disk is to blame for the delay. In
            // that case, campaign only if the leader is gone.
            let is_due = |reason| reason == ElectionReason::Gone || !partition.is_flushing();
            partition.vote() == vote && elections.needs_election(&partition, &voter_nodes).is_some_and(is_due)
        };
        if !is_needed() || elections.awaits_first_entry(&partition) || !partition.may_campaign() {
            return None;
        }

        let transport = elections.context.peer_transport.as_deref()?;
        let PreVote::Granted { later_term } = candidate::pre_vote(&partition, transport).await else {
            return None;
        };
        // Another replica may have won during the pre-vote.
        if !is_needed() {
            return None;
        }

        let has_campaigned = candidate::campaign(&partition, later_term).await;
        has_campaigned.then_some(partition)
    }
}

/// Starts elections for local Raft groups that need a leader, until the node is dropped.
pub(crate) async fn watch_leaders(elections: Weak<Elections>) {
    let mut timers: HashMap<ReplicaId, ElectionTimer> = HashMap::new();
    let mut scan = Scan::default();
    let queue = Arc::new(ElectionQueue {
        waiting: Mutex::default(),
        permits: Semaphore::new(MAX_CONCURRENT_ELECTIONS.get()),
    });
    loop {
        // Scanning thousands of Raft groups slows down elections, so scan less often while many elections are queued.
        let backlog = lock(&queue.waiting).len() / MAX_CONCURRENT_ELECTIONS.get();
        tokio::time::sleep(ELECTION_CHECK_INTERVAL * backlog.clamp(1, MAX_CHECK_SLOWDOWN) as u32).await;
        let Some(elections) = elections.upgrade() else { return };

        // A queued replica is checked when its turn comes, or if it changes before that.
        let queued = lock(&queue.waiting).clone();
        let pending = timers.iter().filter(|(replica, _)| !queued.contains(replica));
        let partitions = scan.next(&elections, pending.map(|(_, timer)| timer.partition));
        if timers.is_empty() && partitions.is_empty() {
            continue;
        }

        // Only the timers of queued replicas carry over. The others are set again if they are still needed.
        let image = elections.context.metadata();
        let last_timers = std::mem::take(&mut timers);
        let postponed = Instant::now() + LEADERLESS_TIMEOUT;
        for (replica, timer) in &last_timers {
            if queued.contains(replica) {
                timers.insert(*replica, ElectionTimer { since: postponed, ..*timer });
            }
        }

        let mut candidacies = Vec::new();
        for partition in partitions {
            let replica = partition.replica();
            timers.remove(&replica);
            // Fast path: most Raft groups have a leader, so skip those before looking up voters. The lookups would
            // otherwise take most of the scan's time.
            if !partition.is_waiting() || elections.has_settled_leader(&image, &partition) {
                continue;
            }

            let voter_nodes = voter_nodes(&image, &partition);
            let Some(reason) = elections.needs_election(&partition, &voter_nodes) else { continue };
            let mut timer = ElectionTimer::next(last_timers.get(&replica), &partition, reason);
            let Some(mut rank) = elections.election_rank(&voter_nodes) else {
                timers.insert(replica, ElectionTimer { since: Instant::now(), failed_terms: 0, ..timer });
                continue;
            };
            if partition.health() == Health::Corrupt {
                rank += voter_nodes.len() as u32;
            }

            let is_queued = lock(&queue.waiting).contains(&replica);
            if is_queued || timer.since.elapsed() >= timer.delay(rank) {
                if !is_queued {
                    candidacies.push(Candidacy { partition, vote: timer.vote, voter_nodes });
                }
                // Delay the next attempt, in case this election has no winner.
                timer.since = Instant::now() + LEADERLESS_TIMEOUT;
            }
            timers.insert(replica, timer);
        }

        elections.membership.set_leaderless(timers.keys().copied());
        if !candidacies.is_empty() {
            queue.submit(elections, candidacies);
        }
    }
}
