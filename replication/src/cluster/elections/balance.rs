//! Preferred leader election, and moving leadership off nodes that should not lead.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use log_store::ReplicaId;
use tokio::time::Instant;

use super::{Elections, MAX_CONCURRENT_ELECTIONS, names};
use crate::{
    NodeId, Partition, cluster::placement::NodeState, context::selection::Subset, metadata::TopicInfo,
};

/// How often to check for leaders that are not the preferred replica.
const INTERVAL: Duration = Duration::from_secs(5);
/// The check interval while transfers are backlogged or the disk is full.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// The check interval when both conditions hold: leadership transfers are backlogged, and the disk is full.
const URGENT_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of concurrent leadership transfers. While the disk is full, `MAX_CONCURRENT_ELECTIONS` applies
/// instead.
const MAX_CONCURRENT_TRANSFERS: usize = 50;

/// A partition that this node leads, and its possible successors as (node, replica).
type Candidates = (Arc<Partition>, Vec<(NodeId, ReplicaId)>);

impl Elections {
    /// Transfers each partition's leadership to its first candidate that is online and not corrupt. The candidates are
    /// asked directly: followers of an idle partition are never contacted, so even an ISR member may be offline or
    /// corrupt. Returns the number of partitions moved.
    pub(crate) async fn transfer_leaders(&self, candidates: Vec<Candidates>, reason: &str) -> usize {
        let mut requested: BTreeMap<NodeId, Vec<ReplicaId>> = BTreeMap::new();
        for (node, replica) in candidates.iter().flat_map(|(_, successors)| successors) {
            requested.entry(*node).or_default().push(*replica);
        }
        let survey = self.membership.survey(requested).await;

        let is_disk_full = self.context.is_disk_full();
        let limit = if is_disk_full { MAX_CONCURRENT_ELECTIONS.get() } else { MAX_CONCURRENT_TRANSFERS };
        let moves = candidates.into_iter().filter_map(|(partition, successors)| {
            let successor = successors.into_iter().find(|(_, replica)| survey.is_intact(*replica))?;
            Some((partition, successor))
        });
        let moves: Vec<_> = moves.take(limit).collect();
        if !moves.is_empty() {
            let names = names(moves.iter().map(|(partition, _)| partition));
            self.context.note(&format!("transferring leadership: {reason}"), names);
        }

        let transfers =
            moves.into_iter().map(|(partition, successor)| self.transfer_leadership(partition, successor));
        join_all(transfers).await.len()
    }

    /// Transfers leadership away when no peer can reach this node. The leaders on this node can still replicate, but
    /// they cannot receive transaction markers. Followers cannot depose a busy leader themselves, because a candidate's
    /// log is already behind by the time it requests votes. A partition is transferred only if its other replicas can
    /// elect a leader without this node.
    async fn transfer_while_unreachable(&self) {
        let image = self.context.metadata();
        let candidates = self.context.replicas.partitions().into_iter().filter_map(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            let is_leader = partition.is_leader();
            if !is_leader || self.membership.may_be_replaced(&partition) {
                return None;
            }

            let nodes: Vec<_> = topic.counted_nodes(partition.index()).collect();
            let successors = self.willing_successors(&partition, topic);
            let successors: Vec<_> =
                successors.filter(|(node, _)| !self.membership.is_isolated(*node, &nodes)).collect();
            (!successors.is_empty()).then_some((partition, successors))
        });
        self.transfer_leaders(candidates.collect(), "no other node reaches this one").await;
    }

    /// Called after a leader on this node was deposed for failing to commit. Transfers the node's other leaderships
    /// before those leaders get stuck too. Skips partitions with uncommitted entries, because the new leader would have
    /// to wait for those entries. Returns the number of leaderships transferred.
    async fn transfer_after_stuck_leader(&self) -> usize {
        let image = self.context.metadata();
        let candidates = self.context.replicas.partitions().into_iter().filter_map(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            let is_leader = partition.is_leader();
            if !is_leader
                || self.membership.may_be_replaced(&partition)
                || partition.awaits_commit_after().is_some()
            {
                return None;
            }

            let successors: Vec<_> = self.successors(&partition, topic).collect();
            (!successors.is_empty()).then_some((partition, successors))
        });
        self.transfer_leaders(candidates.collect(), "another leader on this node could not commit").await
    }

    /// Transfers all leaderships if this node is being drained, and those of user topics if its disk is full. Otherwise
    /// transfers those that the preferred replica can take. Returns the number of leaderships transferred.
    async fn rebalance(&self, not_preferred: &mut Subset, is_disk_full: bool) -> usize {
        let image = self.context.metadata();
        let is_draining = image.node_state(self.context.node_id()) != NodeState::Serves
            || self.membership.is_leaving()
            || self.membership.is_unfit();
        let partitions = if is_draining || is_disk_full {
            self.context.replicas.partitions()
        } else {
            not_preferred.members(&self.context)
        };

        let candidates = partitions.into_iter().filter_map(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            let preferred = *topic.replicas_of(partition.index()).first()?;
            let is_leader = partition.is_leader();
            if !is_leader {
                return None;
            }

            let must_leave = is_draining || (is_disk_full && !partition.is_internal());
            let successors: Vec<_> = if must_leave {
                self.any_successors(&partition, topic).collect()
            } else {
                self.successors(&partition, topic)
                    .filter(|(_, replica)| *replica == preferred && partition.is_followed_by(preferred))
                    .collect()
            };
            (!successors.is_empty()).then_some((partition, successors))
        });

        let reason = if is_draining {
            "this node is being drained"
        } else if is_disk_full {
            "this node's disk is full"
        } else {
            "preferred leader election"
        };
        self.transfer_leaders(candidates.collect(), reason).await
    }
}

/// Moves leadership to preferred replicas once they are in sync. Also moves leadership away from this node while the
/// node has a full disk, is unreachable, unfit or in maintenance. Runs until the node is dropped.
pub(crate) async fn balance_leaders(elections: Weak<Elections>) {
    let mut due = Instant::now() + INTERVAL;
    let mut is_urgent = false;
    let mut not_preferred = Subset::new(|image, partition| {
        let preferred = |topic: &Arc<TopicInfo>| topic.replicas_of(partition.index()).first().copied();
        partition.is_leader()
            && image.topics_by_id.get(&partition.topic_id()).and_then(preferred) != Some(partition.replica())
    });
    loop {
        tokio::time::sleep(if is_urgent { URGENT_INTERVAL } else { BUSY_INTERVAL }).await;
        let Some(elections) = elections.upgrade() else { return };

        let progress = elections.context.replicas.progress();
        if progress.stays_unreachable() {
            elections.transfer_while_unreachable().await;
            is_urgent = false;
            continue;
        }

        if progress.take_was_replaced() {
            loop {
                let moved = elections.transfer_after_stuck_leader().await;
                if moved < MAX_CONCURRENT_TRANSFERS || !progress.is_on_probation() {
                    break;
                }
            }
        }

        // While the disk is full, every leader on this node rejects writes, including newly elected leaders. So look
        // for leaderships to transfer on every iteration.
        let is_disk_full = elections.context.is_disk_full();
        if !is_disk_full && !is_urgent && Instant::now() < due {
            continue;
        }

        let moved = elections.rebalance(&mut not_preferred, is_disk_full).await;
        let has_backlog = moved >= MAX_CONCURRENT_TRANSFERS;
        is_urgent = is_disk_full && has_backlog;
        due = Instant::now() + if has_backlog { BUSY_INTERVAL } else { INTERVAL };
    }
}
