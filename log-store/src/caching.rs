//! Write caching: what a replica's durable state says about batches that were acknowledged before they were synced.
//!
//! ```text
//!   Off ──the first cached append──> On ──anything but a cached append; idle; a clean stop──> Off
//!                                    ├──recovery with the same page cache, which had all──> Off
//!                                    └──recovery after a reboot or a new mount──> Lost ──caught up──> Off
//! ```
//! While the state is `On`, the log may continue beyond the end that the write-ahead log (WAL) knows. That *cached tail*
//! is only in the active segment, and has only batches, all of the term of the last entry. The writer must make `Off`
//! durable before it does anything else with the log (durability rule 7), so recovery can number the tail's entries.

use std::{io::IoSlice, ops::Range, path::Path, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use uuid::Uuid;

use crate::{
    GroupState, LogStoreError, Threshold, WalRecord, coverage,
    disk::{Access, Disk, DiskFile},
    partition_files::is_missing,
    segment::{HeaderWalk, OpenSegment, file_name},
};

/// How much of a cached tail is read, and written again, at a time.
const CHUNK_BYTES: Threshold<usize> = Threshold::new("verification read", 128..=1 << 20);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Caching {
    /// The WAL knows every entry that the replica has acknowledged.
    #[default]
    Off,
    /// The log may have a cached tail, which is safe for as long as this page cache lasts. See [`Disk::page_cache_id`].
    On { page_cache_id: Uuid },
    /// The page cache was lost while caching was on, so the replica may lack entries that it has acknowledged.
    Lost,
}

impl Caching {
    pub(crate) fn encoded_len(self) -> usize {
        match self {
            Self::Off | Self::Lost => 1,
            Self::On { .. } => 17,
        }
    }

    /// One byte: 0 for `Off`, 1 for `On` and 2 for `Lost`. The 16 bytes of the ID follow a 1.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        match self {
            Self::Off => out.put_u8(0),
            Self::On { page_cache_id } => {
                out.put_u8(1);
                out.put_u128(page_cache_id.as_u128());
            }
            Self::Lost => out.put_u8(2),
        }
    }

    pub(crate) fn decode(bytes: &mut Bytes) -> Option<Self> {
        match bytes.try_get_u8().ok()? {
            0 => Some(Self::Off),
            1 => Some(Self::On { page_cache_id: Uuid::from_u128(bytes.try_get_u128().ok()?) }),
            2 => Some(Self::Lost),
            _ => None,
        }
    }
}

/// Extends `state` by the intact batches of its cached tail, if it has one, and ends its caching. `segment` is the path
/// of the active segment. Returns the adopted bytes, which the caller must sync before it stores `state`.
pub(crate) fn adopt_tail(
    disk: &dyn Disk,
    segment: &Path,
    state: &mut GroupState,
) -> Result<Range<u64>, LogStoreError> {
    let start = state.end.position;
    let Caching::On { page_cache_id } = state.caching else { return Ok(start..start) };

    match adopt_batches(disk, segment, state) {
        // Opening the log reports the missing file.
        Err(error) if is_missing(&error) => {}
        result => result?,
    }
    coverage::mark_if("recovery adopts a cached tail", || state.end.position > start);

    let has_kept_page_cache =
        !page_cache_id.is_nil() && page_cache_id == disk.page_cache_id(segment.parent().unwrap_or(segment));
    state.caching = if has_kept_page_cache { Caching::Off } else { Caching::Lost };
    Ok(start..state.end.position)
}

/// The log end offset that recovery will find. Changes nothing.
pub(crate) fn end_with_tail(disk: &dyn Disk, dir: &Path, state: &GroupState) -> i64 {
    let mut state = state.clone();
    let path = dir.join(file_name(state.end.segment, "log"));

    if matches!(state.caching, Caching::On { .. })
        && let Ok(file) = disk.open(&path, Access::Read)
    {
        // After an error, `state` ends with the last batch that could be read.
        let _ = walk_tail(file, &path, &mut state, |_| Ok(()));
    }
    state.end.next_offset
}

/// After a failed write-back, a batch is intact in the page cache but will never reach the disk. So the tail is written
/// again.
fn adopt_batches(disk: &dyn Disk, path: &Path, state: &mut GroupState) -> Result<(), LogStoreError> {
    let file = disk.open(path, Access::Existing).map_err(LogStoreError::io("open", path))?;
    let mut position = state.end.position;
    let mut write = |chunk: &mut Vec<u8>| -> Result<(), LogStoreError> {
        file.write_all_at(&[IoSlice::new(chunk)], position).map_err(LogStoreError::io("write", path))?;
        position += chunk.len() as u64;
        chunk.clear();
        Ok(())
    };

    let mut chunk = Vec::new();
    walk_tail(Arc::clone(&file), path, state, |batch| {
        chunk.extend_from_slice(batch);
        if chunk.len() >= CHUNK_BYTES.get() {
            write(&mut chunk)?;
        }
        Ok(())
    })?;
    write(&mut chunk)
}

/// Adds the batches of the tail to `state`, and passes the bytes of each to `found`.
fn walk_tail(
    file: Arc<dyn DiskFile>,
    path: &Path,
    state: &mut GroupState,
    mut found: impl FnMut(&[u8]) -> Result<(), LogStoreError>,
) -> Result<(), LogStoreError> {
    let len = file.len().map_err(LogStoreError::io("measure", path))?;
    let open = OpenSegment::new(file);
    let mut walk = HeaderWalk::new(path.to_owned(), &open, state.end.position, 0, len)
        .expecting(state.end.next_offset)
        .reading(CHUNK_BYTES.get());

    loop {
        match next_batch(&mut walk, state) {
            Ok(Some(bytes)) => found(bytes)?,
            // The tail may end with a batch that was written only in part.
            Ok(None) | Err(LogStoreError::Corrupt { .. }) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

/// Adds the next batch of the tail to `state`, and returns its bytes.
fn next_batch<'a>(
    walk: &'a mut HeaderWalk<'_>,
    state: &mut GroupState,
) -> Result<Option<&'a [u8]>, LogStoreError> {
    let Some(batch) = walk.next_waiting()? else { return Ok(None) };
    let Some(last) = state.end.last else { return Ok(None) };
    // The CRC does not cover the leader epoch.
    if u64::try_from(batch.header.partition_leader_epoch) != Ok(last.term) {
        return Ok(None);
    }
    let bytes = walk.body(&batch)?;

    state.fold(&WalRecord::Placed {
        replica: state.replica,
        index: last.index + 1,
        segment: state.end.segment,
        position: batch.position,
        head: batch.head,
    })?;
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{
        LogId, ReplicaId,
        batch::BatchBuilder,
        disk::{RealDisk, overlay::OverlayDisk},
    };

    const TERM: u64 = 3;

    fn batch(offset: i64, epoch: i32) -> Vec<u8> {
        let mut builder = BatchBuilder::default();
        builder.append(0, None, Some(&[7; 100]), &[]);
        let mut batch = builder.build();
        batch.set_base_offset(offset);
        batch.set_leader_epoch(crate::LeaderEpoch::new(epoch));
        [&batch.head[..], &batch.records[..]].concat()
    }

    /// Recovers a log whose WAL knows only its first entry, and whose segment holds `tail`.
    fn recovered(disk: &dyn Disk, caching: Caching, tail: &[u8]) -> GroupState {
        let dir = tempfile::tempdir().unwrap();
        let segment = dir.path().join(file_name(0, "log"));
        fs::write(&segment, tail).unwrap();

        let mut state = GroupState::new(ReplicaId(1), Uuid::nil(), "t".to_owned(), 0);
        let log_id = LogId { term: TERM, index: 0 };
        state
            .fold(&WalRecord::Control { replica: state.replica, log_id, offset: 0, payload: Bytes::new() })
            .unwrap();
        state.caching = caching;

        let predicted_end = end_with_tail(disk, dir.path(), &state);
        let adopted = adopt_tail(disk, &segment, &mut state).unwrap();
        assert_eq!(predicted_end, state.end.next_offset);
        assert_eq!(adopted, 0..state.end.position);
        state
    }

    #[test]
    fn a_tail_ends_before_its_first_batch_that_is_torn_stale_or_misplaced() {
        let on = Caching::On { page_cache_id: RealDisk.page_cache_id(&std::env::temp_dir()) };
        let mut damaged = batch(2, 3);
        *damaged.last_mut().unwrap() ^= 1;
        let torn = batch(2, 3)[..80].to_vec();

        for rest in [Vec::new(), torn, damaged, vec![0; 4096], batch(2, 2), batch(2, 4), batch(5, 3)] {
            let tail = [batch(0, 3), batch(1, 3), rest].concat();
            let state = recovered(&RealDisk, on, &tail);
            assert_eq!((state.end.last, state.end.next_offset), (Some(LogId { term: TERM, index: 2 }), 2));
        }
    }

    #[test]
    fn only_the_same_page_cache_proves_that_nothing_is_lost() {
        let disk = OverlayDisk::new(Default::default());
        let tail = batch(0, 3);
        let after = |page_cache_id| recovered(&disk, Caching::On { page_cache_id }, &tail);

        assert_eq!(after(disk.page_cache_id(Path::new(""))).caching, Caching::Off);
        for other in [Uuid::from_u128(1), Uuid::nil()] {
            assert_eq!(after(other).caching, Caching::Lost);
            assert_eq!(after(other).end.next_offset, 1, "what has reached the disk is kept");
        }
    }

    #[test]
    fn without_caching_nothing_beyond_the_end_was_acknowledged() {
        for caching in [Caching::Off, Caching::Lost] {
            let state = recovered(&RealDisk, caching, &batch(0, 3));
            assert_eq!((state.end.next_offset, state.caching), (0, caching));
        }
    }

    #[test]
    fn every_state_is_decoded_as_it_was_encoded() {
        for caching in [Caching::Off, Caching::On { page_cache_id: Uuid::from_u128(9) }, Caching::Lost] {
            let mut bytes = Vec::new();
            caching.encode(&mut bytes);
            assert_eq!(bytes.len(), caching.encoded_len());
            assert_eq!(Caching::decode(&mut Bytes::from(bytes.clone())), Some(caching));
            bytes.pop();
            assert_eq!(Caching::decode(&mut Bytes::from(bytes)), None);
        }
    }
}
