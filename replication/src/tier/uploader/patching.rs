//! Builds the replacement of a missing or corrupt object in the bucket from two incomplete copies: the object's intact
//! batches, and a local log with *gaps*. A gap is an empty batch, which a repair writes in place of lost records.
//!
//! A `Row` has an object's name and offsets, and a `Draft` is an object in memory. An object consists of blocks of
//! batches, and an index of those.

use std::ops::Range;

use log_store::{LeaderEpoch, RecordBatch};

use super::{PartitionUploader, packing::clip_gap};
use crate::{
    ReplicationError,
    archive::{
        object::{Draft, Row, batches_in},
        store::Archive,
    },
};

impl PartitionUploader {
    /// Builds the replacement for the object's offsets from `from` on. A failed request is an error, and does not make a
    /// block count as corrupt.
    pub(super) async fn patch(
        &self,
        archive: &Archive,
        row: &Row,
        from: i64,
    ) -> Result<Draft, ReplicationError> {
        let prefix = self.partition.prefix();
        let mut draft = Draft::default();
        draft.offsets = from..row.end;
        draft.last_append_ms = row.last_append_ms;

        let Some(index) = archive.intact_index(prefix, row).await? else {
            let losses = self.add_local(&mut draft, from..row.end).await?;
            if !losses.is_empty() && archive.has_object(prefix, row).await? {
                let reason = "its index is corrupt, and it may have records that the log has lost. Move it out of the bucket to go on";
                return Err(ReplicationError::Bucket(reason.to_owned()));
            }
            self.report_losses(row, &losses);
            return Ok(draft);
        };

        let mut next = from;
        for block in index.blocks_in(&(from..row.end)) {
            let part = next..block.end.min(row.end);
            next = part.end;
            match archive.intact_block(prefix, row, block).await? {
                Some(bytes) => draft.push(batches_in(&bytes, &part)),
                None => {
                    let intact = archive.intact_batches(prefix, row, block, part.start).await?;
                    let losses = self.add_local_or_uploaded(&mut draft, part, intact).await?;
                    self.report_losses(row, &losses);
                }
            }
        }

        // The aborted transactions come from the object, because the log may have lost a transaction marker too.
        draft.aborted = index.aborted_in(from..row.end).collect();
        Ok(draft)
    }

    /// Like `add_local`, but takes the `uploaded` batches where the log has lost their records.
    async fn add_local_or_uploaded(
        &self,
        draft: &mut Draft,
        range: Range<i64>,
        uploaded: Vec<RecordBatch>,
    ) -> Result<Vec<Range<i64>>, ReplicationError> {
        let kept = self.lost_from_log(&range, uploaded).await?;

        // Each run of consecutive batches becomes a block, and the log fills the offsets between them.
        let mut next = range.start;
        let mut losses = Vec::new();
        for run in kept.chunk_by(|batch, following| batch.next_offset() == following.base_offset()) {
            losses.extend(self.add_local(draft, next..run[0].base_offset()).await?);
            let batches: Vec<_> = run.iter().map(RecordBatch::to_bytes).collect();
            draft.push(batches.concat().into());
            next = run[run.len() - 1].next_offset();
        }
        losses.extend(self.add_local(draft, next..range.end).await?);
        Ok(losses)
    }

    /// The uploaded batches in `range` whose records the log has lost, in order and without overlaps.
    async fn lost_from_log(
        &self,
        range: &Range<i64>,
        uploaded: Vec<RecordBatch>,
    ) -> Result<Vec<RecordBatch>, ReplicationError> {
        let mut kept: Vec<RecordBatch> = Vec::new();
        for mut batch in uploaded {
            let start = kept.last().map_or(range.start, RecordBatch::next_offset);
            let fits = (start..range.end).contains(&batch.base_offset()) && batch.next_offset() <= range.end;
            if !fits || batch.record_count() <= 0 {
                continue;
            }

            let local = self.header_at(batch.base_offset()).await?;
            if local.is_some_and(|header| header.is_loss()) {
                // A batch's checksum does not cover its leader epoch.
                batch.set_leader_epoch(batch.leader_epoch().min(self.epoch).max(LeaderEpoch::ZERO));
                kept.push(batch);
            }
        }
        Ok(kept)
    }

    fn report_losses(&self, row: &Row, losses: &[Range<i64>]) {
        for loss in losses {
            tracing::error!(partition = ?self.partition, object = %row.name, "the offsets {loss:?} are lost: neither the log nor the object has an intact copy");
        }
    }

    /// Adds the log's batches in `range`. Returns the offsets whose records a repair has lost.
    async fn add_local(
        &self,
        draft: &mut Draft,
        range: Range<i64>,
    ) -> Result<Vec<Range<i64>>, ReplicationError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }

        // A read cannot end inside a gap, so a last one that reaches beyond `range` is added separately.
        let last_gap = self.gap_across(range.end).await?;
        let end = last_gap.map_or(range.end, |gap| gap.base_offset);
        let mut next = range.start;
        let mut losses = Vec::new();
        while next < end {
            let packed = self.pack(next..end, end, Default::default()).await?;
            next = packed.draft.offsets.end;
            losses.extend(packed.losses);
            draft.append(packed.draft);
        }

        if let Some(gap) = last_gap {
            draft.push(clip_gap(gap, next..range.end));
            if gap.is_loss() {
                losses.push(next..range.end);
            }
        }
        Ok(losses)
    }
}
