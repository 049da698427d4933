//! Undoes the deletion of topics and records, from the bucket. `replication::tier` has the objects and the replicas.
//!
//! Before a deletion, `tails` makes the replicas reject writes (it *seals* them), and uploads their last records. `groups`
//! collects the groups' offsets. These go into the bucket with the topic's metadata, as its *description*.
//!
//! For an undelete, `calls` creates the topic, `groups` stores the offsets, and `replication` fills the replicas.
//!
//! `removed` does the same for trims and lowered retention, and `prospect` tells a preview what can be undone.

pub mod api;
mod calls;
mod dead_letters;
mod groups;
pub(crate) mod prospect;
mod removed;
mod tails;

use std::{sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::safekeeping::{Safekeeper, Unsaved},
    partitions::Topic,
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::{BoxFuture, join_all};
use replication::{
    NodeId, Partition,
    metadata::{Configs, TopicInfo, UndeleteStage},
    tier::Description,
};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

/// A bucket that does not respond within this time counts as unreachable, and nothing more waits for it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(3);

pub fn register(broker: &mut Broker) {
    broker.extend::<dyn Safekeeper>(&Bucket);
    calls::register(broker);
    groups::register(broker);
    removed::register(broker);
    tails::register(broker);
}

/// Whether what is deleted of a topic stays in the bucket for `remote.log.delete.delay.ms`.
fn is_undoable(broker: &Broker, topic: &Topic) -> bool {
    broker.node().metadata().owns_archive() && topic.config.remote.is_enabled && !topic.is_internal()
}

/// False also if an operator has stopped the uploads.
fn saves_last_records(broker: &Broker, topic: &Topic) -> bool {
    is_undoable(broker, topic)
        && topic.config.remote.uploads()
        && !broker.node().metadata().is_archive_paused()
}

async fn is_bucket_reachable(broker: &Broker) -> bool {
    matches!(timeout(PROBE_TIMEOUT, broker.node().tier().probe()).await, Ok(Ok(())))
}

struct Bucket;

impl Safekeeper for Bucket {
    fn before_deletion<'a>(
        &self,
        broker: &'a Arc<Broker>,
        topics: &'a [Arc<TopicInfo>],
        is_final: bool,
    ) -> BoxFuture<'a, Unsaved> {
        Box::pin(prepare_deletion(broker, topics, is_final))
    }

    fn after_deletion<'a>(&self, broker: &'a Arc<Broker>, topics: &'a [Arc<TopicInfo>]) -> BoxFuture<'a, ()> {
        let mut kept = topics.to_vec();
        kept.retain(|info| {
            broker.partitions().topic_by_id(info.id).is_some_and(|topic| is_undoable(broker, &topic))
        });
        Box::pin(async move { tails::unseal(broker, &kept).await })
    }

    fn before_trim<'a>(
        &self,
        broker: &'a Broker,
        topic: &'a Topic,
        partition: &'a Arc<Partition>,
        offset: i64,
        deadline: Instant,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            !saves_last_records(broker, topic)
                || tails::upload_below(broker, partition, offset, deadline).await
                // No upload could save what only the bucket has, as after a repair that lost the log's start.
                || partition.offsets().is_ok_and(|offsets| offset <= offsets.local_start)
        })
    }

    fn before_settings<'a>(
        &self,
        broker: &'a Arc<Broker>,
        topic: Uuid,
        planned: &'a Configs,
    ) -> BoxFuture<'a, ()> {
        Box::pin(removed::prepare_settings(broker, topic, planned))
    }

    fn before_defaults<'a>(
        &self,
        broker: &'a Arc<Broker>,
        scope: Option<NodeId>,
        planned: &'a Configs,
    ) -> BoxFuture<'a, ()> {
        Box::pin(removed::prepare_defaults(broker, scope, planned))
    }
}

/// Puts into the bucket what an undelete needs. Each step has a deadline. Unless the deletion `is_final`, it is refused
/// for a topic whose last records should have been uploaded, but were not.
async fn prepare_deletion(broker: &Arc<Broker>, topics: &[Arc<TopicInfo>], is_final: bool) -> Unsaved {
    let mut topics: Vec<_> =
        topics.iter().filter_map(|info| broker.partitions().topic_by_id(info.id)).collect();
    topics.retain(|topic| is_undoable(broker, topic) && topic.info.require_unprotected().is_ok());
    if topics.is_empty() {
        return Unsaved::default();
    }

    let is_reachable = is_bucket_reachable(broker).await;
    let mut sealed = Vec::new();
    for topic in &topics {
        if saves_last_records(broker, topic) && topic.info.undelete_stage() == UndeleteStage::Done {
            sealed.push(Arc::clone(&topic.info));
        }
    }
    let uploaded = tails::seal_and_upload(broker, &sealed, is_reachable).await;
    let saved = groups::save(broker, topics.iter().map(|topic| topic.id()).collect()).await;

    let image = broker.node().metadata();
    let mut unsaved = Unsaved::default();
    let mut writes = Vec::new();
    for topic in &topics {
        let mut description = Description::new(&image, &topic.info, broker.clock.now_ms());
        description.groups = saved.encode(topic.id());
        description.has_all_groups = saved.is_complete;

        // A topic has no new records before its undelete has ended.
        let has_tail = topic.info.undelete_stage() == UndeleteStage::Done;
        // `incomplete` begins with all partitions.
        description
            .incomplete
            .retain(|index| has_tail && !uploaded.contains(&PartitionId::new(topic.id(), *index)));
        if !description.incomplete.is_empty() {
            if !is_final && saves_last_records(broker, topic) {
                unsaved.refused.insert(topic.id());
                continue;
            }
            let partitions = description.incomplete.len();
            tracing::warn!(topic = %topic.name(), partitions, "deleting a topic whose last records were not uploaded");
            unsaved.incomplete.insert(topic.id());
        }
        writes.push(broker.node().tier().describe_deleted(description));
    }

    // The controller repeats a write that fails.
    if is_reachable {
        let _ = timeout(DESCRIPTION_TIMEOUT, join_all(writes)).await;
    }
    unsaved
}
