//! Keeps a reassignment from dropping a partition's last intact replica.
//!
//! A new replica is intact: it has checked each batch that it got. Where replicas only leave, nobody may have read the remaining ones for
//! long, and a restart forgets corruption that was found. So the leader reads all its segments first.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use log_store::ReplicaId;
use tokio::time::Instant;

use super::{Reconfiguration, is_majority};
use crate::{Partition, lock, membership::replica_stats::Survey, partition::Health};

/// How long the result of reading a replica waits for its one use.
const VERIFIED_FOR: Duration = Duration::from_secs(30);

impl Reconfiguration {
    async fn survey_members(
        &self,
        partition: &Partition,
        replicas: impl Iterator<Item = ReplicaId>,
    ) -> Survey {
        self.membership
            .survey(
                replicas.filter_map(|it| Some((self.context.place_of(partition, it)?, vec![it]))).collect(),
            )
            .await
    }

    /// The first of these replicas that may take over from a leader that leaves, with its node.
    pub(super) async fn intact_heir(
        &self,
        partition: &Partition,
        heirs: Vec<ReplicaId>,
    ) -> Option<(i32, ReplicaId)> {
        let survey = self.survey_members(partition, heirs.iter().copied()).await;
        let heir = heirs.into_iter().find(|it| survey.is_intact(*it))?;
        Some((self.context.place_of(partition, heir)?, heir))
    }

    /// Whether a group can do with these voters, its leader among them: most confirm that they are online, and one is intact. A replica can be
    /// offline on a node that responds.
    pub(super) async fn can_do_with(&self, partition: &Arc<Partition>, voters: &BTreeSet<u64>) -> bool {
        let survey = self.survey_members(partition, voters.iter().copied().map(ReplicaId)).await;
        let own = partition.replica().0;
        let is_intact = |it: &u64| {
            if *it == own { partition.health() == Health::Well } else { survey.is_intact(ReplicaId(*it)) }
        };
        if !is_majority(voters, |it| *it == own || survey.replicas.contains_key(&ReplicaId(*it))) {
            return false;
        }
        let image = self.context.metadata();
        // the metadata's records are read at each start
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else {
            return voters.iter().any(is_intact);
        };
        voters.iter().any(|it| topic.moves.joining.contains(&ReplicaId(*it)) && is_intact(it))
            || is_intact(&own) && self.is_verified(partition).await
    }

    /// Whether a leader was read through a moment ago. If not, reads it, and the caller has to ask again: that may take so long that other
    /// voters are wanted by then.
    async fn is_verified(&self, partition: &Arc<Partition>) -> bool {
        {
            let mut verified = lock(&self.verified);
            verified.retain(|_, at| at.elapsed() < VERIFIED_FOR);
            if verified.remove(&partition.replica()).is_some() {
                return true;
            }
        }
        let leader = Arc::clone(partition);
        if tokio::task::spawn_blocking(move || read_as_leader(&leader)).await.unwrap_or(false) {
            lock(&self.verified).insert(partition.replica(), Instant::now());
        }
        false
    }
}

/// Reads every segment. Returns whether all are intact, and the replica has led all the time.
fn read_as_leader(partition: &Partition) -> bool {
    let epoch = || partition.offsets().ok().map(|offsets| offsets.epoch);
    let (Some(begun_in), Some(log)) = (epoch(), partition.open_log()) else { return false };
    let leads = || epoch() == Some(begun_in);
    log.segments().iter().all(|segment| {
        let read = log.scrub(segment.base_offset, |_| leads());
        // a follower's log may have been truncated meanwhile
        leads() && read.map_err(|error| partition.read_failed(error)).is_ok()
    })
}
