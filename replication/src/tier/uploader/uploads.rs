//! Uploads ranges of a partition's log as objects, and lists them in its *manifest*, which has a `Row` for each object.
//!
//! An upload replaces the rows from some offset on: none of them to append, the last small ones to merge them, and all
//! after a compaction.
//!
//! A *hole* is an offset without a record, left by compaction, a mirror or a repair. Holes need care: one may have been
//! the tombstone of a record that is in the bucket, or a lost record of which an object has the only copy.

use std::{sync::Arc, time::Duration};

use log_store::{Threshold, coverage};
use tokio::{sync::SemaphorePermit, time::Instant};

use super::{
    PartitionUploader,
    packing::PackedObject,
    puts::{InFlightPuts, PUT_ATTEMPTS},
    schedule::{PlannedUpload, UploadScope},
    session::ManifestSession,
};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    ReplicationError,
    archive::{manifest::Manifest, object::Row},
    lock,
};

/// Small objects are merged at this number, even if they do not fill one.
const MAX_SMALL_OBJECTS: Threshold<usize> = Threshold::new("small objects", 2..=64);
/// A long upload pauses after this time, so that its first records can be released.
const MAX_UPLOAD_TIME: Duration = Duration::from_secs(10);
/// With a backlog, new objects are started for this long, and then one write of the manifest lists them all.
const MANIFEST_WRITE_INTERVAL: Duration = Duration::from_secs(2);
/// Why a compacted log that has lost its first segments can neither continue its objects nor replace them all.
const UNKNOWN_TOMBSTONES: &str = "a repair did not find its first segments, and the bucket may lack tombstones that compaction has removed. \
    See manual/operate/repair.md#with-a-bucket";

/// The part of the log that is uploaded for one write of the manifest.
#[derive(Clone, Copy)]
struct UploadRange {
    from: i64,
    /// The objects end at or after this offset, and at or before `max_end`.
    min_end: i64,
    max_end: i64,
    /// Beyond `min_end`, an object that is not full is uploaded only if it begins below this offset.
    due_end: i64,
}

/// An object that is ready to be sent.
struct ReservedObject<'a> {
    packed: PackedObject,
    memory: Option<SemaphorePermit<'a>>,
}

/// How the upload of a range has ended.
enum UploadOutcome {
    Committed,
    /// Given up: the log has holes, which the caller has rejected.
    HolesRejected,
    /// Given up: the log lacks records of the objects to merge. The last such object ends at `loss_end`.
    NotMerged {
        loss_end: i64,
    },
}

impl PartitionUploader {
    /// Uploads objects until nothing is due. Stops after `MAX_UPLOAD_TIME`, unless an operator waits or all objects are
    /// replaced.
    pub(super) async fn upload(
        &self,
        session: &mut ManifestSession,
        mut upload: PlannedUpload,
        is_awaited: bool,
    ) -> Result<(), ReplicationError> {
        let _no_compaction = self.partition.remote.lock_cleaning().await;
        let begun = Instant::now();
        let log = self.partition.log();
        if log.cleaned_upto() > upload.stable || self.partition.hidden().is_some() {
            // A compaction or an erasure has ended meanwhile. The records that replace those it removed may lie beyond `upload.stable`,
            // and must be uploaded too.
            upload.stable = self.offsets()?.last_stable;
        }

        if self.must_repeat_trim(&session.stored.manifest, upload).await? {
            self.partition.trim_unguarded(session.stored.manifest.log_start).await?;
            upload.scope = UploadScope::Append;
        }

        while is_awaited || upload.scope == UploadScope::ReplaceAll || begun.elapsed() < MAX_UPLOAD_TIME {
            let mut manifest = match upload.scope {
                UploadScope::Append => Manifest::clone(&session.stored.manifest),
                UploadScope::ReplaceAll => Manifest::empty_at(upload.log_start),
            };
            manifest.trim_to(upload.log_start, self.partition.now_ms());
            if !self.is_object_due(manifest.end, upload).await? {
                break;
            }

            // A compacted log whose first segments a repair did not find must keep its objects, which alone have those
            // records. It merges none, and can only append records without holes.
            let lacks_first_segments = self.partition.has_lost_start(&manifest);
            let mergeable = if lacks_first_segments { &[] } else { self.small_objects(&manifest)? };
            let range = self.next_range(mergeable, manifest.end, upload).await?;
            if manifest.rows.is_empty() {
                manifest.refreshed_ms = self.partition.now_ms();
                manifest.compacted_upto = log.cleaned_upto();
            }

            let rejects_holes = lacks_first_segments
                || (upload.scope == UploadScope::Append && self.may_be_compacted(range.from));
            let outcome = self.upload_range(session, manifest, range, rejects_holes).await?;
            upload.scope = match outcome {
                UploadOutcome::Committed => UploadScope::Append,
                UploadOutcome::NotMerged { loss_end } => {
                    self.stop_merging_below(loss_end);
                    UploadScope::Append
                }
                UploadOutcome::HolesRejected if lacks_first_segments => {
                    return Err(ReplicationError::Bucket(UNKNOWN_TOMBSTONES.to_owned()));
                }
                // A hole may have been the tombstone of an uploaded record, whose object must then go too.
                UploadOutcome::HolesRejected => UploadScope::ReplaceAll,
            };
            coverage::mark_if("a compaction overtakes the uploads", || {
                upload.scope == UploadScope::ReplaceAll
            });
        }

        if session.stored.manifest.end >= upload.stable {
            self.restart_interval(session, begun);
        }
        Ok(())
    }

    /// Whether to trim the log to the manifest's start, instead of replacing all objects.
    ///
    /// A log that starts before its manifest has missed a trim (an advance of the log start offset), as the winner of
    /// an unclean election may. It normally replaces all objects, but not if one of them may have records that the log
    /// lacks.
    async fn must_repeat_trim(
        &self,
        manifest: &Manifest,
        upload: PlannedUpload,
    ) -> Result<bool, ReplicationError> {
        let has_missed_trim =
            upload.scope == UploadScope::ReplaceAll && upload.log_start < manifest.log_start;
        if !has_missed_trim {
            return Ok(false);
        }
        // A coordinator's log and a compacted one replace their objects in any case.
        if self.partition.is_internal() || self.may_be_compacted(upload.log_start) {
            return Ok(false);
        }

        for row in &manifest.rows {
            if self.may_be_only_copy(row, row.base.max(manifest.log_start)).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a manifest that ends at `end` is to get another object now.
    async fn is_object_due(&self, end: i64, upload: PlannedUpload) -> Result<bool, ReplicationError> {
        if end >= upload.stable {
            return Ok(false);
        }
        if upload.scope == UploadScope::ReplaceAll || end < upload.due_end {
            return Ok(true);
        }
        self.fills_object(end, upload.stable).await
    }

    /// What to upload next. It begins at the first of the `small` objects if it is time to merge them, or else at the
    /// manifest's `end`.
    async fn next_range(
        &self,
        small: &[Row],
        end: i64,
        upload: PlannedUpload,
    ) -> Result<UploadRange, ReplicationError> {
        let small_start = small.first().map_or(end, |row| row.base);
        let merges = small.len() >= MAX_SMALL_OBJECTS.get()
            || (small_start < end && self.fills_object(small_start, upload.stable).await?);
        coverage::mark_if("small objects are merged", || merges);
        let from = if merges { small_start } else { end };

        // A compacted log, or a coordinator's, is uploaded whole: a part of it is a state that the partition never had.
        let is_all_or_nothing = upload.scope == UploadScope::ReplaceAll || self.partition.is_internal();
        // Any other upload only has to get past the manifest's end.
        let min_end = if is_all_or_nothing { upload.stable } else { end + 1 };
        Ok(UploadRange { from, min_end, max_end: upload.stable, due_end: upload.due_end })
    }

    /// Lets the next upload interval count from `begun`, the start of an upload that has caught up.
    fn restart_interval(&self, session: &mut ManifestSession, begun: Instant) {
        session.caught_up_at = Some(begun);
        // Records may have arrived during the upload, so the manifest can be behind again. If not, `due_work` clears this.
        lock(&self.status).behind_since = Some(begun);
    }

    /// Takes the objects below `offset` out of `small_objects`, for the rest of this leader epoch.
    fn stop_merging_below(&self, offset: i64) {
        lock(&self.status).merge_start = offset;
    }

    /// Merges the small objects before the first of their records are released, which is the last chance.
    pub(super) async fn merge_below(
        &self,
        session: &mut ManifestSession,
        local_start: i64,
    ) -> Result<(), ReplicationError> {
        let manifest = Arc::clone(&session.stored.manifest);
        while let [first, _, ..] = self.small_objects(&manifest)?
            && first.base < local_start
        {
            let range = UploadRange {
                from: first.base,
                min_end: manifest.end,
                max_end: manifest.end,
                due_end: manifest.end,
            };
            let rejects_holes = self.may_be_compacted(range.from);
            let outcome =
                self.upload_range(session, Manifest::clone(&manifest), range, rejects_holes).await?;
            let UploadOutcome::NotMerged { loss_end } = outcome else { break };

            // The next round tries the objects after the loss.
            self.stop_merging_below(loss_end);
        }
        Ok(())
    }

    /// Replaces a missing or corrupt object, as far as its records are local. Returns whether it was replaced.
    pub(super) async fn upload_again(
        &self,
        session: &mut ManifestSession,
        row: &Row,
    ) -> Result<bool, ReplicationError> {
        let offsets = self.offsets()?;
        let from = row.base.max(offsets.local_start);
        let position = session.stored.manifest.rows.iter().position(|listed| listed == row);
        let Some(position) = position else { return Ok(false) };
        if from >= row.end {
            return Ok(false);
        }

        coverage::mark("a bad object is uploaded again");
        tracing::warn!(partition = ?self.partition, object = %row.name, "an object is missing or corrupt, and is uploaded again if the log has its records");

        // A compacted log can only replace all its objects.
        let no_compaction = self.partition.remote.lock_cleaning().await;
        if self.may_be_compacted(from) && !self.partition.is_internal() {
            drop(no_compaction);
            let stable = offsets.last_stable;
            let whole_log = PlannedUpload {
                log_start: offsets.log_start,
                stable,
                due_end: stable,
                scope: UploadScope::ReplaceAll,
            };
            let is_awaited = true;
            self.upload(session, whole_log, is_awaited).await?;
            return Ok(true);
        }
        self.replace_object(session, row, position, from).await
    }

    /// Uploads the offsets of `row` from `from` on, and lists them at its `position` in the manifest. Returns whether
    /// it has: an object stays if its intact records cannot be saved. The caller keeps compactions out.
    async fn replace_object(
        &self,
        session: &mut ManifestSession,
        row: &Row,
        position: usize,
        mut from: i64,
    ) -> Result<bool, ReplicationError> {
        let mut manifest = Manifest::clone(&session.stored.manifest);
        let mut rows = Vec::new();
        if from > row.base.max(manifest.log_start) {
            // The bad object stays listed for its released records.
            rows.push(Row { end: from, ..*row });
        }

        // If the log may lack some of its records, what is intact of the object is saved too.
        let must_patch = self.may_be_only_copy(row, from).await?;
        while from < row.end {
            let _memory = self.resources.reserve_upload(row.bytes as usize).await;
            let draft = if must_patch {
                let patched = match self.patch(&session.archive, row, from).await {
                    Ok(patched) => patched,
                    Err(ReplicationError::Bucket(reason)) => {
                        tracing::warn!(partition = ?self.partition, object = %row.name, "an object is not replaced: {reason}");
                        return Ok(false);
                    }
                    Err(error) => return Err(error),
                };
                // The patched object may have holes where neither copy is intact.
                self.require_holes_allowed(&manifest)?;
                patched
            } else {
                let packed = self.pack(from..row.end, row.end, Default::default()).await?;
                if packed.has_holes {
                    self.require_holes_allowed(&manifest)?;
                }
                packed.draft
            };

            from = draft.offsets.end;
            rows.push(self.put(session, draft, 1).await?);
        }

        manifest.rows.splice(position..=position, rows);
        self.commit_manifest(session, manifest).await?;
        Ok(true)
    }

    /// Fails for a compacted log that has lost its first segments: a hole may have been the tombstone of a record that
    /// only the bucket has.
    fn require_holes_allowed(&self, manifest: &Manifest) -> Result<(), ReplicationError> {
        if self.partition.has_lost_start(manifest) {
            return Err(ReplicationError::Bucket(UNKNOWN_TOMBSTONES.to_owned()));
        }
        Ok(())
    }

    /// Replaces the first object by one without the records below the log start offset.
    pub(super) async fn cut_first_object(
        &self,
        session: &mut ManifestSession,
    ) -> Result<(), ReplicationError> {
        let mut manifest = Manifest::clone(&session.stored.manifest);
        if manifest.trimmed_ms.is_none() {
            return Ok(());
        }
        let Some(&row) = manifest.rows.first() else { return Ok(()) };
        coverage::mark("deleted records are cut from an object");

        let memory = self.resources.reserve_upload(row.bytes as usize).await;
        let draft = session
            .archive
            .download(self.partition.prefix(), &Row { base: manifest.log_start, ..row }, i64::MAX)
            .await?;

        manifest.trimmed_ms = None;
        manifest.rows[0] = self.put(session, draft, 1).await?;
        drop(memory);
        self.commit_manifest(session, manifest).await
    }

    /// The small objects at the end of the manifest that the local log can replace.
    pub(super) fn small_objects<'a>(&self, manifest: &'a Manifest) -> Result<&'a [Row], ReplicationError> {
        let merge_start = lock(&self.status).merge_start;
        let start = self.offsets()?.local_start.max(self.partition.log().cleaned_upto()).max(merge_start);
        let is_final = |row: &Row| row.base < start || row.bytes >= self.small_object_limit() as u64;
        let first_small = manifest.rows.iter().rposition(is_final).map_or(0, |last_final| last_final + 1);
        Ok(&manifest.rows[first_small..])
    }

    /// An object of this size is not merged. The limit is below `object_bytes`, which a full object seldom reaches
    /// exactly.
    fn small_object_limit(&self) -> usize {
        self.resources.object_bytes() / 4 * 3
    }

    async fn fills_object(&self, from: i64, max_end: i64) -> Result<bool, ReplicationError> {
        let bytes = self.resources.object_bytes();
        Ok(self.local_bytes(from..max_end, bytes).await? >= bytes)
    }

    /// Whether a hole from this offset on may have been the tombstone of an uploaded record. In this leader's own
    /// epoch, only its own cleaner makes such holes; the others come from a mirror's source.
    pub(super) fn may_be_compacted(&self, offset: i64) -> bool {
        test_hook! {
            if planted::has(Bug::HolesIgnored) {
                return false;
            }
        }
        // The cleaner skips a log with released records. Such a log also could not replace all its objects, as a hole
        // would require.
        if self.partition.has_released() {
            return false;
        }

        let log = self.partition.log();
        offset < log.cleaned_upto()
            || (log.config().cleanup_policy.compact && self.partition.epoch_at(offset) != Some(self.epoch))
    }

    /// Uploads `range` in place of the rows from its start on, and commits the manifest unless holes prevent that.
    ///
    /// An object that begins below `range.min_end` is *required*: its failure fails the upload, and `check_holes` judges
    /// its holes. A later one is left to the next upload if time is up, if it is not due or cannot be read, or if it has
    /// lost records or rejected holes.
    async fn upload_range(
        &self,
        session: &mut ManifestSession,
        mut manifest: Manifest,
        range: UploadRange,
        rejects_holes: bool,
    ) -> Result<UploadOutcome, ReplicationError> {
        if !session.stored.exists() {
            // Objects without a manifest must mean that it was lost, and not that the first upload is unfinished.
            self.commit_manifest(session, Manifest::default()).await?;
        }

        // The manifest's open transactions (`cut`) are as of this offset, even if merging starts before it.
        let known_end = manifest.end;
        let first_merged = manifest.rows.partition_point(|row| row.base < range.from);
        let merged = manifest.rows.split_off(first_merged);
        manifest.end = range.from;

        let begun = Instant::now();
        let mut puts = InFlightPuts::default();
        while manifest.end < range.max_end {
            let is_required = manifest.end < range.min_end;
            if !is_required && begun.elapsed() >= MANIFEST_WRITE_INTERVAL {
                break;
            }

            let ReservedObject { packed, memory } =
                match puts.send_during(self.next_object(&manifest, range, known_end)).await? {
                    Ok(Some(reserved)) => reserved,
                    Err(error) if is_required => return Err(error),
                    // List the objects so far. The next upload starts here, and reports the error if it recurs.
                    Ok(None) | Err(_) => break,
                };
            if packed.has_holes && is_required {
                let checked = self.check_holes(session, &packed, &merged, rejects_holes);
                if let Some(outcome) = puts.send_during(checked).await?? {
                    puts.finish().await?;
                    return Ok(outcome);
                }
            } else if packed.has_holes && (rejects_holes || !packed.losses.is_empty()) {
                break;
            }

            // An only object is sent once, because its failure wastes no other upload.
            let is_alone = manifest.end == range.from && packed.draft.offsets.end >= range.max_end;
            let put =
                self.prepare_session_put(session, packed.draft, if is_alone { 1 } else { PUT_ATTEMPTS });
            manifest.cut = packed.cut;
            manifest.last_crc = packed.last_crc;
            manifest.end = put.row.end;
            manifest.rows.push(put.row);
            puts.start(put, memory);
        }
        puts.finish().await?;

        self.commit_manifest(session, manifest).await?;
        Ok(UploadOutcome::Committed)
    }

    /// Waits for the memory of the object at the manifest's end, and fills it. `None` if it is not due yet.
    async fn next_object(
        &self,
        manifest: &Manifest,
        range: UploadRange,
        known_end: i64,
    ) -> Result<Option<ReservedObject<'_>>, ReplicationError> {
        let offsets = manifest.end..range.max_end;
        let object_bytes = self.resources.object_bytes();
        let bytes = self.local_bytes(offsets.clone(), object_bytes).await?;
        if bytes < object_bytes && manifest.end >= range.min_end.max(range.due_end) {
            return Ok(None);
        }

        let memory = self.resources.reserve_upload(bytes).await;
        let packed = self.pack(offsets, known_end, manifest.cut.clone()).await?;
        Ok(Some(ReservedObject { packed, memory }))
    }

    /// Whether the holes of an object end the upload, and how.
    async fn check_holes(
        &self,
        session: &ManifestSession,
        packed: &PackedObject,
        merged: &[Row],
        rejects_holes: bool,
    ) -> Result<Option<UploadOutcome>, ReplicationError> {
        if let Some(loss_end) = self.end_of_last_loss(merged).await? {
            return Ok(Some(UploadOutcome::NotMerged { loss_end }));
        }
        if rejects_holes {
            return Ok(Some(UploadOutcome::HolesRejected));
        }
        self.require_no_uploaded_copy(session, &packed.losses).await?;
        Ok(None)
    }
}
