//! Decides which nodes have a replica of each partition, and which of them is its preferred leader.
//!
//! ```text
//!  a topic has fewer than three replicas     it gets more as soon as there are nodes, unless the number was chosen
//!  a node leaves the cluster                 its replicas go to others; then it is taken out
//!  a node was silent for long                others get copies of its replicas; it stays in the cluster
//!  two replicas share a rack                 one goes to a rack that has none
//!  a node has too little or too much         replicas and preferred leaders move (`plan::balance`, `meter`)
//!  somebody asks                             `Placement::reassign`; the assignment stays until one of its nodes leaves or is lost
//! ```
//! The leader of the metadata writes down which replicas join and which leave (`plan`); `reconfiguration` makes it so. Only so many partitions
//! move at a time. One setting stops the planning of moves that nobody asked for by name, another one holds all moves where they are.
//!
//! Two replicas would be worse than one: either node could stop the group. So nothing grows before there are three nodes.

mod meter;
mod plan;
mod settings;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::Instant;
use uuid::Uuid;

pub(crate) use self::plan::Plan;
pub use self::settings::{NODE_SETTINGS, NodeState};
use self::{meter::Meter, plan::Presence};
use super::reconfiguration::Reconfiguration;
use crate::{
    ReplicationError,
    context::NodeContext,
    membership::{Membership, replica_stats::Survey},
    metadata::{Gone, MetadataError, MetadataImage, MetadataRecord, TopicInfo, controller::Controller},
};

/// How often moves are planned.
const LOOK: Duration = Duration::from_secs(1);
/// The same while moves wait for room on a disk.
const LOOK_FOR_ROOM: Duration = Duration::from_secs(10);

/// A move that somebody asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The topic.
    pub topic: Uuid,
    /// The partition.
    pub partition: i32,
    /// The nodes that are to have its replicas, the preferred leader first; `None`: those that had them before the moves that are
    /// under way.
    pub to: Option<Vec<i32>>,
    /// Whether the balancer may change it.
    pub pinning: Pinning,
}

/// What a [`Move`] means for the balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pinning {
    /// The assignment is explicit, and stays as it is.
    Pin,
    /// A tool has chosen the nodes. The assignment is explicit only if it was before.
    Keep,
    /// Nothing moves, and the assignment is no longer explicit.
    Release,
}

impl MetadataImage {
    /// The rack of a node, if it names one.
    pub fn rack(&self, node: i32) -> Option<&str> {
        self.brokers.get(&node)?.rack.as_deref()
    }

    /// The nodes that new replicas go to, sorted.
    pub fn takers(&self) -> Vec<i32> {
        let nodes = self.brokers.keys().copied();
        nodes.filter(|node| self.node_state(*node) != NodeState::Leaves).collect()
    }

    /// Whether the other nodes can take over all replicas of one.
    ///
    /// # Errors
    /// [`MetadataError::Limit`] says why not.
    pub fn may_leave(&self, node: i32) -> Result<(), MetadataError> {
        let left = self.takers().into_iter().filter(|taker| *taker != node).count();
        if left == 0 {
            return Err(MetadataError::Limit("no other node would be left".to_owned()));
        }
        let most = |topic: &Arc<TopicInfo>| {
            let partitions = 0..i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
            partitions.map(|partition| topic.wanted(partition).count()).max().unwrap_or(0)
        };
        match self.topics.values().find(|topic| most(topic) > left) {
            Some(topic) => Err(MetadataError::Limit(format!(
                "topic '{}' has {} replicas, and {left} nodes would be left: add a node first, or give the topic fewer replicas",
                topic.name,
                most(topic)
            ))),
            None => Ok(()),
        }
    }
}

/// What is left to do after moves were planned.
enum Outlook {
    /// Nothing, until a node comes or goes, or the metadata changes.
    Done,
    /// More may be possible in a moment.
    Busy,
    /// Replicas would move, but the disks of these nodes are too full.
    NoRoom(BTreeSet<i32>),
}

/// The names of the partitions that are to have other replicas.
fn moved(image: &MetadataImage, records: &[MetadataRecord]) -> Vec<String> {
    let topics = records.iter().filter_map(|record| match record {
        MetadataRecord::Topic(topic) => Some(topic),
        _ => None,
    });
    topics
        .flat_map(|topic| {
            let before = image.topics_by_id.get(&topic.id);
            let is_other =
                move |at: usize| before.and_then(|it| it.replicas.get(at)) != topic.replicas.get(at);
            let others = (0..topic.replicas.len()).filter(move |at| is_other(*at));
            others.map(|at| format!("{}-{at}", topic.name))
        })
        .collect()
}

/// Plans and commits reassignments while this node is the controller.
pub(crate) struct Placement {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    reconfiguration: Arc<Reconfiguration>,
}

impl Placement {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        controller: &Arc<Controller>,
        reconfiguration: &Arc<Reconfiguration>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            controller: Arc::clone(controller),
            reconfiguration: Arc::clone(reconfiguration),
        })
    }

    /// Moves replicas to the nodes that somebody wants. Each move succeeds once it is written down; [`TopicInfo::moving`] tells
    /// whether it is done.
    pub(crate) async fn reassign(self: &Arc<Self>, moves: Vec<Move>) -> Vec<Result<(), MetadataError>> {
        let (placement, count) = (Arc::clone(self), moves.len());
        let moved = self.controller.see_through(async move {
            let turn = placement.controller.turn().await?;
            let image = placement.context.metadata();
            let mut plan = Plan::of_all(&image);
            let planned: Vec<_> = moves.into_iter().map(|it| plan.reassign(it)).collect();
            let records = plan.into_records();
            if !records.is_empty() {
                placement.context.note("reassignment requested", moved(&image, &records));
                placement.controller.make_so(&turn, &records).await?;
            }
            Ok::<_, MetadataError>(planned)
        });
        moved.await.unwrap_or_else(|error| (0..count).map(|_| Err(error.clone())).collect())
    }

    /// Asks the nodes that are up about their disks and all their replicas.
    async fn measure(&self, presence: &Presence, meter: &mut Meter) -> Survey {
        let image = self.context.metadata();
        let placed_on = |node| {
            let replicas = image.topics.values().flat_map(|topic| topic.placed_on(node));
            (node, replicas.map(|(_, replica)| replica).collect())
        };
        let survey = self.membership.survey(presence.there.iter().copied().map(placed_on).collect()).await;
        meter.update(&image, &survey, Instant::now());
        survey
    }

    /// Plans moves that nobody asked for by name, and takes nodes out that have nothing left.
    async fn place_replicas(
        &self,
        presence: &Presence,
        meter: &mut Meter,
    ) -> Result<Outlook, ReplicationError> {
        let all_grow = self.context.options.cluster.as_ref().is_some_and(|cluster| cluster.topics_grow);
        let plan = |image: &MetadataImage, survey: &Survey, meter: &Meter| {
            let mut plan = Plan::new(image, presence.clone(), survey);
            let why = plan.think(|topic| all_grow || meter.is_internal(topic), meter);
            (plan, why)
        };
        let image = self.context.metadata();
        if image.moves_are_paused() {
            return Ok(Outlook::Done);
        }
        let has_emptied = !self.emptied(&image).is_empty();
        // the other nodes are asked again only if something is to move
        if plan(&image, &Survey::default(), meter).1.is_none() && !has_emptied {
            let leaves = image.brokers.keys().any(|node| image.node_state(*node) == NodeState::Leaves);
            return Ok(if leaves { Outlook::Busy } else { Outlook::Done });
        }
        let survey = self.measure(presence, meter).await;
        if !has_emptied && let (Plan { full, .. }, None) = plan(&image, &survey, meter) {
            return Ok(if full.is_empty() { Outlook::Busy } else { Outlook::NoRoom(full) });
        }
        let turn = self.controller.turn().await?;
        let image = self.context.metadata();
        let ((plan, why), emptied) = (plan(&image, &survey, meter), self.emptied(&image));
        let mut records = plan.into_records();
        if let Some(why) = why {
            self.context.note(&format!("replicas move: {why}"), moved(&image, &records));
        }
        for record in &emptied {
            if let MetadataRecord::BrokerGone { gone, .. } = record {
                let what = format!("node {} has no replicas left and is decommissioned", gone.node);
                self.context.note(&what, Vec::new());
            }
        }
        records.extend(emptied);
        if !records.is_empty() {
            self.controller.make_so(&turn, &records).await?;
        }
        Ok(Outlook::Busy)
    }

    /// The records that take out nodes which leave and have no replica left.
    fn emptied(&self, image: &MetadataImage) -> Vec<MetadataRecord> {
        let leaves = image.brokers.values().filter(|it| image.node_state(it.id) == NodeState::Leaves);
        let voters = self.context.metadata.voters();
        let empty = leaves.filter_map(|broker| {
            let peer = broker.peer.as_ref()?;
            let has_replicas = image
                .topics
                .values()
                .any(|topic| topic.partitions.iter().flatten().any(|it| *it == broker.id));
            let gone = Gone { node: broker.id, replica: peer.replica };
            let is_done = !has_replicas && !voters.contains(&peer.replica.0);
            is_done.then_some(MetadataRecord::BrokerGone { directory: peer.directory, gone })
        });
        empty.collect()
    }
}

/// Plans moves as long as the node exists.
pub(crate) async fn place(placement: Weak<Placement>) {
    // when nothing was left to do: the metadata and the nodes that were there
    let mut done: Option<(Arc<MetadataImage>, Presence)> = None;
    let mut silent: BTreeMap<i32, Instant> = BTreeMap::new();
    // the nodes whose full disks were reported, and when that was last found
    let mut no_room: Option<(BTreeSet<i32>, Instant)> = None;
    let Some(mut meter) =
        placement.upgrade().map(|placement| Meter::new(placement.context.options.internal_topics))
    else {
        return;
    };
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(placement) = placement.upgrade() else { return };
        let image = placement.context.metadata();
        if !placement.context.leads_metadata() || image.brokers.len() < 2 {
            silent.clear();
            placement.reconfiguration.set_lost_nodes(BTreeSet::new());
            continue;
        }
        let there: BTreeSet<i32> =
            image.brokers.keys().copied().filter(|it| placement.membership.is_alive(*it)).collect();
        silent.retain(|node, _| image.brokers.contains_key(node) && !there.contains(node));
        image.brokers.keys().filter(|it| !there.contains(it)).for_each(|it| {
            silent.entry(*it).or_insert_with(Instant::now);
        });
        let is_lost = |since: &Instant| since.elapsed() >= image.longest_absence();
        let lost: BTreeSet<i32> =
            silent.iter().filter(|(_, since)| is_lost(since)).map(|(node, _)| *node).collect();
        placement.reconfiguration.set_lost_nodes(lost.clone());
        let now = (image, Presence { there, lost });
        if now.0.plans_moves() && meter.is_due() {
            placement.measure(&now.1, &mut meter).await;
            done = None;
        }
        let is_done = |(image, presence): &(Arc<MetadataImage>, Presence)| {
            Arc::ptr_eq(image, &now.0) && *presence == now.1
        };
        let looks_for_room = no_room.as_ref().is_some_and(|(_, at)| at.elapsed() >= LOOK_FOR_ROOM);
        if done.as_ref().is_some_and(is_done) && !looks_for_room {
            continue;
        }
        match placement.place_replicas(&now.1, &mut meter).await {
            Ok(Outlook::Done) => (done, no_room) = (Some(now), None),
            Ok(Outlook::Busy) => done = None,
            Ok(Outlook::NoRoom(full)) => {
                if no_room.is_none_or(|(before, _)| before != full) {
                    let why = "are fuller than replica.moves.disk.max.percent";
                    placement
                        .context
                        .note(&format!("replicas wait: the disks of nodes {full:?} {why}"), Vec::new());
                }
                (done, no_room) = (Some(now), Some((full, Instant::now())));
            }
            Err(error) => tracing::warn!(%error, "replicas do not move yet"),
        }
    }
}
