//! The controller's work on deleted topics in the bucket: it describes, lists and erases them.
//!
//! Each topic's objects are in a *directory*, named by a topic ID. After a deletion they stay for the *delete delay*
//! (`remote.log.delete.delay.ms`). The directory also gets a *description*, with the topic's settings and groups, so
//! that an *undelete* can create a topic from it.
//!
//! An erasure and an undelete both depend on a conditional write of the directory's description. So only one of them
//! succeeds, even if two nodes believe that they are the controller:
//!
//! - An erasure reads the description, confirms that no topic has the directory, and marks the description as erased.
//!   It then deletes the objects, and the description last.
//! - An undelete reads the description, fences the partitions' former leaders, and writes the description again. It
//!   then commits the topic, in the same controller epoch.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use log_store::{LeaderEpoch, coverage};
use tokio::time::Instant;
use uuid::Uuid;

use super::{Pending, Tier, resources::SharedResources};
use crate::{
    ReplicationError,
    archive::{
        Prefix,
        cluster::{ClusterBackup, DeletedTopic},
        deleted::{Description, Found, description_key},
        document::Document,
        retry::retried,
        store::Archive,
    },
    bucket::Condition,
    controller::Controller,
    lock,
    metadata::{MetadataImage, UndeleteStage},
    replicas::log_config,
};

/// The topics' directories are listed after each change of the metadata, and otherwise this often.
const LIST_INTERVAL: Duration = Duration::from_secs(3600);
/// How many descriptions are kept in memory while the bucket is unavailable.
const MAX_PENDING_DESCRIPTIONS: usize = 1000;
/// If a topic still exists this long after it was described, its deletion has failed.
const DELETION_TIMEOUT_MS: i64 = 120_000;
pub(super) const CONCURRENT_REQUESTS: usize = 32;

pub(super) struct DeletedTopics {
    pub(super) resources: Arc<SharedResources>,
    pub(super) controller: Arc<Controller>,
    /// The descriptions that are not stored in the bucket yet, by directory.
    pending_descriptions: Mutex<BTreeMap<Uuid, Description>>,
    /// The directories that this node is erasing or undeleting.
    claimed: Mutex<BTreeSet<Uuid>>,
    last_listing: Mutex<Option<Listing>>,
}

/// When the topics' directories were listed, and at which offset of the metadata log.
#[derive(Clone, Copy)]
struct Listing {
    at: Instant,
    metadata_offset: i64,
}

/// What the controller knew of the directories when it last uploaded the metadata.
#[derive(Default)]
pub(super) struct TopicDirectories {
    pub(super) deleted: Vec<DeletedTopic>,
    /// The directories that belong to no topic, live or deleted.
    pub(super) unknown: Vec<String>,
    /// The metadata of that time. It describes the topics that were deleted without a description.
    image: Arc<MetadataImage>,
    image_ms: i64,
    /// False if this comes only from the metadata in the bucket, and the directories have not been listed since.
    is_listed: bool,
}

impl TopicDirectories {
    pub(super) fn of_backup(backup: ClusterBackup, written_ms: i64) -> Self {
        let mut image = MetadataImage::default();
        for record in backup.records {
            image.apply(record);
        }
        Self { deleted: backup.deleted, image: Arc::new(image), image_ms: written_ms, ..Self::default() }
    }

    pub(super) fn deleted_no_later_than(&self, time_ms: i64) -> Vec<Uuid> {
        self.deleted.iter().filter(|topic| topic.since_ms <= time_ms).map(|topic| topic.id).collect()
    }
}

/// The exclusive right to erase or undelete a directory on this node. Dropping it ends the claim.
pub(super) struct DirectoryClaim<'a> {
    claimed: &'a Mutex<BTreeSet<Uuid>>,
    directory: Uuid,
}

impl Drop for DirectoryClaim<'_> {
    fn drop(&mut self) {
        lock(self.claimed).remove(&self.directory);
    }
}

/// The operations of the controller.
impl Tier {
    /// Stores the description of a topic that is about to be deleted. After a failure, it is stored once the bucket works.
    pub fn describe_deleted(&self, description: Description) -> Pending<()> {
        let deleted = Arc::clone(&self.supervisor.deleted_topics);
        let directory = description.topic.directory();
        let mut pending_descriptions = lock(&deleted.pending_descriptions);
        if pending_descriptions.len() < MAX_PENDING_DESCRIPTIONS {
            pending_descriptions.insert(directory, description.clone());
        }
        drop(pending_descriptions);

        self.spawn(async move {
            deleted.store_description(&deleted.resources.context.archive()?, description).await
        })
    }

    /// Whether the bucket responds, and this cluster may write it.
    pub fn probe(&self) -> Pending<()> {
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move {
            supervisor.require_writable().await?;
            supervisor.deleted_topics.resources.context.archive()?.marker_generation().await.map(drop)
        })
    }

    /// The deleted topics in the bucket, without the state of their groups.
    pub fn deleted_topics(&self) -> Pending<Vec<Description>> {
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move {
            // An upload of the metadata also stores the missing descriptions.
            let deleted = &supervisor.deleted_topics;
            if !deleted.is_listing_current(&deleted.resources.context.metadata()) {
                supervisor.flush().await?;
            }
            deleted.list().await
        })
    }

    /// The description in a directory, even if a topic has that directory.
    pub fn description(&self, directory: Uuid) -> Pending<Option<Description>> {
        let archive = self.resources.context.archive();
        self.spawn(async move {
            let archive = archive?;
            Ok(retried(&|| Box::pin(archive.description(directory))).await?.description)
        })
    }

    /// The size of the records that a directory has of one partition.
    pub fn stored_bytes(&self, directory: Uuid, partition: i32) -> Pending<u64> {
        let archive = self.resources.context.archive();
        self.spawn(async move {
            let stored = archive?.manifest(Prefix { topic: directory, partition }).await?;
            Ok(stored.manifest.bytes())
        })
    }

    /// Erases a deleted topic now.
    pub fn erase_deleted(&self, directory: Uuid) -> Pending<()> {
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move {
            supervisor.require_writable().await?;
            let _claim = supervisor.deleted_topics.claim(directory)?;
            if !supervisor.deleted_topics.erase(directory, i64::MAX).await? {
                return Err(ReplicationError::Bucket("the topic has been undeleted".to_owned()));
            }
            Ok(())
        })
    }
}

impl DeletedTopics {
    pub(super) fn new(resources: &Arc<SharedResources>, controller: &Arc<Controller>) -> Arc<Self> {
        Arc::new(Self {
            resources: Arc::clone(resources),
            controller: Arc::clone(controller),
            pending_descriptions: Mutex::default(),
            claimed: Mutex::default(),
            last_listing: Mutex::default(),
        })
    }

    pub(super) fn claim(&self, directory: Uuid) -> Result<DirectoryClaim<'_>, ReplicationError> {
        if !lock(&self.claimed).insert(directory) {
            return Err(ReplicationError::Bucket("the topic is still being erased or undeleted".to_owned()));
        }
        Ok(DirectoryClaim { claimed: &self.claimed, directory })
    }

    /// Confirms with a quorum that this node is the controller. Returns its epoch, or `None` if a topic uses the
    /// directory.
    pub(super) async fn confirm_directory_unused(
        &self,
        directory: Uuid,
    ) -> Result<Option<LeaderEpoch>, ReplicationError> {
        let context = &self.resources.context;
        context.metadata.confirm_leadership().await?;
        let change_lock = self.controller.change_lock().await?;
        Ok(context.metadata().topic_in_directory(directory).is_none().then_some(*change_lock))
    }

    pub(super) async fn put_description(
        &self,
        archive: &Archive,
        directory: Uuid,
        body: Bytes,
        condition: Condition,
    ) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        let writer = self.resources.writer(context.metadata.offsets()?.epoch)?;
        let document = Document { writer, written_ms: (context.options.now)(), body };
        archive.put_document(&description_key(directory), &document, condition).await.map(drop)
    }

    /// Stores a description, unless the directory has a later one or is being erased.
    async fn store_description(
        &self,
        archive: &Archive,
        mut description: Description,
    ) -> Result<(), ReplicationError> {
        let directory = description.topic.directory();
        let deleted_ms = description.deleted_ms;
        let Found { description: stored, is_erased, condition } = archive.description(directory).await?;

        // If the topic was deleted again before its undelete had restored the groups, only the stored description has
        // them.
        if let Some(stored) = &stored
            && description.topic.undelete_stage() == UndeleteStage::Groups
        {
            description.groups = stored.groups.clone();
            description.has_all_groups = stored.has_all_groups;
        }

        // Deletion times come from the clocks of different controllers. They are not compared if the described topic
        // still exists, because it must be the latest.
        let is_present = self.resources.context.metadata().topics_by_id.contains_key(&description.topic.id);
        let is_outdated = !is_present && stored.is_some_and(|stored| stored.deleted_ms > deleted_ms);
        if !is_erased && !is_outdated {
            self.put_description(archive, directory, description.encode(), condition).await?;
        }

        let mut pending_descriptions = lock(&self.pending_descriptions);
        if pending_descriptions.get(&directory).is_some_and(|waiting| waiting.deleted_ms == deleted_ms) {
            pending_descriptions.remove(&directory);
        }
        Ok(())
    }

    fn is_listing_current(&self, image: &MetadataImage) -> bool {
        let is_current = |listing: Listing| {
            listing.metadata_offset == image.next_offset && listing.at.elapsed() < LIST_INTERVAL
        };
        lock(&self.last_listing).is_some_and(is_current) && lock(&self.pending_descriptions).is_empty()
    }

    async fn list(&self) -> Result<Vec<Description>, ReplicationError> {
        let archive = &self.resources.context.archive()?;
        let names = retried(&|| Box::pin(archive.list(""))).await?.directories;
        let used = used_directories(&self.resources.context.metadata());
        let unused: Vec<Uuid> =
            names.iter().filter_map(|name| name.parse().ok()).filter(|id| !used.contains(id)).collect();

        let reads = stream::iter(unused).map(|directory| async move {
            let found = retried(&|| Box::pin(archive.description(directory))).await?;
            let summary = found.description.map(|description| Description {
                groups: Bytes::new(),
                attached: Vec::new(),
                ..description
            });
            Ok::<_, ReplicationError>(summary)
        });
        let found: Vec<_> = reads.buffered(CONCURRENT_REQUESTS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Brings `known` up to date with `image`, which is about to be uploaded, and stores the missing descriptions.
    pub(super) async fn refresh_directories(
        &self,
        archive: &Archive,
        image: &Arc<MetadataImage>,
        known: &mut TopicDirectories,
        now_ms: i64,
    ) -> Result<(), ReplicationError> {
        if known.is_listed && self.is_listing_current(image) {
            return Ok(());
        }

        let names = archive.list("").await?.directories;
        self.store_pending_descriptions(archive, image, &names, now_ms).await?;
        let used = used_directories(image);
        let since_ms: BTreeMap<Uuid, i64> =
            known.deleted.iter().map(|topic| (topic.id, topic.since_ms)).collect();
        let newly_deleted: BTreeMap<Uuid, _> = known
            .image
            .topics_by_id
            .values()
            .filter(|topic| image.has_deleted(topic.id))
            .map(|topic| (topic.directory(), topic))
            .collect();

        let mut deleted = Vec::new();
        let mut unknown = Vec::new();
        for name in names {
            let Ok(id) = name.parse::<Uuid>() else {
                unknown.push(name);
                continue;
            };
            if used.contains(&id) {
                continue;
            }

            if let Some(topic) = newly_deleted.get(&id) {
                let description = Description::new(&known.image, topic, now_ms);
                self.store_missing_description(archive, description, known.image_ms).await?;
            }
            let is_deleted = since_ms.contains_key(&id)
                || newly_deleted.contains_key(&id)
                || image.has_deleted(id)
                || archive.description(id).await?.description.is_some();
            if is_deleted {
                deleted.push(DeletedTopic { id, since_ms: since_ms.get(&id).copied().unwrap_or(now_ms) });
            } else {
                unknown.push(name);
            }
        }

        // A topic may have been created during the listing.
        let current = self.resources.context.metadata();
        unknown.retain(|name| !name.parse::<Uuid>().is_ok_and(|id| current.topics_by_id.contains_key(&id)));

        *known = TopicDirectories {
            deleted,
            unknown,
            image: Arc::clone(image),
            image_ms: now_ms,
            is_listed: true,
        };
        *lock(&self.last_listing) = Some(Listing { at: Instant::now(), metadata_offset: image.next_offset });
        Ok(())
    }

    /// Stores the pending descriptions of deleted topics. Drops those whose directory is not among `names`, because
    /// another controller may have erased it.
    async fn store_pending_descriptions(
        &self,
        archive: &Archive,
        image: &MetadataImage,
        names: &[String],
        now_ms: i64,
    ) -> Result<(), ReplicationError> {
        lock(&self.pending_descriptions).retain(|directory, description| {
            if image.has_deleted(description.topic.id) {
                names.contains(&directory.to_string())
            } else {
                now_ms - description.deleted_ms < DELETION_TIMEOUT_MS
            }
        });

        let mut waiting: Vec<Description> = lock(&self.pending_descriptions).values().cloned().collect();
        waiting.retain(|description| image.has_deleted(description.topic.id));
        for description in waiting {
            self.store_description(archive, description).await?;
        }
        Ok(())
    }

    /// Stores a description for a topic that existed at `existed_ms` and was deleted without one. That happens if an
    /// older release deleted it, or if the controller was lost while the bucket was unavailable.
    async fn store_missing_description(
        &self,
        archive: &Archive,
        description: Description,
        existed_ms: i64,
    ) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        let topic = &description.topic;
        let is_uploaded =
            log_config(topic, &context.replicas.log_defaults(&context.metadata())).remote.is_enabled;
        if !is_uploaded || context.options.internal_topics.contains(&&*topic.name) {
            return Ok(());
        }

        let stored = archive.description(topic.directory()).await?.description;
        let is_described =
            stored.is_some_and(|stored| stored.topic.id == topic.id || stored.deleted_ms > existed_ms);
        if is_described { Ok(()) } else { self.store_description(archive, description).await }
    }

    /// Erases each of these directories whose description is older than the delete delay, or missing.
    pub(super) async fn erase_expired(&self, directories: &[Uuid]) -> Result<(), ReplicationError> {
        let context = &self.resources.context;
        for &directory in directories {
            let Ok(_claim) = self.claim(directory) else { continue };
            let delay_ms = context.metadata().remote_delete_delay_ms(context.node_id());
            self.erase(directory, self.resources.expiry_now_ms().saturating_sub(delay_ms)).await?;
        }
        Ok(())
    }

    /// Erases a directory, unless a topic uses it or was deleted from it after `until_ms`. Returns whether it was erased.
    async fn erase(&self, directory: Uuid, until_ms: i64) -> Result<bool, ReplicationError> {
        let archive = self.resources.context.archive()?;
        let Found { description, is_erased, condition } = archive.description(directory).await?;
        if self.confirm_directory_unused(directory).await?.is_none() {
            return Ok(false);
        }

        if !is_erased {
            let waiting_ms =
                lock(&self.pending_descriptions).get(&directory).map(|waiting| waiting.deleted_ms);
            let deleted_ms = description.as_ref().map(|stored| stored.deleted_ms).max(waiting_ms);
            if deleted_ms > Some(until_ms) {
                return Ok(false);
            }

            let erased =
                description.map(|stored| Description { is_erased: true, groups: Bytes::new(), ..stored });
            let body = erased.map(|erased| erased.encode()).unwrap_or_default();
            self.put_description(&archive, directory, body, condition).await?;
        }
        lock(&self.pending_descriptions).remove(&directory);
        *lock(&self.last_listing) = None;

        for partition in archive.list(&directory.to_string()).await?.directories {
            let partition = format!("{directory}/{partition}");
            // The manifest, which lists the partition's objects, goes first, so that it never lists a missing object.
            archive.delete(&[format!("{partition}/manifest")]).await?;

            let names = archive.list(&partition).await?.objects;
            let keys: Vec<_> = names.iter().map(|name| format!("{partition}/{name}")).collect();
            archive.delete(&keys).await?;
        }
        archive.delete(&[description_key(directory)]).await?;

        *lock(&self.last_listing) = None;
        coverage::mark("a deleted topic leaves the bucket");
        tracing::info!(topic = %directory, "removed a deleted topic from the bucket");
        Ok(true)
    }
}

fn used_directories(image: &MetadataImage) -> BTreeSet<Uuid> {
    image.topics_by_id.values().map(|topic| topic.directory()).collect()
}
