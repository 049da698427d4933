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
    ELECTION_CHECK_INTERVAL, Elections, LEADERLESS_TIMEOUT, MAX_CONCURRENT_ELECTIONS, candidate, names,
    scan::Scan,
};
use crate::{
    Partition,
    cluster::placement::NodeState,
    lock,
    metadata::MetadataImage,
    partition::{Health, PartitionKey, election::Step},
    tasks,
};

/// Delay between the candidacies of successive replicas.
const ELECTION_STAGGER: Duration = Duration::from_millis(150);
/// The maximum backoff factor for elections. Each term without a leader doubles the `ELECTION_STAGGER` delay, up to
/// this factor. From the third such term, `LEADERLESS_TIMEOUT` doubles too. Without backoff, replicas on slow disks or
/// overloaded nodes could split the vote forever. They could also depose each new leader before it is announced.
const MAX_BACKOFF: u32 = 16;
/// An unreachable node's position in the campaign order. It applies when no peer can reach the node, and the peers can
/// elect a leader without it. The node does not see the peers' elections and would disrupt them, so it campaigns late.
/// It still campaigns eventually, because a peer's replica may be offline.
const UNREACHABLE_RANK: usize = 40;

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

impl Elections {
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
