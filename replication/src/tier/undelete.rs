//! Begins an *undelete* on the controller, which creates a topic from a deleted topic's directory in the bucket. The
//! directory has a *description* of the topic, and for each partition a *manifest* that lists its objects.
//!
//! Both are read with a *condition*, which is the version (ETag) that was read. A write with that condition fails if
//! anybody has written the object since.
//!
//! The new topic then passes through each `UndeleteStage`: the broker stores the offsets of its groups, and
//! `cluster::elections::unclean::undeleted` fills its replicas. After a failover, the next controller continues the
//! stage.

use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use log_store::LeaderEpoch;
use uuid::Uuid;

use super::{
    Pending, Tier,
    deleted_topics::{CONCURRENT_REQUESTS, DeletedTopics},
};
use crate::{
    ReplicationError, UNCLEAN_EPOCH_STEP,
    archive::{
        Prefix,
        deleted::Found,
        document::{Document, TAKEN_OVER, Writer},
        manifest::Manifest,
        retry::retried,
        store::Archive,
    },
    metadata::{MetadataError, NewTopic, TopicInfo, UndeleteStage},
};

/// How far a fence's epoch lies above the term that it starts from. The new leader gets its epoch as in an unclean
/// election, so half of that step keeps the fence below it.
const FENCE_EPOCH_STEP: u64 = UNCLEAN_EPOCH_STEP / 2;

impl Tier {
    /// Creates a topic from the deleted one in `directory`. A repeated call with the same name returns that topic.
    ///
    /// A missing object fails the undelete, unless `accepts_loss` is set: its offsets then become a gap without
    /// records.
    pub fn undelete(
        &self,
        directory: Uuid,
        new: NewTopic,
        accepts_loss: bool,
    ) -> Pending<Result<Arc<TopicInfo>, MetadataError>> {
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move {
            supervisor.require_writable().await?;
            Ok(supervisor.deleted_topics.undelete(directory, new, accepts_loss).await)
        })
    }

    /// Reports that the groups of an undeleted topic are stored.
    pub fn end_undelete_of_groups(&self, topic: Uuid) -> Pending<()> {
        let controller = Arc::clone(&self.supervisor.deleted_topics.controller);
        self.spawn(async move {
            controller.advance_undelete(topic, UndeleteStage::Groups, UndeleteStage::Replicas).await
        })
    }
}

impl DeletedTopics {
    async fn undelete(
        &self,
        directory: Uuid,
        new: NewTopic,
        accepts_loss: bool,
    ) -> Result<Arc<TopicInfo>, MetadataError> {
        let context = &self.resources.context;
        let archive = &context.archive()?;
        let _claim = self.claim(directory)?;

        // This returns the controller's epoch, or `None` if a topic already uses the directory.
        let Some(controller_epoch) = self.confirm_directory_unused(directory).await? else {
            let image = context.metadata();
            let topic = image.topic_in_directory(directory).ok_or(ReplicationError::NotLeader)?;
            let is_repeat = topic.undeleted.is_some() && *topic.name == *new.name;
            return if is_repeat {
                Ok(Arc::clone(topic))
            } else {
                Err(MetadataError::TopicExists(topic.name.to_string()))
            };
        };

        let Found { description, is_erased, condition } =
            retried(&|| Box::pin(archive.description(directory))).await?;
        let Some(mut description) = description.filter(|_| !is_erased) else {
            return Err(MetadataError::UnknownTopic);
        };
        // Nothing is written for an undelete that would be rejected.
        self.controller.plan_undelete(&description, new.clone())?;

        let fences = stream::iter(description.topic.indexes()).map(|partition| async move {
            let prefix = Prefix { topic: directory, partition };
            let end = retried(&|| Box::pin(self.fence_manifest(archive, prefix, controller_epoch))).await?;
            retried(&|| Box::pin(self.check_missing_objects(archive, prefix, accepts_loss))).await?;
            Ok::<_, ReplicationError>(end)
        });
        description.ends = fences.buffered(CONCURRENT_REQUESTS).try_collect().await?;

        // The condition makes this fail if an erasure of the directory has begun meanwhile.
        self.put_description(archive, directory, description.encode(), condition).await?;
        self.controller.commit_undelete(&description, new, controller_epoch).await
    }

    /// Fails if a fenced manifest lists a missing object, or with `accepts_loss` replaces each by a gap. Readers would
    /// otherwise stop at that object, and a download would never end.
    async fn check_missing_objects(
        &self,
        archive: &Archive,
        prefix: Prefix,
        accepts_loss: bool,
    ) -> Result<(), ReplicationError> {
        let stored = archive.manifest(prefix).await?;
        let missing = archive.missing_rows(prefix, &stored.manifest.rows).await?;
        let Some(first) = missing.first() else { return Ok(()) };
        if !accepts_loss {
            return Err(ReplicationError::Rejected(format!(
                "the bucket lacks the object {}, with the offsets {}..{} of partition {}. If it cannot be brought back, pass \
                 --accept-loss to undelete the rest",
                prefix.object(first.name),
                first.base,
                first.end,
                prefix.partition
            )));
        }

        let mut manifest = Manifest::clone(&stored.manifest);
        for row in missing {
            tracing::warn!(directory = prefix.directory(), offsets = ?(row.base..row.end), "an undelete leaves out a missing object");
            archive.put_gap(prefix, &mut manifest, row.base..row.end, stored.writer).await?;
        }
        let written_ms = (self.resources.context.options.now)();
        let document = Document { writer: stored.writer, written_ms, body: manifest.encode() };
        archive.put_document(&prefix.manifest(), &document, stored.condition).await.map(drop)
    }

    /// Rewrites a manifest to *fence* the deleted topic's leaders, and returns the offset at which it ends.
    ///
    /// The write invalidates the condition that a former leader holds. A leader that then reads the manifest again
    /// gives up if the epoch in it is later than its own. So the fence's epoch must lie below the new leader's:
    ///
    /// | partition | last writer's term | fence's epoch | new leader's epoch |
    /// | --- | --- | --- | --- |
    /// | has had records | 7 | 7 + `FENCE_EPOCH_STEP` | more than `UNCLEAN_EPOCH_STEP` above the fence's |
    /// | ends at offset 0 | ignored | `FENCE_EPOCH_STEP` | about `UNCLEAN_EPOCH_STEP` |
    async fn fence_manifest(
        &self,
        archive: &Archive,
        prefix: Prefix,
        controller_epoch: LeaderEpoch,
    ) -> Result<i64, ReplicationError> {
        let context = &self.resources.context;
        let key = prefix.manifest();

        // A missing or corrupt manifest is first rebuilt from the partition's objects, and stored.
        let stored = archive.repaired_manifest(prefix, (context.options.now)()).await?;
        // Read it again as a `Document`: its writer and its encoded body. Both reads must see the same version.
        let (document, condition) = archive.document(&key).await?;
        let Some(document) = document.filter(|_| condition == stored.condition) else {
            return Err(ReplicationError::Bucket(format!("{key} is still being written")));
        };

        // If a later controller undeletes the topic after this, its own fence makes the write below fail.
        context.metadata.confirm_leadership().await?;
        if context.metadata.offsets()?.epoch != controller_epoch {
            return Err(ReplicationError::NotLeader);
        }

        // The new replica of an empty partition takes nothing from the manifest, so its terms start from 0 again. The
        // fence must do the same, even if that lowers the manifest's epoch, or it could lock out the new leader.
        let base_term = if stored.manifest.end == 0 { 0 } else { document.writer.epoch.term() };
        let fence_epoch = LeaderEpoch::of_term(base_term + FENCE_EPOCH_STEP);
        // A token identifies a leader's process, and no leader has this epoch.
        let writer = Writer { token: 0, ..self.resources.writer(fence_epoch)? };
        // A restored cluster raises the archive's *generation* when it takes the archive over from this one.
        if writer.generation < document.writer.generation {
            return Err(ReplicationError::Bucket(TAKEN_OVER.to_owned()));
        }

        // The same objects stay listed. Retention may delete the old records as soon as the topic is back, so
        // `undeleted` marks the manifest to keep them in the bucket for `remote.log.delete.delay.ms`.
        let body = Manifest::undeleted(document.body, (context.options.now)())
            .map_err(|corrupt| corrupt.of(&key))?;
        archive.put_document(&key, &Document { writer, body, ..document }, condition).await?;
        Ok(stored.manifest.end)
    }
}
