//! Finds and reads the archive of a restore, and takes it over.

use std::{ops::Range, sync::Arc};

use futures_util::{StreamExt, TryStreamExt, stream};
use log_store::LeaderEpoch;

use super::claim::Claim;
use crate::{
    NodeOptions, ReplicationError,
    archive::{
        CLUSTER, MARKER, Prefix,
        checkpoint::Checkpoint,
        cluster::ClusterBackup,
        document::{Document, Writer},
        lost,
        manifest::Manifest,
        object::Row,
        retry::retried,
        store::{Archive, Marker, Store, Stored},
    },
    bucket::Condition,
    cluster::elections::uploaded::CONCURRENT_FILLS,
    metadata::MetadataImage,
};

/// A running cluster uploads its metadata five times as often.
const SILENCE_MS: i64 = 300_000;

/// An archive, with the metadata that was read from it.
pub(super) struct Source {
    pub(super) archive: Archive,
    pub(super) document: Document,
    condition: Condition,
    pub(super) image: MetadataImage,
    pub(super) checkpoint: Option<Arc<Checkpoint>>,
}

/// A partition's manifest, which may have been rebuilt from its objects.
pub(super) struct Loaded {
    pub(super) stored: Stored,
    pub(super) prefix: Prefix,
    /// The offsets whose objects are missing.
    pub(super) gaps: Vec<Range<i64>>,
    /// Describes the gaps, and what else a rebuilt manifest may lack.
    pub(super) losses: Vec<String>,
}

/// What loading a manifest does to it.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ManifestAccess {
    Read,
    /// It is also rewritten in this restore's generation, so that no old leader can change it afterwards.
    Fence,
}

impl Source {
    /// Finds the archive whose ID or cluster ID is `wanted`, or else the only one in the bucket.
    pub(super) async fn find(options: &NodeOptions, wanted: Option<&str>) -> Result<Self, ReplicationError> {
        let Some(tier) = &options.tier else {
            return Err(ReplicationError::Rejected("a restore needs a bucket".to_owned()));
        };

        // With an archive's ID, no other archive is read.
        let mut archives = Store::new(tier, &options.entropy).archives().await?;
        let mut wanted_cluster = wanted;
        if let Some(named) = archives.iter().find(|archive| Some(&*archive.id.to_string()) == wanted) {
            archives = vec![named.clone()];
            wanted_cluster = None;
        }

        let mut found = Vec::new();
        for archive in &archives {
            found.extend(retried(&|| Box::pin(Self::read(archive))).await?);
        }
        let all: Vec<_> = found.iter().map(|source| source.describe((options.now)())).collect();
        if let Some(id) = wanted_cluster {
            found.retain(|source| source.image.cluster_id == id);
        }
        if found.len() == 1 {
            return Ok(found.remove(0));
        }

        let reason = if !found.is_empty() {
            format!("has several archives, so choose one with --archive: {}", all.join(", "))
        } else if let Some(id) = wanted
            && !all.is_empty()
        {
            format!("has no archive {id}, only {}", all.join(", "))
        } else {
            "has no archive: it must be the remote.log.storage.url of the lost cluster".to_owned()
        };
        Err(ReplicationError::Rejected(format!("{} {reason}", tier.url)))
    }

    fn describe(&self, now_ms: i64) -> String {
        let minutes = (now_ms - self.document.written_ms) / 60_000;
        format!(
            "{} (cluster {}, {} topics, written {minutes} minutes ago)",
            self.archive.id,
            self.image.cluster_id,
            self.image.topics.len()
        )
    }

    /// `None` if no metadata has been uploaded to the archive.
    pub(super) async fn read(archive: &Archive) -> Result<Option<Self>, ReplicationError> {
        let (Some(document), condition) = archive.document(CLUSTER).await? else { return Ok(None) };
        let backup = ClusterBackup::decode(document.body.clone()).map_err(|corrupt| corrupt.of(CLUSTER))?;

        let mut image = MetadataImage::default();
        for record in backup.records {
            image.apply(record);
        }

        if let Some((name, level)) = image.features.unknown_to(&crate::metadata::features::known()) {
            return Err(ReplicationError::Rejected(format!(
                "the archive {} needs a newer release, with level {level} of {name}",
                archive.id
            )));
        }
        Ok(Some(Self { archive: archive.clone(), document, condition, image, checkpoint: backup.checkpoint }))
    }

    pub(super) fn require_stopped(&self, now_ms: i64) -> Result<(), ReplicationError> {
        let age_ms = now_ms.saturating_sub(self.document.written_ms);
        if age_ms >= SILENCE_MS {
            return Ok(());
        }
        Err(ReplicationError::Rejected(format!(
            "cluster {} may still be running: it wrote to the bucket {} s ago. Wait until that is 5 minutes ago, or pass \
             --force if it is gone. For a drill, leave out --take-over",
            self.image.cluster_id,
            age_ms.max(0) / 1000
        )))
    }

    pub(super) async fn require_unclaimed(&self, claim: Claim) -> Result<(), ReplicationError> {
        let marker = retried(&|| Box::pin(read_marker(&self.archive))).await?;
        claim.require_first(marker.writer, self.document.writer)
    }

    /// A paused cluster writes nothing, so its silence says nothing.
    pub(super) async fn require_unpaused(&self) -> Result<(), ReplicationError> {
        if !retried(&|| Box::pin(read_marker(&self.archive))).await?.is_paused {
            return Ok(());
        }
        Err(ReplicationError::Rejected(format!(
            "cluster {} may still be running, or may have moved to another bucket: it paused its uploads to this one. Pass \
             --force if it is gone, and has no newer bucket. For a drill, leave out --take-over",
            self.image.cluster_id
        )))
    }

    /// Rewrites the marker and the metadata in a new generation. Their time stays, so that the restore can be repeated.
    pub(super) async fn fence(&mut self, claim: Claim) -> Result<(), ReplicationError> {
        let fenced = retried(&|| Box::pin(self.try_fence(claim))).await?;
        *self = fenced;
        Ok(())
    }

    /// Returns the metadata that it has rewritten, which may be newer than `self`.
    async fn try_fence(&self, claim: Claim) -> Result<Self, ReplicationError> {
        let archive = &self.archive;
        let known = self.document.writer;

        // The write's condition lets only one of several simultaneous restores pass this check.
        let marker = read_marker(archive).await?;
        claim.require_first(marker.writer, known)?;
        let generation = known.generation.max(marker.writer.generation) + 1;
        let writer = Writer { generation, epoch: Writer::RESTORE_EPOCH, token: claim.token };
        archive.put_marker(Marker { writer, is_paused: false, ..marker }).await?;

        let mut source = Self::read(archive).await?.ok_or_else(overtaken)?;
        if source.document.writer.generation >= generation {
            return Err(overtaken());
        }
        source.document.writer = writer;
        archive.put_document(CLUSTER, &source.document, source.condition.clone()).await?;
        Ok(source)
    }

    /// The manifests of all partitions, in the order of the topics' names, each with what it has lost.
    pub(super) async fn manifests(&self, access: ManifestAccess) -> Result<Vec<Loaded>, ReplicationError> {
        let mut prefixes = Vec::new();
        let mut names = Vec::new();
        for topic in self.image.topics.values() {
            prefixes.extend(topic.indexes().map(|partition| Prefix { topic: topic.directory(), partition }));
            names.extend(topic.indexes().map(|partition| format!("{}-{partition}", topic.name)));
        }

        let loads = stream::iter(prefixes.into_iter().zip(names)).map(|(prefix, name)| async move {
            match retried(&|| Box::pin(self.manifest(prefix, access))).await {
                Err(ReplicationError::Bucket(reason)) => {
                    Err(ReplicationError::Bucket(format!("{name}: {reason}")))
                }
                result => result,
            }
        });
        loads.buffered(CONCURRENT_FILLS).try_collect().await
    }

    async fn manifest(&self, prefix: Prefix, access: ManifestAccess) -> Result<Loaded, ReplicationError> {
        let (mut stored, loss) = self.archive.manifest_or_rebuilt(prefix).await?;
        let mut losses = Vec::new();
        let mut missing = Vec::new();
        if !stored.is_rebuilt {
            missing = self.find_missing(prefix, &mut stored).await?;
        } else if loss.is_some() {
            missing = self.rebuild_with_holes(prefix, &mut stored).await?;
            let Manifest { log_start, end, .. } = *stored.manifest;
            losses.push(format!(
                "{} is missing or corrupt, and so are objects: the others reach from offset {log_start} to {end}",
                prefix.manifest()
            ));
        }

        let gaps = lost::offsets_of(&missing);
        if !gaps.is_empty() {
            losses.push(format!("the objects of the offsets {} are missing", lost::describe(&gaps)));
        }
        if access == ManifestAccess::Fence {
            self.fence_manifest(prefix, &stored).await?;
        }
        Ok(Loaded { stored, prefix, gaps, losses })
    }

    /// The rows without an object. A running cluster merges objects, so `stored` may become a newer manifest.
    async fn find_missing(&self, prefix: Prefix, stored: &mut Stored) -> Result<Vec<Row>, ReplicationError> {
        let mut missing = self.archive.missing_rows(prefix, &stored.manifest.rows).await?;
        if !missing.is_empty() {
            *stored = self.archive.manifest(prefix).await?;
            let is_lost = |row: &&Row| missing.iter().any(|lost| lost.name == row.name);
            missing = stored.manifest.rows.iter().filter(is_lost).copied().collect();
        }
        Ok(missing)
    }

    /// Extends a rebuilt manifest to the objects before its holes. Returns the rows of the holes.
    async fn rebuild_with_holes(
        &self,
        prefix: Prefix,
        stored: &mut Stored,
    ) -> Result<Vec<Row>, ReplicationError> {
        let names = self.archive.objects(prefix).await?;
        let rows = self.archive.headers(prefix, &names).await?;
        let (manifest, holes) = self.archive.bridged(&rows, stored.manifest.end);
        stored.manifest = Arc::new(Manifest { may_be_released: true, ..manifest });
        Ok(holes)
    }

    /// Replaces the missing objects of a fenced manifest by gaps.
    pub(super) async fn store_gaps(&self, loaded: &mut Loaded) -> Result<(), ReplicationError> {
        let Loaded { prefix, gaps, .. } = &*loaded;
        let stored = retried(&|| Box::pin(self.try_store_gaps(*prefix, gaps))).await?;
        loaded.stored = stored;
        Ok(())
    }

    /// Reads the manifest again, because a failed write may have taken effect.
    async fn try_store_gaps(&self, prefix: Prefix, gaps: &[Range<i64>]) -> Result<Stored, ReplicationError> {
        let mut stored = self.archive.manifest(prefix).await?;
        let mut manifest = Manifest::clone(&stored.manifest);
        for gap in gaps {
            self.archive.put_gap(prefix, &mut manifest, gap.clone(), stored.writer).await?;
        }

        stored.manifest = Arc::new(manifest);
        self.fence_manifest(prefix, &stored).await?;
        Ok(stored)
    }

    /// Rewrites a manifest in this restore's generation.
    async fn fence_manifest(&self, prefix: Prefix, stored: &Stored) -> Result<(), ReplicationError> {
        let generation = self.document.writer.generation;
        if stored.writer.generation > generation {
            return Err(overtaken());
        }

        // A partition without records starts over with its epochs.
        let epoch = if stored.manifest.end > 0 { stored.writer.epoch } else { LeaderEpoch::ZERO };
        let writer = Writer { generation, epoch, token: 0 };
        let document =
            Document { writer, written_ms: self.document.written_ms, body: stored.manifest.encode() };
        self.archive.put_document(&prefix.manifest(), &document, stored.condition.clone()).await?;
        Ok(())
    }
}

/// A missing or corrupt marker counts as that of the first generation.
async fn read_marker(archive: &Archive) -> Result<Marker, ReplicationError> {
    let (bytes, condition) = archive.get(MARKER).await?;
    let marker = bytes.and_then(|bytes| Document::decode(MARKER, &bytes).ok());
    Ok(Marker::of(marker.unwrap_or_default(), condition))
}

fn overtaken() -> ReplicationError {
    ReplicationError::Rejected("another restore is taking the archive over".to_owned())
}
