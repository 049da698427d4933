//! Describes, copies and erases *removed records*: those that DeleteRecords or a lowered retention has deleted, and
//! that the bucket keeps for `remote.log.delete.delay.ms`. A topic can be made from the copy.
//!
//! A partition's *manifest* lists its objects as `Row`s, including those with removed records.
//! `crate::archive::removed` decides which are kept.

use std::{ops::Range, sync::Arc, time::Duration};

use log_store::{EpochStart, coverage, mirror::Continuation};
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    PartitionUploader, UploadTriggers,
    packing::PackedObject,
    puts::{InFlightPuts, PUT_ATTEMPTS},
    session::ManifestSession,
};
use crate::{
    Partition, ReplicationError,
    archive::{
        Prefix,
        manifest::Manifest,
        object::{Draft, Row},
        removed::{self, Retention, Rules},
        retry::retried,
        store::Archive,
    },
    tier::{Pending, Tier},
};

/// A copy writes its manifest this often, so that a repeat loses little.
const MANIFEST_WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// What can be brought back of a partition.
#[derive(Clone, Debug)]
pub struct Removed {
    pub offsets: Range<i64>,
    /// The size of their objects, which may have other records too.
    pub bytes: u64,
    /// When the first of them leave the bucket.
    pub expires_ms: i64,
}

/// These are called on the partition's leader.
impl Tier {
    pub fn removed(&self, partition: &Arc<Partition>) -> Pending<Option<Removed>> {
        let uploader = self.uploader(partition);
        self.spawn(async move { uploader?.describe_removed().await })
    }

    /// Erases all records below the log start offset from the bucket.
    pub fn purge(&self, partition: &Arc<Partition>) -> Pending<()> {
        let uploader = self.uploader(partition);
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move {
            supervisor.require_writable().await?;
            uploader?.purge().await
        })
    }

    /// Copies the removed records, with a manifest, to the same partition in another topic's directory. Returns their
    /// offsets. A repeated call continues the copy.
    pub fn copy_removed(&self, partition: &Arc<Partition>, directory: Uuid) -> Pending<Range<i64>> {
        let uploader = self.uploader(partition);
        let supervisor = Arc::clone(&self.supervisor);
        self.spawn(async move {
            supervisor.require_writable().await?;
            uploader?.copy_removed(directory).await
        })
    }
}

impl PartitionUploader {
    /// The settings and times that decide which deleted records are kept.
    pub(super) fn removal_rules(&self) -> Rules {
        Rules {
            retention: Retention::of(&self.partition.log().config()),
            expiry: self.partition.remote.expiry(),
            now_ms: self.partition.now_ms(),
            passed_ms: UploadTriggers::new(&self.resources).passed_ms(),
        }
    }

    /// The manifest, and its removed records as they will be once it has the current log start offset.
    async fn current_removed(&self) -> Result<(Arc<Manifest>, removed::Removed), ReplicationError> {
        let manifest = match self.partition.remote.manifest(self.epoch) {
            Some(manifest) => manifest,
            None => self.partition.archive()?.manifest(self.partition.prefix()).await?.manifest,
        };
        let log_start = self.offsets()?.log_start.max(manifest.log_start);
        let removed = removed::Removed::after(&manifest, log_start, &self.removal_rules());
        Ok((manifest, removed))
    }

    async fn describe_removed(&self) -> Result<Option<Removed>, ReplicationError> {
        // A clone only reads an archive that another cluster owns.
        let is_clone = self.resources.writer(self.epoch).is_err();
        if is_clone || self.partition.is_internal() || !self.resources.needs_uploader(&self.partition) {
            return Ok(None);
        }

        let (_, removed) = self.current_removed().await?;
        let parts = join_adjacent_rows(&removed.rows);
        let (Some(first), Some(last), Some(first_ms)) = (parts.first(), parts.last(), removed.first_ms())
        else {
            return Ok(None);
        };
        Ok(Some(Removed {
            offsets: first.base..last.end,
            bytes: parts.iter().map(|row| row.bytes).sum(),
            expires_ms: first_ms.saturating_add(UploadTriggers::new(&self.resources).delete_delay_ms),
        }))
    }

    async fn purge(&self) -> Result<(), ReplicationError> {
        let mut slot = self.lock_session().await?;
        let triggers = UploadTriggers { is_purge: true, ..UploadTriggers::new(&self.resources) };
        self.run(&mut slot, triggers).await.map(drop)
    }

    /// Writes a manifest without removed records, and rewrites the first object without those below the log start
    /// offset.
    pub(super) async fn purge_removed(&self, session: &mut ManifestSession) -> Result<(), ReplicationError> {
        if !session.stored.exists() {
            return Ok(());
        }

        let mut manifest = Manifest::clone(&session.stored.manifest);
        manifest.trim_to(self.offsets()?.log_start, self.partition.now_ms());
        let mut manifest = self.complete_manifest(session, manifest)?;
        manifest.removed = removed::Removed::purged(self.removal_rules().retention);
        self.write_manifest(session, manifest).await?;
        self.cut_first_object(session).await
    }

    async fn copy_removed(&self, directory: Uuid) -> Result<Range<i64>, ReplicationError> {
        let _turn = self.copy_lock.lock().await;
        // The copy would not be part of the erasure.
        if self.partition.hidden().is_some() {
            let reason =
                format!("records of {:?} are being erased: try again when that has ended", self.partition);
            return Err(ReplicationError::Bucket(reason));
        }
        let writer = self.resources.writer(self.epoch)?;
        let archive = self.partition.archive()?;
        let target = Prefix { topic: directory, ..self.partition.prefix() };
        let (source, removed) = self.current_removed().await?;
        let parts = join_adjacent_rows(&removed.rows);

        let mut stored = retried(&|| Box::pin(archive.manifest(target))).await?;
        if !stored.exists() {
            let start = parts.first().map_or(0, |first| first.base);
            let empty = Manifest { may_be_released: source.may_be_released, ..Manifest::empty_at(start) };
            (stored, _) = archive.put_manifest(target, &stored, empty, self.write_stamp(writer)).await?;
        }

        let removed_end = parts.last().map_or(0, |last| last.end);
        let mut parts = parts.into_iter().peekable();
        while parts.peek().is_some() {
            let mut manifest = Manifest::clone(&stored.manifest);
            let begun = Instant::now();
            let mut puts = InFlightPuts::default();
            while begun.elapsed() < MANIFEST_WRITE_INTERVAL
                && let Some(&part) = parts.peek()
            {
                if part.end <= manifest.end {
                    parts.next();
                    continue;
                }

                coverage::mark("removed records are copied");
                let memory = puts.send_during(self.resources.reserve_upload(part.bytes as usize)).await?;
                let draft =
                    puts.send_during(self.draft_from(&archive, part, manifest.end..removed_end)).await??;
                let draft = extend_manifest(&mut manifest, draft);
                let put = self.prepare_put(&archive, target, archive.new_name(writer), draft, PUT_ATTEMPTS);
                manifest.rows.push(put.row);
                puts.start(put, memory);
            }
            puts.finish().await?;

            // The ignored result is the manifest's obsolete pages (parts stored as separate objects). An append leaves
            // none.
            (stored, _) = archive.put_manifest(target, &stored, manifest, self.write_stamp(writer)).await?;
        }
        Ok(stored.manifest.log_start..stored.manifest.end)
    }

    /// The next object of a copy: the batches of `part` that are among the offsets `left` to copy. If the offsets
    /// before `part` were not kept, empty batches for those come first, as an object of their own.
    async fn draft_from(
        &self,
        archive: &Archive,
        part: Row,
        left: Range<i64>,
    ) -> Result<Draft, ReplicationError> {
        let from = left.start;
        if from >= part.base {
            let rest = Row { base: from, ..part };
            return retried(&|| Box::pin(archive.download(self.partition.prefix(), &rest, left.end))).await;
        }

        let mut draft = Draft::default();
        let gap = Continuation::toward(from, part.base);
        for batch in gap.batches {
            draft.push(batch.to_bytes());
        }
        draft.offsets = from..gap.next_offset;
        draft.last_append_ms = part.last_append_ms;
        Ok(draft)
    }
}

/// Joins the adjacent parts of each object.
fn join_adjacent_rows(rows: &[Row]) -> Vec<Row> {
    let mut parts: Vec<Row> = Vec::new();
    for row in rows {
        match parts.last_mut() {
            Some(last) if last.name == row.name && last.end == row.base => last.end = row.end,
            _ => parts.push(*row),
        }
    }
    parts
}

/// Advances the manifest's end, epochs and open transactions past the draft. A log cannot end within a batch, so the
/// draft's offsets are extended to the end of its last batch.
fn extend_manifest(manifest: &mut Manifest, draft: Draft) -> Draft {
    let mut packed =
        PackedObject { draft, cut: std::mem::take(&mut manifest.cut), ..PackedObject::default() };
    for header in packed.draft.headers() {
        packed.note_batch(&header, manifest.end);
        packed.draft.offsets.end = packed.draft.offsets.end.max(header.next_offset());
        if manifest.last_epoch().is_none_or(|last| last < header.leader_epoch()) {
            let start_offset = header.base_offset.max(manifest.end);
            manifest.epochs.push(EpochStart { epoch: header.leader_epoch(), start_offset });
        }
    }

    manifest.end = packed.draft.offsets.end;
    packed.note_aborted_transactions(manifest.end);
    manifest.cut = packed.cut;
    packed.draft
}
