//! Finds the objects that a manifest lists but the bucket lacks, and replaces them by gaps.
//!
//! A gap is a small object of empty batches, as compaction leaves them. So the manifest stays contiguous, and readers of
//! all releases step over it.

use std::{collections::BTreeSet, ops::Range};

use log_store::{LeaderEpoch, Marker, RecordBatch, mirror::Continuation};

use super::{
    Prefix,
    document::Writer,
    manifest::Manifest,
    object::{Draft, Name, Row},
    store::Archive,
};
use crate::{ReplicationError, bucket::Condition};

impl Archive {
    /// The rows whose objects do not exist. The partition's leader may have replaced them meanwhile.
    pub(crate) async fn missing_rows(
        &self,
        prefix: Prefix,
        rows: &[Row],
    ) -> Result<Vec<Row>, ReplicationError> {
        if rows.is_empty() {
            return Ok(Vec::new());
        }

        let listed: BTreeSet<Name> = self.objects(prefix).await?.into_iter().collect();
        let mut missing = Vec::new();
        for row in rows {
            // Some stores list an object later than they serve it.
            if !listed.contains(&row.name) && !self.has_object(prefix, row).await? {
                missing.push(*row);
            }
        }
        Ok(missing)
    }

    /// Uploads a gap, and lists it for these offsets. It counts once the caller has stored the manifest.
    pub(crate) async fn put_gap(
        &self,
        prefix: Prefix,
        manifest: &mut Manifest,
        offsets: Range<i64>,
        writer: Writer,
    ) -> Result<(), ReplicationError> {
        let first = manifest.rows.partition_point(|row| row.end <= offsets.start);
        let replaced = manifest.rows_in(offsets.clone());
        let Some(&last) = replaced.last() else { return Ok(()) };
        let positions = first..first + replaced.len();

        let mut draft = Draft::default();
        draft.last_append_ms = last.last_append_ms;
        if let Some(previous) = manifest.rows[..first].last()
            && let Some(index) = self.intact_index(prefix, previous).await?
        {
            draft.aborted.extend(index.aborted_in(offsets.start..offsets.start));
        }
        let batches = gap_batches(manifest, &draft, offsets.clone());
        draft.push(batches.iter().map(RecordBatch::to_bytes).collect::<Vec<_>>().concat().into());
        draft.offsets = offsets.clone();

        let (gap, parts) = draft.finish(prefix, self.new_name(writer));
        self.put(&prefix.object(gap.name), parts, Condition::None).await?;

        let rest = (offsets.end < last.end).then_some(Row { base: offsets.end, ..last });
        manifest.rows.splice(positions, [gap].into_iter().chain(rest));
        if offsets.end == manifest.end {
            manifest.last_crc = None;
        }
        Ok(())
    }
}

/// Empty batches, and the markers of the aborted transactions that began earlier. Without its marker, a consumer would
/// take the producer's later transactions for aborted too.
fn gap_batches(manifest: &Manifest, draft: &Draft, offsets: Range<i64>) -> Vec<RecordBatch> {
    let mut aborted: Vec<_> =
        draft.aborted.iter().filter(|aborted| offsets.contains(&aborted.last_offset)).collect();
    aborted.sort_unstable_by_key(|aborted| aborted.last_offset);

    let mut batches = Vec::new();
    let mut next = offsets.start;
    for transaction in aborted {
        batches.extend(Continuation::toward(next, transaction.last_offset).batches);
        let producer_epoch = 0;
        let abort = Marker { commits: false, coordinator_epoch: 0 };
        let mut marker = abort.into_batch(transaction.producer_id, producer_epoch, draft.last_append_ms);
        marker.set_base_offset(transaction.last_offset);
        next = marker.next_offset();
        batches.push(marker);
    }
    batches.extend(Continuation::toward(next, offsets.end).batches);

    for batch in &mut batches {
        batch.set_leader_epoch(manifest.epoch_at(batch.last_offset()).unwrap_or(LeaderEpoch::NONE));
    }
    batches
}

/// The offsets of these rows, with adjacent ones joined.
pub(crate) fn offsets_of(rows: &[Row]) -> Vec<Range<i64>> {
    let runs = rows.chunk_by(|row, next| row.end == next.base);
    runs.map(|run| run[0].base..run[run.len() - 1].end).collect()
}

/// Such as `3..5, 9..12`.
pub(crate) fn describe(gaps: &[Range<i64>]) -> String {
    const MAX_SHOWN: usize = 10;
    let mut shown: Vec<_> = gaps.iter().take(MAX_SHOWN).map(|gap| format!("{gap:?}")).collect();
    if gaps.len() > MAX_SHOWN {
        shown.push(format!("and {} more ranges", gaps.len() - MAX_SHOWN));
    }
    shown.join(", ")
}
