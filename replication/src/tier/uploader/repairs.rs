//! Checks a partition's objects in the bucket, and repairs its *manifest*, which lists them as `Row`s.
//!
//! A manifest that does not match the log is a *conflict*, and stops uploads until an operator *resets* it. A reset
//! also replaces lost objects by a *gap*, which is an empty batch for their offsets.
//!
//! A *session* is a loaded manifest. The operations here load their own, and clear the uploader's (in `slot`) when they
//! make it stale.

use std::{collections::HashSet, ops::Range, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::Instant;

use super::{
    PartitionUploader,
    session::{CheckedSession, ManifestSession},
};
use crate::{
    ReplicationError,
    archive::{check::Depth, document::TAKEN_OVER, lost, manifest::Manifest, object::Row},
    lock,
    tier::{Reset, Verification},
};

const MAX_VERIFY_TIME: Duration = Duration::from_secs(2);

impl PartitionUploader {
    /// Checks the objects from offset `from` on for about `MAX_VERIFY_TIME`, and uploads bad ones again if it can.
    pub(in crate::tier) async fn verify(
        &self,
        from: i64,
        reads_records: bool,
    ) -> Result<Verification, ReplicationError> {
        let mut slot = self.lock_session().await?;
        let begun = Instant::now();
        let CheckedSession { mut session, conflict } = self.load_and_check().await?;
        let may_write =
            !session.is_clone() && conflict.is_none() && session.archive.require_writable().is_ok();
        let depth = if reads_records { Depth::AllBlocks } else { Depth::LastBlock };

        // The conflict is reported by the first call, and not by those that continue it.
        let mut found = Verification::default();
        if from == 0 {
            found.problems.extend(conflict);
        }

        // A clone, which reads the archive of another cluster, needs only the objects of its released records.
        let offsets = self.offsets()?;
        let end = if session.is_clone() { offsets.local_start } else { i64::MAX };
        let manifest = Arc::clone(&session.stored.manifest);
        let prefix = self.partition.prefix();
        for rows in manifest.rows_in(from.max(offsets.log_start)..end).chunks(depth.concurrency()) {
            if found.objects > 0 && begun.elapsed() > MAX_VERIFY_TIME {
                found.next_offset = Some(rows[0].base);
                break;
            }

            let checks: Vec<_> =
                rows.iter().map(|row| session.archive.fault_or_failure(prefix, row, depth)).collect();
            let results = join_all(checks).await;
            for (row, result) in rows.iter().zip(results) {
                found.objects += 1;
                found.bytes += row.bytes;
                let Some(error) = result? else { continue };
                // The repair of a compacted log replaces all objects.
                if !session.stored.manifest.rows.contains(row) {
                    continue;
                }

                // The repair makes the uploader's own session stale.
                *slot = None;
                let is_repaired = may_write && self.upload_again(&mut session, row).await?;
                let remedy = if is_repaired { "; the local records were uploaded again" } else { "" };
                found.problems.push(format!("offsets {}..{}: {error}{remedy}", row.base, row.end));
            }
        }

        if !found.problems.is_empty() {
            // The next run then loads the manifest again, and so finds a conflict too.
            *slot = None;
        }
        Ok(found)
    }

    /// Resolves a conflict: keeps the objects with released records, and discards the others. The local log is then
    /// uploaded again.
    ///
    /// With a local start offset of 300, and objects for 0..100, 200..300 and 300..400, the first two stay, 100..200
    /// becomes a gap, and the third is discarded.
    ///
    /// If there is no conflict, replaces the first missing objects by a gap.
    pub(in crate::tier) async fn reset(&self, preview: bool) -> Result<Option<Reset>, ReplicationError> {
        let writer = self.resources.writer(self.epoch)?;
        let mut slot = self.lock_session().await?;
        let CheckedSession { mut session, conflict } = self.load_and_check().await?;
        let Some(mut reason) = conflict else {
            return self.accept_first_loss(&mut slot, session, preview).await;
        };

        let prefix = self.partition.prefix();
        let names = session.archive.objects(prefix).await?;
        // A restored cluster that takes the archive over writes with a later generation.
        let is_taken_over = session.stored.writer.generation > writer.generation
            || names.iter().any(|name| name.generation > writer.generation);
        if is_taken_over {
            return Err(ReplicationError::Bucket(TAKEN_OVER.to_owned()));
        }
        // To a deposed leader, all that its successor writes looks like a conflict.
        self.partition.confirm_leadership().await?;

        let offsets = self.offsets()?;
        let old_manifest = &session.stored.manifest;
        let lists_released = session.stored.exists() && old_manifest.end >= offsets.local_start;
        // If the manifest does not reach the local records, rebuild its rows from the objects' headers.
        let mut rows = if lists_released {
            old_manifest.rows.clone()
        } else {
            session.archive.headers(prefix, &names).await?
        };
        // The new manifest ends at the local start offset. `hole_rows` cover the offsets that no object has.
        let (mut new_manifest, hole_rows) = session.archive.bridged(&rows, offsets.local_start);
        let mut log_start = offsets.log_start.max(old_manifest.log_start).min(offsets.local_start);

        // A hole at the start of the log needs no gap.
        let mut gaps = lost::offsets_of(&hole_rows);
        if let Some(gap) = gaps.iter().find(|gap| gap.contains(&log_start)) {
            log_start = gap.end;
        }
        gaps.retain(|gap| gap.start > log_start);
        if !gaps.is_empty() {
            reason += &format!(", and the offsets {} have no object", lost::describe(&gaps));
        }
        new_manifest.trim_to(log_start, self.partition.now_ms());

        // This compacted log has lost its first segments. A reset would discard the objects with the tombstones, and
        // keep those with the deleted keys.
        if !old_manifest.may_be_released && self.partition.has_lost_start(&new_manifest) {
            return Err(would_revive_keys(old_manifest, offsets.local_start));
        }

        // Reduce `rows` to the discarded objects, for the report. The random part of a name identifies an object.
        let kept_objects: HashSet<u128> = new_manifest.rows.iter().map(|row| row.name.random).collect();
        let discarded_end = rows.iter().map(|row| row.end).fold(offsets.local_start, i64::max);
        rows.retain(|row| !kept_objects.contains(&row.name.random));
        let lost_at_start = offsets.log_start..new_manifest.log_start;
        let reset = Reset {
            reason,
            objects: rows.len() as u64,
            bytes: rows.iter().map(|row| row.bytes).sum(),
            discarded: offsets.local_start..discarded_end,
            // Only the first lost range is reported.
            lost: match gaps.first() {
                Some(gap) if lost_at_start.is_empty() => gap.clone(),
                _ => lost_at_start,
            },
        };

        if !preview {
            *slot = None;
            for gap in gaps {
                session.archive.put_gap(prefix, &mut new_manifest, gap, writer).await?;
            }
            self.partition.trim_unguarded(new_manifest.log_start).await?;
            session.objects_to_delete.extend(names);
            self.commit_manifest(&mut session, new_manifest).await?;
            tracing::warn!(partition = ?self.partition, ?reset, "the manifest was reset");
            lock(&self.status).problem = None;
        }
        Ok(Some(reset))
    }

    /// Replaces the first run of released offsets whose objects are missing by a gap. Each further one needs another
    /// reset, whose preview shows it.
    async fn accept_first_loss(
        &self,
        slot: &mut Option<ManifestSession>,
        mut session: ManifestSession,
        preview: bool,
    ) -> Result<Option<Reset>, ReplicationError> {
        let offsets = self.offsets()?;
        let prefix = self.partition.prefix();
        let mut manifest = Manifest::clone(&session.stored.manifest);
        let released = manifest.rows_in(offsets.log_start..offsets.local_start);
        let missing = session.archive.missing_rows(prefix, released).await?;

        // The records that are still local are uploaded again.
        let mut gaps = lost::offsets_of(&missing);
        for gap in &mut gaps {
            gap.end = gap.end.min(offsets.local_start);
        }
        let Some((gap, later)) = gaps.split_first() else { return Ok(None) };

        // To a deposed leader, the objects that its successor has replaced look lost.
        self.partition.confirm_leadership().await?;
        let mut reason = format!("the objects of the offsets {gap:?} are missing, and become a gap");
        if !later.is_empty() {
            reason += &format!("; repeat the reset for {}", lost::describe(later));
        }
        let rows = manifest.rows_in(gap.clone());
        let reset = Reset {
            reason,
            objects: rows.len() as u64,
            bytes: rows.iter().map(|row| row.bytes).sum(),
            discarded: 0..0,
            lost: gap.start.max(offsets.log_start)..gap.end,
        };

        if !preview {
            *slot = None;
            let writer = session.writer();
            session.archive.put_gap(prefix, &mut manifest, gap.clone(), writer).await?;
            self.commit_manifest(&mut session, manifest).await?;
            tracing::warn!(partition = ?self.partition, ?reset, "lost objects were replaced by a gap");
        }
        Ok(Some(reset))
    }

    /// Checks the objects in `range`, before their records are released.
    pub(super) async fn check_before_release(
        &self,
        session: &mut ManifestSession,
        range: Range<i64>,
    ) -> Result<(), ReplicationError> {
        let manifest = Arc::clone(&session.stored.manifest);
        let prefix = self.partition.prefix();
        let depth = session.archive.release_depth();
        let part = |row: &Row| Row { base: row.base.max(range.start), end: row.end.min(range.end), ..*row };

        let mut intact = HashSet::new();
        for row in manifest.rows_in(range.clone()) {
            let fault = session.archive.fault_or_failure(prefix, &part(row), depth).await?;
            if fault.is_some() {
                self.upload_again(session, row).await?;
            } else {
                intact.insert(row.name.random);
            }
        }

        // Check the replacements. The repair of a compacted log replaces the intact objects too.
        let rows = session.stored.manifest.rows_in(range.clone());
        let unchecked: Vec<_> =
            rows.iter().filter(|row| !intact.contains(&row.name.random)).map(part).collect();
        session.archive.require_intact(prefix, &unchecked, depth).await
    }
}

/// Rejects the reset of a compacted log whose first records are not local.
fn would_revive_keys(listed: &Manifest, local_start: i64) -> ReplicationError {
    // Without a manifest, it is unknown whether the first records were released or lost.
    let advice = if listed.end == 0 {
        "If it became compacted after releasing them, set cleanup.policy=delete and retention.ms=-1 first. If they were lost, copy"
    } else {
        "Copy"
    };
    ReplicationError::Bucket(format!(
        "a reset could bring back deleted keys, because the topic is compacted and its first records are not local. {advice} what you \
         need, and delete them with a trim to offset {local_start}: see manual/operate/repair.md#with-a-bucket"
    ))
}
