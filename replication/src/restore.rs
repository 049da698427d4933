//! `alluvium restore`: builds a cluster of one node from the bucket alone.
//!
//! ```text
//!  read the metadata -> with a take-over, fence the old writers -> read the manifests -> commit the metadata
//!                    -> fill each replica from the bucket, and let it lead -> lower the group offsets
//! ```
//! Without a take-over, nothing is written to the bucket, and the result is a clone that only reads it. A marker file keeps
//! the server from starting before the end. An interrupted restore starts over.

mod claim;
mod source;

use std::{ops::Range, sync::Arc};

use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use log_store::{
    RecordBatch, ReplicaId,
    config::LogConfig,
    data_directory::{RESTORING, begin_restore, check_restorable},
};
use uuid::Uuid;

use self::{claim::Claim, source::Source};
use crate::{
    NodeOptions, Partition, ReplicationError,
    archive::{cluster::retention_defaults, store::Stored},
    cluster::elections::{unclean::lead_alone, uploaded::CONCURRENT_FILLS},
    context::NodeContext,
    metadata::{
        ArchiveInfo, Gone, MetadataImage, MetadataRecord, Moves, TopicInfo, record::UNKNOWN_DIRECTORIES,
        slice_bytes,
    },
    node::{Unopened, markers},
    partition::replicas::{Confirmation::Confirmed, log_config},
    recover::{SKIPPED_IDS, SKIPPED_METADATA_REPLICAS, new_cluster_id},
};

/// How often the download of one partition may start over.
const MAX_RESTARTS: u32 = 8;
const ACCEPT_LOSS: &str = "If the objects cannot be brought back, pass --accept-loss to restore the rest";

/// Gets all batches of one restored partition of the group topic, in which no transaction is open, and the time. Returns
/// the batches that lower the groups' offsets to the ends of the restored partitions.
pub type LowerOffsets = fn(&[RecordBatch], &[RestoredPartition], i64) -> Result<Vec<RecordBatch>, String>;

/// Reads these offsets of a job topic's partition. Returns the offsets of its unfinished jobs, in ascending order.
pub type UnfinishedJobs = fn(&Arc<Partition>, Range<i64>) -> Result<Vec<i64>, String>;

/// The options of `alluvium restore`.
#[derive(Clone, Debug)]
pub struct Restore {
    /// An archive ID or a cluster ID. It is needed if the bucket has several archives.
    pub archive: Option<String>,
    /// Whether the new cluster keeps the cluster ID, and becomes the archive's only writer.
    pub takes_over: bool,
    /// Whether it takes over even if the old cluster seems to run, or another restore has just taken over.
    pub is_forced: bool,
    pub is_dry_run: bool,
    /// Whether to go on without the records of missing or corrupt objects.
    pub accepts_loss: bool,
    pub lower_offsets: LowerOffsets,
    pub unfinished_jobs: UnfinishedJobs,
}

#[derive(Clone, Debug)]
pub struct Restored {
    pub archive: Uuid,
    pub cluster_id: String,
    pub source_cluster_id: String,
    pub metadata_uploaded_ms: i64,
    pub users: usize,
    /// What was left out, with `Restore::accepts_loss`.
    pub losses: Vec<String>,
    pub partitions: Vec<RestoredPartition>,
}

#[derive(Clone, Debug)]
pub struct RestoredPartition {
    pub topic: Arc<str>,
    pub topic_id: Uuid,
    pub partition: i32,
    pub offsets: Range<i64>,
    pub bytes: u64,
    /// Whether the topic stays local, so that its records are copied to the disk.
    pub is_downloaded: bool,
    pub has_manifest: bool,
    /// The offsets that the topic's job queue must deliver, even if it has finished them.
    pub unfinished_jobs: Vec<i64>,
}

/// Restores a cluster into `options.data_dir`, from the bucket of `options.tier`.
///
/// # Errors
/// The directory is not empty, the bucket cannot be read or has no such archive, or a take-over finds the cluster running
/// or already taken over.
pub fn restore(options: NodeOptions, request: &Restore) -> BoxFuture<'_, Result<Restored, ReplicationError>> {
    Box::pin(restore_directory(options, request))
}

async fn restore_directory(options: NodeOptions, request: &Restore) -> Result<Restored, ReplicationError> {
    let wal_dir = options.wal_dir.clone().unwrap_or_else(|| options.data_dir.join("wal"));
    check_restorable(&*options.disk, &options.data_dir, &wal_dir)?;
    let mut source = Source::find(&options, request.archive.as_deref()).await?;
    let claim = Claim::of(&options, request.is_forced)?;
    if request.takes_over && !request.is_forced {
        source.require_unclaimed(claim).await?;
        source.require_stopped((options.now)())?;
    }
    // A take-over that would be refused must not have fenced anything.
    let (mut manifests, mut losses) = checked_manifests(&source, request, false).await?;
    if !request.is_dry_run {
        begin_restore(&*options.disk, &options.data_dir, &wal_dir)?;
        claim.store(&options)?;
    }
    if request.takes_over && !request.is_dry_run {
        source.fence(claim).await?;
        (manifests, losses) = checked_manifests(&source, request, true).await?;
    }
    let cluster_id =
        if request.takes_over { source.image.cluster_id.clone() } else { new_cluster_id(&*options.entropy) };
    let image = new_image(&source, &options, &cluster_id);

    let mut users = Vec::from_iter(image.access.users.keys().map(|(user, _)| user));
    users.dedup();
    let mut restored = Restored {
        losses,
        archive: source.archive.id,
        cluster_id: cluster_id.clone(),
        source_cluster_id: source.image.cluster_id.clone(),
        metadata_uploaded_ms: source.document.written_ms,
        users: users.len(),
        partitions: describe(&image, &options, &manifests),
    };
    if !request.is_dry_run {
        let (node, _) = Unopened::offline(NodeOptions { cluster_id: Some(cluster_id), ..options.clone() })?
            .open()
            .await?;
        let built = build(&node.context, &image, &manifests, &mut restored, request).await;
        node.shutdown().await;
        built?;
        markers::remove(&options, RESTORING)?;
    }
    Ok(restored)
}

async fn checked_manifests(
    source: &Source,
    request: &Restore,
    fences: bool,
) -> Result<(Vec<Stored>, Vec<String>), ReplicationError> {
    let (manifests, losses): (Vec<_>, Vec<_>) = source.manifests(fences).await?.into_iter().unzip();
    let names = source.image.topics.values().flat_map(|it| it.indexes().map(|index| (&it.name, index)));
    let losses = Vec::from_iter(
        names.zip(losses).filter_map(|((topic, index), loss)| Some(format!("{topic}-{index}: {}", loss?))),
    );
    match losses.first().filter(|_| !request.accepts_loss) {
        Some(loss) => Err(ReplicationError::Rejected(format!("{loss}. {ACCEPT_LOSS}"))),
        None => Ok((manifests, losses)),
    }
}

/// The archived metadata, for a cluster in which this node has all replicas.
fn new_image(source: &Source, options: &NodeOptions, cluster_id: &str) -> MetadataImage {
    let old = &source.image;
    let mut image = MetadataImage {
        cluster_id: cluster_id.to_owned(),
        brokers: Arc::default(),
        gone: Default::default(),
        broker_configs: Default::default(),
        ..old.clone()
    };
    image.next_producer_id += i64::from(SKIPPED_IDS);
    image.archive = Some(ArchiveInfo {
        id: source.archive.id,
        url: source.archive.store.options.url.clone(),
        owner: old.cluster_id.clone(),
        generation: source.document.writer.generation,
    });
    // An old node that returns must not join. Metadata replica IDs start over, so theirs are not the ones to block.
    let directories = old
        .brokers
        .values()
        .filter_map(|it| Some(it.peer.as_ref()?.directory))
        .chain(old.gone.keys().copied());
    for directory in directories.filter(|it| *it != UNKNOWN_DIRECTORIES) {
        image.gone.insert(directory, Gone { node: -1, replica: ReplicaId(SKIPPED_METADATA_REPLICAS) });
    }
    image.apply(MetadataRecord::Broker(options.broker.clone()));
    let mut configs = old.broker_configs(None).clone();
    let usual = [&LogConfig::default(), &options.log_defaults].map(retention_defaults);
    for (name, value) in old.broker_configs.iter().filter(|(node, _)| node.is_some()).flat_map(|(_, it)| it) {
        if usual.iter().any(|it| it.get(name) != Some(value)) {
            configs.insert(name.clone(), value.clone());
        }
    }
    image.apply(MetadataRecord::BrokerConfigs { broker: None, configs });
    image.apply(MetadataRecord::Replicas { next: old.next_replica() + u64::from(SKIPPED_IDS) });
    for topic in old.topics.values() {
        let partitions = vec![vec![options.broker.id]; topic.partitions.len()];
        let replicas = image.number(&partitions);
        let factor = topic.indexes().map(|index| topic.wanted(index).count()).max();
        let mut moves = Moves {
            fixed: topic.moves.fixed,
            former_factor: topic.moves.former_factor.max(factor),
            ..Moves::default()
        };
        moves.added.extend(replicas.iter().flatten());
        image.apply(MetadataRecord::Topic(TopicInfo { partitions, replicas, moves, ..(**topic).clone() }));
    }
    image
}

/// `manifests` is in the order of the topics' names.
fn describe(image: &MetadataImage, options: &NodeOptions, manifests: &[Stored]) -> Vec<RestoredPartition> {
    let defaults = image.log_defaults(options.broker.id, &options.log_defaults);
    let mut manifests = manifests.iter();
    let mut partitions = Vec::new();
    for topic in image.topics.values() {
        let config = log_config(topic, &defaults);
        let is_internal = options.internal_topics.contains(&&*topic.name);
        partitions.extend(topic.indexes().zip(&mut manifests).map(|(partition, stored)| RestoredPartition {
            topic: Arc::clone(&topic.name),
            topic_id: topic.id,
            partition,
            offsets: stored.manifest.log_start..stored.manifest.end,
            bytes: stored.manifest.bytes(),
            is_downloaded: is_internal || stored.manifest.is_downloaded(&config),
            has_manifest: stored.manifest.end > 0,
            unfinished_jobs: Vec::new(),
        }));
    }
    partitions
}

async fn build(
    context: &NodeContext,
    image: &MetadataImage,
    manifests: &[Stored],
    restored: &mut Restored,
    request: &Restore,
) -> Result<(), ReplicationError> {
    let change_lock = context.store.change_lock().await;
    let mut records = image.to_records();
    for record in &mut records {
        if let MetadataRecord::Features(features) = record {
            // The epoch is an offset of the metadata log, which starts over.
            features.epoch = 0;
        }
    }
    for records in MetadataRecord::chunks(&records) {
        context.store.commit(&change_lock, records).await?;
    }
    context.replicas.reconcile(&context.metadata(), Confirmed).await.serve().await?;
    drop(change_lock);
    let partitions = &restored.partitions;
    let fills = stream::iter(0..partitions.len()).map(|at| async move {
        let name = format!("{}-{}", partitions[at].topic, partitions[at].partition);
        match fill(context, &partitions[at], manifests[at].clone(), request.accepts_loss).await {
            Ok((offsets, losses)) => {
                Ok((at, offsets, Vec::from_iter(losses.iter().map(|it| format!("{name}: {it}")))))
            }
            Err(ReplicationError::Bucket(reason)) => Err(format!("{name}: {reason}. {ACCEPT_LOSS}")),
            Err(error) => Err(format!("{name}: {error}")),
        }
    });
    let filled: Vec<_> =
        fills.buffer_unordered(CONCURRENT_FILLS).try_collect().await.map_err(ReplicationError::Rejected)?;
    for (at, offsets, losses) in filled {
        restored.partitions[at].offsets = offsets;
        restored.losses.extend(losses);
    }
    for it in &mut restored.partitions {
        let replica = context.partition(it.topic_id, it.partition);
        let Some(replica) = replica.filter(|it| it.log().config().has_jobs) else { continue };
        match (request.unfinished_jobs)(&replica, it.offsets.clone()) {
            Ok(offsets) => it.unfinished_jobs = offsets,
            Err(reason) => restored
                .losses
                .push(format!("{}-{}: its jobs cannot be read: {reason}", it.topic, it.partition)),
        }
    }
    let group_topic = context.archive()?.store.options.group_topic;
    for replica in context.replicas.partitions().iter().filter(|it| **it.topic() == *group_topic) {
        let batches = (request.lower_offsets)(&all_batches(replica)?, &restored.partitions, replica.now_ms());
        for batch in batches.map_err(ReplicationError::Storage)? {
            replica.append_committed(batch).await?;
        }
    }
    Ok(())
}

/// Makes one partition lead. Returns its offsets, and what was left out.
async fn fill(
    context: &NodeContext,
    partition: &RestoredPartition,
    mut stored: Stored,
    accepts_loss: bool,
) -> Result<(Range<i64>, Vec<String>), ReplicationError> {
    let archive = context.archive()?;
    let mut restarts = 0;
    loop {
        let replica = context
            .partition(partition.topic_id, partition.partition)
            .ok_or(ReplicationError::TopicDeleted)?;
        match replica.fill_from(&archive, &stored, accepts_loss).await {
            // During a drill, the running cluster has replaced the objects.
            Err(ReplicationError::Rejected(_)) if restarts < MAX_RESTARTS => restarts += 1,
            Err(error) => return Err(error),
            Ok(losses) => {
                lead_alone(&replica).await?;
                return Ok((stored.manifest.log_start..stored.manifest.end, losses));
            }
        }
        let change_lock = context.store.change_lock().await;
        let image = context.metadata();
        let mut topic = TopicInfo::clone(&image.topics_by_id[&partition.topic_id]);
        topic.replace_replica(partition.partition, replica.replica(), ReplicaId(image.next_replica()), false);
        let image = context.store.commit(&change_lock, &[MetadataRecord::Topic(topic)]).await?;
        context.replicas.reconcile(&image, Confirmed).await.serve().await?;
        drop(change_lock);
        stored = archive.whole_manifest(replica.prefix()).await?;
    }
}

fn all_batches(partition: &Partition) -> Result<Vec<RecordBatch>, ReplicationError> {
    let offsets = partition.offsets()?;
    let slices = partition.read_applied(offsets.log_start, usize::MAX, offsets.high_watermark)?;
    let mut bytes = slices.into_iter().map(slice_bytes).collect::<Result<Vec<_>, _>>()?.concat().into();
    let batches = std::iter::from_fn(|| RecordBatch::take_first(&mut bytes).transpose());
    batches.collect::<Result<_, _>>().map_err(|error| ReplicationError::Storage(error.to_string()))
}
