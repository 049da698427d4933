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
        let (placement, count) = (Arc::clone(self), moves.len());
        let moved = self.controller.run_to_completion(async move {
            let change_lock = placement.controller.change_lock().await?;
            let image = placement.context.metadata();
            let mut plan = Plan::of_all(&image);
            let mut added: BTreeMap<i32, u64> = BTreeMap::new();
            let reassign = |one: Move| {
                let topic = image.topics_by_id.get(&one.topic);
                let is_new =
                    |node: &&i32| topic.is_some_and(|it| it.replica(one.partition, **node).is_none());
                let new: Vec<i32> = one.to.iter().flatten().filter(is_new).copied().collect();
                for node in &new {
                    let held = image.replica_count(*node) + added.get(node).unwrap_or(&0);
                    check_replica_limit(*node, held, 1, placement.context.replica_limit(*node))?;
                }
                plan.reassign(one)?;
                new.into_iter().for_each(|node| *added.entry(node).or_default() += 1);
                Ok(())
            };
            let planned: Vec<_> = moves.into_iter().map(reassign).collect();
            let records = plan.into_records();
            if !records.is_empty() {
                placement.context.note("reassignment requested", moved(&image, &records));
                placement.controller.commit_and_reconcile(&change_lock, &records).await?;
            }
            Ok::<_, MetadataError>(planned)
        });
        moved.await.unwrap_or_else(|error| (0..count).map(|_| Err(error.clone())).collect())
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
        let has_emptied = !self.emptied(&image).is_empty();
        // Getting replica statistics requires querying the other nodes. Plan without statistics first, and fetch them
        // only if that plan would move something.
        if plan(&image, &Survey::default(), meter).1.is_none() && !has_emptied {
            *lock(&self.unplanned) = DiskWaits::default();
            let leaves = image.brokers.keys().any(|node| image.node_state(*node) == NodeState::Leaves);
            return Ok(if leaves { PlanOutcome::Busy } else { PlanOutcome::Done });
        }

        let survey = self.measure(meter).await;
        let (measured, reason) = plan(&image, &survey, meter);
        let moves = measured.waiting.into_values().collect();
        if !has_emptied && reason.is_none() {
            let mut unlimited = self.new_plan(&image, presence.clone(), &survey);
            unlimited.ignores_disks = true;
            unlimited.plan_moves(grows, meter);

            let nodes = unlimited.recipients();
            *lock(&self.unplanned) = DiskWaits { moves, nodes: nodes.clone() };
            return Ok(if nodes.is_empty() { PlanOutcome::Busy } else { PlanOutcome::DisksFull(nodes) });
        }
        *lock(&self.unplanned) = DiskWaits { moves, nodes: BTreeSet::new() };

        let change_lock = self.controller.change_lock().await?;
        let image = self.context.metadata();
        let ((plan, reason), emptied) = (plan(&image, &survey, meter), self.emptied(&image));
        let mut records = plan.into_records();
        if let Some(reason) = reason {
            self.context.note(&format!("moving replicas: {reason}"), moved(&image, &records));
        }
        for record in &emptied {
            if let MetadataRecord::BrokerGone { gone, .. } = record {
                let what = format!("node {} has no replicas left and is decommissioned", gone.node);
                self.context.note(&what, Vec::new());
            }
        }
        records.extend(emptied);
        if !records.is_empty() {
            self.controller.commit_and_reconcile(&change_lock, &records).await?;
        }
        Ok(PlanOutcome::Busy)
    }

    /// Finds the nodes that are being decommissioned and have no replicas left. Returns the metadata records that
    /// remove those nodes from the cluster.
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

/// Plans replica moves until the node is dropped.
pub(crate) async fn place(placement: Weak<Placement>) {
    // The metadata and node liveness as they were the last time that this loop found no move to plan.
    let mut done: Option<(Arc<MetadataImage>, Presence)> = None;
    let mut silent: BTreeMap<i32, Instant> = BTreeMap::new();
    // The last time that full disks blocked replica moves, as (nodes with full disks, time).
    let mut blocked_by_full_disks: Option<(BTreeSet<i32>, Instant)> = None;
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
            silent.clear();
            done = None;
            *lock(&placement.unplanned) = DiskWaits::default();
            placement.reconfiguration.set_lost_nodes(BTreeSet::new());
            continue;
        }
        let alive: BTreeSet<i32> =
            image.brokers.keys().copied().filter(|it| placement.membership.is_alive(*it)).collect();
        silent.retain(|node, _| image.brokers.contains_key(node) && !alive.contains(node));
        image.brokers.keys().filter(|it| !alive.contains(it)).for_each(|it| {
            silent.entry(*it).or_insert_with(Instant::now);
        });
        let is_lost = |since: &Instant| since.elapsed() >= image.max_absence();
        let lost: BTreeSet<i32> =
            silent.iter().filter(|(_, since)| is_lost(since)).map(|(node, _)| *node).collect();
        placement.reconfiguration.set_lost_nodes(lost.clone());
        let now = (image, Presence { alive, lost });
        if now.0.plans_moves() && meter.is_due() {
            placement.measure(&mut meter).await;
            done = None;
        }
        let is_done = |(image, presence): &(Arc<MetadataImage>, Presence)| {
            Arc::ptr_eq(image, &now.0) && *presence == now.1
        };
        let is_disk_check_due =
            blocked_by_full_disks.as_ref().is_some_and(|(_, at)| at.elapsed() >= DISK_FULL_PLAN_INTERVAL);
        if done.as_ref().is_some_and(is_done) && !is_disk_check_due {
            continue;
        }
        match placement.place_replicas(&now.1, &mut meter).await {
            Ok(PlanOutcome::Done) => (done, blocked_by_full_disks) = (Some(now), None),
            Ok(PlanOutcome::Busy) => done = None,
            Ok(PlanOutcome::DisksFull(full)) => {
                if blocked_by_full_disks.is_none_or(|(before, _)| before != full) {
                    let reason = "would be fuller than replica.moves.disk.max.percent allows";
                    placement.context.note(
                        &format!("replica moves are blocked: the disks of nodes {full:?} {reason}"),
                        Vec::new(),
                    );
                }
                (done, blocked_by_full_disks) = (Some(now), Some((full, Instant::now())));
            }
            Err(error) => tracing::warn!(%error, "failed to plan replica moves; will retry"),
        }
    }
}
