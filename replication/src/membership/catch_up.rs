//! Decides whether this node holds its data, so that another one may stop.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Membership;
use crate::metadata::{MetadataImage, TopicInfo};

/// How long a replica may take to get what its leader has committed with the other followers.
const GRACE: Duration = Duration::from_millis(500);

impl Membership {
    /// Counts this node's replicas that are outside the ISR, including those that it has not opened yet.
    pub(crate) fn lagging_replicas(&self) -> usize {
        let image = self.context.metadata();
        let own = self.context.node_id();
        let mut lagging = self.needed_replicas(&image);
        lagging
            .retain(|(topic, index)| self.leader(topic, *index).is_none_or(|it| !it.in_sync.contains(&own)));
        lagging.len() + usize::from(self.is_missing_from_quorum(&image))
    }

    /// Counts this node's replicas whose log ends below their leader's high watermark. The ISR alone does not tell, because
    /// a new leader assumes for a moment that all replicas are in sync.
    pub(crate) async fn replicas_behind_leaders(&self) -> usize {
        let image = self.context.metadata();
        let needed = self.needed_replicas(&image);
        let mut behind = Vec::from_iter(needed.iter().zip(self.offsets_at_leaders(&needed).await));
        let deadline = Instant::now() + GRACE;
        loop {
            behind.retain(|((topic, index), committed)| {
                let log = self.context.partition(topic.id, *index).and_then(|it| it.open_log());
                log.zip(committed.as_ref()).is_none_or(|(log, committed)| log.next_offset() < committed.end)
            });
            if behind.is_empty() || Instant::now() >= deadline {
                return behind.len();
            }
            sleep(GRACE / 20).await;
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
        let live = image.eligible_nodes().into_iter().filter(|node| self.is_alive(*node)).count();
        let mut former = image.gone.values().filter(|gone| gone.node == self.context.node_id());
        voters.len() < 3 && live >= 3 && !voters.contains(&metadata.replica().0)
            || former.any(|gone| voters.contains(&gone.replica.0))
    }
}
