//! Decides which nodes have a replica of each partition, and which of them is its preferred leader.
//!
//! ```text
//!  a topic has fewer than three replicas   add replicas once there are nodes, unless the replication factor was deliberate
//!  there are five nodes, or no longer      give the internal topics five replicas, or three again
//!  a node is being decommissioned          move its replicas to other nodes, then remove it
//!  a node has been down for a long time    rebuild its replicas on other nodes; it stays in the cluster
//!  two replicas share a rack               move one to an unused rack
//!  a rack is preferred for leaders         put its replicas first, and move one there if it has none
//!  the load is uneven                      move replicas and preferred leaders (`Plan::balance`, `Meter`)
//!  a user requests a reassignment          `Node::reassign`; it is pinned until one of its nodes is decommissioned or lost
//! ```
//! The controller commits which replicas join and leave (`Plan`), and partition leaders reconfigure their Raft groups to match. The
//! number of concurrent moves is limited. `replica.moves.enable=false` stops automatic moves; `replica.moves.paused` pauses all moves.
//!
//! An automatic move goes only to a node that stays within `replica.moves.disk.max.percent` with it and with the moves
//! that are running (`Room`). Otherwise it waits.
//!
//! A Raft group with two replicas stops if either is lost, so it is less available than a group with one replica.
//! Topics therefore gain replicas only once there are three nodes.

mod meter;
mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::time::Instant;
use uuid::Uuid;

pub(crate) use self::plan::Plan;
use self::{meter::Meter, plan::Presence};
use super::reconfiguration::Reconfiguration;
pub use crate::metadata::node_settings::{NODE_SETTINGS, NodeState};
use crate::{
    ReplicationError,
    context::NodeContext,
    controller::Controller,
    lock,
    membership::{Membership, replica_stats::Survey, room::WaitingMove},
    metadata::{Gone, MetadataError, MetadataImage, MetadataRecord, TopicInfo},
};

/// How often moves are planned.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);
/// How often moves are replanned while they wait for disk space.
const DISK_FULL_PLAN_INTERVAL: Duration = Duration::from_secs(10);

/// A requested partition reassignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub topic: Uuid,
    pub partition: i32,
    /// The target nodes, preferred leader first. `None` cancels the ongoing reassignment.
    pub to: Option<Vec<i32>>,
    /// Whether the balancer may change the assignment later.
    pub pinning: Pinning,
}

/// Whether the balancer may later undo a [`Move`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pinning {
    /// Pin the assignment, so that the balancer leaves it alone.
    Pin,
    /// Leave the assignment pinned or unpinned, as it was before. Used when a tool, rather than the user, chose the
    /// nodes.
    Keep,
    /// Unpin the assignment without moving anything.
    Release,
}

/// The moves that wait for disk space.
#[derive(Clone, Debug, Default)]
pub struct DiskWaits {
    /// The new replicas that the cluster needs or a user has requested. Balancing is not listed.
    pub moves: Vec<WaitingMove>,
    /// The nodes that the next automatic moves, including those for balancing, would go to if they had room.
    pub nodes: BTreeSet<i32>,
}

/// The result of a planning pass.
enum PlanOutcome {
    /// Nothing to do until node liveness or the metadata changes.
    Done,
    /// More moves may be possible soon.
    Busy,
    /// Some replicas should move but cannot, because the disks of these nodes are too full.
    DisksFull(BTreeSet<i32>),
}

/// Checks that a node with `held` replicas can take `more`.
///
/// # Errors
/// [`MetadataError::Limit`], with a message that names the limits to raise.
pub fn check_replica_limit(node: i32, held: u64, more: u64, limit: u64) -> Result<(), MetadataError> {
    if held.saturating_add(more) <= limit {
        return Ok(());
    }
    Err(MetadataError::Limit(format!(
        "adding {more} replicas to the {held} of node {node} would exceed its limits of file descriptors and memory \
         maps ({limit} partitions at most); raise `ulimit -n` and `vm.max_map_count` there, or add a node"
    )))
}

/// The names of the partitions that would get different replicas if `records` were applied to `image`.
fn moved(image: &MetadataImage, records: &[MetadataRecord]) -> Vec<String> {
    let mut names = Vec::new();
    for record in records {
        let MetadataRecord::Topic(topic) = record else { continue };
        let before = image.topics_by_id.get(&topic.id);
        for (index, replicas) in topic.replicas.iter().enumerate() {
            if before.and_then(|before| before.replicas.get(index)) != Some(replicas) {
                names.push(format!("{}-{index}", topic.name));
            }
        }
    }
    names
}

/// Plans and commits reassignments while this node is the controller.
pub(crate) struct Placement {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    reconfiguration: Arc<Reconfiguration>,
    /// The automatic moves that the last planning pass had no room for.
    unplanned: Mutex<DiskWaits>,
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
            unplanned: Mutex::default(),
        })
    }

    /// Starts reassignments. Each succeeds once it is committed to the metadata; use `TopicInfo::moving` to track
    /// completion.
    pub(crate) async fn reassign(self: &Arc<Self>, moves: Vec<Move>) -> Vec<Result<(), MetadataError>> {
        let placement = Arc::clone(self);
        let count = moves.len();
        let moved = self.controller.run_to_completion(async move {
            let change_lock = placement.controller.change_lock().await?;
            let image = placement.context.metadata();

            let mut plan = Plan::of_all(&image);
            let mut added = BTreeMap::new();
            let mut planned = Vec::with_capacity(count);
            for request in moves {
                planned.push(placement.plan_requested_move(&image, &mut plan, &mut added, request));
            }

            let records = plan.into_records();
            if !records.is_empty() {
                placement.context.note("reassignment requested", moved(&image, &records));
                placement.controller.commit_and_reconcile(&change_lock, &records).await?;
            }
            Ok::<_, MetadataError>(planned)
        });
        moved.await.unwrap_or_else(|error| (0..count).map(|_| Err(error.clone())).collect())
    }

    /// Adds a requested move to `plan`, unless a node would exceed its replica limit. `added` counts the replicas that
    /// the plan's moves give to each node.
    fn plan_requested_move(
        &self,
        image: &MetadataImage,
        plan: &mut Plan,
        added: &mut BTreeMap<i32, u64>,
        request: Move,
    ) -> Result<(), MetadataError> {
        let topic = image.topics_by_id.get(&request.topic);
        let is_new =
            |node: &i32| topic.is_some_and(|topic| topic.replica(request.partition, *node).is_none());
        let new_nodes: Vec<i32> = request.to.iter().flatten().copied().filter(is_new).collect();
        for node in &new_nodes {
            let held = image.replica_count(*node) + added.get(node).unwrap_or(&0);
            check_replica_limit(*node, held, 1, self.context.replica_limit(*node))?;
        }

        plan.reassign(request)?;
        for node in new_nodes {
            *added.entry(node).or_default() += 1;
        }
        Ok(())
    }

    /// Only the controller knows the automatic moves that wait.
    pub(crate) async fn disk_waits(&self) -> DiskWaits {
        let room = self.membership.room().await;
        let mut waits = lock(&self.unplanned).clone();
        waits.moves.extend(room.waiting.into_values());
        waits
    }

    /// Checks that the other nodes have the disk space for all replicas of `node`.
    ///
    /// # Errors
    /// `MetadataError::Limit`, with the size of what does not fit.
    pub(crate) async fn check_room_to_leave(&self, node: i32) -> Result<(), MetadataError> {
        let mut image = (*self.context.metadata()).clone();
        let survey = self.survey(&image).await;

        image.assume_leaving(node);
        let alive = survey.used_percent.keys().copied().collect();
        let mut plan = self.new_plan(&image, Presence { alive, lost: BTreeSet::new() }, &survey);
        plan.plan_whole_decommission(&Meter::new(self.context.options.internal_topics));

        let mut left: Vec<WaitingMove> = plan.waiting.into_values().collect();
        left.retain(|waiting| image.topics[&waiting.topic].replica(waiting.partition, node).is_some());
        if left.is_empty() {
            return Ok(());
        }

        let megabytes = left.iter().map(|waiting| waiting.bytes).sum::<u64>().div_ceil(1_000_000);
        Err(MetadataError::Limit(format!(
            "the other nodes have no room for {} of the replicas on node {node} ({megabytes} MB): add a node, free \
             disk space, or raise replica.moves.disk.max.percent",
            left.len()
        )))
    }

    /// Collects disk usage and replica statistics from the live nodes.
    async fn survey(&self, image: &MetadataImage) -> Survey {
        let mut partitions: Vec<(&TopicInfo, i32)> = Vec::new();
        for topic in image.topics.values() {
            partitions.extend(topic.indexes().map(|index| (&**topic, index)));
        }
        self.membership.survey_with_disks(&partitions).await
    }

    async fn measure(&self, meter: &mut Meter) -> Survey {
        let image = self.context.metadata();
        let survey = self.survey(&image).await;
        meter.update(&image, &survey, Instant::now());
        survey
    }

    fn new_plan(&self, image: &MetadataImage, presence: Presence, survey: &Survey) -> Plan {
        let mut plan = Plan::new(image, presence, survey);
        plan.limits = image.brokers.keys().map(|node| (*node, self.context.replica_limit(*node))).collect();
        plan.is_upgrading = self.controller.is_upgrading();
        plan
    }

    /// Plans automatic moves, and removes decommissioning nodes that have no replicas left.
    async fn place_replicas(
        &self,
        presence: &Presence,
        meter: &mut Meter,
    ) -> Result<PlanOutcome, ReplicationError> {
        let grows = |topic: &TopicInfo| self.membership.may_grow(topic);
        let plan = |image: &MetadataImage, survey: &Survey, meter: &Meter| {
            let mut plan = self.new_plan(image, presence.clone(), survey);
            let reason = plan.plan_moves(grows, meter);
            (plan, reason)
        };

        let image = self.context.metadata();
        if image.moves_are_paused() {
            *lock(&self.unplanned) = DiskWaits::default();
            return Ok(PlanOutcome::Done);
        }

        let has_node_to_remove = !self.removal_records(&image).is_empty();
        // Getting replica statistics requires querying the other nodes. Plan without statistics first, and fetch them
        // only if that plan would move something.
        let (_, reason) = plan(&image, &Survey::default(), meter);
        let wants_moves = reason.is_some();
        if !wants_moves && !has_node_to_remove {
            *lock(&self.unplanned) = DiskWaits::default();
            let is_decommissioning =
                image.brokers.keys().any(|node| image.node_state(*node) == NodeState::Leaves);
            return Ok(if is_decommissioning { PlanOutcome::Busy } else { PlanOutcome::Done });
        }

        let survey = self.measure(meter).await;
        let (measured, reason) = plan(&image, &survey, meter);
        let moves = measured.waiting.into_values().collect();
        let has_possible_moves = reason.is_some();
        if !has_possible_moves && !has_node_to_remove {
            // Nothing can move. Find out whether only disk space prevents it.
            let mut unlimited = self.new_plan(&image, presence.clone(), &survey);
            unlimited.ignores_disks = true;
            unlimited.plan_moves(grows, meter);

            let nodes = unlimited.recipients();
            *lock(&self.unplanned) = DiskWaits { moves, nodes: nodes.clone() };
            return Ok(if nodes.is_empty() { PlanOutcome::Busy } else { PlanOutcome::DisksFull(nodes) });
        }
        *lock(&self.unplanned) = DiskWaits { moves, nodes: BTreeSet::new() };

        // The metadata may have changed during the survey, so plan again under the lock.
        let change_lock = self.controller.change_lock().await?;
        let image = self.context.metadata();
        let (plan, reason) = plan(&image, &survey, meter);
        let removals = self.removal_records(&image);
        let mut records = plan.into_records();
        if let Some(reason) = reason {
            self.context.note(&format!("moving replicas: {reason}"), moved(&image, &records));
        }
        for record in &removals {
            if let MetadataRecord::BrokerGone { gone, .. } = record {
                let what = format!("node {} has no replicas left and is decommissioned", gone.node);
                self.context.note(&what, Vec::new());
            }
        }

        records.extend(removals);
        if !records.is_empty() {
            self.controller.commit_and_reconcile(&change_lock, &records).await?;
        }
        Ok(PlanOutcome::Busy)
    }

    /// Finds the nodes that are being decommissioned and have no replicas left. Returns the metadata records that
    /// remove those nodes from the cluster.
    fn removal_records(&self, image: &MetadataImage) -> Vec<MetadataRecord> {
        let voters = self.context.metadata.voters();
        let mut records = Vec::new();
        for broker in image.brokers.values().filter(|broker| image.node_state(broker.id) == NodeState::Leaves)
        {
            let Some(peer) = &broker.peer else { continue };
            let has_replicas = image
                .topics
                .values()
                .any(|topic| topic.partitions.iter().any(|nodes| nodes.contains(&broker.id)));
            if !has_replicas && !voters.contains(&peer.replica.0) {
                let gone = Gone { node: broker.id, replica: peer.replica };
                records.push(MetadataRecord::BrokerGone { directory: peer.directory, gone });
            }
        }
        records
    }

    /// Finds the nodes that are alive or lost. Updates `down_since`, the time at which each node was first seen down.
    fn presence(&self, image: &MetadataImage, down_since: &mut BTreeMap<i32, Instant>) -> Presence {
        let alive: BTreeSet<i32> =
            image.brokers.keys().copied().filter(|node| self.membership.is_alive(*node)).collect();
        down_since.retain(|node, _| image.brokers.contains_key(node) && !alive.contains(node));

        let mut lost = BTreeSet::new();
        for node in image.brokers.keys().filter(|node| !alive.contains(node)) {
            let since = down_since.entry(*node).or_insert_with(Instant::now);
            if since.elapsed() >= image.max_absence() {
                lost.insert(*node);
            }
        }
        Presence { alive, lost }
    }
}

/// The metadata and the node liveness that a planning pass starts from.
struct PlanInput {
    image: Arc<MetadataImage>,
    presence: Presence,
}

impl PlanInput {
    fn is_same_as(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.image, &other.image) && self.presence == other.presence
    }
}

/// The nodes whose disks blocked replica moves, and when that was last seen.
struct FullDisks {
    nodes: BTreeSet<i32>,
    seen_at: Instant,
}

/// Plans replica moves until the node is dropped.
pub(crate) async fn place(placement: Weak<Placement>) {
    // The input of the last pass, if that found no move to plan.
    let mut idle_input: Option<PlanInput> = None;
    let mut down_since = BTreeMap::new();
    let mut full_disks: Option<FullDisks> = None;
    let Some(mut meter) =
        placement.upgrade().map(|placement| Meter::new(placement.context.options.internal_topics))
    else {
        return;
    };
    loop {
        tokio::time::sleep(PLAN_INTERVAL).await;
        let Some(placement) = placement.upgrade() else { return };
        let image = placement.context.metadata();
        if !placement.context.is_metadata_leader() || image.brokers.len() < 2 {
            down_since.clear();
            idle_input = None;
            *lock(&placement.unplanned) = DiskWaits::default();
            placement.reconfiguration.set_lost_nodes(BTreeSet::new());
            continue;
        }

        let presence = placement.presence(&image, &mut down_since);
        placement.reconfiguration.set_lost_nodes(presence.lost.clone());
        if image.plans_moves() && meter.is_due() {
            placement.measure(&mut meter).await;
            idle_input = None;
        }

        let input = PlanInput { image, presence };
        let is_unchanged = idle_input.as_ref().is_some_and(|idle| idle.is_same_as(&input));
        let is_disk_check_due =
            full_disks.as_ref().is_some_and(|full| full.seen_at.elapsed() >= DISK_FULL_PLAN_INTERVAL);
        if is_unchanged && !is_disk_check_due {
            continue;
        }

        match placement.place_replicas(&input.presence, &mut meter).await {
            Ok(PlanOutcome::Done) => {
                idle_input = Some(input);
                full_disks = None;
            }
            Ok(PlanOutcome::Busy) => idle_input = None,
            Ok(PlanOutcome::DisksFull(nodes)) => {
                if full_disks.is_none_or(|before| before.nodes != nodes) {
                    let reason = "would be fuller than replica.moves.disk.max.percent allows";
                    let what = format!("replica moves are blocked: the disks of nodes {nodes:?} {reason}");
                    placement.context.note(&what, Vec::new());
                }
                idle_input = Some(input);
                full_disks = Some(FullDisks { nodes, seen_at: Instant::now() });
            }
            Err(error) => tracing::warn!(%error, "failed to plan replica moves; will retry"),
        }
    }
}
