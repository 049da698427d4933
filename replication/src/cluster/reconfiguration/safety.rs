//! Keeps a reassignment from dropping a partition's last intact replica.
//!
//! A new replica is known to be intact, because it verified each batch that it received. A reassignment that only
//! removes replicas has no such guarantee. The remaining replicas may not have been read for a long time, and a restart
//! forgets any corruption that was detected. The leader therefore scrubs (verifies) all its segments before such a
//! reassignment.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use log_store::ReplicaId;
use tokio::time::Instant;

use super::{Reconfiguration, is_majority};
use crate::{NodeId, Partition, lock, membership::replica_stats::Survey, partition::Health, tasks};

/// How long a successful scrub stays valid. Each result is used only once.
const VERIFIED_FOR: Duration = Duration::from_secs(30);

impl Reconfiguration {
    async fn survey_members(
        &self,
        partition: &Partition,
        replicas: impl Iterator<Item = ReplicaId>,
    ) -> Survey {
        let by_node = replicas
            .filter_map(|replica| Some((self.context.node_of_replica(partition, replica)?, vec![replica])));
        self.membership.survey(by_node.collect()).await
    }

    /// Picks the first leadership candidate in `successor_ids` whose replica is intact. Returns (node ID, replica ID).
    pub(super) async fn intact_successor(
        &self,
        partition: &Partition,
        successor_ids: Vec<ReplicaId>,
    ) -> Option<(NodeId, ReplicaId)> {
        let survey = self.survey_members(partition, successor_ids.iter().copied()).await;
        let successor = successor_ids.into_iter().find(|replica| survey.is_intact(*replica))?;
        Some((self.context.node_of_replica(partition, successor)?, successor))
    }

    /// Whether it is safe to switch to `voters`, a set that includes the leader. A majority of the voters must confirm
    /// that they are online, and at least one voter must be intact. Node liveness is not enough, because a replica can
    /// be offline on a live node.
    ///
    /// If only the leader can vouch for the records, the first call scrubs its whole log and returns `false`.
    pub(super) async fn is_safe_voter_set(&self, partition: &Arc<Partition>, voters: &BTreeSet<u64>) -> bool {
        let survey = self.survey_members(partition, voters.iter().copied().map(ReplicaId)).await;
        let own = partition.replica().0;
        let is_online = |voter: &u64| *voter == own || survey.replicas.contains_key(&ReplicaId(*voter));
        if !is_majority(voters, is_online) {
            return false;
        }

        let is_intact = |voter: &u64| {
            if *voter == own {
                partition.health() == Health::Healthy
            } else {
                survey.is_intact(ReplicaId(*voter))
            }
        };
        let image = self.context.metadata();
        // The metadata log is read in full at every start, so it needs no separate scan for corruption (scrub).
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else {
            return voters.iter().any(is_intact);
        };

        let has_intact_new_replica =
            voters.iter().any(|voter| topic.moves.joining.contains(&ReplicaId(*voter)) && is_intact(voter));
        if has_intact_new_replica {
            return true;
        }
        if !is_intact(&own) {
            return false;
        }
        if self.take_recent_scrub(partition.replica()) {
            return true;
        }

        // The target voters may change during a long scrub, so its result counts only for the next call.
        self.scrub_and_remember(partition).await;
        false
    }

    /// Whether a local replica has passed a scrub within `VERIFIED_FOR`. Uses that result up.
    fn take_recent_scrub(&self, replica: ReplicaId) -> bool {
        let mut verified = lock(&self.verified);
        verified.retain(|_, at| at.elapsed() < VERIFIED_FOR);
        verified.remove(&replica).is_some()
    }

    /// Scrubs the leader's log, and keeps a success for `Self::take_recent_scrub`.
    async fn scrub_and_remember(&self, partition: &Arc<Partition>) {
        let leader = Arc::clone(partition);
        let is_intact = tasks::spawn_blocking(move || scrub_as_leader(&leader)).await.unwrap_or(false);
        if is_intact {
            lock(&self.verified).insert(partition.replica(), Instant::now());
        }
    }
}

/// Scrubs every segment. Returns whether all are intact and the replica remained leader throughout.
fn scrub_as_leader(partition: &Partition) -> bool {
    let epoch = || partition.offsets().ok().map(|offsets| offsets.epoch);
    let (Some(begun_in), Some(log)) = (epoch(), partition.open_log()) else { return false };
    let leads = || epoch() == Some(begun_in);

    for segment in log.segments().iter() {
        let scrubbed = log.scrub(segment.base_offset, log_store::log::AfterScrub::Keep, |_| leads());
        // If this replica has lost leadership, its log may have been truncated during the scrub. Ignore read errors in
        // that case.
        if !leads() {
            return false;
        }
        if let Err(error) = scrubbed {
            partition.read_failed(error);
            return false;
        }
    }
    true
}
