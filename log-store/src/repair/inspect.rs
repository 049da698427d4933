//! Read-only access to a partition's raw files, for `dump` and tests. Corrupt files are read as far as possible, and
//! each problem is reported with its batch.

use std::io::{self, Read};

use bytes::Bytes;

use crate::{
    LeaderEpoch, RecordBatch,
    batch::{BatchError, BatchHeader, HEADER_BYTES},
};

/// A batch read from a `.log` file, with any problems found in it.
#[derive(Clone, Debug)]
pub struct StoredBatch {
    /// Byte position in the file.
    pub position: u64,
    pub batch: RecordBatch,
    /// Empty for an intact batch.
    pub faults: Vec<BatchFault>,
}

/// A problem with a stored batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchFault {
    #[error("stored CRC {stored:08x}, computed {computed:08x}")]
    Crc { stored: u32, computed: u32 },
    /// The base offset is below the end of the previous batch (or, for the first batch, below the segment's base
    /// offset).
    #[error("base offset {found} where {expected} or more is expected")]
    Offset {
        /// The minimum valid offset.
        expected: i64,
        found: i64,
    },
    /// The leader epoch is lower than the previous batch's.
    #[error("leader epoch {found} is lower than the previous epoch {before}")]
    Epoch {
        /// The previous batch's epoch.
        before: LeaderEpoch,
        found: LeaderEpoch,
    },
}

/// Why a `.log` file could not be read to its end.
#[derive(Debug, thiserror::Error)]
pub enum SegmentFault {
    /// The next bytes are not a complete batch.
    #[error("no batch begins at byte {position}: {reason}; {bytes} bytes are left over")]
    NoBatch {
        /// The byte at which a batch should begin.
        position: u64,
        /// Bytes from `position` to the end of the file.
        bytes: u64,
        reason: BatchError,
    },
    #[error("cannot read at byte {position}: {source}")]
    Io { position: u64, source: io::Error },
}

/// Reads the batches of a `.log` file in order. Only one batch is in memory at a time.
#[derive(Debug)]
pub struct BatchReader<R> {
    reader: R,
    position: u64,
    size: u64,
    next_offset: i64,
    epoch: LeaderEpoch,
    ended: bool,
}

impl<R: Read> BatchReader<R> {
    /// A reader of the segment that begins at `base_offset` and has `size` bytes.
    pub fn new(reader: R, base_offset: i64, size: u64) -> Self {
        Self { reader, position: 0, size, next_offset: base_offset, epoch: LeaderEpoch::NONE, ended: false }
    }

    fn read(&mut self) -> Result<StoredBatch, SegmentFault> {
        let position = self.position;
        let left = self.size - position;
        let no_batch = |reason| SegmentFault::NoBatch { position, bytes: left, reason };
        let failed = |source| SegmentFault::Io { position, source };

        let mut head = [0; HEADER_BYTES];
        let head_bytes = left.min(HEADER_BYTES as u64) as usize;
        self.reader.read_exact(&mut head[..head_bytes]).map_err(failed)?;
        let header = BatchHeader::parse(&head[..head_bytes]).map_err(no_batch)?;
        let size = header.size() as u64;
        if size > left {
            return Err(no_batch(BatchError::Truncated { have: left, need: size }));
        }

        let mut records = vec![0; header.size() - HEADER_BYTES];
        self.reader.read_exact(&mut records).map_err(failed)?;
        let batch = RecordBatch { head, records: Bytes::from(records) };
        let faults = self.faults(&header, batch.computed_crc());

        self.position += size;
        self.next_offset = self.next_offset.max(header.next_offset());
        self.epoch = self.epoch.max(header.leader_epoch());
        Ok(StoredBatch { position, batch, faults })
    }

    fn faults(&self, header: &BatchHeader, computed: u32) -> Vec<BatchFault> {
        let mut faults = Vec::new();
        if header.crc != computed {
            faults.push(BatchFault::Crc { stored: header.crc, computed });
        }
        if header.base_offset < self.next_offset || header.last_offset_delta < 0 {
            faults.push(BatchFault::Offset { expected: self.next_offset, found: header.base_offset });
        }
        if header.leader_epoch() < self.epoch {
            faults.push(BatchFault::Epoch { before: self.epoch, found: header.leader_epoch() });
        }
        faults
    }
}

impl<R: Read> Iterator for BatchReader<R> {
    type Item = Result<StoredBatch, SegmentFault>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended || self.position >= self.size {
            return None;
        }

        let result = self.read();
        self.ended = result.is_err();
        Some(result)
    }
}

/// An entry of an `.index` file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetIndexEntry {
    pub offset: i64,
    /// Where the batch that contains `offset` begins in the segment.
    pub position: u32,
}

/// An entry of a `.timeindex` file. Ordered by timestamp first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeIndexEntry {
    pub timestamp: i64,
    pub offset: i64,
}

/// Parses an `.index` file. Returns the entries and the number of trailing bytes.
pub fn offset_entries(bytes: &[u8], base_offset: i64) -> (Vec<OffsetIndexEntry>, usize) {
    let (entries, rest) = bytes.as_chunks();
    let entries = entries
        .iter()
        .map(|&[a, b, c, d, e, f, g, h]| {
            let relative = i32::from_be_bytes([a, b, c, d]);
            let position = u32::from_be_bytes([e, f, g, h]);
            OffsetIndexEntry { offset: base_offset.wrapping_add(i64::from(relative)), position }
        })
        .collect();
    (entries, rest.len())
}

/// Parses a `.timeindex` file. Returns the entries and the number of trailing bytes.
pub fn time_entries(bytes: &[u8], base_offset: i64) -> (Vec<TimeIndexEntry>, usize) {
    let (entries, rest) = bytes.as_chunks();
    let entries = entries
        .iter()
        .map(|&[a, b, c, d, e, f, g, h, i, j, k, l]| {
            let timestamp = i64::from_be_bytes([a, b, c, d, e, f, g, h]);
            let relative = i32::from_be_bytes([i, j, k, l]);
            TimeIndexEntry { timestamp, offset: base_offset.wrapping_add(i64::from(relative)) }
        })
        .collect();
    (entries, rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, compression::Codec};

    fn segment(base_offset: i64, epochs: &[i32]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (at, epoch) in epochs.iter().enumerate() {
            let mut builder = BatchBuilder::new(Codec::None);
            builder.append(1000, Some(b"key"), Some(&[at as u8; 100]), &[]).append(1001, None, None, &[]);
            let mut batch = builder.build();
            batch.set_base_offset(base_offset + at as i64 * 2);
            batch.set_leader_epoch(LeaderEpoch::new(*epoch));
            bytes.extend_from_slice(&batch.to_bytes());
        }
        bytes
    }

    fn read(bytes: &[u8], base_offset: i64) -> (Vec<StoredBatch>, Option<SegmentFault>) {
        let mut batches = Vec::new();
        for result in BatchReader::new(bytes, base_offset, bytes.len() as u64) {
            match result {
                Ok(batch) => batches.push(batch),
                Err(fault) => return (batches, Some(fault)),
            }
        }
        (batches, None)
    }

    #[test]
    fn a_good_segment_is_read_to_its_end() {
        let bytes = segment(100, &[1, 1, 4]);
        let (batches, fault) = read(&bytes, 100);
        assert!(fault.is_none());
        assert!(batches.iter().all(|batch| batch.faults.is_empty()));
        let places: Vec<_> =
            batches.iter().map(|batch| (batch.position, batch.batch.base_offset())).collect();
        let size = bytes.len() as u64 / 3;
        assert_eq!(places, [(0, 100), (size, 102), (2 * size, 104)]);
        assert!(read(&[], 0).1.is_none());
    }

    #[test]
    fn faults_are_reported_and_reading_continues() {
        let mut bytes = segment(100, &[2, 1, 2]);
        let size = bytes.len() / 3;
        bytes[size - 1] ^= 1;
        let (batches, fault) = read(&bytes, 101);
        assert!(fault.is_none());
        assert!(matches!(
            batches[0].faults[..],
            [BatchFault::Crc { .. }, BatchFault::Offset { expected: 101, found: 100 }]
        ));
        assert_eq!(
            batches[1].faults,
            [BatchFault::Epoch { before: LeaderEpoch::new(2), found: LeaderEpoch::new(1) }]
        );
        assert!(batches[2].faults.is_empty());
    }

    #[test]
    fn a_torn_end_and_a_zero_tail_are_not_batches() {
        let bytes = segment(0, &[0, 0]);
        let size = bytes.len() as u64 / 2;
        for cut in 1..size {
            let (batches, fault) = read(&bytes[..bytes.len() - cut as usize], 0);
            assert_eq!(batches.len(), 1, "cut by {cut}");
            assert!(
                matches!(fault, Some(SegmentFault::NoBatch { position, bytes, .. }) if position == size && bytes == size - cut)
            );
        }
        let zeros = [&bytes[..], &[0; 4096]].concat();
        let (batches, fault) = read(&zeros, 0);
        assert_eq!(batches.len(), 2);
        assert!(matches!(fault, Some(SegmentFault::NoBatch { bytes: 4096, .. })));
        // A batch length of 2 GiB is checked against the file size before anything is allocated.
        let mut claim = bytes.clone();
        claim[8..12].copy_from_slice(&i32::MAX.to_be_bytes());
        assert!(matches!(read(&claim, 0).1, Some(SegmentFault::NoBatch { position: 0, .. })));
    }

    #[test]
    fn index_entries_are_those_of_kafka() {
        let bytes = [0, 0, 0, 9, 0, 0, 0x10, 0, 0, 0, 0, 19, 0, 0, 0x20, 0, 7];
        let entry = |offset, position| OffsetIndexEntry { offset, position };
        assert_eq!(offset_entries(&bytes, 100), (vec![entry(109, 4096), entry(119, 8192)], 1));
        let bytes = [0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 5, 1, 2];
        assert_eq!(time_entries(&bytes, 100), (vec![TimeIndexEntry { timestamp: 256, offset: 105 }], 2));
    }
}
