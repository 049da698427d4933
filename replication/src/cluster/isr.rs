//! Maintains the in-sync replicas (ISR) of the partitions that this node leads, and advances their reassignments.
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::{LogId, ReplicaId};
use tokio::time::Instant;

use super::reconfiguration::{Convergence, Reconfiguration};
use crate::{
    FetchWaiter, FlusherStats, NodeId, Partition,
    context::{
        NodeContext,
        selection::{Cursor, SharedPartitions, Subset},
    },
    membership::Membership,
    metadata::{MetadataImage, TopicInfo, UndeleteStage},
    partition::{PartitionKey, ReplicationProgress},
    tasks,
};

/// How often a leader recomputes the ISR.
const ISR_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often a leader tries the next step of a move between two ISR checks. A move has four steps that wait for this.
const MOVE_STEP_INTERVAL: Duration = Duration::from_millis(50);
/// The moves beyond this number advance only at ISR checks.
const MAX_FOLLOWED_MOVES: usize = 64;

/// The number of ISR checks between full membership checks. A full check compares every Raft group's membership with
/// its replica assignment, even if no reassignment is in progress.
const MEMBERSHIP_CHECK_PERIOD: usize = 20;
/// With many replicas the period is longer, so that full checks visit this many replicas per ISR check on average.
const MEMBERSHIP_CHECKS_PER_PASS: usize = 150;

/// Stands in for the previous commit index at a leader's first check. A replica that has to reach it cannot count as
/// caught up before the second check.
const UNREACHED_INDEX: u64 = u64::MAX;

/// Tracks the followers of the partitions that this node leads.
pub(crate) struct IsrTracker {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    reconfiguration: Arc<Reconfiguration>,
}

impl IsrTracker {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        reconfiguration: &Arc<Reconfiguration>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            reconfiguration: Arc::clone(reconfiguration),
        })
    }

    /// Resends the commit index if a live follower may have missed it. The leader normally sends each commit index only
    /// once. A follower that misses the update would hide the last records from consumers until the next append.
    /// `since` is the time at which the index was committed. Returns whether a resend was needed.
    fn resend_commit_index_if_missed(
        &self,
        partition: &Arc<Partition>,
        topic: &TopicInfo,
        since: Instant,
    ) -> bool {
        let silent = partition.silent_for(since.elapsed()).into_iter();
        let mut nodes = silent.filter_map(|replica| topic.node_of(partition.index(), replica));
        let is_needed = nodes.any(|node| self.membership.is_alive(node));
        if is_needed {
            partition.send_heartbeat();
        }
        is_needed
    }
}

/// What the checks remember about a partition that this node leads.
struct LeaderState {
    replica: ReplicaId,
    committed: Option<Committed>,
    /// Set if all live replicas were caught up at the last check and nothing has changed since. Checks then skip the
    /// partition until its log grows.
    caught_up: Option<CaughtUp>,
    /// Whether a live replica lacked entries at the last check.
    is_lagging: bool,
}

impl LeaderState {
    fn new(replica: ReplicaId) -> Self {
        Self { replica, committed: None, caught_up: None, is_lagging: false }
    }
}

/// What all live replicas had at the last check.
#[derive(PartialEq, Eq)]
struct CaughtUp {
    /// `None` for an empty log.
    log_end: Option<LogId>,
}

/// The commit index at the last check.
#[derive(Clone, Copy)]
struct Committed {
    index: u64,
    /// A follower that has not responded since this time may not know the index.
    since: Instant,
}

/// Chooses the partitions to check, so that the work grows with what has changed.
struct Scan {
    led: HashMap<PartitionKey, LeaderState>,
    /// The partitions that were not caught up at the last check.
    pending: BTreeSet<PartitionKey>,
    changes: Cursor,
    awake: Subset,
    shared: SharedPartitions,
    live_peers: BTreeSet<NodeId>,
    peer_starts: Option<u64>,
    /// The flusher's counters at the last check. If they have not changed since, no log has grown.
    written: Option<FlusherStats>,
    /// The end of the metadata log at the last search for new moves.
    searched_for_moves: Option<i64>,
}

impl Scan {
    fn new() -> Self {
        Self {
            led: HashMap::new(),
            pending: BTreeSet::new(),
            changes: Cursor::default(),
            awake: Subset::awake(),
            shared: SharedPartitions::default(),
            live_peers: BTreeSet::new(),
            peer_starts: None,
            written: None,
            searched_for_moves: None,
        }
    }

    /// The local replicas to check now.
    fn next(&mut self, isr: &IsrTracker, is_full_check: bool) -> Vec<Arc<Partition>> {
        let context = &*isr.context;

        let peer_starts = isr.membership.peer_starts();
        let has_peer_started = peer_starts != self.peer_starts;
        self.peer_starts = peer_starts;
        if has_peer_started {
            // A follower persists its commit index only in checkpoints, so it may restart with an older one. Make
            // `resend_commit_index_if_missed` send the current index again.
            for committed in self.led.values_mut().filter_map(|state| state.committed.as_mut()) {
                committed.since = Instant::now();
            }
        }

        let live_peers = isr.membership.live_peers().into_iter().collect();
        let live_peers_before = std::mem::replace(&mut self.live_peers, live_peers);
        let written_before = self.written.replace(context.flusher.stats());
        let pending = std::mem::take(&mut self.pending);

        let mut keys = match self.changes.changed(context) {
            Some(changed) if !is_full_check && !has_peer_started => changed,
            _ => return self.all(context),
        };
        let came_or_went = &live_peers_before ^ &self.live_peers;
        keys.extend(self.shared.with(context, &came_or_went));
        for key in &keys {
            if let Some(state) = self.led.get_mut(key) {
                state.caught_up = None;
            }
        }

        keys.extend(pending);
        if self.written != written_before {
            let awake = self.awake.members(context).into_iter().map(|partition| partition.key());
            keys.extend(awake.filter(|key| self.led.contains_key(key)));
        }
        context.replicas.select(keys)
    }

    /// `None` if the move must wait for an ISR check, because this node has not been the partition's leader at one.
    fn begin_move(&mut self, partition: &Arc<Partition>) -> Option<Moving> {
        let commit_index = partition.progress()?.commit_index;
        // Checks skip a partition without followers, so this takes their place.
        if partition.members().len() == 1 {
            let committed = Some(Committed { index: commit_index, since: Instant::now() });
            self.led
                .insert(partition.key(), LeaderState { committed, ..LeaderState::new(partition.replica()) });
        }

        let state = self.led.get(&partition.key()).filter(|state| state.replica == partition.replica())?;
        let previous_commit_index = Some(state.committed?.index);
        Some(Moving { partition: Arc::downgrade(partition), commit_index, previous_commit_index })
    }

    /// Returns all local replicas, and makes sure that none is skipped as caught up.
    fn all(&mut self, context: &NodeContext) -> Vec<Arc<Partition>> {
        self.led.retain(|(topic, index), _| context.replicas.partition(*topic, *index).is_some());
        for state in self.led.values_mut() {
            state.caught_up = None;
        }
        context.replicas.partitions()
    }
}

/// The input and the results of one pass over the partitions that `Scan` has chosen.
struct IsrPass<'a> {
    image: &'a MetadataImage,
    is_full_check: bool,
    /// The partitions whose reassignment is complete, with their voters.
    reassigned: Vec<(Arc<Partition>, BTreeSet<u64>)>,
    isr_changes: IsrChanges,
    moving: Vec<Moving>,
}

impl<'a> IsrPass<'a> {
    fn new(image: &'a MetadataImage, is_full_check: bool) -> Self {
        let isr_changes = IsrChanges::default();
        Self { image, is_full_check, reassigned: Vec::new(), isr_changes, moving: Vec::new() }
    }
}

/// A partition that was being reassigned at the last ISR check, or has begun to be since.
struct Moving {
    partition: Weak<Partition>,
    /// The commit index at that time, which a learner must reach to be promoted.
    commit_index: u64,
    /// What the last check required of an in-sync replica.
    previous_commit_index: Option<u64>,
}

impl IsrTracker {
    /// Updates a partition's ISR, and advances its reassignment.
    fn check(
        &self,
        partition: &Arc<Partition>,
        topic: &TopicInfo,
        state: &mut LeaderState,
        pass: &mut IsrPass<'_>,
    ) {
        let log_end = partition.log().last_log_id();
        if state.caught_up == Some(CaughtUp { log_end }) {
            return;
        }
        state.caught_up = None;

        let is_moving = topic.is_moving(partition.index());
        let is_unreplicated = is_only_replica(partition, topic);
        let Some(ReplicationProgress { match_indexes: progress, commit_index }) = partition.progress() else {
            return;
        };
        let previous_commit_index = state.committed.map(|committed| committed.index);

        let is_all_committed = log_end.is_some_and(|end| end.index == commit_index);
        let is_down = |replica: ReplicaId| {
            topic.node_of(partition.index(), replica).is_some_and(|node| !self.membership.is_alive(node))
        };
        let all_caught_up = progress
            .iter()
            .all(|(replica, matched)| (is_all_committed && *matched == commit_index) || is_down(*replica));
        let has_just_caught_up = state.is_lagging && all_caught_up;
        state.is_lagging = !all_caught_up;

        match state.committed {
            // A follower that has just caught up may have got its entries without the commit index. That counts as a
            // new commit index.
            Some(committed) if committed.index == commit_index && !has_just_caught_up => {
                let has_resent = self.resend_commit_index_if_missed(partition, topic, committed.since);
                if !has_resent && !is_moving && all_caught_up {
                    state.caught_up = Some(CaughtUp { log_end });
                }
            }
            _ => state.committed = Some(Committed { index: commit_index, since: Instant::now() }),
        }

        // If a reassignment is cancelled just as it completes, the Raft membership can end up differing from the
        // assignment in the metadata. So compare the two periodically, even if no reassignment is in progress.
        if is_moving || (pass.is_full_check && !is_unreplicated) {
            self.reconfigure(partition, topic, previous_commit_index, pass);
        }
        if is_moving && pass.moving.len() < MAX_FOLLOWED_MOVES {
            let partition = Arc::downgrade(partition);
            pass.moving.push(Moving { partition, commit_index, previous_commit_index });
        }
        partition.forget_unsent(previous_commit_index.unwrap_or(0));
        self.update_in_sync(partition, topic, &progress, previous_commit_index, pass);
    }

    /// Between two ISR checks: begins to follow the moves that the metadata has gained.
    fn follow_new_moves(&self, scan: &mut Scan, moving: &mut Vec<Moving>) {
        let image = self.context.metadata();
        if scan.searched_for_moves.replace(image.next_offset) == Some(image.next_offset) {
            return;
        }

        for topic in image.topics.values().filter(|topic| !topic.is_settled()) {
            for index in topic.indexes().filter(|index| topic.is_moving(*index)) {
                if moving.len() == MAX_FOLLOWED_MOVES {
                    return;
                }
                if let Some(partition) = self.context.partition(topic.id, index)
                    && !moving.iter().any(|known| known.partition.as_ptr() == Arc::as_ptr(&partition))
                {
                    moving.extend(scan.begin_move(&partition));
                }
            }
        }
    }

    /// Between two ISR checks: takes the next step of each move, and forgets those that have ended.
    fn advance_moves(&self, moving: &mut Vec<Moving>) {
        let image = self.context.metadata();
        let mut pass = IsrPass::new(&image, false);
        moving.retain(|moving| self.advance_move(moving, &mut pass));
        self.report(pass.reassigned, &image);
    }

    /// Returns whether this leader has more steps to take.
    fn advance_move(&self, moving: &Moving, pass: &mut IsrPass<'_>) -> bool {
        let Some(partition) = moving.partition.upgrade() else { return false };
        let Some(topic) = pass.image.topics_by_id.get(&partition.topic_id()) else { return false };
        let Some(progress) = partition.progress() else { return false };
        if !partition.is_leader() || !topic.is_moving(partition.index()) {
            return false;
        }

        let completed_before = pass.reassigned.len();
        self.reconfigure(&partition, topic, Some(moving.commit_index), pass);
        if pass.reassigned.len() == completed_before {
            return true;
        }

        // The new replicas must count as in sync by the time that the controller completes the move.
        self.update_in_sync(&partition, topic, &progress.match_indexes, moving.previous_commit_index, pass);
        false
    }

    /// Tells the controller of completed reassignments, in the background.
    fn report(&self, reassigned: Vec<(Arc<Partition>, BTreeSet<u64>)>, image: &MetadataImage) {
        if reassigned.is_empty() {
            return;
        }
        let reconfiguration = Arc::clone(&self.reconfiguration);
        let as_of = image.next_offset;
        tasks::spawn(async move { reconfiguration.report_reassigned(reassigned, as_of).await });
    }

    fn update_in_sync(
        &self,
        partition: &Partition,
        topic: &TopicInfo,
        progress: &[(ReplicaId, u64)],
        previous_commit_index: Option<u64>,
        pass: &mut IsrPass<'_>,
    ) {
        let index = usize::try_from(partition.index()).unwrap_or(usize::MAX);
        let (Some(nodes), Some(replicas)) = (topic.partitions.get(index), topic.replicas.get(index)) else {
            return;
        };
        let in_sync = self.in_sync_bits(partition, topic, nodes, replicas, progress, previous_commit_index);
        if !topic.is_moving(partition.index()) && in_sync != partition.in_sync() {
            pass.isr_changes.add(partition, nodes, in_sync);
        }
        partition.set_in_sync(in_sync);
    }

    /// Takes the next step toward the partition's target replicas, and notes in `pass` if a reassignment is complete.
    fn reconfigure(
        &self,
        partition: &Arc<Partition>,
        topic: &TopicInfo,
        previous_commit_index: Option<u64>,
        pass: &mut IsrPass<'_>,
    ) {
        // While reassignments are paused, start no new voter change. A change that is already in joint consensus is
        // still completed, and so is an undelete, which accepts no writes until its followers vote.
        let is_paused = pass.image.moves_are_paused() && topic.undelete_stage() == UndeleteStage::Done;
        if is_paused && partition.voter_sets().len() == 1 {
            return;
        }

        let committed = previous_commit_index.unwrap_or(UNREACHED_INDEX);
        let convergence = self.reconfiguration.reconfigure_partition(partition, topic, committed);
        if let Convergence::Complete { voters } = convergence
            && topic.is_moving(partition.index())
        {
            pass.reassigned.push((Arc::clone(partition), voters));
        }
    }

    /// The ISR as a bit set: bit `i` is set if `replicas[i]`, which is on `nodes[i]`, is in sync. `progress` has the
    /// last index that each member of the Raft group has stored.
    fn in_sync_bits(
        &self,
        partition: &Partition,
        topic: &TopicInfo,
        nodes: &[NodeId],
        replicas: &[ReplicaId],
        progress: &[(ReplicaId, u64)],
        previous_commit_index: Option<u64>,
    ) -> u32 {
        let mut in_sync = 0_u32;
        let mut is_complete = true;
        for (position, (node, replica)) in nodes.iter().zip(replicas).enumerate() {
            let matched = progress.iter().find(|(member, _)| member == replica).map(|(_, index)| *index);
            // While a reassignment is adding a replica, the reported ISR omits that replica. Its in-sync bit is
            // still set as soon as it catches up. Otherwise a node could see the replica as out of sync when the
            // reassignment completes. One that votes has caught up, perhaps under the previous leader.
            let is_learner =
                topic.moves.joining.contains(replica) && !partition.voters().contains(&replica.0);
            let required_at_first_check = if is_learner { UNREACHED_INDEX } else { 0 };
            let is_caught_up =
                matched.unwrap_or(0) >= previous_commit_index.unwrap_or(required_at_first_check);
            if *replica == partition.replica() || (is_caught_up && self.membership.is_alive(*node)) {
                in_sync |= 1 << position;
                continue;
            }

            // The Raft group drops a replica just before the metadata does, and its successor counts only from then on.
            let is_dropped = topic.moves.leaving.contains(replica) && matched.is_none();
            is_complete = is_complete && is_dropped && self.membership.is_alive(*node);
        }

        // With all bits set, the ISR stays complete when a reassignment shifts the replicas' positions.
        if is_complete { u32::MAX } else { in_sync }
    }

    /// On the controller: takes the next step toward the target membership of the metadata Raft group. Returns the
    /// group's commit index, or `None` on any other node.
    fn check_metadata(&self, image: &MetadataImage, previous_commit_index: Option<u64>) -> Option<u64> {
        let commit_index = self.context.metadata.progress()?.commit_index;
        if !self.context.is_metadata_leader() {
            return None;
        }

        let committed = previous_commit_index.unwrap_or(UNREACHED_INDEX);
        self.reconfiguration.reconfigure_metadata(image, committed);
        self.context.metadata.forget_unsent(committed);
        Some(commit_index)
    }
}

/// Whether both the Raft group and the assignment have no other replica.
fn is_only_replica(partition: &Partition, topic: &TopicInfo) -> bool {
    partition.is_alone() && topic.replicas_of(partition.index()).len() == 1
}

/// Drives Raft membership changes and updates the ISR of each partition that this node leads. A replica is in sync if
/// its node is alive and it has everything that was committed at the previous check.
pub(crate) async fn watch_replicas(isr: Weak<IsrTracker>) {
    let mut scan = Scan::new();
    let mut metadata_commit_index = None;
    let mut next_full_check = 0;
    let mut moving = Vec::new();

    let metadata_changes = Arc::new(FetchWaiter::default());
    if let Some(isr) = isr.upgrade() {
        isr.context.metadata.wait(&metadata_changes);
    }

    for pass_number in 0_usize.. {
        let next_check = Instant::now() + ISR_CHECK_INTERVAL;
        loop {
            if moving.is_empty() {
                _ = tokio::time::timeout_at(next_check, metadata_changes.wake.notified()).await;
            }
            if Instant::now() + MOVE_STEP_INTERVAL >= next_check {
                break;
            }

            // After a change, this also gives the nodes time to apply it, and to create their new replicas.
            tokio::time::sleep(MOVE_STEP_INTERVAL).await;
            let Some(isr) = isr.upgrade() else { return };
            isr.follow_new_moves(&mut scan, &mut moving);
            isr.advance_moves(&mut moving);
        }
        tokio::time::sleep_until(next_check).await;
        let Some(isr) = isr.upgrade() else { return };

        let is_full_check = pass_number >= next_full_check;
        if is_full_check {
            let period =
                MEMBERSHIP_CHECK_PERIOD.max(isr.context.replicas.count() / MEMBERSHIP_CHECKS_PER_PASS);
            next_full_check = pass_number + period;
        }
        let partitions = scan.next(&isr, is_full_check);
        let image = isr.context.metadata();
        metadata_commit_index = isr.check_metadata(&image, metadata_commit_index);

        let mut pass = IsrPass::new(&image, is_full_check);
        for partition in partitions {
            // The state is put back only if the partition still needs checks.
            let key = partition.key();
            let known = scan.led.remove(&key).filter(|state| state.replica == partition.replica());

            let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { continue };
            let is_leader = partition.is_leader();
            if !is_leader || (is_only_replica(&partition, topic) && !topic.is_moving(partition.index())) {
                continue;
            }

            let mut state = known.unwrap_or_else(|| LeaderState::new(partition.replica()));
            isr.check(&partition, topic, &mut state, &mut pass);
            if state.caught_up.is_none() {
                scan.pending.insert(key);
            }
            scan.led.insert(key, state);
        }

        pass.isr_changes.log();
        isr.report(pass.reassigned, &image);
        moving = pass.moving;
    }
}

/// The ISR changes of one pass, aggregated for logging.
#[derive(Default)]
struct IsrChanges {
    affected: BTreeMap<IsrChange, AffectedPartitions>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct IsrChange {
    node: NodeId,
    is_in_sync: bool,
}

struct AffectedPartitions {
    count: usize,
    first: String,
}

impl IsrChanges {
    /// Counts the changes from the partition's current ISR to `in_sync`. Bit `i` of `in_sync` is set if `nodes[i]` is
    /// in sync.
    fn add(&mut self, partition: &Partition, nodes: &[NodeId], in_sync: u32) {
        let changed = in_sync ^ partition.in_sync();
        for (position, node) in nodes.iter().enumerate() {
            let bit = 1 << position;
            if changed & bit != 0 {
                let change = IsrChange { node: *node, is_in_sync: in_sync & bit != 0 };
                let none_yet = || AffectedPartitions { count: 0, first: format!("{partition:?}") };
                self.affected.entry(change).or_insert_with(none_yet).count += 1;
            }
        }
    }

    fn log(self) {
        for (IsrChange { node, is_in_sync }, AffectedPartitions { count: partitions, first }) in self.affected
        {
            if is_in_sync {
                tracing::info!(partitions, first, "ISR expanded: node {node} is in sync again");
            } else {
                tracing::info!(partitions, first, "ISR shrank: node {node} is out of sync");
            }
        }
    }
}
