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
//! Each round plans for a bounded number of partitions (`Backlog`), against the loads of the whole cluster (`Meter`).
//!
//! An automatic move goes only to a node that stays within `replica.moves.disk.max.percent` with it and with the moves
//! that are running (`Room`). Otherwise it waits.
//!
//! A Raft group with two replicas stops if either is lost, so it is less available than a group with one replica.
//! Topics therefore gain replicas only once there are three nodes.

mod backlog;
#[cfg(test)]
mod benchmark;
mod meter;
mod new_partitions;
mod plan;
mod rounds;
mod scope;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use uuid::Uuid;

pub use self::new_partitions::{Candidate, by_racks, place_partitions};
use self::{meter::Meter, plan::Presence};
pub(crate) use self::{plan::Plan, rounds::place};
use super::reconfiguration::Reconfiguration;
pub use crate::metadata::node_settings::{NODE_SETTINGS, NodeState};
use crate::{
    NodeId, ReplicationError,
    context::NodeContext,
    controller::Controller,
    lock,
    membership::{Membership, replica_stats::Survey, room::WaitingMove, stop_check::Layout},
    metadata::{MetadataError, MetadataImage, MetadataRecord, TopicInfo},
    tasks,
};

/// A requested partition reassignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub topic: Uuid,
    pub partition: i32,
    /// The target nodes, preferred leader first. `None` cancels the ongoing reassignment.
    pub to: Option<Vec<NodeId>>,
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
    pub nodes: BTreeSet<NodeId>,
}

/// Checks that a node with `held` replicas can take `more`.
///
/// # Errors
/// [`MetadataError::Limit`], with a message that names the limits to raise.
pub fn check_replica_limit(node: NodeId, held: u64, more: u64, limit: u64) -> Result<(), MetadataError> {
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
        added: &mut BTreeMap<NodeId, u64>,
        request: Move,
    ) -> Result<(), MetadataError> {
        let topic = image.topics_by_id.get(&request.topic);
        let is_new =
            |node: &NodeId| topic.is_some_and(|topic| topic.replica(request.partition, *node).is_none());
        let new_nodes: Vec<NodeId> = request.to.iter().flatten().copied().filter(is_new).collect();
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
    pub(crate) async fn check_room_to_leave(&self, node: NodeId) -> Result<(), MetadataError> {
        let mut image = (*self.context.metadata()).clone();
        image.assume_leaving(node);
        let survey = self.survey_for_decommission(&image).await;

        let alive = survey.used_percent.keys().copied().collect();
        let mut plan = self.new_plan(&image, Presence { alive, ..Presence::default() }, &survey);
        let meter = Meter::new(self.context.options.internal_topics);
        let planning = tasks::compute(move || {
            plan.plan_whole_decommission(&meter);
            Vec::from_iter(plan.waiting.into_values())
        });

        let mut left = planning.await.map_err(|_| ReplicationError::Stopping)?;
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

    /// Where the replicas and voters will be once the nodes that leave in `image` have gone. Blocks for the planning.
    pub(crate) fn planned_layout(&self, image: &MetadataImage) -> Layout {
        let mut plan = Plan::of_all(image);
        plan.ignores_disks = true;
        plan.plan_whole_decommission(&Meter::new(self.context.options.internal_topics));

        let mut planned = image.clone();
        for record in plan.into_records() {
            planned.apply(record);
        }
        self.membership.settled_layout(&planned, self.reconfiguration.planned_voters(image))
    }

    /// Measures the disks, the partitions that are moving, and those that have a replica on a node that leaves.
    async fn survey_for_decommission(&self, image: &MetadataImage) -> Survey {
        let mut leaving: Vec<NodeId> = image.brokers.keys().copied().collect();
        leaving.retain(|node| image.node_state(*node) == NodeState::Leaves);

        let mut partitions: Vec<(&TopicInfo, i32)> = Vec::new();
        for topic in image.topics.values() {
            for (index, nodes) in topic.indexes().zip(&topic.partitions) {
                if topic.is_moving(index) || nodes.iter().any(|node| leaving.contains(node)) {
                    partitions.push((topic, index));
                }
            }
        }
        self.membership.survey_with_disks(&partitions).await
    }

    fn new_plan(&self, image: &MetadataImage, presence: Presence, survey: &Survey) -> Plan {
        let mut plan = Plan::new(image, presence, survey);
        plan.limits = image.brokers.keys().map(|node| (*node, self.context.replica_limit(*node))).collect();
        plan
    }
}
