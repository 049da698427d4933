//! On the controller: gives the partitions of an undeleted topic their leaders, with the requests of an unclean election.
//!
//! | the partition's only replica that is not joining | what happens |
//! | --- | --- |
//! | is blank | It is filled from the bucket, and leads. |
//! | was filled in part, or stays offline | A new replica on its node takes its place. |
//! | is on a node that is down | A new replica on another node takes its place. |
//!
//! The topic accepts no write in this stage, so nothing is lost with a replica.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::{ReplicaId, coverage};
use tokio::time::Instant;
use uuid::Uuid;

use super::{FROM_BUCKET, UncleanElections, placed_replicas};
use crate::{
    NodeId, ReplicationError,
    cluster::placement::Plan,
    metadata::{TopicInfo, UndeleteStage},
    peers::NodeRequest,
    tasks,
};

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a replica was asked to fill itself, before it is asked again or replaced.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// For how long a node may report nothing of a replica.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(30);

/// What this controller has seen of one undelete.
#[derive(Default)]
struct Progress {
    asked: BTreeMap<ReplicaId, Instant>,
    offline_since: BTreeMap<ReplicaId, Instant>,
}

/// A replica that is to be filled.
#[derive(Clone, Copy)]
struct First {
    partition: i32,
    node: NodeId,
    replica: ReplicaId,
}

/// Runs until the node is dropped.
pub(crate) async fn fill_undeleted_topics(elections: Weak<UncleanElections>) {
    let mut progress: BTreeMap<Uuid, Progress> = BTreeMap::new();
    // The metadata offset at which no topic was being undeleted.
    let mut idle_offset = None;
    loop {
        tokio::time::sleep(if progress.is_empty() { IDLE_INTERVAL } else { BUSY_INTERVAL }).await;
        let Some(elections) = elections.upgrade() else { return };
        let image = elections.context.metadata();
        let mut earlier = std::mem::take(&mut progress);
        if image.archive.is_none()
            || !elections.context.is_metadata_leader()
            || idle_offset == Some(image.next_offset)
        {
            continue;
        }

        for topic in image.topics.values().filter(|topic| topic.undelete_stage() != UndeleteStage::Done) {
            let own = progress.entry(topic.id).or_insert(earlier.remove(&topic.id).unwrap_or_default());
            if topic.undelete_stage() == UndeleteStage::Replicas
                && let Err(error) = elections.fill_undeleted(topic, image.next_offset, own).await
            {
                tracing::warn!(topic = %topic.name, %error, "an undelete has failed; will retry");
            }
        }
        idle_offset = progress.is_empty().then_some(image.next_offset);
    }
}

impl UncleanElections {
    async fn fill_undeleted(
        self: &Arc<Self>,
        topic: &Arc<TopicInfo>,
        metadata_offset: i64,
        progress: &mut Progress,
    ) -> Result<(), ReplicationError> {
        let leaderless: Vec<i32> =
            topic.indexes().filter(|index| self.membership.leader(topic, *index).is_none()).collect();
        if leaderless.is_empty() {
            // Until the followers vote, one replica alone would acknowledge a write.
            if topic.is_settled() {
                self.controller
                    .advance_undelete(topic.id, UndeleteStage::Replicas, UndeleteStage::Done)
                    .await?;
                tracing::info!(topic = %topic.name, id = %topic.id, "topic undeleted");
            }
            return Ok(());
        }
        progress.asked.retain(|_, asked_at| asked_at.elapsed() < RETRY_INTERVAL);

        let down = self.membership.down_nodes().clone();
        let mut candidates = Vec::new();
        let mut successors = Vec::new();
        for partition in leaderless {
            let placed = placed_replicas(topic, partition);
            let voters: Vec<_> =
                placed.iter().filter(|(_, replica)| !topic.moves.joining.contains(replica)).collect();
            match voters[..] {
                [&(node, replica)] if !down.contains(&node) => {
                    candidates.push(First { partition, node, replica })
                }
                [] | [_] => {
                    let live = placed.iter().find(|(node, _)| self.membership.is_alive(*node));
                    successors.extend(live.map(|&(node, replica)| First { partition, node, replica }));
                }
                // Its followers have joined, so it elects a leader like any other partition.
                _ => {}
            }
        }
        candidates.retain(|first| !progress.asked.contains_key(&first.replica));

        let asked = candidates.iter().map(|first| (first.node, first.replica)).collect();
        let with_starts = false;
        let reports = self.request_log_ends(asked, with_starts).await;

        let mut blank = Vec::new();
        for first in candidates.into_iter().filter(|first| reports.responding.contains(&first.node)) {
            match reports.ends.get(&first.replica) {
                // It is being filled, or is about to lead.
                Some(end) if !end.voter_sets.is_empty() => {}
                Some(end) if end.last.is_none() => blank.push(first),
                Some(_) => successors.push(first),
                None => {
                    let since = progress.offline_since.entry(first.replica).or_insert_with(Instant::now);
                    if since.elapsed() >= OFFLINE_TIMEOUT {
                        successors.push(first);
                    }
                }
            }
        }

        progress.asked.extend(blank.iter().map(|first| (first.replica, Instant::now())));
        self.request_fills(blank, metadata_offset);
        self.start_over(topic, &successors).await
    }

    /// Does not wait, because a download may take long. The next report shows the outcome.
    fn request_fills(self: &Arc<Self>, blank: Vec<First>, metadata_offset: i64) {
        if blank.is_empty() {
            return;
        }

        let this = Arc::clone(self);
        tasks::spawn(async move {
            let replicas: Vec<_> =
                blank.iter().map(|first| (first.node, ReplicaId(first.replica.0 | FROM_BUCKET))).collect();
            this.request_for_replicas(
                NodeRequest::LeadAlone,
                &metadata_offset.to_be_bytes(),
                replicas.into_iter(),
            )
            .await;
        });
    }

    /// Gives each of these partitions new replicas, of which the one on this node is to be filled.
    async fn start_over(&self, topic: &Arc<TopicInfo>, successors: &[First]) -> Result<(), ReplicationError> {
        if successors.is_empty() {
            return Ok(());
        }

        let change_lock = self.controller.change_lock().await?;
        let image = self.context.metadata();
        if image.topics_by_id.get(&topic.id) != Some(topic) {
            return Ok(());
        }

        let alive = image.brokers.keys().copied().filter(|node| self.membership.is_alive(*node)).collect();
        let mut plan = Plan::among(&image, alive);
        for first in successors {
            let keeps_files = false;
            plan.keep_only(topic, first.partition, first.replica, |_| true);
            plan.replace_winner(topic, first.partition, first.replica, keeps_files);
        }

        coverage::mark("an undelete replaces a replica");
        self.controller.commit_and_reconcile(&change_lock, &plan.into_records()).await
    }
}
