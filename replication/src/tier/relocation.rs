//! Moves the archive to another bucket, or removes it from the cluster. The controller commits each step.
//!
//! The *marker* is the object that identifies an archive. A *token* in it tells a copy from the original. To move:
//!
//! 1. `pause` stops all writes and releases. The operator copies the bucket, and gives the nodes the new URL.
//! 2. `mark` writes a new token into the copy's marker.
//! 3. Every node reads that token, and every leader verifies its objects in the copy.
//! 4. `resume` commits the URL and the token.
//!
//! A node writes and releases only if the archive is not paused, and its bucket has the URL and the token of the metadata.
//! So two buckets are never written at once, and a copy is not written before it is verified.

use std::sync::Arc;

use super::{Pending, ReleasePause, SUPERSEDED, Tier};
use crate::{
    ReplicationError,
    archive::{
        CLUSTER,
        store::{Marker, Store},
    },
    metadata::{ArchiveInfo, MetadataError, MetadataRecord},
};

/// Limits the search of `warn_of_other_archive` in a bucket that many clusters share.
const MAX_SEARCHED_ARCHIVES: usize = 16;

impl Tier {
    /// This node's `remote.log.storage.url`.
    pub fn url(&self) -> Option<&str> {
        self.resources.context.options.tier.as_ref().map(|options| options.url.as_str())
    }

    /// Reads the token from the marker in this node's bucket.
    pub fn read_marker_token(&self) -> Pending<u64> {
        let archive = self.resources.context.archive();
        self.spawn(async move { Ok(archive?.marker().await?.token) })
    }

    /// On the controller: stops all writes to the bucket, and all releases.
    pub async fn pause(&self) -> Result<(), MetadataError> {
        self.change_archive(|archive| Ok(Some(ArchiveInfo { is_paused: true, ..archive }))).await
    }

    /// On the controller: records in this node's bucket whether uploads are paused. A restore that wants to take the
    /// archive over could otherwise not tell a paused cluster, or one that has moved, from a lost one.
    pub fn mark_paused(&self, is_paused: bool) -> Pending<()> {
        let archive = self.resources.context.archive();
        let take_over_monitor = Arc::clone(&self.take_over_monitor);
        self.spawn(async move {
            let archive = archive?;
            let marker = archive.marker().await?;
            take_over_monitor.require_no_take_over(&archive).await?;
            if marker.is_paused == is_paused {
                return Ok(());
            }
            archive.put_marker(Marker { is_paused, ..marker }).await
        })
    }

    /// On the controller, during a pause: writes `token` into the marker in this node's bucket.
    pub fn mark(&self, token: u64) -> Pending<()> {
        let archive = self.resources.context.archive();
        let take_over_monitor = Arc::clone(&self.take_over_monitor);
        self.spawn(async move {
            let archive = archive?;
            let marker = archive.marker().await?;
            if marker.token == token {
                return Ok(());
            }

            take_over_monitor.require_no_take_over(&archive).await?;
            let options = &archive.store.options;
            let checked = options.bucket.check().await;
            checked.map_err(|error| {
                ReplicationError::Bucket(format!("{} cannot be used: {error}", options.url))
            })?;
            archive.put_marker(Marker { token, ..marker }).await
        })
    }

    /// On the controller: continues in the bucket at `url`, whose marker has `token`. The caller has verified it.
    pub async fn resume(&self, url: String, token: u64) -> Result<(), MetadataError> {
        self.change_archive(|archive| {
            Ok(Some(ArchiveInfo { url, is_paused: false, marker_token: token, ..archive }))
        })
        .await
    }

    /// On the controller: makes the cluster forget its archive. The caller has found no released record while `pause`
    /// kept the leaders from releasing any.
    pub async fn remove(&self, pause: ReleasePause) -> Result<(), MetadataError> {
        self.change_archive(|_| {
            if !self.is_pause_unbroken(&pause) {
                return Err(MetadataError::Feature("the controller has just changed: try again".to_owned()));
            }
            Ok(None)
        })
        .await
    }

    /// Applies `change` to the archive's record, and commits the result. Does nothing if there is no archive, or the
    /// record is unchanged.
    async fn change_archive(
        &self,
        change: impl FnOnce(ArchiveInfo) -> Result<Option<ArchiveInfo>, MetadataError>,
    ) -> Result<(), MetadataError> {
        let change_lock = self.controller.change_lock().await?;
        if self.is_superseded() {
            return Err(MetadataError::Feature(SUPERSEDED.to_owned()));
        }

        let Some(before) = self.resources.context.metadata().archive.clone() else { return Ok(()) };
        let record = match change(before.clone())? {
            Some(after) if after == before => return Ok(()),
            Some(after) => MetadataRecord::Archive(after),
            None => MetadataRecord::ArchiveRemoved,
        };

        self.controller.commit_and_reconcile(&change_lock, &[record]).await?;
        Ok(())
    }
}

/// Warns if the bucket already has an archive in use. The cluster that is about to create a second one may be the empty
/// replacement of a lost cluster, which should be restored instead.
pub(super) async fn warn_of_other_archive(store: &Arc<Store>) -> Result<(), ReplicationError> {
    for archive in store.archives().await?.iter().take(MAX_SEARCHED_ARCHIVES) {
        // A creation that has failed leaves only a marker.
        let has_metadata = archive.list("").await?.objects.iter().any(|name| name == CLUSTER);
        // If an archive is paused, its cluster has moved to another bucket or is moving, and so is not lost.
        if has_metadata && !archive.marker().await.is_ok_and(|marker| marker.is_paused) {
            tracing::warn!(
                url = store.options.url,
                other_archive = %archive.id,
                "the bucket already has an archive, and this cluster starts a second one beside it, without its topics. To \
                 get a lost cluster back, stop this one, and run 'alluvium restore --archive {}' with an empty data directory",
                archive.id
            );
            break;
        }
    }
    Ok(())
}
