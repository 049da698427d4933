//! Loads a partition's *manifest*, which lists its objects in the bucket, checks it against the log, and replaces it.
//!
//! A manifest that does not match the log is a *conflict*, and stops uploads until an operator resets it. A large
//! manifest keeps some of its `Row`s in separate objects, its *pages*. A *clone* is a cluster that reads an archive
//! which another cluster owns.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use log_store::{Threshold, coverage};
use tokio::time::Instant;

use super::{PartitionUploader, UploadTriggers};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    Offsets, ReplicationError,
    archive::{
        document::Writer,
        manifest::{Manifest, comparable_crc},
        object::{Name, Row},
        pages,
        removed::Removed,
        store::{Archive, Stored},
        stored::Writing,
    },
    lock,
};

/// A session is renewed after this long. That finds a manifest that has vanished, and objects that have arrived late.
const MAX_SESSION_AGE: Threshold<Duration> =
    Threshold::new("upload session", Duration::from_secs(2)..=Duration::from_secs(86_400));

/// A loaded manifest that matches the log, and the state of this leader's writes to it. A failed request ends the
/// session.
pub(super) struct ManifestSession {
    pub(super) archive: Archive,
    /// This leader's identity in the bucket: its epoch, and the archive's generation, which each restore raises. `None`
    /// in a clone.
    pub(super) writer: Option<Writer>,
    /// The manifest as it is in the bucket.
    pub(super) stored: Stored,
    /// Whether this session has written the manifest. From then on, no earlier leader and no delayed write can change it.
    pub(super) has_written: bool,
    /// The objects to delete after the next write of the manifest, unless that lists them.
    pub(super) objects_to_delete: BTreeSet<Name>,
    /// The manifest's pages to delete after its next write. No later manifest lists them again.
    pub(super) pages_to_delete: BTreeSet<Name>,
    /// Reported only after the other work that is due, so that a bucket which rejects deletes still takes uploads.
    pub(super) failed_delete: Option<ReplicationError>,
    /// When the manifest last caught up with the last stable offset.
    pub(super) caught_up_at: Option<Instant>,
    loaded_at: Instant,
}

/// A loaded session. It must not upload if it has a conflict.
pub(super) struct CheckedSession {
    pub(super) session: ManifestSession,
    /// Why this leader must not continue the manifest.
    pub(super) conflict: Option<String>,
}

impl ManifestSession {
    fn new(archive: Archive, writer: Option<Writer>, stored: Stored) -> Self {
        Self {
            archive,
            writer,
            stored,
            has_written: false,
            objects_to_delete: BTreeSet::new(),
            pages_to_delete: BTreeSet::new(),
            failed_delete: None,
            caught_up_at: None,
            loaded_at: Instant::now(),
        }
    }

    /// Whether the manifest should be loaded again. A clone does so in each upload interval, to notice what the archive's
    /// owner deletes.
    pub(super) fn is_outdated(&self, triggers: UploadTriggers) -> bool {
        let max_age = if self.is_clone() { triggers.interval } else { MAX_SESSION_AGE.get() };
        self.loaded_at.elapsed() >= max_age
    }

    /// Whether this cluster only reads the archive, which another one owns.
    pub(super) fn is_clone(&self) -> bool {
        self.writer.is_none()
    }

    pub(super) fn writer(&self) -> Writer {
        self.writer.expect("nothing is planned for a clone")
    }
}

impl PartitionUploader {
    /// Begins a session. Fails if the manifest conflicts with the log.
    pub(super) async fn open_session(&self) -> Result<ManifestSession, ReplicationError> {
        let CheckedSession { mut session, conflict } = self.load_and_check().await?;
        // If the manifest is lost, the objects can still be read with the one in memory.
        let is_lost = session.stored.manifest.end <= 0 && self.partition.has_released();
        if !is_lost {
            self.publish(&session.stored.manifest).await?;
        }

        if let Some(reason) = conflict {
            return Err(self.note_conflict(&reason));
        }
        self.clear_conflict();

        // A clone, a repaired log or the winner of an unclean election may still have offsets below the manifest's log
        // start offset, because it has missed their deletion.
        let deleted_to = self.safe_trim_offset(&session.stored.manifest).await?;
        if deleted_to > self.offsets()?.log_start {
            self.partition.trim_unguarded(deleted_to).await?;
        }

        if let Some(own) = session.writer
            && session.stored.exists()
        {
            self.compare_with_listing(&mut session, own).await?;
        }
        Ok(session)
    }

    /// Uploads the missing objects again, and notes for deletion those that the manifest does not list.
    async fn compare_with_listing(
        &self,
        session: &mut ManifestSession,
        own: Writer,
    ) -> Result<(), ReplicationError> {
        // Start with everything in the directory, and then take out what must stay.
        for key in session.archive.list(&self.partition.prefix().directory()).await?.objects {
            session.objects_to_delete.extend(Name::parse(&key));
            session.pages_to_delete.extend(key.strip_prefix(pages::KEY_PREFIX).and_then(Name::parse));
        }

        let manifest = &session.stored.manifest;
        let missing: Vec<Row> = manifest
            .rows
            .iter()
            .filter(|row| !session.objects_to_delete.contains(&row.name))
            .copied()
            .collect();
        for row in manifest.kept_rows() {
            session.objects_to_delete.remove(&row.name);
        }
        for name in session.stored.page_names() {
            session.pages_to_delete.remove(&name);
        }

        // Spare the objects of a later leader, which may be about to add them to the manifest.
        let is_own_or_earlier = |name: &Name| (name.generation, name.epoch) <= (own.generation, own.epoch);
        session.objects_to_delete.retain(is_own_or_earlier);
        session.pages_to_delete.retain(is_own_or_earlier);
        coverage::mark_if("an object was uploaded but not listed", || !session.objects_to_delete.is_empty());

        for row in missing {
            self.upload_again(session, &row).await?;
        }
        Ok(())
    }

    /// Makes the partition's status report a conflict. Returns the error with which the run fails.
    pub(super) fn note_conflict(&self, reason: &str) -> ReplicationError {
        lock(&self.status).has_conflict = true;
        coverage::mark("a manifest conflicts with the log");
        ReplicationError::Bucket(format!("{reason}. See 'alluvium tier reset'"))
    }

    fn clear_conflict(&self) {
        let mut status = lock(&self.status);
        status.has_conflict = false;
        status.loss = None;
    }

    /// Loads the manifest, and checks it against the log. A corrupt one counts as empty.
    pub(super) async fn load_and_check(&self) -> Result<CheckedSession, ReplicationError> {
        let archive = self.partition.archive()?;
        let writer = self.resources.writer(self.epoch).ok();
        let prefix = self.partition.prefix();
        let (stored, fault) = if writer.is_some() {
            archive.manifest_or_fault(prefix).await?
        } else if self.partition.has_released() {
            // A clone cannot be reset, so it rebuilds a lost manifest in memory.
            let (stored, _loss) = archive.manifest_or_rebuilt(prefix).await?;
            (stored, None)
        } else {
            let (stored, _fault) = archive.manifest_or_fault(prefix).await?;
            (stored, None)
        };

        let session = ManifestSession::new(archive, writer, stored);
        let conflict = if fault.is_some() { fault } else { self.find_conflict(&session).await? };
        Ok(CheckedSession { session, conflict })
    }

    /// Why the manifest does not fit the log, or must not be replaced by this leader.
    async fn find_conflict(&self, session: &ManifestSession) -> Result<Option<String>, ReplicationError> {
        let Stored { manifest, writer, .. } = &session.stored;
        let offsets = self.offsets()?;

        let released = manifest.end.max(offsets.log_start)..offsets.local_start;
        if !released.is_empty() {
            let fault = if session.stored.exists() { "lacks" } else { "is missing, with" };
            return Ok(Some(format!("the manifest {fault} the released offsets {released:?}")));
        }

        // Only a stored manifest proves that records were deleted. Missing objects may be brought back.
        let missing = offsets.log_start..manifest.log_start.min(offsets.local_start);
        if session.stored.is_rebuilt && !missing.is_empty() {
            return Ok(Some(format!(
                "the manifest is lost, and no objects are found for the offsets {missing:?}"
            )));
        }

        // The other conflicts concern only a cluster that writes.
        let Some(own) = session.writer else { return Ok(None) };
        if !session.stored.exists() {
            let count = session.archive.objects(self.partition.prefix()).await?.len();
            return Ok((count > 0).then(|| {
                format!("the manifest is missing, and {count} objects may have records that the log lacks")
            }));
        }
        if manifest.end > offsets.high_watermark && writer.generation <= own.generation {
            return Ok(Some(format!(
                "the manifest ends at offset {}, but the log at {}: only the bucket has the rest",
                manifest.end, offsets.high_watermark
            )));
        }
        if let Some(reason) = own.fenced_by(*writer) {
            return Ok(Some(format!("the manifest is not replaced, because {reason}")));
        }

        if self.last_record_differs(manifest, offsets).await? && !self.fits_before_loss(manifest).await? {
            let last = manifest.end - 1;
            return Ok(Some(format!("the bucket and the log have different records at offset {last}")));
        }

        let Some(loss) = lock(&self.status).loss.clone() else { return Ok(None) };
        self.conflict_of_loss(session, &loss).await
    }

    /// Compares the manifest's last record with the log's: by its leader epoch, and by its batch's CRC if that is local.
    async fn last_record_differs(
        &self,
        manifest: &Manifest,
        offsets: Offsets,
    ) -> Result<bool, ReplicationError> {
        let last = manifest.end - 1;
        let mut differs = false;

        if last >= offsets.log_start
            && let Some(uploaded_epoch) = manifest.last_epoch()
            && let Some(local_epoch) = self.partition.epoch_at(last)
        {
            differs = uploaded_epoch != local_epoch;
        }

        if last >= offsets.local_start
            && let Some(uploaded_crc) = manifest.last_crc
            && let Some(header) = self.header_at(last).await?
            && let Some(local_crc) = comparable_crc(&header)
        {
            differs |= local_crc != uploaded_crc || header.last_offset() != last;
        }
        Ok(differs)
    }

    /// Replaces the manifest, and then deletes the objects that it neither lists nor keeps for
    /// `remote.log.delete.delay.ms`.
    pub(super) async fn commit_manifest(
        &self,
        session: &mut ManifestSession,
        manifest: Manifest,
    ) -> Result<(), ReplicationError> {
        let mut manifest = self.complete_manifest(session, manifest)?;
        manifest.removed = if self.partition.is_internal() {
            Removed::default()
        } else {
            Removed::after(&session.stored.manifest, manifest.log_start, &self.removal_rules())
        };
        self.write_manifest(session, manifest).await
    }

    /// Fills in the fields that come from the log, and asserts that the manifest lists all released records.
    pub(super) fn complete_manifest(
        &self,
        session: &ManifestSession,
        mut manifest: Manifest,
    ) -> Result<Manifest, ReplicationError> {
        manifest.may_be_released = self.partition.log().config().releases()
            || (self.partition.has_released() && !self.partition.has_lost_start(&session.stored.manifest));
        manifest.epochs = self.partition.epochs_in(manifest.log_start..manifest.end);
        let offsets = self.offsets()?;

        // The log forgets the leader epochs of deleted records, so a restore must not bring those back.
        let epochs_start = manifest.epochs.first().map_or(manifest.end, |first| first.start_offset);
        let lacks_epochs = epochs_start > manifest.log_start;
        if lacks_epochs && manifest.may_be_released && !self.partition.is_internal() {
            manifest.trim_to(offsets.log_start, self.partition.now_ms());
        }

        let lists_released = manifest.log_start <= offsets.log_start && offsets.local_start <= manifest.end;
        assert!(
            manifest.is_contiguous() && (lists_released || offsets.log_start == offsets.local_start),
            "{:?} with {offsets:?} was about to get {manifest:?}",
            self.partition
        );
        Ok(manifest)
    }

    pub(super) fn write_stamp(&self, writer: Writer) -> Writing {
        Writing { writer, now_ms: self.partition.now_ms() }
    }

    /// Writes a complete manifest, publishes it to the readers, and deletes the objects and pages that it has dropped.
    pub(super) async fn write_manifest(
        &self,
        session: &mut ManifestSession,
        manifest: Manifest,
    ) -> Result<(), ReplicationError> {
        let prefix = self.partition.prefix();
        let before = session.stored.clone();
        test_hook! {
            let before = if planted::has(Bug::ManifestWithoutCondition) { Stored { condition: crate::bucket::Condition::None, ..before } } else { before };
        }
        let (stored, old_pages) = session
            .archive
            .put_manifest(prefix, &before, manifest, self.write_stamp(session.writer()))
            .await?;

        session.objects_to_delete.extend(dropped_objects(&before.manifest.rows, &stored.manifest.rows));
        session
            .objects_to_delete
            .extend(dropped_objects(&before.manifest.removed.rows, &stored.manifest.removed.rows));
        for row in stored.manifest.kept_rows() {
            session.objects_to_delete.remove(&row.name);
        }
        session.pages_to_delete.extend(old_pages);
        session.stored = stored;
        session.has_written = true;
        self.publish(&session.stored.manifest).await?;

        let objects =
            std::mem::take(&mut session.objects_to_delete).into_iter().map(|name| prefix.object(name));
        let pages = std::mem::take(&mut session.pages_to_delete).into_iter().map(|name| prefix.page(name));
        let keys: Vec<_> = objects.chain(pages).collect();
        if let Err(error) = session.archive.delete(&keys).await {
            session.failed_delete = Some(error);
        }
        Ok(())
    }

    /// Gives the manifest to the partition's readers, and measures how much of its last segment is uploaded.
    async fn publish(&self, manifest: &Arc<Manifest>) -> Result<(), ReplicationError> {
        self.require_leadership()?;
        self.partition.remote.publish(self.epoch, manifest);

        let segments = self.partition.log().segments();
        if let Some(segment) = segments.iter().rfind(|segment| segment.base_offset < manifest.end) {
            let rest = self.local_bytes(manifest.end..segment.end_offset, usize::MAX).await;
            lock(&self.status).uploaded_segment_bytes =
                rest.map_or(0, |rest| segment.size.saturating_sub(rest as u64));
        }
        Ok(())
    }
}

/// The objects of `old` that `new` does not have at the same offset.
fn dropped_objects(old: &[Row], new: &[Row]) -> Vec<Name> {
    let mut new = new.iter().peekable();
    let mut names = Vec::new();
    for row in old {
        while new.next_if(|other| other.base < row.base).is_some() {}
        if new.peek().is_none_or(|other| other.name != row.name) {
            names.push(row.name);
        }
    }
    names
}
