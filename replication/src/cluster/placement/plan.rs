//! Plans replica moves from a metadata image. Does no I/O.

mod balance;
mod racks;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use log_store::{ReplicaId, Threshold};
use uuid::Uuid;

use super::{
    Move, NodeState, Pinning,
    meter::Meter,
    scope::{Scope, Selection},
};
use crate::{
    NodeId, PartitionName,
    membership::{
        replica_stats::Survey,
        room::{Room, WaitingMove, moving_partitions},
    },
    metadata::{
        MetadataError, MetadataImage, MetadataRecord, Moves, STANDARD_REPLICATION_FACTOR, TopicInfo,
        WIDE_REPLICATION_FACTOR,
    },
    partition::adapters::throttle::FAR_BEHIND,
};

/// Maximum number of concurrent reassignments.
const MAX_CONCURRENT_MOVES: Threshold<usize> = Threshold::new("concurrent moves", 1..=50);
/// Maximum number of large replicas being copied to one node at a time. Small replicas copy quickly and are not
/// counted.
const MAX_INCOMING: usize = 4;

/// Node liveness, as input to planning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Presence {
    /// Nodes that send heartbeats.
    pub(super) alive: BTreeSet<NodeId>,
    /// Nodes that have been down for so long that their replicas are reassigned.
    pub(super) lost: BTreeSet<NodeId>,
    /// Live nodes that must get no new replicas.
    pub(super) unfit: BTreeSet<NodeId>,
}

/// Moves that are being planned.
pub(crate) struct Plan {
    image: MetadataImage,
    presence: Presence,
    /// The partitions for which automatic moves are planned. `None` stands for all.
    pub(super) scope: Option<Scope>,
    /// The planned version of each topic that changes.
    records: BTreeMap<Uuid, TopicInfo>,
    /// The planned replica count of each live node that accepts new replicas.
    load: BTreeMap<NodeId, usize>,
    /// The planned replica count on each node, for the topics that the plan has looked at.
    topic_load: HashMap<Uuid, BTreeMap<NodeId, usize>>,
    /// The disk usage of each node.
    used_percent: BTreeMap<NodeId, u8>,
    /// The disk space that the running and the planned moves leave.
    room: Room,
    /// If set, every replica fits. That shows which moves only disk space prevents.
    pub(super) ignores_disks: bool,
    /// The partitions that must move or grow, but fit on no node.
    pub(super) waiting: BTreeMap<PartitionName, WaitingMove>,
    /// The largest number of replicas that each node can hold, if known.
    pub(super) limits: BTreeMap<NodeId, u64>,
    /// The number of large replicas being copied to each node.
    incoming: BTreeMap<NodeId, usize>,
    max_incoming: usize,
    /// The next replica ID to allocate.
    next_replica: u64,
    /// How many more reassignments may start.
    remaining_moves: usize,
}

impl Plan {
    pub(super) fn new(image: &MetadataImage, presence: Presence, survey: &Survey) -> Self {
        let eligible_nodes = image
            .eligible_nodes()
            .into_iter()
            .filter(|node| presence.alive.contains(node) && !presence.unfit.contains(node));
        let load: BTreeMap<_, _> =
            eligible_nodes.map(|node| (node, image.replica_count(node) as usize)).collect();
        let mut plan = Self {
            image: image.clone(),
            presence,
            scope: None,
            records: BTreeMap::new(),
            topic_load: HashMap::new(),
            load,
            used_percent: survey.used_percent.clone(),
            room: Room::new(image, survey),
            ignores_disks: false,
            waiting: BTreeMap::new(),
            limits: BTreeMap::new(),
            incoming: BTreeMap::new(),
            max_incoming: MAX_INCOMING,
            next_replica: image.next_replica(),
            remaining_moves: MAX_CONCURRENT_MOVES.get(),
        };

        // Account for the moves that are running, as if they were complete.
        for (topic, partition) in moving_partitions(image) {
            let (joining, leaving) = topic.moving(partition);
            for node in leaving {
                plan.load.entry(node).and_modify(|count| *count -= 1);
            }

            // Stuck moves do not count toward the limit, so that they cannot block others.
            if !plan.is_stuck(topic, partition)
                && plan.has_live_majority(topic, partition)
                && !plan.room.delays(topic, partition)
            {
                plan.remaining_moves = plan.remaining_moves.saturating_sub(1);
                if plan.is_large(topic, partition) {
                    plan.add_incoming(&joining);
                }
            }
        }
        plan
    }

    /// Whether the limit of concurrent moves allows another.
    pub(super) fn may_start_moves(&self) -> bool {
        self.remaining_moves > 0
    }

    /// The partitions in the plan's scope.
    fn select(&mut self) -> Vec<Selection> {
        let selections = match &self.scope {
            Some(scope) => scope.select(&self.image),
            None => Scope::whole(&self.image).select(&self.image),
        };
        for selection in &selections {
            self.count_replicas(&selection.topic);
        }
        selections
    }

    /// Adds a topic to `topic_load`, unless it is there.
    fn count_replicas(&mut self, topic: &TopicInfo) {
        self.topic_load.entry(topic.id).or_insert_with(|| {
            let mut counts = BTreeMap::new();
            for node in topic.indexes().flat_map(|index| topic.wanted_nodes(index)) {
                *counts.entry(node).or_default() += 1;
            }
            counts
        });
    }

    /// Adjusts the replica counts of `nodes` by `change`.
    fn adjust_load(&mut self, topic: Uuid, nodes: &[NodeId], change: isize) {
        let apply = |count: &mut usize| *count = count.saturating_add_signed(change);
        let of_topic = self.topic_load.entry(topic).or_default();
        for node in nodes {
            self.load.entry(*node).and_modify(apply);
            apply(of_topic.entry(*node).or_default());
        }
    }

    /// Records that each of `nodes` is receiving one more large replica.
    fn add_incoming(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            *self.incoming.entry(*node).or_default() += 1;
        }
    }

    /// Whether a partition takes a while to copy.
    fn is_large(&self, topic: &TopicInfo, partition: i32) -> bool {
        self.room.size(topic, partition) > FAR_BEHIND.get()
    }

    /// A plan that treats all nodes as alive.
    pub(crate) fn of_all(image: &MetadataImage) -> Self {
        Self::among(image, image.brokers.keys().copied().collect())
    }

    /// A plan that gives new replicas only to these nodes.
    pub(crate) fn among(image: &MetadataImage, alive: BTreeSet<NodeId>) -> Self {
        Self::new(image, Presence { alive, ..Presence::default() }, &Survey::default())
    }

    /// Replaces a lost replica with a new one on the same node.
    pub(crate) fn renew(&mut self, topic: &Arc<TopicInfo>, partition: i32, lost: ReplicaId) {
        let topic = self.records.entry(topic.id).or_insert_with(|| (**topic).clone());
        let replicas = usize::try_from(partition).ok().and_then(|index| topic.replicas.get_mut(index));
        let Some(slot) = replicas.into_iter().flatten().find(|replica| **replica == lost) else { return };
        let new = ReplicaId(self.next_replica);
        self.next_replica += 1;
        *slot = new;

        let moves = &mut topic.moves;
        let was_added = moves.added.remove(&lost);
        let was_joining = moves.joining.remove(&lost);
        let was_replacement = moves.replacements.remove(&lost);
        let was_leaving = moves.leaving.remove(&lost);

        moves.added.insert(new);
        moves.joining.insert(new);
        // If a reassignment was adding the lost replica, the new one is part of that reassignment, and not a repair.
        let is_repair = was_replacement || !(was_added && was_joining);
        if is_repair {
            moves.replacements.insert(new);
        }
        if was_leaving {
            moves.leaving.insert(new);
        }
    }

    /// Replaces all replicas of a node whose data directory is lost.
    pub(crate) fn renew_node(&mut self, node: NodeId) {
        for topic in self.image.clone().topics.values() {
            for (partition, lost) in topic.placed_on(node) {
                self.renew(topic, partition, lost);
                let replicas = topic.replicas_of(partition);
                let planned = self.planned(topic);

                // An initial voter that has no entry yet will initialize the Raft group with the remaining initial
                // voters. If they are not a majority, or if a quorum of them can have missed a commit, this could put an
                // empty partition in place of the lost one. So mark them as `added`, because added replicas never
                // initialize a group.
                let remaining = planned.initial_voters(partition).len();
                let quorums_overlap = (remaining / 2 + 1) + (replicas.len() / 2 + 1) > replicas.len();
                if 2 * remaining <= replicas.len() || !quorums_overlap {
                    planned.moves.added.extend(replicas.iter().filter(|replica| **replica != lost));
                }
            }
        }
    }

    /// Puts a replica that `renew_node` once replaced back in the place of its successor, which has not caught up.
    pub(crate) fn take_back(
        &mut self,
        topic: &Arc<TopicInfo>,
        partition: i32,
        node: NodeId,
        former: ReplicaId,
    ) {
        let topic = self.planned(topic);
        let Some(successor) = topic.replica(partition, node) else { return };
        let replicas = usize::try_from(partition).ok().and_then(|index| topic.replicas.get_mut(index));
        let Some(slot) = replicas.into_iter().flatten().find(|replica| **replica == successor) else {
            return;
        };
        *slot = former;

        let moves = &mut topic.moves;
        moves.joining.remove(&successor);
        moves.replacements.remove(&successor);
        moves.added.remove(&successor);
        moves.added.insert(former);
        if moves.leaving.remove(&successor) {
            moves.leaving.insert(former);
        }
    }

    /// Keeps the winner of an unclean election and replaces all other replicas. A replacement goes on the same node as
    /// the old replica, unless that node is down and another node is available. Old replicas that are not `online` may
    /// have more records than the winner, so they are marked abandoned.
    pub(crate) fn keep_only(
        &mut self,
        topic: &Arc<TopicInfo>,
        partition: i32,
        winner: ReplicaId,
        online: impl Fn(ReplicaId) -> bool,
    ) {
        let Ok(index) = usize::try_from(partition) else { return };
        let Some(winner_node) = topic.node_of(partition, winner) else { return };
        self.count_replicas(topic);

        let before: Vec<NodeId> = topic.wanted_nodes(partition).collect();
        let mut wanted = before.clone();
        for (position, node) in before.iter().enumerate() {
            if !self.presence.alive.contains(node)
                && !topic.is_pinned(partition)
                && let Some(other) = self.best_node(topic, partition, &wanted, Some(*node))
            {
                wanted[position] = other;
            }
        }

        // Reduce the partition to the winner. `place` then adds the other nodes as in any reassignment.
        let planned = self.planned(topic);
        let Moves { added, joining, leaving, abandoned, former_factor, .. } = &mut planned.moves;
        for replica in topic.replicas_of(partition) {
            added.remove(replica);
            joining.remove(replica);
            leaving.remove(replica);
            if !online(*replica) {
                abandoned.insert(*replica);
            }
        }
        added.insert(winner);
        *former_factor = (*former_factor).max(Some(before.len()));
        planned.partitions[index] = vec![winner_node];
        planned.replicas[index] = vec![winner];

        self.adjust_load(topic.id, &before, -1);
        self.adjust_load(topic.id, &wanted, 1);
        self.place(topic, index, &wanted);
    }

    /// After `keep_only`: gives the winner's node a new, empty replica instead. Returns its ID.
    pub(crate) fn replace_winner(
        &mut self,
        topic: &TopicInfo,
        partition: i32,
        winner: ReplicaId,
        keeps_files: bool,
    ) -> ReplicaId {
        let new = ReplicaId(self.next_replica);
        self.next_replica += 1;
        self.planned(topic).replace_replica(partition, winner, new, keeps_files);
        new
    }

    /// The planned version of a topic.
    fn planned(&mut self, topic: &TopicInfo) -> &mut TopicInfo {
        self.records.entry(topic.id).or_insert_with(|| topic.clone())
    }

    /// Whether the partition's reassignment is stuck. It is stuck if a node that should get a new replica has been down
    /// for too long or is being decommissioned.
    fn is_stuck(&self, topic: &TopicInfo, partition: i32) -> bool {
        let (joining, leaving) = topic.moving(partition);
        let cannot_join = |node: &NodeId| {
            self.presence.lost.contains(node) || self.image.node_state(*node) == NodeState::Leaves
        };
        joining.iter().any(|node| !leaving.contains(node) && cannot_join(node))
    }

    /// Whether a majority of the original replicas is alive, which a membership change requires.
    fn has_live_majority(&self, topic: &TopicInfo, partition: i32) -> bool {
        let counting: Vec<NodeId> = topic.counted_nodes(partition).collect();
        2 * counting.iter().filter(|node| self.presence.alive.contains(node)).count() > counting.len()
    }

    /// Sets a partition's target nodes. They come first in its assignment, followed by the nodes that it leaves.
    fn place(&mut self, topic: &Arc<TopicInfo>, partition: usize, wanted: &[NodeId]) -> &mut TopicInfo {
        let topic = self.records.entry(topic.id).or_insert_with(|| (**topic).clone());
        let before: Vec<_> = topic.partitions[partition]
            .iter()
            .copied()
            .zip(topic.replicas[partition].iter().copied())
            .collect();
        let moves = &mut topic.moves;

        let mut after = Vec::new();
        for node in wanted {
            let replica = match before.iter().find(|(holder, _)| holder == node) {
                Some((_, replica)) => *replica,
                None => {
                    let replica = ReplicaId(self.next_replica);
                    self.next_replica += 1;
                    moves.added.insert(replica);
                    moves.joining.insert(replica);
                    replica
                }
            };

            let was_leaving = moves.leaving.remove(&replica);
            if was_leaving && !moves.joining.contains(&replica) {
                // The replica's removal is being cancelled. The Raft group may have dropped the replica already, so the
                // replica must join again. See `TopicInfo::is_reassignment_cancelled`.
                moves.joining.insert(replica);
                moves.added.remove(&replica);
            }
            after.push((*node, replica));
        }

        for (node, replica) in before {
            if !wanted.contains(&node) {
                moves.leaving.insert(replica);
                after.push((node, replica));
            }
        }

        (topic.partitions[partition], topic.replicas[partition]) = after.into_iter().unzip();
        topic
    }

    /// Whether a node has the disk space and the descriptors for another replica of this size.
    fn has_room(&self, node: NodeId, bytes: u64) -> bool {
        let load = self.load.get(&node).map_or(0, |load| *load as u64);
        self.has_disk_space(node, bytes) && self.limits.get(&node).is_none_or(|limit| load < *limit)
    }

    /// Whether a node would accept writes and stay within `replica.moves.disk.max.percent` with `bytes` more.
    fn has_disk_space(&self, node: NodeId, bytes: u64) -> bool {
        if self.ignores_disks {
            return true;
        }

        // Other programs may have filled the disk past the default limit, as on many laptops.
        if self.room.is_slight(node, bytes) && !self.image.has_disk_limit(node) {
            return self.room.fits(node, bytes);
        }

        let used_now = self.used_percent.get(&node).copied();
        let used_then = self.room.used_percent_with(node, bytes).or(used_now);
        self.room.fits(node, bytes) && !used_then.is_some_and(|used| self.image.is_too_full(node, used))
    }

    /// Picks the node for a partition's new replica. `placed` lists the nodes that have a replica now. `leaver` is the
    /// node being replaced, if any. Prefers the rack that has the fewest of its replicas. Ties go to the node with
    /// the fewest replicas of this topic, then to the node with the fewest replicas overall.
    fn best_node(
        &self,
        topic: &TopicInfo,
        index: i32,
        placed: &[NodeId],
        leaver: Option<NodeId>,
    ) -> Option<NodeId> {
        let bytes = self.room.size(topic, index);
        let stay = without(placed, leaver);
        let free =
            self.load.iter().filter(|(node, _)| !placed.contains(node) && self.has_room(**node, bytes));
        let topic_load = self.topic_load.get(&topic.id);
        let of_topic = |node: NodeId| topic_load.and_then(|counts| counts.get(&node)).copied().unwrap_or(0);
        free.min_by_key(|(node, load)| (self.rack_mates(**node, &stay), of_topic(**node), **load))
            .map(|(node, _)| *node)
    }

    /// Plans replica moves, but only those of the most urgent kind. Returns the reason for the moves, or `None` if no
    /// move was planned.
    pub(super) fn plan_moves(
        &mut self,
        grows: impl Fn(&TopicInfo) -> bool,
        meter: &Meter,
    ) -> Option<&'static str> {
        let is_automatic = self.image.plans_moves();

        // Restoring the replication factor after `alluvium recover` or an unclean election is a repair, so it runs even
        // if automatic moves are off.
        self.grow(|topic| is_automatic && grows(topic), meter);
        let have_grown = !self.records.is_empty();
        self.drain(is_automatic, meter);
        if have_grown {
            return Some("adding missing replicas");
        }
        if !self.records.is_empty() {
            return Some("nodes are being decommissioned, or have been down for too long");
        }

        self.prefer_rack(is_automatic);
        if !self.records.is_empty() {
            return Some("leaders belong in the preferred rack");
        }

        if !is_automatic {
            return None;
        }
        self.spread_racks();
        if !self.records.is_empty() {
            return Some("two replicas share a rack");
        }
        self.balance(meter)
    }

    /// Whether this plan may change a partition's replica assignment.
    fn is_movable(&self, topic: &TopicInfo, index: i32) -> bool {
        let is_free = if topic.is_moving(index) {
            self.is_stuck(topic, index)
        } else {
            self.records.get(&topic.id).is_none_or(|planned| !planned.is_moving(index))
        };
        is_free && self.has_live_majority(topic, index)
    }

    /// Plans an automatic move of a partition. If a manual assignment had pinned the partition, the move unpins it.
    /// Returns `false` if a concurrency limit is reached, or a new replica does not fit.
    fn try_move(&mut self, topic: &Arc<TopicInfo>, index: i32, placed: &[NodeId], wanted: &[NodeId]) -> bool {
        let Ok(partition) = usize::try_from(index) else { return false };
        if self.remaining_moves == 0 {
            return false;
        }

        let bytes = self.room.size(topic, index);
        let new: Vec<NodeId> = wanted.iter().copied().filter(|node| !placed.contains(node)).collect();
        if !new.iter().all(|node| self.has_disk_space(*node, bytes)) {
            return false;
        }

        if self.is_large(topic, index) {
            if new.iter().any(|node| self.incoming.get(node) >= Some(&self.max_incoming)) {
                return false;
            }
            self.add_incoming(&new);
        }
        for node in new {
            self.room.reserve(node, bytes);
        }

        self.adjust_load(topic.id, placed, -1);
        self.adjust_load(topic.id, wanted, 1);
        self.place(topic, partition, wanted).moves.pinned.remove(&index);
        self.remaining_moves -= 1;
        true
    }

    /// Plans a move for each movable partition for which `better` returns a new assignment.
    fn improve(&mut self, mut better: impl FnMut(&Self, &TopicInfo, i32, &[NodeId]) -> Option<Vec<NodeId>>) {
        for Selection { topic, partitions } in &self.select() {
            for &index in partitions {
                if self.remaining_moves == 0 {
                    return;
                }
                let placed: Vec<NodeId> = topic.wanted_nodes(index).collect();
                if self.is_movable(topic, index)
                    && let Some(wanted) = better(self, topic, index, &placed)
                {
                    self.try_move(topic, index, &placed, &wanted);
                }
            }
        }
    }

    /// Like `improve`, for moves that the cluster needs. Those that only disk space prevents are added to `waiting`.
    fn improve_or_wait(&mut self, better: impl Fn(&Self, &TopicInfo, i32, &[NodeId]) -> Option<Vec<NodeId>>) {
        self.improve(&better);
        if self.used_percent.is_empty() || self.ignores_disks {
            return;
        }

        for Selection { topic, partitions } in &self.select() {
            for &index in partitions {
                let placed: Vec<NodeId> = topic.wanted_nodes(index).collect();
                if !self.is_movable(topic, index) || better(self, topic, index, &placed).is_some() {
                    continue;
                }

                self.ignores_disks = true;
                let lacks_only_space = better(self, topic, index, &placed).is_some();
                self.ignores_disks = false;

                if lacks_only_space {
                    let bytes = self.room.size(topic, index);
                    let waiting =
                        WaitingMove { topic: Arc::clone(&topic.name), partition: index, bytes, node: None };
                    self.waiting.insert((Arc::clone(&topic.name), index), waiting);
                }
            }
        }
    }

    /// Plans all moves off the nodes that are being decommissioned at once, so that `waiting` has all that do not fit.
    pub(super) fn plan_whole_decommission(&mut self, meter: &Meter) {
        self.remaining_moves = usize::MAX;
        self.max_incoming = usize::MAX;
        self.drain(false, meter);
    }

    /// The nodes that get a replica from this plan.
    pub(super) fn recipients(&self) -> BTreeSet<NodeId> {
        let first_new = ReplicaId(self.image.next_replica());
        let mut recipients = BTreeSet::new();
        for topic in self.records.values() {
            let placed = topic.partitions.iter().flatten().zip(topic.replicas.iter().flatten());
            recipients.extend(placed.filter(|(_, replica)| **replica >= first_new).map(|(node, _)| *node));
        }
        recipients
    }

    /// Adds replicas to partitions that have too few.
    fn grow(&mut self, grows: impl Fn(&TopicInfo) -> bool, meter: &Meter) {
        let eligible: Vec<NodeId> = self.load.keys().copied().collect();
        let coordinator_factor = self.image.coordinator_factor(&eligible);
        self.improve_or_wait(|plan, topic, index, placed| {
            let grows_by_default = !topic.moves.fixed && grows(topic);
            let mut factor = match topic.moves.former_factor {
                Some(former) => former,
                None if grows_by_default => STANDARD_REPLICATION_FACTOR,
                None => return None,
            };
            factor = factor.min(eligible.len());

            // An internal topic first gets the standard factor, and only then the wider one.
            let widens =
                grows_by_default && meter.is_internal(topic) && placed.len() >= STANDARD_REPLICATION_FACTOR;
            if widens {
                factor = factor.max(coordinator_factor);
            }
            if topic.is_pinned(index)
                || placed.len() >= factor
                || eligible.len() < STANDARD_REPLICATION_FACTOR
            {
                return None;
            }

            let mut wanted = placed.to_vec();
            while wanted.len() < factor {
                wanted.push(plan.best_node(topic, index, &wanted, None)?);
            }
            if widens {
                // The coordinator stays where it is.
                return Some(wanted);
            }

            // Spread the preferred leaders over the nodes. The partition index varies the leader within a topic. The
            // topic's first replica ID varies the leader between topics, which matters for single-partition topics.
            let rotation = topic.replicas_of(0).first()?.0 + u64::from(index.unsigned_abs());
            wanted.sort_unstable();
            wanted.rotate_left((rotation % factor as u64) as usize);
            Some(wanted)
        });
    }

    /// Moves replicas off decommissioning nodes and, with `also_lost`, off nodes that have been down for too long.
    fn drain(&mut self, also_lost: bool, meter: &Meter) {
        let brokers = self.image.brokers.keys().copied();
        let must_drain = |node: &NodeId| {
            self.image.node_state(*node) == NodeState::Leaves
                || (also_lost && self.presence.lost.contains(node))
        };
        let draining: BTreeSet<NodeId> = brokers.filter(must_drain).collect();
        if draining.is_empty() {
            return;
        }

        let eligible = self.image.eligible_nodes();
        let remaining: Vec<NodeId> =
            eligible.iter().copied().filter(|node| !self.presence.lost.contains(node)).collect();
        let coordinator_factor = self.image.coordinator_factor(&remaining);
        self.improve_or_wait(|plan, topic, index, placed| {
            let mut wanted = placed.to_vec();
            // A factor that a user has chosen stays while there are enough nodes for it.
            let is_chosen =
                topic.moves.fixed || topic.is_pinned(index) || placed.len() != WIDE_REPLICATION_FACTOR;
            let may_shrink = meter.is_internal(topic) && (!is_chosen || placed.len() > remaining.len());
            if may_shrink && placed.iter().any(|node| !eligible.contains(node)) {
                plan.shrink(&mut wanted, coordinator_factor);
            }

            for position in 0..wanted.len() {
                let node = wanted[position];
                if draining.contains(&node) {
                    wanted[position] = plan.best_node(topic, index, &wanted, Some(node))?;
                }
            }
            (wanted != placed).then_some(wanted)
        });
    }

    /// Drops the replicas that are least worth keeping, until at most `factor` are left.
    fn shrink(&self, nodes: &mut Vec<NodeId>, factor: usize) {
        while nodes.len() > factor {
            let worst = nodes.iter().copied().max_by_key(|node| {
                let is_leaving = self.image.node_state(*node) == NodeState::Leaves;
                (is_leaving, !self.presence.alive.contains(node), self.rack_mates(*node, nodes))
            });
            *nodes = without(nodes, worst);
        }
    }

    pub(crate) fn into_records(self) -> Vec<MetadataRecord> {
        self.records.into_values().map(MetadataRecord::Topic).collect()
    }

    /// Validates and plans a requested reassignment.
    pub(super) fn reassign(
        &mut self,
        Move { topic, partition, to, pinning }: Move,
    ) -> Result<(), MetadataError> {
        let known = self.image.topics_by_id.get(&topic).cloned().ok_or(MetadataError::UnknownTopic)?;
        let planned = self.records.get(&topic).unwrap_or(&known);
        let index = usize::try_from(partition).ok().filter(|index| *index < planned.partitions.len());
        let index = index.ok_or(MetadataError::UnknownTopic)?;
        if pinning == Pinning::Release {
            if planned.is_pinned(partition) {
                self.planned(&known).moves.pinned.remove(&partition);
            }
            return Ok(());
        }

        let is_cancelled = to.is_none();
        let pins = !is_cancelled && pinning == Pinning::Pin;
        let sets_factor = !is_cancelled && pinning == Pinning::Keep;
        let wanted = match to {
            Some(wanted) => wanted,
            // Reject a second cancellation of the same reassignment, because it could undo the first cancellation.
            None if !planned.is_moving(partition) || planned.is_reassignment_cancelled(partition) => {
                return Err(MetadataError::NotReassigning);
            }
            None => original_nodes(planned, partition)?,
        };
        self.check_assignment(&wanted)?;

        // `former_factor` is the replication factor to restore after `alluvium recover` or an unclean election. Clear
        // the field only if this request changes the topic's replication factor. An explicit assignment of a partition
        // leaves the field set, and overrides it only for that partition.
        let moves = &mut self.place(&known, index, &wanted).moves;
        let lowers_factor = sets_factor && wanted.len() < known.wanted(partition).count();
        if lowers_factor || wanted.len() < STANDARD_REPLICATION_FACTOR {
            moves.fixed = true;
        }
        if sets_factor {
            moves.former_factor = None;
        }

        if pins {
            moves.pinned.insert(partition);
        }
        // `alluvium recover` or an unclean election left the partition with fewer replicas, and cancelling the
        // reassignment restores that smaller assignment. The user did not choose it, so unpin the partition to allow
        // automatic moves.
        if is_cancelled && moves.former_factor.is_some_and(|factor| wanted.len() < factor) {
            moves.pinned.remove(&partition);
        }
        Ok(())
    }

    /// Checks that `wanted` names distinct nodes, at least one, that exist and are not being decommissioned.
    fn check_assignment(&self, wanted: &[NodeId]) -> Result<(), MetadataError> {
        let reject = |reason: String| Err(MetadataError::Assignment(reason));
        if wanted.is_empty() {
            return reject("a partition needs a replica".to_owned());
        }
        if wanted.iter().collect::<BTreeSet<_>>().len() < wanted.len() {
            return reject(format!("a node is named twice: {wanted:?}"));
        }
        if let Some(unknown) = wanted.iter().find(|node| !self.image.brokers.contains_key(node)) {
            return reject(format!("there is no node {unknown}"));
        }
        if let Some(leaves) = wanted.iter().find(|node| self.image.node_state(**node) == NodeState::Leaves) {
            return reject(format!("node {leaves} is being decommissioned"));
        }
        Ok(())
    }
}

/// The nodes that a partition returns to if its reassignment is cancelled. Fails if all that is going on is a repair.
fn original_nodes(topic: &TopicInfo, partition: i32) -> Result<Vec<NodeId>, MetadataError> {
    let is_repaired = |node: &NodeId| {
        topic.replica(partition, *node).is_some_and(|replica| topic.moves.replacements.contains(&replica))
    };
    let is_counted = |node: &NodeId| topic.counted_nodes(partition).any(|counted| counted == *node);
    let nodes = topic.replicas_of(partition).iter().filter_map(|replica| topic.node_of(partition, *replica));
    let original: Vec<NodeId> = nodes.filter(|node| is_repaired(node) || is_counted(node)).collect();

    match original.iter().find(|node| is_repaired(node)) {
        Some(node) if topic.wanted_nodes(partition).eq(original.iter().copied()) => {
            Err(MetadataError::Assignment(format!(
                "the replica on node {node} replaces a lost or corrupt one, and a repair cannot be cancelled"
            )))
        }
        _ => Ok(original),
    }
}

fn without(nodes: &[NodeId], one: Option<NodeId>) -> Vec<NodeId> {
    nodes.iter().copied().filter(|node| Some(*node) != one).collect()
}

fn replaced(nodes: &[NodeId], old: NodeId, new: NodeId) -> Vec<NodeId> {
    nodes.iter().map(|node| if *node == old { new } else { *node }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{membership::replica_stats::ReplicaStats, metadata::BrokerInfo, tests::node_ids};

    /// Five nodes, and a partition with replicas on the first three.
    fn image() -> MetadataImage {
        cluster("     ", vec![node_ids([1, 2, 3])])
    }

    /// Builds the metadata of a cluster that has one topic with these partitions. Each character of `racks` creates one
    /// node and names that node's rack. A space means no rack.
    pub(super) fn cluster(racks: &str, partitions: Vec<Vec<NodeId>>) -> MetadataImage {
        let mut image = MetadataImage::default();
        for (id, rack) in (1..).map(NodeId).zip(racks.chars()) {
            let rack = (rack != ' ').then(|| rack.to_string());
            image.apply(MetadataRecord::Broker(BrokerInfo { id, endpoints: Vec::new(), rack, peer: None }));
        }
        let mut numbers = (100..).map(ReplicaId);
        image.apply(MetadataRecord::Topic(TopicInfo {
            name: "orders".into(),
            id: Uuid::from_u128(7),
            replicas: partitions.iter().map(|nodes| numbers.by_ref().take(nodes.len()).collect()).collect(),
            partitions,
            configs: BTreeMap::new(),
            moves: Moves::default(),
            undeleted: None,
        }));
        image
    }

    /// Runs one planning pass with all nodes alive. Returns whether anything moves.
    fn plan_moves(image: &mut MetadataImage, survey: &Survey) -> bool {
        let mut plan = Plan::new(image, all_alive(image.eligible_nodes()), survey);
        let moves = plan.plan_moves(|_| true, &Meter::default()).is_some();
        for record in plan.into_records() {
            image.apply(record);
        }
        moves
    }

    #[test]
    fn no_quorum_that_can_have_missed_a_commit_initializes_a_group() {
        for (replicas, lost, initial_voters) in [(3, 1, 2), (3, 2, 0), (5, 1, 4), (5, 2, 0)] {
            let mut image = cluster("     ", vec![node_ids(1..=replicas)]);
            for node in 1..=lost {
                let mut plan = Plan::of_all(&image);
                plan.renew_node(NodeId(node));
                for record in plan.into_records() {
                    image.apply(record);
                }
            }
            assert_eq!(
                image.topics["orders"].initial_voters(0).len(),
                initial_voters,
                "{lost} of {replicas}"
            );
        }
    }

    #[test]
    fn the_factor_before_a_recovery_holds_until_the_topics_factor_is_set() {
        let mut image = cluster("     ", vec![node_ids([1]), node_ids([1])]);
        let mut topic = (*image.topics["orders"]).clone();
        topic.moves.former_factor = Some(3);
        image.apply(MetadataRecord::Topic(topic));
        for (to, pinning, factors) in [
            (Some(node_ids([1, 2])), Pinning::Pin, [2, 3]),
            (None, Pinning::Pin, [3, 3]),
            (Some(node_ids([1])), Pinning::Pin, [1, 3]),
            (Some(node_ids([1])), Pinning::Keep, [0, 0]),
        ] {
            let mut plan = Plan::new(&image, all_alive(image.eligible_nodes()), &Survey::default());
            plan.reassign(Move { topic: image.topics["orders"].id, partition: 0, to, pinning }).unwrap();
            for record in plan.into_records() {
                image.apply(record);
            }
            assert_eq!([0, 1].map(|partition| image.topics["orders"].former_factor(partition)), factors);
        }
    }

    /// The assignment after planning has converged.
    fn converged(racks: &str, mut partitions: Vec<Vec<NodeId>>) -> Vec<Vec<NodeId>> {
        for _ in 0..100 {
            let mut image = cluster(racks, partitions.clone());
            if !plan_moves(&mut image, &Survey::default()) {
                return partitions;
            }
            let wanted = |at| image.topics["orders"].wanted_nodes(at as i32).collect();
            partitions = (0..partitions.len()).map(wanted).collect();
        }
        panic!("replicas move for ever: {partitions:?}");
    }

    proptest::proptest! {
        /// Starting from any assignment, each partition ends up with one replica per rack. Nodes in the same rack end
        /// up with about the same number of replicas.
        #[test]
        fn replicas_spread_over_racks_and_nodes(
            partitions in proptest::collection::vec(proptest::sample::subsequence(node_ids([1, 2, 3, 4, 5]), 3), 1..80),
        ) {
            let placed = converged("aabbc", partitions);
            for nodes in &placed {
                let racks: BTreeSet<i32> = nodes.iter().map(|node| (node.0 - 1) / 2).collect();
                assert_eq!(racks.len(), 3, "{placed:?}");
            }
            let load = |node| placed.iter().filter(|nodes| nodes.contains(&NodeId(node))).count();
            let uneven = 4.max(placed.len() * 3 / 25);
            assert!(load(1).abs_diff(load(2)) < uneven && load(3).abs_diff(load(4)) < uneven, "{placed:?}");
        }
    }

    #[test]
    fn a_node_gets_four_large_replicas_at_a_time_and_none_on_a_full_disk() {
        let incoming = |bytes, used| {
            let holding = ReplicaStats { offsets: 0..1, bytes, compacted_upto: 0 };
            let replicas = (100..190).map(|number| (ReplicaId(number), holding.clone())).collect();
            let survey =
                Survey { used_percent: BTreeMap::from([(NodeId(4), used)]), replicas, ..Survey::default() };
            let mut image = cluster("    ", vec![node_ids([1, 2, 3]); 30]);
            for _ in 0..3 {
                plan_moves(&mut image, &survey);
            }
            (0..30).filter(|at| image.topics["orders"].moving(*at).0 == [NodeId(4)]).count()
        };
        assert_eq!([incoming(1 << 30, 80), incoming(1 << 30, 81), incoming(1000, 81)], [MAX_INCOMING, 0, 0]);
        assert!(incoming(1000, 80) >= 20);
    }

    #[test]
    fn an_explicit_assignment_stays_until_it_is_released_or_loses_a_node() {
        let mut image = cluster("aaabc", vec![node_ids([3, 1, 2])]);
        reassign(&mut image, Some(&[3, 1, 2]));
        assert!(!plan_moves(&mut image, &Survey::default()), "although its replicas share a rack");
        let after = |change: &dyn Fn(&mut Plan), presence| {
            let (mut plan, mut image) = (Plan::new(&image, presence, &Survey::default()), image.clone());
            change(&mut plan);
            for record in plan.into_records() {
                image.apply(record);
            }
            image
        };
        let release = Move { topic: Uuid::from_u128(7), partition: 0, to: None, pinning: Pinning::Release };
        let mut released = after(&|plan| plan.reassign(release.clone()).unwrap(), presence(&[], &[]));
        assert!(plan_moves(&mut released, &Survey::default()));
        let lost = after(&|plan| plan.drain(true, &Meter::default()), presence(&[1, 2, 4, 5], &[3]));
        assert!(lost.topics["orders"].is_moving(0) && !lost.topics["orders"].is_pinned(0));
    }

    fn presence(alive: &[i32], lost: &[i32]) -> Presence {
        Presence {
            alive: alive.iter().copied().map(NodeId).collect(),
            lost: lost.iter().copied().map(NodeId).collect(),
            ..Presence::default()
        }
    }

    pub(super) fn all_alive(nodes: impl IntoIterator<Item = NodeId>) -> Presence {
        Presence { alive: nodes.into_iter().collect(), ..Presence::default() }
    }

    /// Requests or cancels a reassignment. Returns the target nodes, or `None` if there is nothing to cancel.
    fn reassign(image: &mut MetadataImage, to: Option<&[i32]>) -> Option<Vec<i32>> {
        let mut plan = Plan::new(image, presence(&[1, 2, 3, 4, 5], &[]), &Survey::default());
        plan.reassign(Move {
            topic: Uuid::from_u128(7),
            partition: 0,
            to: to.map(|nodes| node_ids(nodes.to_vec())),
            pinning: Pinning::Pin,
        })
        .ok()?;
        for record in plan.into_records() {
            image.apply(record);
        }
        Some(image.topics["orders"].wanted_nodes(0).map(|node| node.0).collect())
    }

    /// A repeated cancellation must not undo the first one.
    #[test]
    fn cancellation_is_idempotent() {
        for to in [&[1, 2, 4][..], &[1, 2], &[1, 2, 3, 4], &[4, 5], &[5]] {
            let mut image = image();
            assert_eq!(reassign(&mut image, Some(to)), Some(to.to_vec()));
            assert_eq!(
                reassign(&mut image, None).map(BTreeSet::from_iter),
                Some(BTreeSet::from([1, 2, 3])),
                "{to:?}"
            );
            assert_eq!(reassign(&mut image, None), None, "{to:?}");
            // A new reassignment can then be started and cancelled.
            assert_eq!(reassign(&mut image, Some(&[5, 1, 2])), Some(vec![5, 1, 2]));
            assert!(reassign(&mut image, None).is_some(), "{to:?}");
        }
    }

    /// If a node is down for a long time, its replicas move to other nodes. So do the replicas that were being added to
    /// it. A short outage moves nothing.
    #[test]
    fn replicas_do_not_wait_for_a_lost_node() {
        let mut image = image();
        let planned = |image: &MetadataImage, presence| {
            let mut plan = Plan::new(image, presence, &Survey::default());
            plan.drain(true, &Meter::default());
            let records = plan.into_records();
            let mut after = image.clone();
            for record in records {
                after.apply(record);
            }
            after.topics["orders"].wanted_nodes(0).map(|node| node.0).collect::<Vec<_>>()
        };
        assert_eq!(planned(&image, presence(&[1, 2, 4, 5], &[])), [1, 2, 3]);
        assert_eq!(planned(&image, presence(&[1, 2, 4, 5], &[3])), [1, 2, 4]);
        assert_eq!(
            planned(&image, presence(&[1, 4, 5], &[2, 3])),
            [1, 2, 3],
            "no majority could agree on it"
        );
        assert_eq!(reassign(&mut image, Some(&[1, 2, 4])), Some(vec![1, 2, 4]));
        assert_eq!(planned(&image, presence(&[1, 2, 3, 5], &[])), [1, 2, 4]);
        assert_eq!(planned(&image, presence(&[1, 2, 3, 5], &[4])), [1, 2, 3]);
    }

    /// Stuck moves do not count toward the concurrency limit.
    #[test]
    fn stuck_moves_do_not_use_a_slot() {
        let mut image = image();
        assert_eq!(reassign(&mut image, Some(&[1, 2, 4])), Some(vec![1, 2, 4]));
        let remaining_moves = |presence| Plan::new(&image, presence, &Survey::default()).remaining_moves;
        assert_eq!(remaining_moves(presence(&[1, 2, 3, 4, 5], &[])), MAX_CONCURRENT_MOVES.get() - 1);
        assert_eq!(remaining_moves(presence(&[1, 2, 3, 5], &[4])), MAX_CONCURRENT_MOVES.get());
        assert_eq!(remaining_moves(presence(&[1, 4, 5], &[])), MAX_CONCURRENT_MOVES.get());
    }
}
