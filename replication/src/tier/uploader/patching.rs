//! Builds the replacement of a bad object from two incomplete copies: its intact blocks, and a log with gaps.

use std::ops::Range;

use super::{Handle, packing::clip_gap};
use crate::{
    ReplicationError,
    archive::{
        object::{Draft, Row, batches_in},
        store::Archive,
    },
};

impl Handle {
    /// Covers the object's offsets from `from` on. Failed requests are an error, and no reason to give up a block.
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
            if self.add_local(&mut draft, from..row.end).await? && archive.has_object(prefix, row).await? {
                let reason = "its index is corrupt, and it may have records that the log has lost. Move it out of the bucket to go on";
                return Err(ReplicationError::Bucket(reason.to_owned()));
            }
            return Ok(draft);
        };
        let mut next = from;
        for block in index.blocks_in(&(from..row.end)) {
            let part = next..block.end.min(row.end);
            next = part.end;
            match archive.intact_block(prefix, row, block).await? {
                Some(bytes) => draft.push(batches_in(&bytes, &part)),
                None => _ = self.add_local(&mut draft, part).await?,
            }
        }
        // The log may have lost a transaction's marker too.
        draft.aborted = index.aborted_in(from..row.end).collect();
        Ok(draft)
    }

    /// Returns whether a repair has lost some of these records.
    async fn add_local(&self, draft: &mut Draft, range: Range<i64>) -> Result<bool, ReplicationError> {
        let last_gap = self.gap_across(range.end).await?;
        let end = last_gap.map_or(range.end, |it| it.base_offset);
        let mut next = range.start;
        let mut has_loss = last_gap.is_some_and(|it| it.is_loss());
        while next < end {
            let packed = self.pack(next..end, end, Default::default()).await?;
            next = packed.draft.offsets.end;
            has_loss |= !packed.losses.is_empty();
            draft.append(packed.draft);
        }
        if let Some(gap) = last_gap {
            draft.push(clip_gap(gap, next..range.end));
        }
        Ok(has_loss)
    }
}
