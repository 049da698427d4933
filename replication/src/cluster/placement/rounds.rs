//! The controller's loop that plans and commits automatic moves, for one scope of its backlog at a time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    DiskWaits, NodeState, Placement,
    backlog::{Backlog, Outcome},
    meter::Meter,
    moved,
    plan::{Plan, Presence},
    scope::{Scope, partitions_of},
};
use crate::{
    NodeId, ReplicationError, lock,
    membership::{
        replica_stats::Survey,
        room::{WaitingMove, moving_partitions},
    },
    metadata::{Gone, MetadataImage, MetadataRecord},
    tasks,
};

/// How often moves are planned.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);

/// What the loop keeps between rounds.
#[derive(Default)]
struct Planner {
    backlog: Backlog,
    /// Shared with the thread that plans, and changed only between plans.
    meter: Arc<Meter>,
    /// When each node that is down was first seen so.
    down_since: BTreeMap<NodeId, Instant>,
    /// The nodes whose full disks the last event has named.
    reported_full: BTreeSet<NodeId>,
}

/// Plans replica moves until the node is dropped.
pub(crate) async fn place(placement: Weak<Placement>) {
    let Some(internal) = placement.upgrade().map(|placement| placement.context.options.internal_topics)
    else {
        return;
    };
    let mut planner = Planner { meter: Arc::new(Meter::new(internal)), ..Planner::default() };
    loop {
        tokio::time::sleep(PLAN_INTERVAL).await;
        let Some(placement) = placement.upgrade() else { return };
        if !placement.context.is_metadata_leader() || placement.context.metadata().brokers.len() < 2 {
            planner = Planner { meter: planner.meter, ..Planner::default() };
            *lock(&placement.unplanned) = DiskWaits::default();
            placement.reconfiguration.set_lost_nodes(BTreeSet::new());
            continue;
        }

        if let Err(error) = planner.run_round(&placement).await {
            tracing::warn!(%error, "failed to plan replica moves; will retry");
        }
    }
}

impl Planner {
    async fn run_round(&mut self, placement: &Arc<Placement>) -> Result<(), ReplicationError> {
        let image = placement.context.metadata();
        let presence = self.presence(placement, &image);
        placement.reconfiguration.set_lost_nodes(presence.lost.clone());
        self.backlog.follow(&image, &presence);
        Arc::make_mut(&mut self.meter).follow(&image);

        if image.plans_moves() && self.meter.is_due() {
            self.measure_all(placement, &image).await;
            self.backlog.add_all();
        }
        if !image.moves_are_paused() {
            placement.remove_drained_nodes().await?;
        }

        let Some(scope) = self.backlog.next() else { return Ok(()) };
        let round = Round { placement: Arc::clone(placement), presence, scope, survey: Arc::default() };
        self.plan_and_commit(round).await?;
        self.publish_disk_waits(placement);
        Ok(())
    }

    /// Finds the nodes that are alive or lost.
    fn presence(&mut self, placement: &Placement, image: &MetadataImage) -> Presence {
        let alive: BTreeSet<NodeId> =
            image.brokers.keys().copied().filter(|node| placement.membership.is_alive(*node)).collect();
        self.down_since.retain(|node, _| image.brokers.contains_key(node) && !alive.contains(node));

        let mut lost = BTreeSet::new();
        for node in image.brokers.keys().filter(|node| !alive.contains(node)) {
            let since = self.down_since.entry(*node).or_insert_with(Instant::now);
            if since.elapsed() >= image.max_absence() {
                lost.insert(*node);
            }
        }
        let unfit = alive.iter().copied().filter(|node| !placement.membership.is_fit(*node)).collect();
        Presence { alive, lost, unfit }
    }

    async fn measure_all(&mut self, placement: &Placement, image: &MetadataImage) {
        for scope in Scope::divide(image) {
            let selections = scope.select(image);
            let partitions = partitions_of(&selections);
            let survey = placement.membership.survey_partitions(&partitions).await;
            Arc::make_mut(&mut self.meter).update(&partitions, &survey, Instant::now());
        }
        Arc::make_mut(&mut self.meter).note_all_measured();
    }

    /// Measures the disks, the round's partitions and those that are moving.
    async fn measure(&mut self, round: &Round, image: &MetadataImage) -> Survey {
        let selections = round.scope.select(image);
        let mut partitions = partitions_of(&selections);
        partitions.retain(|(topic, index)| !topic.is_moving(*index));
        partitions.extend(moving_partitions(image));

        let survey = round.placement.membership.survey_with_disks(&partitions).await;
        Arc::make_mut(&mut self.meter).update(&partitions, &survey, Instant::now());
        survey
    }

    async fn plan_and_commit(&mut self, mut round: Round) -> Result<(), ReplicationError> {
        let placement = Arc::clone(&round.placement);
        let image = placement.context.metadata();
        if image.moves_are_paused() {
            self.backlog.finish(&round.scope, Outcome::Done, Vec::new());
            return Ok(());
        }

        // A survey sends requests to all nodes, so first see whether anything would move.
        let sketch = round.plan(&image, &self.meter, Disks::Counted).await?;
        if sketch.reason.is_none() {
            if sketch.plan.may_start_moves() {
                let outcome =
                    if leaving_nodes(&image).next().is_some() { Outcome::Later } else { Outcome::Done };
                self.backlog.finish(&round.scope, outcome, Vec::new());
            }
            return Ok(());
        }
        round.survey = Arc::new(self.measure(&round, &image).await);

        // The metadata may have changed during the survey.
        let change_lock = placement.controller.change_lock().await?;
        let image = placement.context.metadata();
        let Planned { plan, reason } = round.plan(&image, &self.meter, Disks::Counted).await?;
        let waiting: Vec<WaitingMove> = plan.waiting.values().cloned().collect();

        if let Some(reason) = reason {
            let records = plan.into_records();
            placement.context.note(&format!("moving replicas: {reason}"), moved(&image, &records));
            self.backlog.finish(&round.scope, Outcome::Started, waiting);
            return placement.controller.commit_and_reconcile(&change_lock, &records).await;
        }
        drop(change_lock);

        // Nothing can move. Find out whether only disk space prevents it.
        let nodes = round.plan(&image, &self.meter, Disks::Ignored).await?.plan.recipients();
        let outcome = if nodes.is_empty() { Outcome::Later } else { Outcome::DisksFull(nodes) };
        self.backlog.finish(&round.scope, outcome, waiting);
        Ok(())
    }

    fn publish_disk_waits(&mut self, placement: &Placement) {
        let waits = self.backlog.disk_waits();
        if !waits.nodes.is_empty() && waits.nodes != self.reported_full {
            let reason = "would be fuller than replica.moves.disk.max.percent allows";
            let what = format!("replica moves are blocked: the disks of nodes {:?} {reason}", waits.nodes);
            placement.context.note(&what, Vec::new());
        }

        self.reported_full.clone_from(&waits.nodes);
        *lock(&placement.unplanned) = waits;
    }
}

/// What all plans of a round start from.
#[derive(Clone)]
struct Round {
    placement: Arc<Placement>,
    presence: Presence,
    scope: Scope,
    survey: Arc<Survey>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Disks {
    Counted,
    Ignored,
}

struct Planned {
    plan: Plan,
    /// `None` if the plan moves nothing.
    reason: Option<&'static str>,
}

impl Round {
    /// Plans on another thread, because the metadata and the elections share the controller's.
    async fn plan(
        &self,
        image: &Arc<MetadataImage>,
        meter: &Arc<Meter>,
        disks: Disks,
    ) -> Result<Planned, ReplicationError> {
        let Self { placement, presence, scope, survey } = self.clone();
        let image = Arc::clone(image);
        let meter = Arc::clone(meter);

        let planning = tasks::compute(move || {
            let mut plan = placement.new_plan(&image, presence, &survey);
            plan.scope = Some(scope);
            plan.ignores_disks = disks == Disks::Ignored;
            let reason = plan.plan_moves(|topic| placement.membership.may_grow(topic), &meter);
            Planned { plan, reason }
        });
        planning.await.map_err(|_| ReplicationError::Stopping)
    }
}

fn leaving_nodes(image: &MetadataImage) -> impl Iterator<Item = NodeId> {
    image.brokers.keys().copied().filter(|node| image.node_state(*node) == NodeState::Leaves)
}

impl Placement {
    /// Removes the nodes that are being decommissioned and have no replicas left.
    async fn remove_drained_nodes(&self) -> Result<(), ReplicationError> {
        if self.removal_records(&self.context.metadata()).is_empty() {
            return Ok(());
        }

        let change_lock = self.controller.change_lock().await?;
        let records = self.removal_records(&self.context.metadata());
        for record in &records {
            if let MetadataRecord::BrokerGone { gone, .. } = record {
                let what = format!("node {} has no replicas left and is decommissioned", gone.node);
                self.context.note(&what, Vec::new());
            }
        }
        if !records.is_empty() {
            self.controller.commit_and_reconcile(&change_lock, &records).await?;
        }
        Ok(())
    }

    fn removal_records(&self, image: &MetadataImage) -> Vec<MetadataRecord> {
        let mut records = Vec::new();
        for node in leaving_nodes(image) {
            let Some(peer) = image.peer(node) else { continue };
            if image.replica_count(node) == 0 && !self.context.metadata.voters().contains(&peer.replica.0) {
                let gone = Gone { node, replica: peer.replica };
                records.push(MetadataRecord::BrokerGone { directory: peer.directory, gone });
            }
        }
        records
    }
}
