//! Elections by signs of life, and leaders that move.
//!
//! ```text
//!  leader's node is gone     ┐
//!  nobody leads              ├─> the first living replica in the order of the placement stands for election, the next one
//!  the leader is isolated    │   a little later
//!  the leader no longer leads┘
//!  this node stops, or no    ──> each of its leaders hands over to a replica in sync
//!    other node reaches it
//!  a leader is not the first ──> hands over to the first one, as soon as that is in sync again
//!    in the placement
//! ```
//! openraft could elect by timers of each group, but then each group would need heartbeats of its own. Here two nodes exchange one
//! sign of life for all their groups. A node counts as gone for a group if no majority of the group's nodes hears it: one cut
//! link deposes nobody.
//!
//! `candidate` runs one election, and `takeover` tracks the winner's progress. `balance` restores preferred leaders, and
//! `unclean` recovers partitions that have lost their majority.

mod balance;
mod candidate;
mod takeover;
pub(crate) mod unclean;

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::{BufMut, BytesMut};
use futures_util::future::join_all;
use log_store::{ReplicaId, Vote};
use tokio::{sync::Semaphore, time::Instant};

pub(crate) use self::{balance::balance_leaders, candidate::Candidacy, takeover::Takeover};
use super::placement::NodeState;
use crate::{
    Partition,
    context::NodeContext,
    lock,
    membership::Membership,
    metadata::{MetadataImage, TopicInfo, controller::Controller},
    partition::Health,
    peers::Question,
};

/// How often groups without a leader are looked for.
const LOOK: Duration = Duration::from_millis(50);
/// How much later the next replica stands for election.
const NEXT_IN_LINE: Duration = Duration::from_millis(150);
/// How long a group may have no leader although all its nodes are there: an election may be under way.
const LEADERLESS: Duration = Duration::from_millis(600);
/// Each term without a leader doubles [`NEXT_IN_LINE`], up to this factor, and from the third on also [`LEADERLESS`]. On slow disks or
/// overloaded nodes, replicas would otherwise split the vote, or depose each new leader before it shows itself, for ever.
const MOST_BACKOFF: u32 = 16;
/// The place in line of a node that no other reaches, if the others can elect a leader without it. It hears of none of their elections, and
/// would disrupt each. It still stands in the end, because one of their replicas may be offline.
const UNREACHABLE_PLACE: usize = 40;
/// Most elections that a node holds at once. Thousands together would run into their timeouts, and begin again.
const ELECTIONS_AT_ONCE: usize = 256;
/// How long a leader may take to hand over. After that the other replica takes over by itself.
const HAND_OVER: Duration = Duration::from_millis(500);
/// How long a node that stops waits until others lead.
const LEAVING: Duration = Duration::from_secs(3);
/// How long it stays after that, so that it can name the new leaders to its clients.
const FAREWELL: Duration = Duration::from_millis(300);

/// Why a leader was not moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotMoved {
    /// The node leads it.
    #[error("it leads the partition already")]
    LeadsAlready,
    /// The node is not there, or its replica is not in sync.
    #[error("its replica is not in sync")]
    CannotLead,
}

/// Why a group needs an election.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// The leader's node is gone.
    Gone,
    /// No node leads, or the one that does cannot commit.
    Leaderless,
}

/// A replica's wait for its turn to stand.
#[derive(Clone, Copy)]
struct Wait {
    since: Instant,
    need: Need,
    /// The replica's vote at the last look.
    vote: Option<Vote>,
    /// How far its leader had come then.
    step: takeover::Step,
    /// How often its term has changed since the group last had a leader, or lacked a majority.
    terms: u32,
}

/// Starts elections for the local replicas, and transfers their leadership.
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

    /// The replicas of a partition's group that vote, with their nodes, in the order of the placement.
    fn members(&self, image: &MetadataImage, partition: &Partition) -> Vec<(i32, ReplicaId)> {
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return Vec::new() };
        let nodes = usize::try_from(partition.index()).ok().and_then(|at| topic.partitions.get(at));
        let placed = nodes.into_iter().flatten().copied();
        let placed = placed.zip(topic.replicas_of(partition.index()).iter().copied());
        // replicas that still get the records have no vote, and those that left have none any more
        let voters = partition.voters();
        placed.filter(|(_, replica)| voters.is_empty() || voters.contains(&replica.0)).collect()
    }

    /// Whether a replica here has to look for a new leader.
    fn needs_election(&self, partition: &Partition, nodes: &[i32]) -> Option<Need> {
        let own = self.context.node_id();
        let Some((leader, epoch)) = partition.leader() else { return Some(Need::Leaderless) };
        // a leader that has left its group may not be placed any more
        let Some(node) = self.context.place_of(partition, leader) else { return Some(Need::Leaderless) };
        if node == own {
            // after a restart it does not lead any more, even if nobody else was elected; a replica that was just elected serves
            // once its first entry is committed
            return (!partition.is_elected()).then_some(Need::Leaderless);
        }
        if self.membership.is_gone(node, nodes) {
            return Some(Need::Gone);
        }
        let leads =
            self.membership.is_said_to_lead(node, leader, epoch) && !self.membership.is_isolated(node, nodes);
        (!leads).then_some(Need::Leaderless)
    }

    /// This node's place among the living nodes of a group; `None` if these are no majority, or if its disk is stalled.
    fn place_in_line(&self, nodes: &[i32]) -> Option<u32> {
        let progress = self.context.replicas.progress();
        if progress.is_disk_stalled() {
            return None;
        }
        let image = self.context.metadata();
        let mut living: Vec<_> =
            nodes.iter().filter(|node| !self.membership.is_gone(**node, nodes)).collect();
        // those that are about to stop stand last
        living.sort_by_key(|node| image.node_state(**node) != NodeState::Serves);
        let place = living.iter().position(|node| **node == self.context.node_id())?;
        let is_unreachable = self.membership.is_unreachable();
        let connected = || {
            living
                .iter()
                .filter(|it| {
                    self.membership.life_signs().contains(it) && !self.membership.is_isolated(***it, nodes)
                })
                .count()
        };
        let place = if is_unreachable && 2 * connected() > nodes.len() {
            UNREACHABLE_PLACE
        } else if progress.is_on_probation() || self.context.space.admit().is_err() || is_unreachable {
            place + living.len()
        } else {
            place
        };
        (2 * living.len() > nodes.len()).then_some(place as u32)
    }

    /// Hands all leaders of this node over to other nodes, the metadata's too, as far as their replicas are in sync. They hand none back.
    pub(crate) async fn leave_leadership(&self) {
        if self.context.wire.is_none() {
            return;
        }
        self.membership.begin_leaving();
        let image = self.context.metadata();
        let led = self
            .context
            .replicas
            .partitions()
            .into_iter()
            .filter(|it| !it.is_alone() && it.offsets().is_ok());
        let moves = led.filter_map(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            // Just after a start no heartbeat has shown yet that the others reach this node, and there is no time to wait for one.
            let to = self
                .any_successors(&partition, topic)
                .chain(self.willing_successors(&partition, topic))
                .next()?;
            Some((partition, to))
        });
        let metadata = self.metadata_successor().map(|to| (Arc::clone(&self.context.metadata), to));
        let moves: Vec<_> = moves.chain(metadata).collect();
        if moves.is_empty() {
            return;
        }
        self.context
            .note("leaders move: this node stops", names(moves.iter().map(|(partition, _)| partition)));
        let moved = join_all(moves.into_iter().map(async |(partition, to)| {
            self.hand_over(Arc::clone(&partition), to).await;
            while partition.leader().is_none() {
                tokio::time::sleep(LOOK).await;
            }
        }));
        let _ = tokio::time::timeout(LEAVING, moved).await;
        tokio::time::sleep(FAREWELL).await;
    }

    /// The replicas that may take over a partition's leadership, in the order of the placement, each with its node.
    pub(crate) fn successors<'a>(
        &'a self,
        partition: &Partition,
        topic: &'a TopicInfo,
    ) -> impl Iterator<Item = (i32, ReplicaId)> + 'a {
        self.in_sync_voters(partition, topic).filter(|(node, _)| self.membership.accepts_leadership(*node))
    }

    /// For a leader that cannot go on: its [`Elections::successors`], and after them those on probation.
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

    /// The same as [`Elections::successors`], whether or not their nodes reach this one.
    fn willing_successors<'a>(
        &'a self,
        partition: &Partition,
        topic: &'a TopicInfo,
    ) -> impl Iterator<Item = (i32, ReplicaId)> + 'a {
        self.in_sync_voters(partition, topic).filter(|(node, _)| self.membership.is_willing_to_lead(*node))
    }

    /// The other voters of a partition that are in sync, on nodes that are not in maintenance.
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

    /// If this node leads the metadata: the living voter that has most of it, with its node. One that is not about to stop comes first.
    fn metadata_successor(&self) -> Option<(i32, ReplicaId)> {
        let (progress, _) = self.context.metadata.progress().filter(|_| self.context.leads_metadata())?;
        let (image, voters) = (self.context.metadata(), self.context.metadata.voters());
        let others = progress
            .into_iter()
            .filter(|(it, _)| *it != self.context.metadata.replica() && voters.contains(&it.0));
        let living = others.filter_map(|(replica, index)| {
            let node = self
                .context
                .place_of(&self.context.metadata, replica)
                .filter(|node| self.membership.is_alive(*node))?;
            let serves = image.node_state(node) == NodeState::Serves;
            Some((serves, self.membership.accepts_leadership(node), index, (node, replica)))
        });
        living.max().map(|(.., to)| to)
    }

    /// Moves the leadership of a partition to another replica. Writes are refused until that one leads, and clients send them
    /// again.
    pub(crate) async fn hand_over(&self, partition: Arc<Partition>, (node, replica): (i32, ReplicaId)) {
        let Some(core) = partition.core() else { return };
        // changes that have begun end first, and later ones wait and go to the next leader
        let _no_decisions = match partition.replica() == self.context.metadata.replica() {
            true => tokio::time::timeout(HAND_OVER, self.controller.pause_requests()).await.ok(),
            false => None,
        };
        let wire = self.context.wire.clone();
        let (runtime, is_unreachable) =
            (partition.lane().runtime().clone(), self.membership.is_unreachable());
        let moves = async move {
            let _ = core.trigger().transfer_leader(replica.0).await;
            let led_here = async || {
                while partition.offsets().is_ok() {
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            };
            if tokio::time::timeout(HAND_OVER, led_here()).await.is_ok() {
                return;
            }
            if let Some(wire) = wire
                && let Some(address) = wire.book.address_of_node(node)
            {
                tracing::warn!(
                    ?partition,
                    node,
                    "a leader transfer timed out; asking its target to start an election"
                );
                let replica = replica.0.to_be_bytes().to_vec().into();
                let _ = wire.ask(&address, Question::TakeOver, replica, HAND_OVER).await;
            }
            if tokio::time::timeout(HAND_OVER, led_here()).await.is_err() {
                // openraft takes no writes after it tried, until somebody is elected
                match is_unreachable {
                    // the target may have won, and cannot say so
                    true => partition.step_down().await,
                    false => partition.lead_anew().await,
                }
            }
        };
        // to its end, even if the caller stops waiting; the node may be stopping
        let _ = runtime.spawn(moves).await;
    }

    /// Has another node lead a partition, whichever leads it now.
    ///
    /// # Errors
    /// It leads already, or it cannot lead now.
    pub(crate) async fn move_leader(
        &self,
        topic: &TopicInfo,
        partition: i32,
        to: i32,
    ) -> Result<(), NotMoved> {
        let leader = self.membership.leader(topic, partition).ok_or(NotMoved::CannotLead)?;
        if leader.node == to {
            return Err(NotMoved::LeadsAlready);
        }
        if leader.node == self.context.node_id() {
            let here = self.context.replicas.partition(topic.id, partition).ok_or(NotMoved::CannotLead)?;
            let heir =
                self.successors(&here, topic).find(|(node, _)| *node == to).ok_or(NotMoved::CannotLead)?;
            self.hand_over(here, heir).await;
            return Ok(());
        }
        let wire = self.context.wire.as_ref().ok_or(NotMoved::CannotLead)?;
        let address = wire.book.address_of_node(leader.node).ok_or(NotMoved::CannotLead)?;
        let mut body = BytesMut::with_capacity(24);
        body.put_slice(topic.id.as_bytes());
        body.put_i32(partition);
        body.put_i32(to);
        let moved = wire.ask(&address, Question::MoveLeader, body.freeze(), LEAVING).await;
        moved.map(drop).map_err(|_| NotMoved::CannotLead)
    }

    /// Has a replica here stand for election because its leader wants to leave.
    pub(crate) async fn take_over(&self, replica: ReplicaId) {
        if let Some(partition) = self.context.replicas.by_replica(replica) {
            partition.stand().await;
        }
    }
}

/// The replicas of a node that are to stand for election.
struct Line {
    waiting: Mutex<HashSet<ReplicaId>>,
    turns: Semaphore,
}

impl Line {
    /// Has a replica stand in its turn, unless it has voted since or its leader is back. Returns it if it stood.
    async fn stand(
        &self,
        elections: &Elections,
        partition: Arc<Partition>,
        vote: Option<Vote>,
        nodes: Vec<i32>,
    ) -> Option<Arc<Partition>> {
        let _turn = self.turns.acquire().await;
        lock(&self.waiting).remove(&partition.replica());
        let is_needed = || {
            // a leader whose entries are still being written here waits for this disk, and is not at fault
            let is_due = |need| need == Need::Gone || !partition.is_flushing();
            partition.vote() == vote && elections.needs_election(&partition, &nodes).is_some_and(is_due)
        };
        if !is_needed() {
            return None;
        }
        let later_term =
            partition.pre_vote(elections.context.wire.as_deref()?).await.filter(|_| is_needed())?;
        let has_stood = partition.campaign(later_term).await;
        has_stood.then_some(partition)
    }
}

/// Finds groups here that need a leader, and has their replicas stand for election, as long as the node exists.
pub(crate) async fn watch_leaders(elections: Weak<Elections>) {
    let mut needs: HashMap<ReplicaId, Wait> = HashMap::new();
    let mut seen = None;
    let line = Arc::new(Line { waiting: Mutex::default(), turns: Semaphore::new(ELECTIONS_AT_ONCE) });
    loop {
        // a look at thousands of groups takes time from their elections
        let ahead = lock(&line.waiting).len() / ELECTIONS_AT_ONCE;
        tokio::time::sleep(LOOK * ahead.clamp(1, 10) as u32).await;
        let Some(elections) = elections.upgrade() else { return };
        let now = (elections.membership.leaders_version(), elections.membership.views());
        if needs.is_empty() && seen.as_ref() == Some(&now) {
            continue;
        }
        seen = Some(now);
        let image = elections.context.metadata();
        let mut stand = Vec::new();
        let before = std::mem::take(&mut needs);
        for partition in elections.context.replicas.partitions() {
            // most groups have a leader, and finding their voters would take longer than all the rest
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
            let (vote, step) = (partition.vote(), partition.takeover().step());
            // another replica that stood, or won, gets the time to lead
            let is_same =
                |last: Option<Vote>| vote == last || vote.is_some_and(|it| it.node == partition.replica().0);
            let last = before.get(&partition.replica());
            let since = last
                .filter(|it| it.need == need && is_same(it.vote) && (need == Need::Gone || it.step == step))
                .map_or_else(Instant::now, |it| it.since);
            let term = |vote: Option<Vote>| vote.map(|it| it.term);
            let terms = last.map_or(0, |it| it.terms + u32::from(term(it.vote) != term(vote)));
            let Some(place) = elections.place_in_line(&nodes) else {
                needs.insert(partition.replica(), Wait { since: Instant::now(), need, vote, step, terms: 0 });
                continue;
            };
            let place =
                if partition.health() == Health::Damaged { place + nodes.len() as u32 } else { place };
            let backoff = 2_u32.saturating_pow(terms).min(MOST_BACKOFF);
            let delay = match need {
                Need::Gone => NEXT_IN_LINE * place,
                Need::Leaderless => NEXT_IN_LINE * place * backoff + LEADERLESS * (backoff / 4).max(1),
            };
            let is_in_line = lock(&line.waiting).contains(&partition.replica());
            let stands = since.elapsed() >= delay || is_in_line;
            stand.extend((stands && !is_in_line).then(|| (Arc::clone(&partition), vote, nodes)));
            // after an election without a winner the next one comes later
            let since = if stands { Instant::now() + LEADERLESS } else { since };
            needs.insert(partition.replica(), Wait { since, need, vote, step, terms });
        }
        elections.membership.set_leaderless(needs.keys().copied());
        if stand.is_empty() {
            continue;
        }
        lock(&line.waiting).extend(stand.iter().map(|(partition, ..)| partition.replica()));
        let line = Arc::clone(&line);
        tokio::spawn(async move {
            let standing = stand
                .into_iter()
                .map(|(partition, vote, nodes)| line.stand(&elections, partition, vote, nodes));
            let stood: Vec<_> = join_all(standing).await.into_iter().flatten().collect();
            if !stood.is_empty() {
                elections
                    .context
                    .note("leader elections started for partitions without a leader", names(&stood));
            }
        });
    }
}

/// The names of partitions.
fn names<'a>(partitions: impl IntoIterator<Item = &'a Arc<Partition>>) -> Vec<String> {
    partitions.into_iter().map(|partition| format!("{partition:?}")).collect()
}
