//! Moves leaders to their preferred replicas, and away from a node that should lead nothing.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use log_store::ReplicaId;
use tokio::time::Instant;

use super::{ELECTIONS_AT_ONCE, Elections, names};
use crate::{Partition, cluster::placement::NodeState};

/// How often leaders that are not the first of their placement are looked for.
const INTERVAL: Duration = Duration::from_secs(5);
/// The same while there are more of them than move at once, or the disk is full.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// The same while both hold.
const URGENT_INTERVAL: Duration = Duration::from_millis(10);
/// Most leaders that a node moves at once, unless its disk is full.
const MOVED_AT_ONCE: usize = 50;

/// A partition that is led here, and the replicas that could take it over, each with its node.
type Candidates = (Arc<Partition>, Vec<(i32, ReplicaId)>);

impl Elections {
    /// Transfers each partition to the first of its candidates that confirms that it is online and not corrupt. That a replica is in
    /// sync shows neither: on an idle partition nobody asks it. Returns how many partitions were moved.
    pub(crate) async fn transfer_leaders(&self, candidates: Vec<Candidates>, why: &str) -> usize {
        let mut asked: BTreeMap<i32, Vec<ReplicaId>> = BTreeMap::new();
        for (node, replica) in candidates.iter().flat_map(|(_, successors)| successors) {
            asked.entry(*node).or_default().push(*replica);
        }
        let survey = self.membership.survey(asked).await;
        let moves = candidates.into_iter().filter_map(|(partition, successors)| {
            Some((partition, successors.into_iter().find(|(_, replica)| survey.is_intact(*replica))?))
        });
        let moves: Vec<_> = moves
            .take(if self.context.space.admit().is_err() { ELECTIONS_AT_ONCE } else { MOVED_AT_ONCE })
            .collect();
        if !moves.is_empty() {
            self.context
                .note(&format!("leaders move: {why}"), names(moves.iter().map(|(partition, _)| partition)));
        }
        join_all(moves.into_iter().map(|(partition, to)| self.hand_over(partition, to))).await.len()
    }

    /// Transfers the leaders of a node that no other node reaches. They still replicate, but get no transaction markers, and their followers
    /// cannot replace a busy one, because a candidate's log is behind by the time that it asks for votes. Only a partition whose other
    /// replicas can elect a leader without this one is transferred.
    async fn leave_unreachable(&self) {
        let image = self.context.metadata();
        let candidates = self.context.replicas.partitions().into_iter().filter_map(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            partition.offsets().ok().filter(|_| !self.membership.may_be_replaced(&partition))?;
            let nodes: Vec<_> = topic.counted_nodes(partition.index()).collect();
            let successors = self.willing_successors(&partition, topic);
            let successors: Vec<_> =
                successors.filter(|(node, _)| !self.membership.is_isolated(*node, &nodes)).collect();
            (!successors.is_empty()).then_some((partition, successors))
        });
        self.transfer_leaders(candidates.collect(), "no other node reaches this one").await;
    }

    /// After a leader here was replaced because it committed nothing, transfers the others before each gets stuck in turn. One with
    /// uncommitted entries stays, because its successor would wait for them. Returns how many were moved.
    async fn leave_after_replacement(&self) -> usize {
        let image = self.context.metadata();
        let candidates = self.context.replicas.partitions().into_iter().filter_map(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            partition.offsets().ok().filter(|_| {
                !self.membership.may_be_replaced(&partition) && partition.awaits_commit_after().is_none()
            })?;
            let successors: Vec<_> = self.successors(&partition, topic).collect();
            (!successors.is_empty()).then_some((partition, successors))
        });
        self.transfer_leaders(candidates.collect(), "another leader on this node could not commit").await
    }
}

/// Moves leaders to the first replica of their placement once that is in sync, and away from this node while its disk is full, it is
/// unreachable or it is in maintenance, as long as the node exists.
pub(crate) async fn balance_leaders(elections: Weak<Elections>) {
    let (mut due, mut is_urgent) = (Instant::now() + INTERVAL, false);
    loop {
        tokio::time::sleep(if is_urgent { URGENT_INTERVAL } else { BUSY_INTERVAL }).await;
        let Some(elections) = elections.upgrade() else { return };
        if elections.context.replicas.progress().stays_unreachable() {
            elections.leave_unreachable().await;
            is_urgent = false;
            continue;
        }
        let progress = elections.context.replicas.progress();
        if progress.take_was_replaced() {
            while elections.leave_after_replacement().await >= MOVED_AT_ONCE && progress.is_on_probation() {}
        }
        // each leader on a full disk rejects writes, a new one too
        let is_full = elections.context.space.admit().is_err();
        if !is_full && !is_urgent && Instant::now() < due {
            continue;
        }
        let image = elections.context.metadata();
        let serves = image.node_state(elections.context.node_id()) == NodeState::Serves
            && !elections.membership.is_leaving();
        let candidates = elections.context.replicas.partitions().into_iter().filter_map(|partition| {
            let topic = image.topics_by_id.get(&partition.topic_id())?;
            let first = *topic.replicas_of(partition.index()).first()?;
            partition.offsets().ok()?;
            let leaves = !serves || is_full && !partition.is_internal();
            let successors: Vec<_> = match leaves {
                true => elections.any_successors(&partition, topic).collect(),
                false => elections
                    .successors(&partition, topic)
                    .filter(|(_, replica)| *replica == first && partition.is_followed_by(first))
                    .collect(),
            };
            (!successors.is_empty()).then_some((partition, successors))
        });
        let why = match (serves, is_full) {
            (false, _) => "this node is to lead nothing",
            (true, true) => "the disk here is full",
            (true, false) => "preferred leader election",
        };
        let moved = elections.transfer_leaders(candidates.collect(), why).await;
        is_urgent = is_full && moved >= MOVED_AT_ONCE;
        due = Instant::now() + if moved >= MOVED_AT_ONCE { BUSY_INTERVAL } else { INTERVAL };
    }
}
