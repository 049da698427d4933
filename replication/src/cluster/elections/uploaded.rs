//! The bucket of tiered storage as a candidate in unclean elections and recoveries.

use std::collections::HashMap;

use futures_util::future::join_all;
use log_store::{LogId, config::LogConfig};
use uuid::Uuid;

use crate::{
    ReplicationError, UNCLEAN_EPOCH_STEP,
    archive::{
        Prefix,
        store::{Archive, Stored},
    },
    metadata::{MetadataImage, TopicInfo},
    partition::replicas::log_config,
};

/// How many replicas of a node are filled from the bucket at once.
pub(crate) const CONCURRENT_FILLS: usize = 32;

/// Whether the bucket has committed records that a log with this end lacks. That log would reuse their offsets.
pub(crate) fn is_bucket_ahead(stored: &Stored, last: Option<LogId>, end_offset: i64) -> bool {
    let term = last.map_or(0, |it| it.term.cast_signed());
    // An earlier unclean election has ignored the bucket.
    let is_superseded = term > i64::from(stored.writer.epoch) + UNCLEAN_EPOCH_STEP.cast_signed() / 2;
    !is_superseded
        && (end_offset < stored.manifest.end
            || stored.manifest.last_epoch().is_some_and(|it| term < it.into()))
}

/// The manifests of these partitions. None are needed without an archive, or in a clone, whose log is its own.
pub(crate) async fn manifests(
    image: &MetadataImage,
    archive: Result<Archive, ReplicationError>,
    partitions: &[(Uuid, i32)],
) -> Result<HashMap<(Uuid, i32), Stored>, ReplicationError> {
    let mut found = HashMap::new();
    if !image.owns_archive() || partitions.is_empty() {
        return Ok(found);
    }
    let load = async {
        let archive = archive?;
        archive.marker().await?;
        for partitions in partitions.chunks(CONCURRENT_FILLS) {
            let prefixes = partitions.iter().map(|&(topic, partition)| Prefix { topic, partition });
            let loads = Vec::from_iter(prefixes.map(|it| archive.manifest_or_rebuilt(it)));
            for (key, stored) in partitions.iter().zip(join_all(loads).await) {
                found.insert(*key, stored?.0);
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

/// A replica is set aside before its successor is downloaded, so that download must be known to work.
pub(crate) async fn require_downloadable(
    archive: &Archive,
    topic: &TopicInfo,
    partition: i32,
    defaults: &LogConfig,
) -> Result<(), ReplicationError> {
    let checked = async {
        let prefix = Prefix { topic: topic.id, partition };
        let manifest = archive.whole_manifest(prefix).await?.manifest;
        let is_downloaded = *topic.name == *archive.store.options.group_topic
            || manifest.is_downloaded(&log_config(topic, defaults));
        if is_downloaded { archive.require_intact(prefix, &manifest).await } else { Ok(()) }
    };
    checked.await.map_err(|error| ReplicationError::Rejected(format!("the later records of {}-{partition} cannot be downloaded ({error}). Try again, or pass --ignore-bucket", topic.name)))
}
