//! Chooses the offsets of new objects. An upload always replaces the manifest's rows from some offset on: none of them
//! to append, the last small ones to merge them, and all after a compaction.

use std::{sync::Arc, time::Duration};

use log_store::{Threshold, coverage};
use tokio::time::Instant;

use super::{Handle, schedule::Upload, session::Session};
#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    ReplicationError,
    archive::{
        check::BLOCKS_PER_REQUEST,
        manifest::Manifest,
        object::{Draft, Name, Row, batches_in},
    },
    bucket::Condition,
    lock,
};

/// Each upload rewrites the manifest, which has about 7 MB at this limit.
const MAX_OBJECTS: usize = 100_000;
/// Small objects are merged at this number, even if they do not fill one.
const MAX_SMALL_OBJECTS: Threshold<usize> = Threshold::new("small objects", 2..=64);
/// A long upload pauses after this time, so that its first records can be released.
const TURN: Duration = Duration::from_secs(10);
/// For an object whose failure would waste the upload of others.
const ATTEMPTS: u32 = 4;
/// Such a log can neither continue its objects nor be uploaded afresh.
const UNKNOWN_TOMBSTONES: &str = "a repair did not find its first segments, and the bucket may lack tombstones that compaction has removed. \
    See manual/operate/repair-with-a-bucket.md";

/// The part of the log that new objects get.
#[derive(Clone, Copy)]
struct Extent {
    from: i64,
    /// They end at or after this offset, and at or before `limit`.
    reach: i64,
    limit: i64,
}

/// How the upload of an extent has ended.
#[derive(PartialEq)]
enum Outcome {
    Committed,
    /// The log has holes, which the caller has rejected.
    Holes,
    /// The log lacks records of the objects to merge. Those no longer count as small objects.
    NotMerged,
}

impl Handle {
    /// Uploads objects until nothing is due. Stops after a `TURN`, unless an operator waits or all objects are replaced.
    pub(super) async fn upload(
        &self,
        session: &mut Session,
        mut upload: Upload,
        is_awaited: bool,
    ) -> Result<(), ReplicationError> {
        let _no_compaction = self.partition.remote.lock_cleaning().await;
        let begun = Instant::now();
        let log = self.partition.log();
        if log.cleaned_upto() > upload.stable {
            // A compaction has ended meanwhile. Its holes stand for records up to there.
            upload.stable = self.offsets()?.last_stable;
        }

        let Upload { log_start, stable, due, mut is_afresh } = upload;
        let has_lost_trim = is_afresh && log_start < session.stored.manifest.log_start;
        if has_lost_trim && !self.partition.is_internal() && !self.may_be_compacted(log_start) {
            is_afresh = !self.repeat_lost_trim(&session.stored.manifest).await?;
        }

        while is_awaited || is_afresh || begun.elapsed() < TURN {
            let mut manifest = if is_afresh {
                Manifest::empty_at(log_start)
            } else {
                Manifest::clone(&session.stored.manifest)
            };
            manifest.trim_to(log_start, self.partition.now_ms());

            let end = manifest.end;
            let has_work = end < stable && (is_afresh || end < due || self.fills_object(end, stable).await?);
            if !has_work {
                break;
            }

            let has_lost_start = self.partition.has_lost_start(&manifest);
            let small = if has_lost_start { &[] } else { self.small_objects(&manifest)? };
            let from = self.upload_start(small, end, stable).await?;
            if manifest.rows.is_empty() {
                manifest.refreshed_ms = self.partition.now_ms();
                manifest.compacted_upto = log.cleaned_upto();
            }

            // A part of a compacted log, or of a coordinator's, is no state that the partition has ever had.
            let reach = if is_afresh || self.partition.is_internal() { stable } else { end + 1 };
            let extent = Extent { from, reach, limit: stable };
            let rejects_holes = has_lost_start || (!is_afresh && self.may_be_compacted(from));
            let outcome = self.rewrite(session, manifest, extent, rejects_holes).await?;

            // A hole may have been the tombstone of an uploaded record, so the next attempt replaces all objects.
            is_afresh = outcome == Outcome::Holes;
            if is_afresh && has_lost_start {
                return Err(ReplicationError::Bucket(UNKNOWN_TOMBSTONES.to_owned()));
            }
            coverage::mark_if("a compaction overtakes the uploads", || is_afresh);
        }

        if session.stored.manifest.end >= stable {
            session.caught_up = Some(begun);
            lock(&self.view).behind_since = Some(begun);
        }
        Ok(())
    }

    /// Where the next object begins: at the first of the `small` objects if it is time to merge them, or else at `end`.
    async fn upload_start(&self, small: &[Row], end: i64, stable: i64) -> Result<i64, ReplicationError> {
        let start = small.first().map_or(end, |row| row.base);
        let merges = small.len() >= MAX_SMALL_OBJECTS.get()
            || (start < end && self.fills_object(start, stable).await?);
        coverage::mark_if("small objects are merged", || merges);
        Ok(if merges { start } else { end })
    }

    /// Merges the small objects before the first of their records are released, which is the last chance.
    pub(super) async fn merge_below(
        &self,
        session: &mut Session,
        local_start: i64,
    ) -> Result<(), ReplicationError> {
        let manifest = Arc::clone(&session.stored.manifest);
        while let [first, _, ..] = self.small_objects(&manifest)?
            && first.base < local_start
        {
            let extent = Extent { from: first.base, reach: manifest.end, limit: manifest.end };
            let rejects_holes = self.may_be_compacted(extent.from);
            let outcome = self.rewrite(session, Manifest::clone(&manifest), extent, rejects_holes).await?;
            // After `NotMerged`, fewer objects count as small, and those may still be merged.
            if outcome != Outcome::NotMerged {
                break;
            }
        }
        Ok(())
    }

    /// Replaces a bad object, as far as its records are local. Returns whether it has.
    pub(super) async fn upload_again(
        &self,
        session: &mut Session,
        row: &Row,
    ) -> Result<bool, ReplicationError> {
        let offsets = self.offsets()?;
        let mut from = row.base.max(offsets.local_start);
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
            let afresh = Upload { log_start: offsets.log_start, stable, due: stable, is_afresh: true };
            self.upload(session, afresh, true).await?;
            return Ok(true);
        }

        let mut manifest = Manifest::clone(&session.stored.manifest);
        let mut rows = Vec::new();
        if from > row.base.max(manifest.log_start) {
            // The bad object stays listed for its released records.
            rows.push(Row { end: from, ..*row });
        }

        let is_patched = self.may_be_only_copy(row, from).await?;
        while from < row.end {
            let _memory = self.resources.admit(row.bytes as usize).await;
            let (draft, has_holes) = if is_patched {
                match self.patch(&session.archive, row, from).await {
                    Err(ReplicationError::Bucket(reason)) => {
                        tracing::warn!(partition = ?self.partition, object = %row.name, "an object is not replaced: {reason}");
                        return Ok(false);
                    }
                    draft => (draft?, true),
                }
            } else {
                let packed = self.pack(from..row.end, row.end, Default::default()).await?;
                (packed.draft, packed.has_holes)
            };
            if has_holes && self.partition.has_lost_start(&manifest) {
                return Err(ReplicationError::Bucket(UNKNOWN_TOMBSTONES.to_owned()));
            }

            from = draft.offsets.end;
            rows.push(self.put(session, draft, 1).await?);
        }

        manifest.rows.splice(position..=position, rows);
        self.commit(session, manifest).await?;
        Ok(true)
    }

    /// Replaces the first object by one without the batches below the log start offset.
    pub(super) async fn cut_first_object(&self, session: &mut Session) -> Result<(), ReplicationError> {
        let mut manifest = Manifest::clone(&session.stored.manifest);
        if manifest.trimmed_ms.is_none() {
            return Ok(());
        }
        let Some(&row) = manifest.rows.first() else { return Ok(()) };
        coverage::mark("deleted records are cut from an object");

        let prefix = self.partition.prefix();
        let kept = manifest.log_start..row.end;
        let memory = self.resources.admit(row.bytes as usize).await;
        let index = session.archive.index(prefix, &row).await?;
        let mut draft = Draft::default();
        for blocks in index.blocks_in(&kept).chunks(BLOCKS_PER_REQUEST) {
            for block in session.archive.blocks(prefix.object(row.name), blocks.to_vec()).await {
                draft.push(batches_in(&block?, &(kept.start..i64::MAX)));
            }
            tokio::task::yield_now().await;
        }
        draft.aborted.extend(index.aborted_in(kept.clone()));
        draft.offsets = kept;
        draft.last_append_ms = row.last_append_ms;

        manifest.trimmed_ms = None;
        manifest.rows[0] = self.put(session, draft, 1).await?;
        drop(memory);
        self.commit(session, manifest).await
    }

    /// The small objects at the end of the manifest that the local log can replace.
    pub(super) fn small_objects<'a>(&self, manifest: &'a Manifest) -> Result<&'a [Row], ReplicationError> {
        let merge_start = lock(&self.view).merge_start;
        let start = self.offsets()?.local_start.max(self.partition.log().cleaned_upto()).max(merge_start);
        let is_final = |row: &Row| row.base < start || row.bytes >= self.full_bytes() as u64;
        let first_small = manifest.rows.iter().rposition(is_final).map_or(0, |last_final| last_final + 1);
        Ok(&manifest.rows[first_small..])
    }

    /// An object of this size is not merged.
    fn full_bytes(&self) -> usize {
        self.resources.object_bytes() / 4 * 3
    }

    async fn fills_object(&self, from: i64, limit: i64) -> Result<bool, ReplicationError> {
        let bytes = self.resources.object_bytes();
        Ok(self.measure(from..limit, bytes).await? >= bytes)
    }

    /// Whether a hole from this offset on may have been the tombstone of an uploaded record. In this leader's own
    /// epoch, only its own cleaner makes such holes; the others come from a mirror's source.
    fn may_be_compacted(&self, offset: i64) -> bool {
        test_hook! {
            if planted::has(Bug::HolesIgnored) {
                return false;
            }
        }
        if self.partition.has_released() {
            return false;
        }

        let log = self.partition.log();
        offset < log.cleaned_upto()
            || (log.config().cleanup_policy.compact && self.partition.epoch_at(offset) != Some(self.epoch))
    }

    /// Uploads an extent, and commits the manifest.
    async fn rewrite(
        &self,
        session: &mut Session,
        mut manifest: Manifest,
        extent: Extent,
        rejects_holes: bool,
    ) -> Result<Outcome, ReplicationError> {
        if !session.stored.exists() {
            // Objects without a manifest must mean that it was lost, and not that the first upload is unfinished.
            self.commit(session, Manifest::default()).await?;
        }

        let known_end = manifest.end;
        let first_merged = manifest.rows.partition_point(|row| row.base < extent.from);
        let merged = manifest.rows.split_off(first_merged);
        manifest.end = extent.from;

        while manifest.end < extent.reach {
            if manifest.rows.len() >= MAX_OBJECTS {
                let reason = format!(
                    "the partition has reached the limit of {MAX_OBJECTS} objects: lower its retention"
                );
                return Err(ReplicationError::Bucket(reason));
            }

            let range = manifest.end..extent.limit;
            let bytes = self.measure(range.clone(), self.resources.object_bytes()).await?;
            let _memory = self.resources.admit(bytes).await;
            let packed = self.pack(range, known_end, std::mem::take(&mut manifest.cut)).await?;
            if packed.has_holes {
                if let Some(end) = self.end_of_loss(&merged).await? {
                    lock(&self.view).merge_start = end;
                    return Ok(Outcome::NotMerged);
                }
                if rejects_holes {
                    return Ok(Outcome::Holes);
                }
                self.check_losses(session, &packed.losses).await?;
            }

            let is_first = manifest.end == extent.from;
            let attempts = if is_first { 1 } else { ATTEMPTS };
            let row = self.put(session, packed.draft, attempts).await?;
            manifest.cut = packed.cut;
            manifest.last_crc = packed.last_crc;
            manifest.end = row.end;
            manifest.rows.push(row);
        }

        self.commit(session, manifest).await?;
        Ok(Outcome::Committed)
    }

    /// Uploads an object under a new name. The next commit deletes it, unless that manifest lists it.
    async fn put(&self, session: &mut Session, draft: Draft, attempts: u32) -> Result<Row, ReplicationError> {
        let prefix = self.partition.prefix();
        let name = Name {
            generation: session.writer().generation,
            epoch: self.epoch,
            random: session.archive.store.random(),
        };
        let (row, parts) = draft.finish(prefix, name);
        session.unlisted.insert(name);

        let mut attempt = 1;
        loop {
            self.offsets()?;
            match session.archive.put(&prefix.object(name), parts.clone(), Condition::None).await {
                Err(_) if attempt < attempts => {
                    tokio::time::sleep(Duration::from_millis(100 << attempt)).await
                }
                result => return result.map(|_| row),
            }
            attempt += 1;
        }
    }
}
