//! Maintains the in-sync replicas (ISR) of the partitions that this node leads, and advances their reassignments.
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::{LogId, ReplicaId};
use tokio::time::Instant;

use super::reconfiguration::Reconfiguration;
use crate::{
    FlusherStats, Partition,
    context::{
        NodeContext,
        selection::{Cursor, SharedPartitions, Subset},
    },
    membership::Membership,
    metadata::{MetadataImage, TopicInfo},
    partition::PartitionKey,
    tasks,
};

/// How often a leader recomputes the ISR.
const ISR_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of ISR checks between full membership checks. A full check compares every Raft group's membership with
/// its replica assignment, even if no reassignment is in progress.
const MEMBERSHIP_CHECK_PERIOD: usize = 20;
/// With many replicas the period is longer, so that full checks visit this many per ISR check on average.
const MEMBERSHIP_CHECKS_PER_ROUND: usize = 150;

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
    fn resend_commit_index(&self, partition: &Arc<Partition>, topic: &TopicInfo, since: Instant) -> bool {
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
struct Led {
    replica: ReplicaId,
    /// The commit index, and when it was first seen.
    committed: Option<(u64, Instant)>,
    /// The end of the log, if all live replicas were caught up at the last check and nothing has changed since.
    caught_up: Option<Option<LogId>>,
    /// Whether a live replica lacked entries at the last check.
    is_lagging: bool,
}

/// Chooses the partitions to check, so that the work grows with what has changed.
struct Scan {
    led: HashMap<PartitionKey, Led>,
    /// The partitions that were not caught up at the last check.
    pending: BTreeSet<PartitionKey>,
    changes: Cursor,
    awake: Subset,
    shared: SharedPartitions,
    live_peers: BTreeSet<i32>,
    peer_starts: Option<u64>,
    /// The flusher's counters at the last check. If they have not changed since, no log has grown.
    written: Option<FlusherStats>,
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
        }
    }

    /// The local replicas to check now.
    fn next(&mut self, isr: &IsrTracker, is_full_check: bool) -> Vec<Arc<Partition>> {
        let context = &*isr.context;
        let starts = isr.membership.peer_starts();
        let has_peer_started = std::mem::replace(&mut self.peer_starts, starts) != starts;
        if has_peer_started {
            // A follower persists its commit index only in checkpoints, so it may restart with an older one. Make
            // `resend_commit_index` send the current index again.
            let committed = self.led.values_mut().filter_map(|led| led.committed.as_mut());
            committed.for_each(|(_, since)| *since = Instant::now());
        }
        let before =
            std::mem::replace(&mut self.live_peers, isr.membership.live_peers().into_iter().collect());
        let has_written = self.written.replace(context.flusher.stats()) != self.written;
        let pending = std::mem::take(&mut self.pending);
        let Some(mut keys) = self.changes.changed(context).filter(|_| !is_full_check && !has_peer_started)
        else {
            self.led.retain(|(topic, index), _| context.replicas.partition(*topic, *index).is_some());
            self.led.values_mut().for_each(|led| led.caught_up = None);
            return context.replicas.partitions();
        };
        keys.extend(self.shared.with(context, &(&before ^ &self.live_peers)));
        for key in &keys {
            self.led.entry(*key).and_modify(|led| led.caught_up = None);
        }
        keys.extend(pending);
        if has_written {
            let awake = self.awake.members(context).into_iter().map(|partition| partition.key());
            keys.extend(awake.filter(|key| self.led.contains_key(key)));
        }
        context.replicas.select(keys)
    }
}

impl IsrTracker {
    /// Updates a partition's ISR, and advances its reassignment.
    fn check(&self, partition: &Arc<Partition>, topic: &TopicInfo, led: &mut Led, round: &mut Round<'_>) {
        let (end, moves) = (partition.log().last_log_id(), topic.is_moving(partition.index()));
        if led.caught_up == Some(end) {
            return;
        }
        led.caught_up = None;
        let has_one = partition.is_alone() && topic.replicas_of(partition.index()).len() == 1;
        let Some((progress, upto)) = partition.progress() else { return };
        let expected = led.committed.map(|(upto, _)| upto);
        let mut since = led.committed.filter(|(before, _)| *before == upto).map(|(_, since)| since);
        let has_all = |(replica, index): &(ReplicaId, u64)| {
            end.is_some_and(|end| end.index == upto && upto == *index)
                || topic.node_of(partition.index(), *replica).is_some_and(|it| !self.membership.is_alive(it))
        };
        let all_have_all = progress.iter().all(has_all);
        if std::mem::replace(&mut led.is_lagging, !all_have_all) && all_have_all {
            // A follower that has just caught up may have got its entries without the commit index.
            since = None;
        }
        led.committed = Some((upto, since.unwrap_or_else(Instant::now)));
        if let Some(since) = since
            && !self.resend_commit_index(partition, topic, since)
            && !moves
            && all_have_all
        {
            led.caught_up = Some(end);
        }
        // If a reassignment is cancelled just as it completes, the Raft membership can end up differing from the
        // assignment in the metadata. So compare the two periodically, even if no reassignment is in progress.
        let is_compared = moves || !has_one && round.is_full_check;
        // While reassignments are paused, start no new voter change. A change that is already in joint consensus is
        // still completed.
        if is_compared && !(round.image.moves_are_paused() && partition.voter_sets().len() == 1) {
            let wanted = topic.wanted(partition.index());
            let voters =
                self.reconfiguration.reconfigure_partition(partition, wanted, expected.unwrap_or(u64::MAX));
            round.reassigned.extend(voters.filter(|_| moves).map(|voters| (Arc::clone(partition), voters)));
        }
        partition.forget_unsent(expected.unwrap_or(0));
        let index = usize::try_from(partition.index()).unwrap_or(usize::MAX);
        let (Some(nodes), Some(replicas)) = (topic.partitions.get(index), topic.replicas.get(index)) else {
            return;
        };
        let in_sync = nodes.iter().zip(replicas).enumerate().filter(|(_, (it, replica))| {
            let has = progress.iter().find(|(id, _)| id == *replica).map_or(0, |(_, index)| *index);
            // While a reassignment is adding a replica, the reported ISR omits that replica. Its in-sync bit is
            // still set as soon as it catches up. Otherwise a node could see the replica as out of sync when the
            // reassignment completes.
            let unknown = if topic.moves.joining.contains(replica) { u64::MAX } else { 0 };
            **replica == partition.replica()
                || has >= expected.unwrap_or(unknown) && self.membership.is_alive(**it)
        });
        let in_sync = in_sync.fold(0_u32, |bits, (place, _)| bits | 1 << place);
        let is_complete = nodes.iter().zip(replicas).enumerate().all(|(place, (node, replica))| {
            // The Raft group drops a replica just before the metadata does, and its successor counts only from then on.
            let is_dropped =
                || topic.moves.leaving.contains(replica) && progress.iter().all(|(id, _)| id != replica);
            in_sync >> place & 1 == 1 || is_dropped() && self.membership.is_alive(*node)
        });
        // With all bits set, the ISR stays complete when a reassignment shifts the replicas' places.
        let in_sync = if is_complete { u32::MAX } else { in_sync };
        if !moves && in_sync != partition.in_sync() {
            round.isr_changes.add(partition, nodes, in_sync);
        }
        partition.set_in_sync(in_sync);
    }
}

/// The input and the results of one round of checks.
struct Round<'a> {
    image: &'a MetadataImage,
    is_full_check: bool,
    /// The partitions whose reassignment is complete, with their voters.
    reassigned: Vec<(Arc<Partition>, BTreeSet<u64>)>,
    isr_changes: IsrChanges,
}

/// Drives Raft membership changes and updates the ISR of each partition that this node leads. A replica is in sync if
/// its node is alive and it has everything that was committed at the previous check.
pub(crate) async fn watch_replicas(isr: Weak<IsrTracker>) {
    let mut scan = Scan::new();
    let mut metadata_committed = None;
    let mut next_full_check = 0;
    for number in 0_usize.. {
        tokio::time::sleep(ISR_CHECK_INTERVAL).await;
        let Some(isr) = isr.upgrade() else { return };
        let is_full_check = number >= next_full_check;
        if is_full_check {
            next_full_check = number
                + MEMBERSHIP_CHECK_PERIOD.max(isr.context.replicas.count() / MEMBERSHIP_CHECKS_PER_ROUND);
        }
        let partitions = scan.next(&isr, is_full_check);
        let image = isr.context.metadata();
        let progress = isr.context.metadata.progress().filter(|_| isr.context.is_metadata_leader());
        let expected = std::mem::replace(&mut metadata_committed, progress.map(|(_, upto)| upto));
        if metadata_committed.is_some() {
            isr.reconfiguration.reconfigure_metadata(&image, expected.unwrap_or(u64::MAX));
            isr.context.metadata.forget_unsent(expected.unwrap_or(u64::MAX));
        }
        let mut round = Round {
            image: &image,
            is_full_check,
            reassigned: Vec::new(),
            isr_changes: IsrChanges::default(),
        };
        for partition in partitions {
            let (key, replica) = (partition.key(), partition.replica());
            let before = scan.led.remove(&key).filter(|led| led.replica == replica);
            let topic = image.topics_by_id.get(&key.0).filter(|_| partition.offsets().is_ok());
            let is_sole = |topic: &&Arc<TopicInfo>| {
                partition.is_alone() && topic.replicas_of(key.1).len() == 1 && !topic.is_moving(key.1)
            };
            let Some(topic) = topic.filter(|topic| !is_sole(topic)) else { continue };
            let mut led =
                before.unwrap_or(Led { replica, committed: None, caught_up: None, is_lagging: false });
            isr.check(&partition, topic, &mut led, &mut round);
            scan.pending.extend(led.caught_up.is_none().then_some(key));
            scan.led.insert(key, led);
        }
        let Round { reassigned, isr_changes, .. } = round;
        isr_changes.log();
        if !reassigned.is_empty() {
            tasks::spawn(async move {
                isr.reconfiguration.report_reassigned(reassigned, image.next_offset).await
            });
        }
    }
}

/// The ISR changes of one check, aggregated for logging: maps (node, is in sync) to (partition count, first partition).
#[derive(Default)]
struct IsrChanges(BTreeMap<(i32, bool), (usize, String)>);

impl IsrChanges {
    /// Counts the changes from the partition's current ISR to `in_sync`. Bit `i` of `in_sync` is set if `nodes[i]` is
    /// in sync.
    fn add(&mut self, partition: &Partition, nodes: &[i32], in_sync: u32) {
        let changed = in_sync ^ partition.in_sync();
        for (place, node) in nodes.iter().enumerate().filter(|(place, _)| changed >> place & 1 == 1) {
            let key = (*node, in_sync >> place & 1 == 1);
            self.0.entry(key).or_insert_with(|| (0, format!("{partition:?}"))).0 += 1;
        }
    }

    fn log(self) {
        for ((node, is_in_sync), (partitions, first)) in self.0 {
            match is_in_sync {
                true => tracing::info!(partitions, first, "ISR expanded: node {node} is in sync again"),
                false => tracing::info!(partitions, first, "ISR shrank: node {node} is out of sync"),
            }
        }
    }
}
