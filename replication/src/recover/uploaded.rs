//! What a recovery takes from the bucket of tiered storage: the records, topics and settings that the survivor lacks.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use futures_util::future::BoxFuture;
use log_store::ReplicaId;
use uuid::Uuid;

use super::survivor::Survivor;
use crate::{
    ReplicationError,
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
    partition::replicas::log_config,
};

#[derive(Default)]
pub(super) struct Uploaded {
    /// Changes of the metadata that the survivor has missed.
    pub(super) records: Vec<MetadataRecord>,
    pub(super) manifests: HashMap<(Uuid, i32), Stored>,
    /// The compacted partitions that have lost their first segments, and of which the bucket has everything.
    incomplete: HashSet<(Uuid, i32)>,
    /// A node that needs no other may still be behind: it is an old backup, or has been repaired.
    pub(super) is_ahead: bool,
}

impl Uploaded {
    /// This node is the first of `survivors`.
    pub(super) fn load(
        unopened: &Unopened,
        survivors: Vec<i32>,
        is_preview: bool,
    ) -> BoxFuture<'static, Result<Self, ReplicationError>> {
        let own = survivors[0];
        let mut image = Arc::clone(&unopened.known);
        let archive = Archive::current(unopened.replicas.store.as_ref().inspect(|it| it.learn(&image)));
        let defaults = unopened.replicas.log_defaults(&image);
        let mut replicas: HashMap<_, _> = unopened
            .groups
            .iter()
            .map(|it| ((it.state.topic_id, it.state.partition), Survivor::of(it)))
            .collect();
        Box::pin(async move {
            if !image.owns_archive() {
                return Ok(Self::default());
            }
            let archive = archive.map_err(unknown_bucket)?;
            let newer = newer_metadata(&archive, &image).await.map_err(unknown_bucket)?;
            newer.iter().try_for_each(|record| reject_recreated(&image, record))?;
            let records = Vec::from_iter(newer.into_iter().filter_map(|record| missed(&image, record, own)));
            records.iter().for_each(|record| Arc::make_mut(&mut image).apply(record.clone()));
            let all =
                Vec::from_iter(image.topics.values().flat_map(|it| it.indexes().map(|index| (it.id, index))));
            let manifests = manifests(&image, Ok(archive.clone()), &all).await?;
            let mut behind = Vec::new();
            let mut incomplete = HashSet::new();
            for key in &all {
                let survivor = replicas.remove(key).unwrap_or_default();
                let topic = &image.topics_by_id[&key.0];
                // With a replica on another survivor, a later election decides.
                let is_shared =
                    survivors.iter().any(|node| *node != own && topic.replica(key.1, *node).is_some());
                let is_incomplete =
                    survivor.is_completed_by(&manifests[key].manifest, &log_config(topic, &defaults));
                let Survivor { last, log_start, local_offsets, .. } = survivor;
                if !is_shared && (is_incomplete || is_bucket_ahead(&manifests[key], last, local_offsets.end))
                {
                    incomplete.extend(is_incomplete.then_some(*key));
                    behind.push(Behind {
                        topic: Arc::clone(topic),
                        partition: key.1,
                        log_start,
                        local_offsets,
                    });
                }
            }
            for checked in check_all(&behind, &archive, &defaults, is_preview).await {
                checked?;
            }
            let is_ahead = !records.is_empty() || !behind.is_empty();
            Ok(Self { records, manifests, incomplete, is_ahead })
        })
    }
}

/// A recovery would bring the deleted topic back, and no restore would find the new one afterwards.
fn reject_recreated(image: &MetadataImage, record: &MetadataRecord) -> Result<(), ReplicationError> {
    match record {
        MetadataRecord::Topic(newer) if image.topics.get(&newer.name).is_some_and(|it| it.id != newer.id) => {
            Err(ReplicationError::Rejected(format!(
                "topic '{}' was deleted and created again, and this node has the old one. Use 'alluvium restore' to keep \
                 the new one, or pass --ignore-bucket",
                newer.name
            )))
        }
        _ => Ok(()),
    }
}

async fn newer_metadata(
    archive: &Archive,
    image: &MetadataImage,
) -> Result<Vec<MetadataRecord>, ReplicationError> {
    let (Some(document), _) = archive.document(CLUSTER).await? else { return Ok(Vec::new()) };
    if image.archive.as_ref().is_some_and(|it| it.generation < document.writer.generation) {
        return Err(ReplicationError::Bucket(TAKEN_OVER.to_owned()));
    }
    let backup = ClusterBackup::decode(document.body).map_err(|it| it.of(CLUSTER))?;
    // The bucket has the metadata of the cluster before a take-over, until the first upload after it.
    let is_own = image.archive.as_ref().is_some_and(|own| {
        backup
            .records
            .iter()
            .any(|it| matches!(it, MetadataRecord::Archive(it) if it.generation == own.generation))
    });
    Ok(if is_own && backup.next_offset > image.next_offset { backup.records } else { Vec::new() })
}

/// The part of a newer record that is needed to keep and to serve the uploaded records. Nothing is removed.
fn missed(image: &MetadataImage, record: MetadataRecord, own: i32) -> Option<MetadataRecord> {
    let is_missed = match &record {
        MetadataRecord::Topic(newer) => return missed_topic(image, newer, own).map(MetadataRecord::Topic),
        MetadataRecord::Features(newer) => newer.unknown_to(&image.features.levels).is_some(),
        MetadataRecord::BrokerConfigs { broker: None, configs } => configs != image.broker_configs(None),
        MetadataRecord::GroupConfigs { group, .. } => !image.group_configs.contains_key(group),
        MetadataRecord::CatalogEntry { topic, .. } => !image.topics_by_id.contains_key(topic),
        MetadataRecord::Definition { key, .. } => !image.definitions.contains_key(key),
        MetadataRecord::MirrorEntry { key, .. } => !image.mirrors.contains_key(key),
        _ => false,
    };
    is_missed.then_some(record)
}

fn missed_topic(image: &MetadataImage, newer: &TopicInfo, own: i32) -> Option<TopicInfo> {
    let known = image.topics.get(&newer.name);
    if image.has_deleted(newer.id) {
        return None;
    }
    let mut topic = match known {
        Some(known) => TopicInfo { configs: newer.configs.clone(), ..(**known).clone() },
        None => TopicInfo { partitions: Vec::new(), replicas: Vec::new(), ..newer.clone() },
    };
    for (nodes, replicas) in newer.partitions.iter().zip(&newer.replicas).skip(topic.partitions.len()) {
        // This node has never created its replica, so that counts as lost.
        topic.partitions.push(nodes.iter().map(|node| if *node == own { -1 } else { *node }).collect());
        topic.replicas.push(replicas.clone());
    }
    known.is_none_or(|it| **it != topic).then_some(topic)
}

/// If this node has a partition's only replica, and the bucket is ahead of that, gives the node a new one.
pub(super) fn replace_if_behind(
    context: &NodeContext,
    topic: &mut TopicInfo,
    index: i32,
    uploaded: &Uploaded,
    next_replica: &mut u64,
) -> bool {
    let key = (topic.id, index);
    let Some(stored) = uploaded.manifests.get(&key) else { return false };
    let Some(own) = topic.replica(index, context.node_id()).filter(|_| topic.replicas_of(index).len() == 1)
    else {
        return false;
    };
    let here = context.replicas.by_replica(own);
    // `doctor` may save more of a corrupt replica than the bucket has.
    if here.as_ref().is_some_and(|it| !it.is_online()) {
        return false;
    }
    // A replica without voters was being filled from the bucket when a recovery was interrupted.
    let end = here.filter(|it| !it.voters().is_empty()).map(|it| it.log().end());
    let end_offset = end.map_or(0, |it| it.next_offset);
    let is_behind =
        uploaded.incomplete.contains(&key) || is_bucket_ahead(stored, end.and_then(|it| it.last), end_offset);
    if is_behind {
        topic.replace_replica(index, own, ReplicaId(*next_replica), end_offset > 0);
        *next_replica += 1;
    }
    is_behind
}
