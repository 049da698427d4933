//! Finds and reads the archive of a restore, and takes it over.

use futures_util::{StreamExt, TryStreamExt, stream};

use super::claim::Claim;
use crate::{
    NodeOptions, ReplicationError,
    archive::{
        CLUSTER, MARKER, Prefix,
        cluster::ClusterBackup,
        document::{Document, Writer},
        retry::retried,
        store::{Archive, Store, Stored},
    },
    bucket::Condition,
    cluster::elections::uploaded::CONCURRENT_FILLS,
    metadata::MetadataImage,
};

/// A running cluster uploads its metadata five times as often.
const SILENCE_MS: i64 = 300_000;

pub(super) struct Source {
    pub(super) archive: Archive,
    pub(super) document: Document,
    condition: Condition,
    pub(super) image: MetadataImage,
}

impl Source {
    pub(super) async fn find(options: &NodeOptions, wanted: Option<&str>) -> Result<Self, ReplicationError> {
        let tier = options
            .tier
            .as_ref()
            .ok_or_else(|| ReplicationError::Rejected("a restore needs a bucket".to_owned()))?;
        let mut archives = Store::new(tier, &options.entropy).archives().await?;
        let named = archives.iter().find(|it| Some(&*it.id.to_string()) == wanted).cloned();
        let wanted_cluster = wanted.filter(|_| named.is_none());
        archives = named.map_or(archives, |it| vec![it]);
        let mut found = Vec::new();
        for archive in &archives {
            found.extend(retried(&|| Box::pin(Self::read(archive))).await?);
        }
        let all = Vec::from_iter(found.iter().map(|it| {
            let minutes = ((options.now)() - it.document.written_ms) / 60_000;
            format!(
                "{} (cluster {}, {} topics, written {minutes} minutes ago)",
                it.archive.id,
                it.image.cluster_id,
                it.image.topics.len()
            )
        }));
        found.retain(|it| wanted_cluster.is_none_or(|id| it.image.cluster_id == id));
        let reason = match (found.pop(), wanted) {
            (Some(only), _) if found.is_empty() => return Ok(only),
            (Some(_), _) => format!("has several archives, so choose one with --archive: {}", all.join(", ")),
            (None, Some(id)) if !all.is_empty() => format!("has no archive {id}, only {}", all.join(", ")),
            (None, _) => {
                "has no archive: it must be the remote.log.storage.url of the lost cluster".to_owned()
            }
        };
        Err(ReplicationError::Rejected(format!("{} {reason}", tier.url)))
    }

    async fn read(archive: &Archive) -> Result<Option<Self>, ReplicationError> {
        let (Some(document), condition) = archive.document(CLUSTER).await? else { return Ok(None) };
        let backup = ClusterBackup::decode(document.body.clone()).map_err(|it| it.of(CLUSTER))?;
        let mut image = MetadataImage::default();
        backup.records.into_iter().for_each(|record| image.apply(record));
        if let Some((name, level)) = image.features.unknown_to(&crate::metadata::features::known()) {
            return Err(ReplicationError::Rejected(format!(
                "the archive {} needs a newer release, with level {level} of {name}",
                archive.id
            )));
        }
        Ok(Some(Self { archive: archive.clone(), document, condition, image }))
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
        let (marker, _) = retried(&|| Box::pin(read_marker(&self.archive))).await?;
        claim.require_first(marker.writer, self.document.writer)
    }

    /// Rewrites the marker and the metadata in a new generation. Their time stays, so that the restore can be repeated.
    pub(super) async fn fence(&mut self, claim: Claim) -> Result<(), ReplicationError> {
        let archive = &self.archive.clone();
        let known = self.document.writer;
        *self = retried(&|| {
            Box::pin(async move {
                // The write's condition lets only one of several simultaneous restores pass this check.
                let (marker, condition) = read_marker(archive).await?;
                claim.require_first(marker.writer, known)?;
                let generation = known.generation.max(marker.writer.generation) + 1;
                let writer = Writer { generation, epoch: Writer::RESTORE_EPOCH, token: claim.token };
                archive.put_document(MARKER, &Document { writer, ..marker }, condition).await?;
                let source =
                    Self::read(archive).await?.filter(|it| it.document.writer.generation < writer.generation);
                let mut source = source.ok_or_else(overtaken)?;
                source.document.writer = writer;
                archive.put_document(CLUSTER, &source.document, source.condition.clone()).await?;
                Ok(source)
            })
        })
        .await?;
        Ok(())
    }

    /// The manifests of all partitions, in the order of the topics' names, each with what it has lost. With `fences`, no
    /// old leader can change them afterwards.
    pub(super) async fn manifests(
        &self,
        fences: bool,
    ) -> Result<Vec<(Stored, Option<String>)>, ReplicationError> {
        let mut prefixes = Vec::new();
        for topic in self.image.topics.values() {
            prefixes.extend(topic.indexes().map(|partition| Prefix { topic: topic.id, partition }));
        }
        let loads = stream::iter(prefixes)
            .map(|prefix| async move { retried(&|| Box::pin(self.manifest(prefix, fences))).await });
        loads.buffered(CONCURRENT_FILLS).try_collect().await
    }

    async fn manifest(
        &self,
        prefix: Prefix,
        fences: bool,
    ) -> Result<(Stored, Option<String>), ReplicationError> {
        let (stored, loss) = self.archive.manifest_or_rebuilt(prefix).await?;
        let generation = self.document.writer.generation;
        if fences {
            if stored.writer.generation > generation {
                return Err(overtaken());
            }
            // A partition without records starts over with its epochs.
            let epoch = if stored.manifest.end > 0 { stored.writer.epoch } else { 0 };
            let writer = Writer { generation, epoch, token: 0 };
            let document =
                Document { writer, written_ms: self.document.written_ms, body: stored.manifest.encode() };
            self.archive.put_document(&prefix.manifest(), &document, stored.condition.clone()).await?;
        }
        Ok((stored, loss))
    }
}

/// A missing or corrupt marker counts as that of the first generation.
async fn read_marker(archive: &Archive) -> Result<(Document, Condition), ReplicationError> {
    let (bytes, condition) = archive.get(MARKER).await?;
    let marker = bytes.and_then(|bytes| Document::decode(MARKER, &bytes).ok());
    Ok((marker.unwrap_or_default(), condition))
}

fn overtaken() -> ReplicationError {
    ReplicationError::Rejected("another restore is taking the archive over".to_owned())
}
