//! Keeps the group and transaction coordinators up to date with the cluster.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use replication::{
    NodeFault,
    metadata::{MetadataImage, TopicInfo},
};

use crate::broker::{Broker, BrokerInternals};

/// All coordinators of one internal topic on this node.
pub(crate) trait CoordinatorKind: Sync {
    /// The estimated bytes of their state.
    fn memory(&self, broker: &Broker) -> usize;

    /// What they hold, as the label of a metric and as the node's fault if that fills their memory.
    fn content(&self) -> (&'static str, NodeFault);

    /// Removes unused state of about `bytes`, oldest first. Returns the number of groups or IDs.
    fn evict(&self, broker: &Broker, bytes: usize) -> usize;

    /// Starts loading the partitions that this node leads.
    fn load(&self, broker: &Broker);

    /// Applies the settings in effect.
    fn configure(&self, broker: &Broker);

    fn topic_deleted(&self, broker: &Broker, topic: &TopicInfo);

    /// The topic has left the local metadata, but no known record has deleted it.
    fn topic_missing(&self, _: &Broker, _: &TopicInfo) {}
}

/// How often to check for leadership changes and deleted topics.
const METADATA_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn all(broker: &Broker) -> impl Iterator<Item = &'static dyn CoordinatorKind> {
    broker.extensions().iter().copied()
}

pub fn load(broker: &Broker) {
    for kind in all(broker) {
        kind.load(broker);
    }
}

pub(crate) fn configure(broker: &Broker) {
    for kind in all(broker) {
        kind.configure(broker);
    }
}

pub fn topic_deleted(broker: &Broker, topic: &TopicInfo) {
    for kind in all(broker) {
        kind.topic_deleted(broker, topic);
    }
}

/// Starts a coordinator when this broker becomes leader of its partition, and reports the topics that are deleted through
/// another broker.
pub(super) async fn follow_cluster(broker: Weak<Broker>) {
    let mut last_leaders_version = 0;
    let mut last_image = Arc::<MetadataImage>::default();
    while let Some(broker) = broker.upgrade() {
        let leaders_version = broker.node.leaders_version();
        let image = broker.node.metadata();

        if !Arc::ptr_eq(&last_image, &image) {
            report_removed_topics(&broker, &last_image, &image);
        }
        if leaders_version != last_leaders_version {
            load(&broker);
        }

        last_leaders_version = leaders_version;
        last_image = image;
        drop(broker);
        tokio::time::sleep(METADATA_POLL_INTERVAL).await;
    }
}

fn report_removed_topics(broker: &Broker, before: &MetadataImage, after: &MetadataImage) {
    let removed = before.topics_by_id.values().filter(|topic| !after.topics_by_id.contains_key(&topic.id));
    for topic in removed {
        if after.has_deleted(topic.id) {
            topic_deleted(broker, topic);
        } else {
            for kind in all(broker) {
                kind.topic_missing(broker, topic);
            }
        }
    }
}
