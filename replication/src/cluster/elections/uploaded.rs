//! The bucket of tiered storage as a candidate in unclean elections and recoveries.

use std::{collections::HashMap, ops::Range, sync::Arc};

use futures_util::{StreamExt, future::join_all, stream};
use log_store::{LogId, config::LogConfig};

use crate::{
    ReplicationError, UNCLEAN_EPOCH_STEP,
    archive::{
        Prefix,
        check::Depth,
        retry::retried,
        store::{Archive, Stored},
    },
    metadata::{MetadataImage, TopicInfo},
    partition::PartitionKey,
    replicas::log_config,
};

/// How many replicas of a node are filled from the bucket at once.
pub(crate) const CONCURRENT_FILLS: usize = 32;

/// Whether the bucket has committed records that a log with this end lacks. That log would reuse their offsets.
pub(crate) fn is_bucket_ahead(stored: &Stored, last: Option<LogId>, end_offset: i64) -> bool {
    let term = last.map_or(0, |last| last.term.cast_signed());
    // A term this far beyond the bucket's comes from an earlier unclean election, which has ignored the bucket.
    let is_superseded = term > i64::from(stored.writer.epoch.get()) + UNCLEAN_EPOCH_STEP.cast_signed() / 2;
    if is_superseded {
        return false;
    }

    end_offset < stored.manifest.end
        || stored.manifest.last_epoch().is_some_and(|epoch| term < epoch.get().into())
}

/// The manifests of these partitions. None are needed without an archive, or in a clone, whose log is its own.
pub(crate) async fn manifests(
    image: &MetadataImage,
    archive: Result<Archive, ReplicationError>,
    partitions: &[PartitionKey],
) -> Result<HashMap<PartitionKey, Stored>, ReplicationError> {
    let mut found = HashMap::new();
    if !image.owns_archive() || partitions.is_empty() {
        return Ok(found);
    }

    let load = async {
        let archive = &archive?;
        archive.marker_generation().await?;

        for chunk in partitions.chunks(CONCURRENT_FILLS) {
            let directory = |id| image.topics_by_id.get(&id).map_or(id, |topic| topic.directory());
            let prefixes = chunk.iter().map(|&(id, partition)| Prefix { topic: directory(id), partition });
            let loads: Vec<_> = prefixes
                .map(|prefix| async move { retried(&|| Box::pin(archive.manifest_or_rebuilt(prefix))).await })
                .collect();
            for (key, loaded) in chunk.iter().zip(join_all(loads).await) {
                let (stored, _) = loaded?;
                found.insert(*key, stored);
            }
        }
        Ok(found)
    };
    load.await.map_err(unknown_bucket)
}

pub(crate) fn unknown_bucket(error: ReplicationError) -> ReplicationError {
    ReplicationError::Rejected(format!(
        "the bucket may have later records than the replicas ({error}). Try again, or pass --ignore-bucket"
    ))
}

/// A replica that is behind the bucket, and is to be set aside.
pub(crate) struct Behind {
    pub(crate) topic: Arc<TopicInfo>,
    pub(crate) partition: i32,
    pub(crate) log_start: i64,
    pub(crate) local_offsets: Range<i64>,
}

impl Behind {
    /// Checks that the bucket has this replica's records, and those that its successor will download.
    /// A preview must be quick, and looks only at the first object.
    async fn require_replaceable(
        &self,
        archive: &Archive,
        defaults: &LogConfig,
        is_preview: bool,
    ) -> Result<(), ReplicationError> {
        let Self { topic, partition, log_start, local_offsets } = self;
        let checked = async {
            let prefix = Prefix { topic: topic.directory(), partition: *partition };
            let Stored { manifest, is_rebuilt, .. } =
                retried(&|| Box::pin(archive.whole_manifest(prefix))).await?;

            // A stored manifest would declare these deleted, and their objects could not be brought back.
            let missing = *log_start..manifest.log_start.min(local_offsets.end);
            if is_rebuilt && !missing.is_empty() {
                let reason =
                    format!("its manifest is lost, and no objects are found for the offsets {missing:?}");
                return Err(ReplicationError::Bucket(reason));
            }

            let is_downloaded = *topic.name == *archive.store.options.group_topic
                || manifest.is_downloaded(&log_config(topic, defaults));
            let (rows, depth) = if is_downloaded {
                (&manifest.rows[..], Depth::AllBlocks)
            } else {
                (manifest.rows_in(local_offsets.clone()), archive.release_depth())
            };
            if is_preview {
                archive.require_intact(prefix, &rows[..rows.len().min(1)], Depth::LastBlock).await
            } else {
                archive.require_intact(prefix, rows, depth).await
            }
        };

        checked.await.map_err(|error| {
            ReplicationError::Rejected(format!(
                "the bucket has more records, but {}-{partition} cannot be downloaded ({error}). Try again, pass \
                 --ignore-bucket to keep the survivor's records, or see 'alluvium restore'",
                topic.name
            ))
        })
    }
}

/// The result of `require_replaceable` for each replica.
pub(crate) async fn check_all(
    replicas: &[Behind],
    archive: &Archive,
    defaults: &LogConfig,
    is_preview: bool,
) -> Vec<Result<(), ReplicationError>> {
    let checks: Vec<_> =
        replicas.iter().map(|replica| replica.require_replaceable(archive, defaults, is_preview)).collect();
    stream::iter(checks).buffered(CONCURRENT_FILLS).collect().await
}
