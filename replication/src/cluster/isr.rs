//! Maintains the in-sync replicas (ISR) of the partitions that this node leads, and advances their reassignments.
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::{LogId, ReplicaId};
use tokio::time::Instant;

use super::reconfiguration::Reconfiguration;
use crate::{Partition, context::NodeContext, membership::Membership, metadata::TopicInfo};

/// How often a leader recomputes the ISR.
const ISR_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of ISR checks between full membership checks. A full check compares every Raft group's membership with
/// its replica assignment, even if no reassignment is in progress.
const MEMBERSHIP_CHECK_PERIOD: usize = 20;
/// With many leaders the period is longer, so that full checks visit this many per ISR check on average.
const MEMBERSHIP_CHECKS_PER_ROUND: usize = 50;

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

/// Drives Raft membership changes and updates the ISR of each partition that this node leads. A replica is in sync if
/// its node is alive and it has everything that was committed at the previous check.
pub(crate) async fn watch_replicas(isr: Weak<IsrTracker>) {
    // Each Raft group's commit index, and when that index was first seen.
    let mut committed: HashMap<ReplicaId, (u64, Instant)> = HashMap::new();
    // Raft groups whose live replicas were all caught up at the last check, with their last log ID at that time.
    let mut caught_up_groups: HashMap<ReplicaId, Option<LogId>> = HashMap::new();
    // Raft groups in which a live replica lacked entries at the last check.
    let mut lagging: HashSet<ReplicaId> = HashSet::new();
    let mut seen = None;
    let mut led = Vec::new();
    // The flusher's counters at the last check. `None` unless all Raft groups were caught up at that check. If the
    // counters have not changed since, no log has grown.
    let mut idle_stats = None;
    let mut starts = None;
    let mut next_full_check = 0;
    for round in 0_usize.. {
        tokio::time::sleep(ISR_CHECK_INTERVAL).await;
        let Some(isr) = isr.upgrade() else { return };
        let image = isr.context.metadata();
        let started = isr.membership.peer_starts();
        if std::mem::replace(&mut starts, started) != started {
            // A peer has started since the last check. A follower persists its commit index only in checkpoints, so it
            // may restart with an older one. Make `resend_commit_index` send the current index again.
            committed.values_mut().for_each(|(_, since)| *since = Instant::now());
            seen = None;
        }
        let now =
            Some((image.next_offset, isr.context.replicas.changes().version(), isr.membership.live_peers()));
        let is_full_check = round >= next_full_check;
        if is_full_check {
            next_full_check = round + MEMBERSHIP_CHECK_PERIOD.max(led.len() / MEMBERSHIP_CHECKS_PER_ROUND);
        }
        if seen != now || is_full_check {
            seen = now;
            caught_up_groups.clear();
            idle_stats = None;
            let all = isr.context.replicas.partitions();
            led = all.iter().filter(|partition| partition.offsets().is_ok()).map(Arc::downgrade).collect();
            committed.retain(|replica, _| {
                isr.context.replicas.by_replica(*replica).is_some_and(|it| it.offsets().is_ok())
            });
            lagging.retain(|replica| committed.contains_key(replica));
        }
        if isr.context.is_metadata_leader()
            && let Some((_, upto)) = isr.context.metadata.progress()
        {
            let expected = committed.get(&isr.context.metadata.replica()).map_or(u64::MAX, |(upto, _)| *upto);
            isr.reconfiguration.reconfigure_metadata(&image, expected);
            isr.context.metadata.forget_unsent(expected);
            committed.insert(isr.context.metadata.replica(), (upto, Instant::now()));
        }
        let written = Some(isr.context.flusher.stats());
        if std::mem::replace(&mut idle_stats, written) == written {
            continue;
        }
        let (mut settled, mut isr_changes) = (Vec::new(), IsrChanges::default());
        for partition in led.iter().filter_map(Weak::upgrade) {
            let end = partition.log().last_log_id();
            if caught_up_groups.get(&partition.replica()) == Some(&end) {
                continue;
            }
            let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { continue };
            let moves = topic.is_moving(partition.index());
            let has_one = partition.is_alone() && topic.replicas_of(partition.index()).len() == 1;
            // If a reassignment is cancelled just as it completes, the Raft membership can end up differing from the
            // assignment in the metadata. So compare the two periodically, even if no reassignment is in progress.
            let is_compared = moves || !has_one && is_full_check;
            if has_one && !moves || partition.offsets().is_err() {
                continue;
            }
            idle_stats = None;
            let Some((progress, upto)) = partition.progress() else { continue };
            let last = committed.get(&partition.replica()).copied();
            let expected = last.map(|(upto, _)| upto);
            let mut since = last.filter(|(before, _)| *before == upto).map(|(_, since)| since);
            let has_all = |(replica, index): &(ReplicaId, u64)| {
                end.is_some_and(|end| end.index == upto && upto == *index)
                    || topic
                        .node_of(partition.index(), *replica)
                        .is_some_and(|it| !isr.membership.is_alive(it))
            };
            let all_have_all = progress.iter().all(has_all);
            if !all_have_all {
                lagging.insert(partition.replica());
            } else if lagging.remove(&partition.replica()) {
                // A follower that has just caught up may have got its entries without the commit index.
                since = None;
            }
            committed.insert(partition.replica(), (upto, since.unwrap_or_else(Instant::now)));
            if let Some(since) = since
                && !isr.resend_commit_index(&partition, topic, since)
                && !moves
                && all_have_all
            {
                caught_up_groups.insert(partition.replica(), end);
            }
            // While reassignments are paused, start no new voter change. A change that is already in joint consensus is
            // still completed.
            if is_compared && !(image.moves_are_paused() && partition.voter_sets().len() == 1) {
                let wanted = topic.wanted(partition.index());
                let voters = isr.reconfiguration.reconfigure_partition(
                    &partition,
                    wanted,
                    expected.unwrap_or(u64::MAX),
                );
                settled.extend(voters.filter(|_| moves).map(|voters| (Arc::clone(&partition), voters)));
            }
            partition.forget_unsent(expected.unwrap_or(0));
            let index = usize::try_from(partition.index()).unwrap_or(usize::MAX);
            let (Some(nodes), Some(replicas)) = (topic.partitions.get(index), topic.replicas.get(index))
            else {
                continue;
            };
            let in_sync = nodes.iter().zip(replicas).enumerate().filter(|(_, (it, replica))| {
                let has = progress.iter().find(|(id, _)| id == *replica).map_or(0, |(_, index)| *index);
                // While a reassignment is adding a replica, the reported ISR omits that replica. Its in-sync bit is
                // still set as soon as it catches up. Otherwise a node could see the replica as out of sync when the
                // reassignment completes.
                let unknown = if topic.moves.joining.contains(replica) { u64::MAX } else { 0 };
                **replica == partition.replica()
                    || has >= expected.unwrap_or(unknown) && isr.membership.is_alive(**it)
            });
            let in_sync = in_sync.fold(0, |bits, (place, _)| bits | 1 << place);
            if !moves && in_sync != partition.in_sync() {
                isr_changes.add(&partition, nodes, in_sync);
            }
            partition.set_in_sync(in_sync);
        }
        isr_changes.log();
        if !settled.is_empty() {
            let isr = Arc::clone(&isr);
            tokio::spawn(
                async move { isr.reconfiguration.report_reassigned(settled, image.next_offset).await },
            );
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
