//! Decides whether this node holds its data, so that another one may stop.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Membership;
use crate::metadata::{MetadataImage, STANDARD_REPLICATION_FACTOR, TopicInfo};

/// How long a replica may take to get what its leader has committed with the other followers.
const GRACE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl Membership {
    /// Counts this node's replicas that are outside the ISR, including those that it has not opened yet, and
    /// the metadata replica if the quorum waits for it.
    pub(crate) fn lagging_replicas(&self) -> usize {
        let image = self.context.metadata();
        let own = self.context.node_id();
        let is_in_sync =
            |topic, index| self.leader(topic, index).is_some_and(|leader| leader.in_sync.contains(&own));

        let needed = self.needed_replicas(&image);
        let lagging = needed.into_iter().filter(|(topic, index)| !is_in_sync(*topic, *index)).count();
        if self.is_missing_from_quorum(&image) { lagging + 1 } else { lagging }
    }

    /// Counts this node's replicas whose log ends below their leader's high watermark. The ISR alone does not tell, because
    /// a new leader assumes for a moment that all replicas are in sync.
    pub(crate) async fn replicas_behind_leaders(&self) -> usize {
        let image = self.context.metadata();
        let needed = self.needed_replicas(&image);
        let leader_offsets = self.offsets_at_leaders(&needed).await;
        let mut behind: Vec<_> = needed.iter().zip(leader_offsets).collect();

        let deadline = Instant::now() + GRACE;
        loop {
            behind.retain(|((topic, index), committed)| {
                let log = self.context.partition(topic.id, *index).and_then(|partition| partition.open_log());
                match (log, committed) {
                    (Some(log), Some(committed)) => log.next_offset() < committed.end,
                    // The replica is not open, or its leader has not responded.
                    _ => true,
                }
            });
            if behind.is_empty() || Instant::now() >= deadline {
                return behind.len();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The partitions that count on this node's replica. A sole replica has nothing to catch up with.
    fn needed_replicas<'a>(&self, image: &'a MetadataImage) -> Vec<(&'a TopicInfo, i32)> {
        let mut needed = Vec::new();
        for topic in image.topics.values() {
            for (index, replica) in topic.placed_on(self.context.node_id()) {
                if topic.replicas_of(index).len() > 1 && !topic.is_planned_addition(index, replica) {
                    needed.push((&**topic, index));
                }
            }
        }
        needed
    }

    /// Whether the metadata quorum waits for this node: to replace the vote of its lost data directory, or to grow to
    /// three voters.
    fn is_missing_from_quorum(&self, image: &MetadataImage) -> bool {
        let metadata = &self.context.metadata;
        let voters = metadata.voters();
        let live_nodes = image.eligible_nodes().into_iter().filter(|node| self.is_alive(*node)).count();

        let can_grow =
            voters.len() < STANDARD_REPLICATION_FACTOR && live_nodes >= STANDARD_REPLICATION_FACTOR;
        if can_grow && !voters.contains(&metadata.replica().0) {
            return true;
        }

        let own = self.context.node_id();
        image.gone.values().any(|gone| gone.node == own && voters.contains(&gone.replica.0))
    }
}
