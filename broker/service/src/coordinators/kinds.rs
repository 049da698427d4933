//! Keeps the group and transaction coordinators up to date with the cluster.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use replication::metadata::{MetadataImage, TopicInfo};

use crate::broker::Broker;

/// All coordinators of one internal topic on this node.
pub(crate) trait CoordinatorKind: Sync {
    /// The estimated bytes of their state.
    fn memory(&self, broker: &Broker) -> usize;

    /// Starts loading the partitions that this node leads.
    fn load(&self, broker: &Broker);

    fn topic_deleted(&self, broker: &Broker, topic: &TopicInfo);

    /// The topic has left the local metadata, but no known record has deleted it.
    fn topic_missing(&self, _: &Broker, _: &TopicInfo) {}
}

/// How often to check for leadership changes and deleted topics.
const METADATA_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn all(broker: &Broker) -> impl Iterator<Item = &'static dyn CoordinatorKind> {
    broker.extensions().iter().copied()
}

pub(crate) fn load(broker: &Broker) {
    all(broker).for_each(|it| it.load(broker));
}

pub(crate) fn topic_deleted(broker: &Broker, topic: &TopicInfo) {
    all(broker).for_each(|it| it.topic_deleted(broker, topic));
}

/// Starts a coordinator when this broker becomes leader of its partition, and reports the topics that are deleted through
/// another broker.
pub(super) async fn follow_cluster(broker: Weak<Broker>) {
    let mut seen = (0, Arc::<MetadataImage>::default());
    while let Some(broker) = broker.upgrade() {
        let now = (broker.node.leaders_version(), broker.node.metadata());
        if !Arc::ptr_eq(&seen.1, &now.1) {
            let gone =
                seen.1.topics_by_id.values().filter(|topic| !now.1.topics_by_id.contains_key(&topic.id));
            for topic in gone {
                if now.1.has_deleted(topic.id) {
                    topic_deleted(&broker, topic);
                } else {
                    all(&broker).for_each(|it| it.topic_missing(&broker, topic));
                }
            }
        }
        if now.0 != seen.0 {
            load(&broker);
        }
        seen = now;
        drop(broker);
        tokio::time::sleep(METADATA_POLL_INTERVAL).await;
    }
}
