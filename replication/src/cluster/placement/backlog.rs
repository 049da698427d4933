//! Remembers which partitions the planner has yet to look at, so that a round's work does not grow with the cluster.
//!
//! | what happened | what is added |
//! | --- | --- |
//! | a topic was created, changed or deleted | its partitions |
//! | a node or a broker setting changed, or all partitions were measured again | all partitions |
//! | moves have waited for disk space for a while | their partitions |
//!
//! Partitions that lack a replica, or have one on a node that must be drained, come first. Partitions stay in the backlog
//! until a round finds nothing to move among them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use imbl::ordmap::DiffItem;
use tokio::time::Instant;

use super::{
    DiskWaits, NodeState,
    plan::Presence,
    scope::{ROUND_PARTITIONS, Scope, Slice},
};
use crate::{
    NodeId,
    membership::room::WaitingMove,
    metadata::{MetadataImage, STANDARD_REPLICATION_FACTOR, TopicInfo},
};

/// How often moves are replanned while they wait for disk space.
const DISK_FULL_PLAN_INTERVAL: Duration = Duration::from_secs(10);

/// What a round has found for its scope.
pub(super) enum Outcome {
    /// Nothing needs to move.
    Done,
    /// Moves have started, and more may be possible.
    Started,
    /// Nothing can start now, but that may change soon.
    Later,
    /// Some replicas should move but cannot, because the disks of these nodes are too full.
    DisksFull(BTreeSet<NodeId>),
}

#[derive(Default)]
pub(super) struct Backlog {
    image: Arc<MetadataImage>,
    presence: Presence,
    /// The nodes that are lost or being decommissioned.
    draining: BTreeSet<NodeId>,
    urgent: BTreeSet<Slice>,
    other: BTreeSet<Slice>,
    /// A round begins after this slice, so that those that cannot move hold up no others.
    passed: Slice,
    /// The last slice that `next` has taken.
    reached: Slice,
    /// The slices whose last round found full disks.
    blocked: BTreeSet<Slice>,
    retry_blocked_at: Option<Instant>,
    full_nodes: BTreeSet<NodeId>,
    waiting: BTreeMap<Slice, Vec<WaitingMove>>,
}

impl Backlog {
    /// Adds what has changed since the last call.
    pub(super) fn follow(&mut self, image: &Arc<MetadataImage>, presence: &Presence) {
        let before = std::mem::replace(&mut self.image, Arc::clone(image));
        if *presence != self.presence
            || image.brokers != before.brokers
            || image.broker_configs != before.broker_configs
        {
            self.presence = presence.clone();
            let leaving = image.brokers.keys().filter(|node| image.node_state(**node) == NodeState::Leaves);
            self.draining = leaving.chain(&presence.lost).copied().collect();
            self.add_all();
        }

        for difference in before.topics_by_id.diff(&image.topics_by_id) {
            let (DiffItem::Add(_, topic)
            | DiffItem::Remove(_, topic)
            | DiffItem::Update { new: (_, topic), .. }) = difference;
            self.add_topic(topic);
        }

        if self.retry_blocked_at.take_if(|at| *at <= Instant::now()).is_some() {
            for slice in self.blocked.clone() {
                if let Some(topic) = image.topics_by_id.get(&slice.topic) {
                    self.add(topic, slice);
                }
            }
        }
    }

    pub(super) fn add_all(&mut self) {
        for topic in Arc::clone(&self.image).topics_by_id.values() {
            self.add_topic(topic);
        }
    }

    fn add_topic(&mut self, topic: &TopicInfo) {
        for slice in Slice::all_of(topic) {
            self.add(topic, slice);
        }
    }

    fn add(&mut self, topic: &TopicInfo, slice: Slice) {
        if slice.partitions(topic).any(|index| self.is_urgent(topic, index)) {
            self.other.remove(&slice);
            self.urgent.insert(slice);
        } else {
            self.urgent.remove(&slice);
            self.other.insert(slice);
        }
    }

    fn is_urgent(&self, topic: &TopicInfo, index: i32) -> bool {
        let replicas = topic.wanted(index).count();
        let may_grow = replicas < STANDARD_REPLICATION_FACTOR && !topic.moves.fixed;
        may_grow
            || replicas < topic.former_factor(index)
            || topic.wanted_nodes(index).any(|node| self.draining.contains(&node))
    }

    /// The scope of the next round. `None` if there is nothing to look at.
    pub(super) fn next(&mut self) -> Option<Scope> {
        if self.urgent.is_empty() && self.other.is_empty() {
            return None;
        }

        let mut scope = Scope::default();
        for queue in [&self.urgent, &self.other] {
            let ahead = queue.range((Bound::Excluded(self.passed), Bound::Unbounded));
            for slice in ahead.chain(queue.range(..=self.passed)) {
                if scope.is_full() {
                    break;
                }
                scope.add(&self.image, *slice);
                self.reached = *slice;
            }
        }

        // A change of one topic can call for moves in another, which a small cluster need not put off.
        if self.fits_one_round() {
            for slice in Scope::whole(&self.image).slices {
                scope.add(&self.image, slice);
            }
        }
        Some(scope)
    }

    fn fits_one_round(&self) -> bool {
        let mut partitions = 0;
        self.image.topics.values().all(|topic| {
            partitions += topic.partitions.len();
            partitions <= ROUND_PARTITIONS.get()
        })
    }

    /// Records the result of the round over `scope`. `waiting` are its moves that fit on no node.
    pub(super) fn finish(&mut self, scope: &Scope, outcome: Outcome, waiting: Vec<WaitingMove>) {
        let stays = matches!(outcome, Outcome::Started | Outcome::Later);
        for slice in &scope.slices {
            self.waiting.remove(slice);
            self.blocked.remove(slice);
            if !stays {
                self.urgent.remove(slice);
                self.other.remove(slice);
            }
        }
        if !matches!(outcome, Outcome::Started) {
            self.passed = self.reached;
        }

        for waiting in waiting {
            let Some(topic) = self.image.topics.get(&waiting.topic) else { continue };
            self.waiting.entry(Slice::containing(topic.id, waiting.partition)).or_default().push(waiting);
        }

        if self.blocked.is_empty() {
            self.full_nodes.clear();
        }
        if let Outcome::DisksFull(nodes) = outcome {
            self.blocked.extend(&scope.slices);
            self.full_nodes.extend(nodes);
            self.retry_blocked_at = Some(Instant::now() + DISK_FULL_PLAN_INTERVAL);
        }
    }

    pub(super) fn disk_waits(&self) -> DiskWaits {
        let mut moves: Vec<WaitingMove> = self.waiting.values().flatten().cloned().collect();
        moves.sort_by(|one, other| one.topic.cmp(&other.topic));
        DiskWaits { moves, nodes: self.full_nodes.clone() }
    }
}
