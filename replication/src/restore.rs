//! `alluvium restore`: builds a cluster of one node from the bucket alone.
//!
//! ```text
//!  read the metadata -> with a take-over, fence the old writers -> read the checkpoint, then the manifests
//!  -> commit the metadata -> fill each replica from the bucket, and let it lead -> lower the group offsets
//! ```
//! Without a take-over, nothing is written to the bucket, and the result is a clone that only reads it. A marker file keeps
//! the server from starting before the end. An interrupted restore starts over.

mod claim;
mod offsets;
pub mod seeds;
mod source;

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use log_store::{
    ReplicaId,
    config::LogConfig,
    data_directory::{RESTORING, begin_restore, check_restorable},
};
use uuid::Uuid;

pub use self::offsets::{GroupLog, LowerOffsets, Lowered};
use self::{
    claim::Claim,
    offsets::{Downloaded, Found, lower_group_offsets, note_ends},
    source::{Loaded, ManifestAccess, Source},
};
use crate::{
    NodeId, NodeOptions, Partition, ReplicationError,
    archive::{cluster::retention_defaults, store::Stored},
    cluster::elections::{unclean::lead_alone, uploaded::CONCURRENT_FILLS},
    context::NodeContext,
    metadata::{
        ArchiveInfo, Configs, Gone, MetadataImage, MetadataRecord, Moves, TopicInfo,
        record::UNKNOWN_DIRECTORIES,
    },
    node::{Unopened, markers},
    partition::from_bucket::Fill,
    recover::{NO_NODE, SKIPPED_IDS, SKIPPED_METADATA_REPLICAS, new_cluster_id},
    replicas::{Confirmation::Confirmed, log_config},
};

/// How often the download of one partition may start over.
const MAX_RESTARTS: u32 = 8;
const ACCEPT_LOSS: &str = "If the objects cannot be brought back, pass --accept-loss to restore the rest";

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
    /// The time of the restored offsets, up to which each uploaded partition is complete. `None` if the archive has no
    /// checkpoint, so that the offsets may be newer than some partitions.
    pub checkpoint_ms: Option<i64>,
    /// See [`Lowered::restarted`]. A dry run does not find them.
    pub restarted_groups: BTreeSet<Arc<str>>,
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
    /// Whether its records are copied to the disk: the topic stays local, or a clone has to leave some out.
    pub is_downloaded: bool,
    pub has_manifest: bool,
    /// Whether the topic's settings have it uploaded.
    pub is_uploaded: bool,
    /// The offset that the bucket had reached at the checkpoint, or 0.
    pub checkpoint_end: i64,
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
        source.require_unpaused().await?;
        source.require_stopped((options.now)())?;
    }

    // A take-over that would be refused must not have fenced anything.
    let mut checked = checked_contents(&mut source, request, ManifestAccess::Read).await?;
    if !request.is_dry_run {
        begin_restore(&*options.disk, &options.data_dir, &wal_dir)?;
        claim.store(&options)?;
        if request.takes_over {
            source.fence(claim).await?;
            checked = checked_contents(&mut source, request, ManifestAccess::Fence).await?;
        }
    }
    let Contents { checkpoint, mut manifests, losses } = checked;

    let cluster_id =
        if request.takes_over { source.image.cluster_id.clone() } else { new_cluster_id(&*options.entropy) };
    let image = new_image(&source, &options, &cluster_id);
    let mut restored = Restored {
        losses,
        archive: source.archive.id,
        cluster_id: cluster_id.clone(),
        source_cluster_id: source.image.cluster_id.clone(),
        metadata_uploaded_ms: source.document.written_ms,
        checkpoint_ms: None,
        restarted_groups: BTreeSet::new(),
        users: count_users(&image),
        partitions: describe(&image, &options, &manifests, request.takes_over),
    };
    if let Some(Downloaded { checkpoint, .. }) = &checkpoint {
        restored.checkpoint_ms = Some(checkpoint.taken_ms);
        note_ends(checkpoint, &mut restored.partitions);
    }
    if request.is_dry_run {
        return Ok(restored);
    }

    // A download fills the gaps itself, and the new leader then uploads them.
    for (loaded, partition) in manifests.iter_mut().zip(&restored.partitions) {
        if !loaded.gaps.is_empty() && !partition.is_downloaded {
            source.store_gaps(loaded).await?;
        }
    }
    let manifests: Vec<_> = manifests.into_iter().map(|loaded| loaded.stored).collect();

    let unopened = Unopened::offline(NodeOptions { cluster_id: Some(cluster_id), ..options.clone() })?;
    let (node, _) = unopened.open().await?;
    let built = build(&node.context, &image, &manifests, checkpoint.as_ref(), &mut restored, request).await;
    node.shutdown().await;
    built?;

    markers::remove(&options, RESTORING)?;
    Ok(restored)
}

struct Contents {
    checkpoint: Option<Downloaded>,
    /// In the order of the topics' names.
    manifests: Vec<Loaded>,
    losses: Vec<String>,
}

/// Loads the checkpoint and all manifests. Fails if something is lost, unless the request accepts that.
async fn checked_contents(
    source: &mut Source,
    request: &Restore,
    access: ManifestAccess,
) -> Result<Contents, ReplicationError> {
    let mut losses = Vec::new();
    let checkpoint = match source.download_checkpoint().await? {
        Found::Intact(downloaded) => Some(downloaded),
        Found::Absent => None,
        Found::Lost(loss) => {
            losses.push(loss);
            None
        }
    };

    let manifests = source.manifests(access).await?;
    let names =
        source.image.topics.values().flat_map(|topic| topic.indexes().map(|index| (&topic.name, index)));

    for ((topic, index), loaded) in names.zip(&manifests) {
        losses.extend(loaded.losses.iter().map(|loss| format!("{topic}-{index}: {loss}")));
    }

    if !request.accepts_loss
        && let Some((loss, others)) = losses.split_first()
    {
        let more =
            if others.is_empty() { "" } else { ", and more is lost, as --dry-run --accept-loss shows" };
        return Err(ReplicationError::Rejected(format!("{loss}{more}. {ACCEPT_LOSS}")));
    }
    Ok(Contents { checkpoint, manifests, losses })
}

/// A user has one entry for each SCRAM mechanism.
fn count_users(image: &MetadataImage) -> usize {
    let mut users: Vec<_> = image.access.users.keys().map(|(user, _)| user).collect();
    users.dedup();
    users.len()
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
        is_paused: false,
        marker_token: 0,
    });

    // An old node that returns must not join. Metadata replica IDs start over, so theirs are not the ones to block.
    let registered = old.brokers.values().filter_map(|broker| Some(broker.peer.as_ref()?.directory));
    for directory in registered.chain(old.gone.keys().copied()) {
        if directory != UNKNOWN_DIRECTORIES {
            let gone = Gone { node: NO_NODE, replica: ReplicaId(SKIPPED_METADATA_REPLICAS) };
            image.gone.insert(directory, gone);
        }
    }

    image.apply(MetadataRecord::Broker(options.broker.clone()));
    // Its first statement then counts as that of all nodes, and the cluster keeps the values for which it has no line.
    image.apply(MetadataRecord::Stated(image.stated_after(options.broker.id, &Configs::new())));
    image.apply(MetadataRecord::BrokerConfigs { broker: None, configs: cluster_configs(old, options) });
    image.apply(MetadataRecord::Replicas { next: old.next_replica() + u64::from(SKIPPED_IDS) });
    for topic in old.topics.values() {
        move_to_node(&mut image, topic, options.broker.id);
    }
    image
}

/// The old cluster-wide settings, and the old controller's retention defaults unless both the built-in ones and this
/// node's agree with them.
fn cluster_configs(old: &MetadataImage, options: &NodeOptions) -> Configs {
    let built_in = retention_defaults(&LogConfig::default());
    let own = retention_defaults(&options.log_defaults);

    let mut configs = old.broker_configs(None).clone();
    for (node, settings) in old.broker_configs.iter() {
        if node.is_none() {
            continue;
        }
        for (name, value) in settings {
            if built_in.get(name) != Some(value) || own.get(name) != Some(value) {
                configs.insert(name.clone(), value.clone());
            }
        }
    }
    configs
}

/// Gives each of the topic's partitions one new replica on `node`, and remembers the former replication factor.
fn move_to_node(image: &mut MetadataImage, topic: &TopicInfo, node: NodeId) {
    let partitions = vec![vec![node]; topic.partitions.len()];
    let replicas = image.number(&partitions);

    let factor = topic.indexes().map(|index| topic.wanted(index).count()).max();
    let mut moves = Moves {
        fixed: topic.moves.fixed,
        former_factor: topic.moves.former_factor.max(factor),
        ..Moves::default()
    };
    moves.added.extend(replicas.iter().flatten());

    image.apply(MetadataRecord::Topic(TopicInfo { partitions, replicas, moves, ..topic.clone() }));
}

/// `manifests` is in the order of the topics' names.
fn describe(
    image: &MetadataImage,
    options: &NodeOptions,
    manifests: &[Loaded],
    takes_over: bool,
) -> Vec<RestoredPartition> {
    let defaults = image.log_defaults(options.broker.id, &options.log_defaults);
    let mut manifests = manifests.iter();
    let mut partitions = Vec::new();
    for topic in image.topics.values() {
        let config = log_config(topic, &defaults);
        let is_internal = options.internal_topics.contains(&&*topic.name);
        for (partition, loaded) in topic.indexes().zip(&mut manifests) {
            let manifest = &loaded.stored.manifest;
            // A clone cannot write a gap into the bucket.
            let has_local_gaps = !takes_over && !loaded.gaps.is_empty();
            partitions.push(RestoredPartition {
                topic: Arc::clone(&topic.name),
                topic_id: topic.id,
                partition,
                offsets: manifest.log_start..manifest.end,
                bytes: manifest.bytes(),
                is_downloaded: is_internal || has_local_gaps || manifest.is_downloaded(&config),
                has_manifest: manifest.end > 0,
                is_uploaded: config.remote.uploads(),
                checkpoint_end: 0,
                unfinished_jobs: Vec::new(),
            });
        }
    }
    partitions
}

/// Fills the new, empty node, and updates `restored` with what it has got.
async fn build(
    context: &NodeContext,
    image: &MetadataImage,
    manifests: &[Stored],
    checkpoint: Option<&Downloaded>,
    restored: &mut Restored,
    request: &Restore,
) -> Result<(), ReplicationError> {
    commit_metadata(context, image).await?;
    fill_all(context, manifests, restored, request.accepts_loss).await?;
    find_unfinished_jobs(context, restored, request.unfinished_jobs);
    restored.restarted_groups =
        lower_group_offsets(context, checkpoint, &restored.partitions, request.lower_offsets).await?;
    Ok(())
}

/// Commits the image, and creates its replicas.
async fn commit_metadata(context: &NodeContext, image: &MetadataImage) -> Result<(), ReplicationError> {
    let change_lock = context.store.change_lock().await;
    let mut records = image.to_records();
    for record in &mut records {
        if let MetadataRecord::Features(features) = record {
            // The epoch is an offset of the metadata log, which starts over.
            features.epoch = 0;
        }
    }

    for chunk in MetadataRecord::chunks(&records) {
        context.store.commit(&change_lock, chunk).await?;
    }
    context.replicas.reconcile(&context.metadata(), Confirmed).await.serve().await?;
    Ok(())
}

async fn fill_all(
    context: &NodeContext,
    manifests: &[Stored],
    restored: &mut Restored,
    accepts_loss: bool,
) -> Result<(), ReplicationError> {
    let partitions = &restored.partitions;
    let fills = stream::iter(0..partitions.len()).map(|position| async move {
        let partition = &partitions[position];
        match fill(context, partition, manifests[position].clone(), accepts_loss).await {
            Ok(filled) => Ok((position, filled)),
            Err(ReplicationError::Bucket(reason)) => {
                Err(format!("{}: {reason}. {ACCEPT_LOSS}", name_of(partition)))
            }
            Err(error) => Err(format!("{}: {error}", name_of(partition))),
        }
    });
    let results: Vec<_> =
        fills.buffer_unordered(CONCURRENT_FILLS).try_collect().await.map_err(ReplicationError::Rejected)?;

    for (position, filled) in results {
        let partition = &mut restored.partitions[position];
        partition.offsets = filled.offsets;
        for loss in filled.losses {
            restored.losses.push(format!("{}: {loss}", name_of(partition)));
        }
    }
    Ok(())
}

fn find_unfinished_jobs(context: &NodeContext, restored: &mut Restored, unfinished_jobs: UnfinishedJobs) {
    for partition in &mut restored.partitions {
        let Some(replica) = context.partition(partition.topic_id, partition.partition) else { continue };
        if !replica.log().config().has_jobs {
            continue;
        }

        match unfinished_jobs(&replica, partition.offsets.clone()) {
            Ok(offsets) => partition.unfinished_jobs = offsets,
            Err(reason) => {
                restored.losses.push(format!("{}: its jobs cannot be read: {reason}", name_of(partition)));
            }
        }
    }
}

fn name_of(partition: &RestoredPartition) -> String {
    format!("{}-{}", partition.topic, partition.partition)
}

struct Filled {
    offsets: Range<i64>,
    /// What was left out.
    losses: Vec<String>,
}

/// Fills one partition from the bucket, and makes it lead.
async fn fill(
    context: &NodeContext,
    partition: &RestoredPartition,
    mut stored: Stored,
    accepts_loss: bool,
) -> Result<Filled, ReplicationError> {
    let archive = context.archive()?;
    let mut restarts = 0;
    loop {
        let replica = context
            .partition(partition.topic_id, partition.partition)
            .ok_or(ReplicationError::TopicDeleted)?;
        let fill = Fill { accepts_loss, must_download: partition.is_downloaded };
        match replica.fill_from(&archive, &stored, fill).await {
            // During a drill, the running cluster has replaced the objects.
            Err(ReplicationError::Rejected(_)) if restarts < MAX_RESTARTS => restarts += 1,
            Err(error) => return Err(error),
            Ok(losses) => {
                lead_alone(&replica).await?;
                return Ok(Filled { offsets: stored.manifest.log_start..stored.manifest.end, losses });
            }
        }

        replace_with_empty(context, partition, replica.replica()).await?;
        stored = archive.whole_manifest(replica.prefix()).await?;
    }
}

/// Replaces a partly filled replica by a new one.
async fn replace_with_empty(
    context: &NodeContext,
    partition: &RestoredPartition,
    replica: ReplicaId,
) -> Result<(), ReplicationError> {
    let change_lock = context.store.change_lock().await;
    let image = context.metadata();
    let mut topic = TopicInfo::clone(&image.topics_by_id[&partition.topic_id]);
    let keeps_files = false;
    topic.replace_replica(partition.partition, replica, ReplicaId(image.next_replica()), keeps_files);

    let image = context.store.commit(&change_lock, &[MetadataRecord::Topic(topic)]).await?;
    context.replicas.reconcile(&image, Confirmed).await.serve().await?;
    Ok(())
}
