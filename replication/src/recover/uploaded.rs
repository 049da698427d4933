//! What a recovery takes from the bucket of tiered storage: the records, topics and settings that the survivor lacks.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use futures_util::future::BoxFuture;
use log_store::{ReplicaId, config::LogConfig};

use super::{NO_NODE, survivor::Survivor};
use crate::{
    NodeId, ReplicationError,
    archive::{
        CLUSTER,
        cluster::ClusterBackup,
        document::TAKEN_OVER,
        store::{Archive, Stored},
    },
    cluster::elections::uploaded::{Behind, check_all, is_bucket_ahead, manifests, unknown_bucket},
    context::NodeContext,
    metadata::{MetadataImage, MetadataRecord, TopicInfo},
    node::Unopened,
    partition::PartitionKey,
    replicas::log_config,
};

#[derive(Default)]
pub(super) struct Uploaded {
    /// Changes of the metadata that the survivor has missed.
    pub(super) records: Vec<MetadataRecord>,
    pub(super) manifests: HashMap<PartitionKey, Stored>,
    /// The compacted partitions that have lost their first segments, and of which the bucket has everything.
    incomplete: HashSet<PartitionKey>,
    /// A node that needs no other may still be behind: it is an old backup, or has been repaired.
    pub(super) is_ahead: bool,
}

impl Uploaded {
    /// This node is the first of `survivors`.
    pub(super) fn load(
        unopened: &Unopened,
        survivors: Vec<NodeId>,
        is_preview: bool,
    ) -> BoxFuture<'static, Result<Self, ReplicationError>> {
        let mut image = Arc::clone(&unopened.known);
        let store = unopened.replicas.store.as_ref();
        if let Some(store) = store {
            store.learn(&image);
        }
        let archive = Archive::current(store);
        let defaults = unopened.replicas.log_defaults(&image);
        let replicas = unopened
            .groups
            .iter()
            .map(|group| ((group.state.topic_id, group.state.partition), Survivor::of(group)))
            .collect();

        Box::pin(async move {
            if !image.owns_archive() {
                return Ok(Self::default());
            }
            let archive = archive.map_err(unknown_bucket)?;

            let records = missed_records(&archive, &image, survivors[0]).await?;
            for record in &records {
                Arc::make_mut(&mut image).apply(record.clone());
            }

            let partitions: Vec<_> = image
                .topics
                .values()
                .flat_map(|topic| topic.indexes().map(|index| (topic.id, index)))
                .collect();
            let manifests = manifests(&image, Ok(archive.clone()), &partitions).await?;
            let mut uploaded = Self { records, manifests, ..Self::default() };

            let behind = uploaded.find_behind(&image, &partitions, replicas, &survivors, &defaults);
            for checked in check_all(&behind, &archive, &defaults, is_preview).await {
                checked?;
            }
            uploaded.is_ahead = !uploaded.records.is_empty() || !behind.is_empty();
            Ok(uploaded)
        })
    }

    /// Returns the partitions that are to continue from the bucket, and notes which of them are `incomplete`.
    fn find_behind(
        &mut self,
        image: &MetadataImage,
        partitions: &[PartitionKey],
        mut replicas: HashMap<PartitionKey, Survivor>,
        survivors: &[NodeId],
        defaults: &LogConfig,
    ) -> Vec<Behind> {
        let own = survivors[0];
        let mut behind = Vec::new();
        for &key in partitions {
            let (topic_id, partition) = key;
            let topic = &image.topics_by_id[&topic_id];
            // With a replica on another survivor, a later election decides.
            if survivors.iter().any(|node| *node != own && topic.replica(partition, *node).is_some()) {
                continue;
            }

            let survivor = replicas.remove(&key).unwrap_or_default();
            let stored = &self.manifests[&key];
            let is_incomplete = survivor.is_completed_by(&stored.manifest, &log_config(topic, defaults));
            if is_incomplete {
                self.incomplete.insert(key);
            }

            let Survivor { last, log_start, local_offsets, .. } = survivor;
            if is_incomplete || is_bucket_ahead(stored, last, local_offsets.end) {
                behind.push(Behind { topic: Arc::clone(topic), partition, log_start, local_offsets });
            }
        }
        behind
    }
}

/// The changes that the bucket's metadata has, and `image` needs.
async fn missed_records(
    archive: &Archive,
    image: &MetadataImage,
    own: NodeId,
) -> Result<Vec<MetadataRecord>, ReplicationError> {
    let newer = newer_metadata(archive, image).await.map_err(unknown_bucket)?;
    for record in &newer {
        reject_recreated(image, record)?;
    }
    Ok(newer.into_iter().filter_map(|record| missed(image, record, own)).collect())
}

/// A recovery would bring the deleted topic back, with the name or the directory of the new one.
fn reject_recreated(image: &MetadataImage, record: &MetadataRecord) -> Result<(), ReplicationError> {
    let MetadataRecord::Topic(newer) = record else { return Ok(()) };
    let in_directory = newer.undeleted.and_then(|undeleted| image.topic_in_directory(undeleted.directory));
    let what = match (image.topics.get(&newer.name), in_directory) {
        (Some(known), _) if known.id != newer.id => format!("'{}' was deleted and created again", known.name),
        (_, Some(known)) if known.id != newer.id => {
            format!("'{}' was deleted and undeleted as '{}'", known.name, newer.name)
        }
        _ => return Ok(()),
    };
    Err(ReplicationError::Rejected(format!(
        "topic {what}, and this node has the old one. Use 'alluvium restore' to keep the new one, or pass --ignore-bucket"
    )))
}

/// All records of the bucket's metadata if that is newer than `image`, and otherwise none.
async fn newer_metadata(
    archive: &Archive,
    image: &MetadataImage,
) -> Result<Vec<MetadataRecord>, ReplicationError> {
    let (Some(document), _) = archive.document(CLUSTER).await? else { return Ok(Vec::new()) };
    if image.archive.as_ref().is_some_and(|own| own.generation < document.writer.generation) {
        return Err(ReplicationError::Bucket(TAKEN_OVER.to_owned()));
    }
    let backup = ClusterBackup::decode(document.body).map_err(|corrupt| corrupt.of(CLUSTER))?;

    // The bucket has the metadata of the cluster before a take-over, until the first upload after it.
    let own_generation = image.archive.as_ref().map(|own| own.generation);
    let is_own = backup.records.iter().any(
        |record| matches!(record, MetadataRecord::Archive(info) if Some(info.generation) == own_generation),
    );
    Ok(if is_own && backup.next_offset > image.next_offset { backup.records } else { Vec::new() })
}

/// The part of a newer record that is needed to keep and to serve the uploaded records. Nothing is removed.
fn missed(image: &MetadataImage, record: MetadataRecord, own: NodeId) -> Option<MetadataRecord> {
    let is_missed = match &record {
        MetadataRecord::Topic(newer) => return missed_topic(image, newer, own).map(MetadataRecord::Topic),
        MetadataRecord::Features(newer) => newer.unknown_to(&image.features.levels).is_some(),
        MetadataRecord::BrokerConfigs { broker: None, configs } => configs != image.broker_configs(None),
        MetadataRecord::GroupConfigs { group, .. } => !image.group_configs.contains_key(group),
        MetadataRecord::CatalogEntry { topic, .. } => !image.topics_by_id.contains_key(topic),
        MetadataRecord::Definition { key, .. } => !image.definitions.contains_key(key),
        MetadataRecord::Erasure(change) => image.erasures.lacks(change),
        MetadataRecord::MirrorEntry { key, .. } => !image.mirrors.contains_key(key),
        _ => false,
    };
    is_missed.then_some(record)
}

/// The known topic with the newer settings and the added partitions. `None` if that changes nothing.
fn missed_topic(image: &MetadataImage, newer: &TopicInfo, own: NodeId) -> Option<TopicInfo> {
    if image.has_deleted(newer.id) {
        return None;
    }

    let known = image.topics.get(&newer.name);
    let mut topic = match known {
        Some(known) => TopicInfo { configs: newer.configs.clone(), ..(**known).clone() },
        None => TopicInfo { partitions: Vec::new(), replicas: Vec::new(), ..newer.clone() },
    };
    for (nodes, replicas) in newer.partitions.iter().zip(&newer.replicas).skip(topic.partitions.len()) {
        // This node has never created its replica, so that counts as lost.
        topic.partitions.push(nodes.iter().map(|node| if *node == own { NO_NODE } else { *node }).collect());
        topic.replicas.push(replicas.clone());
    }

    let has_changed = known.is_none_or(|known| **known != topic);
    has_changed.then_some(topic)
}

/// If this node has a partition's only replica, and the bucket is ahead of that, gives the node a new one. Returns
/// whether it has.
pub(super) fn replace_if_behind(
    context: &NodeContext,
    topic: &mut TopicInfo,
    index: i32,
    uploaded: &Uploaded,
    next_replica: &mut u64,
) -> bool {
    let key = (topic.id, index);
    let Some(stored) = uploaded.manifests.get(&key) else { return false };
    let Some(own) = topic.replica(index, context.node_id()) else { return false };
    if topic.replicas_of(index).len() != 1 {
        return false;
    }

    // `doctor` may save more of a corrupt replica than the bucket has.
    let local = context.replicas.by_replica(own);
    if local.as_ref().is_some_and(|replica| !replica.is_online()) {
        return false;
    }

    // A replica without voters was being filled from the bucket when a recovery was interrupted.
    let end = local.filter(|replica| !replica.voters().is_empty()).map(|replica| replica.log().end());
    let end_offset = end.map_or(0, |end| end.next_offset);
    let last = end.and_then(|end| end.last);

    let is_behind = uploaded.incomplete.contains(&key) || is_bucket_ahead(stored, last, end_offset);
    if is_behind {
        let keeps_files = end_offset > 0;
        topic.replace_replica(index, own, ReplicaId(*next_replica), keeps_files);
        *next_replica += 1;
    }
    is_behind
}
