//! The part of a fetch that leaves out empty batches.
//!
//! Compaction and erasure leave an empty batch for removed ones, because Raft entries cannot be removed, and a mirror fills
//! its source's gaps with them. Kafka has no such batches, and segmentio/kafka-go panics on two in a row. It also loses its
//! position if a response has nothing else. So a consumer gets an empty batch only if no record follows it.

use alluvium_formats::records::joined;
use alluvium_protocol::ErrorCode;
use log_store::{
    BatchHeader, LogSlice,
    batch::{ATTRIBUTES_AT, crc32c},
    log::Waiting,
};

use super::{FetchedPartition, PartitionRead, ReadPass};

/// After this many bytes of empty batches, a fetch stops looking for records, and returns the last of those batches.
const MAX_SKIPPED_BYTES: usize = 4 << 20;

/// Which empty batches a client gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EmptyBatches {
    /// For the broker's own readers, and for mirrors.
    All,
    /// Of a compacted log, one that ends it, so that the client's position reaches the end offset. All of another log.
    Last,
    /// For versions of Fetch that kafka-go may send.
    None,
}

/// Calls `read` for `offset`, and for later offsets while it returns only empty batches. `visible_end` gives the offset at
/// which the records that the consumer may read end.
pub(super) fn read_records(
    mut offset: i64,
    wanted: EmptyBatches,
    waiting: Waiting,
    pass: &mut ReadPass,
    visible_end: impl Fn(&FetchedPartition) -> i64,
    read: impl Fn(i64, &mut ReadPass) -> Result<PartitionRead, ErrorCode>,
) -> Result<PartitionRead, ErrorCode> {
    let mut skipped_bytes = 0;
    loop {
        let mut found = read(offset, pass)?;
        let result = &mut found.result;
        if result.records.is_empty() {
            return Ok(found);
        }

        let is_in_files = result.records.iter().any(|slice| matches!(slice, LogSlice::File { .. }));
        if is_in_files && waiting == Waiting::Never {
            pass.would_wait = true;
            result.records.clear();
            return Ok(found);
        }

        let bytes = joined(&result.records).map_err(|_| ErrorCode::KafkaStorageError)?;
        // A consumer reports a corrupt batch itself.
        let Some(Split { with_records, last_empty: Some(last_empty) }) = split(&bytes) else {
            return Ok(found);
        };
        if !with_records.is_empty() {
            result.records = vec![LogSlice::Bytes(with_records.concat().into())];
            return Ok(found);
        }

        offset = last_empty.next_offset;
        skipped_bytes += bytes.len();
        let is_at_end = offset >= visible_end(result);
        if is_at_end && wanted == EmptyBatches::None {
            return Ok(PartitionRead::empty(FetchedPartition { records: Vec::new(), ..found.result }));
        }
        if is_at_end || skipped_bytes >= MAX_SKIPPED_BYTES {
            result.records = vec![LogSlice::Bytes(last_empty.bytes.to_vec().into())];
            return Ok(found);
        }
    }
}

struct Split<'a> {
    with_records: Vec<&'a [u8]>,
    last_empty: Option<EmptyBatch<'a>>,
}

struct EmptyBatch<'a> {
    bytes: &'a [u8],
    next_offset: i64,
}

/// Returns `None` unless `bytes` are whole batches.
fn split(mut bytes: &[u8]) -> Option<Split<'_>> {
    let mut split = Split { with_records: Vec::new(), last_empty: None };
    while !bytes.is_empty() {
        let header = BatchHeader::parse(bytes).ok()?;
        let batch = bytes.split_off(..header.size())?;

        // Without the checksum, a corrupt record count would hide records.
        if header.record_count == 0 && crc32c(&batch[ATTRIBUTES_AT..]) == header.crc {
            split.last_empty = Some(EmptyBatch { bytes: batch, next_offset: header.next_offset() });
        } else {
            split.with_records.push(batch);
        }
    }
    Some(split)
}
