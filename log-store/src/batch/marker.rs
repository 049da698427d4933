//! Transaction markers: control batches of one record, which say how a producer's transaction ended in a partition.
//!
//! ```text
//!  key     int16 version = 0   int16 type (0 abort, 1 commit)
//!  value   int16 version = 0   int32 epoch of the transaction's coordinator
//! ```
//! Source: KIP-98.

use super::{BatchBuilder, CONTROL_BIT, TRANSACTIONAL_BIT, compression::RecordDecompressor};
use crate::RecordBatch;

/// The key and the value both begin with a version.
const VERSION_BYTES: usize = 2;
const KEY_BYTES: usize = VERSION_BYTES + size_of::<i16>();
const VALUE_BYTES: usize = VERSION_BYTES + size_of::<i32>();

// The types of control records.
const ABORT: i16 = 0;
const COMMIT: i16 = 1;

/// The contents of a transaction marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// `true` for commit, `false` for abort.
    pub commits: bool,
    /// The epoch of the transaction coordinator that wrote the marker.
    pub coordinator_epoch: i32,
}

/// The control batch does not contain a valid transaction marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a control batch without a transaction marker")]
pub struct NoMarker;

impl Marker {
    /// The batch that ends the transaction of a producer.
    pub fn into_batch(self, producer_id: i64, producer_epoch: i16, now_ms: i64) -> RecordBatch {
        let control_type = if self.commits { COMMIT } else { ABORT };
        let mut key = [0; KEY_BYTES];
        key[VERSION_BYTES..].copy_from_slice(&control_type.to_be_bytes());

        let mut value = [0; VALUE_BYTES];
        value[VERSION_BYTES..].copy_from_slice(&self.coordinator_epoch.to_be_bytes());

        let mut builder = BatchBuilder::default()
            .producer(producer_id, producer_epoch, -1)
            .attributes(TRANSACTIONAL_BIT | CONTROL_BIT);
        builder.append(now_ms, Some(&key), Some(&value), &[]);
        builder.build()
    }

    /// Reads the marker in a control batch.
    pub fn read(batch: &RecordBatch) -> Result<Self, NoMarker> {
        let mut decompressor = RecordDecompressor::default();
        let mut records = batch.records_in(&mut decompressor).map_err(|_| NoMarker)?;
        let record = records.next().and_then(Result::ok).ok_or(NoMarker)?;

        let commits = match i16::from_be_bytes(field_after_version(record.key)?) {
            ABORT => false,
            COMMIT => true,
            _ => return Err(NoMarker),
        };
        let coordinator_epoch = i32::from_be_bytes(field_after_version(record.value)?);
        Ok(Self { commits, coordinator_epoch })
    }
}

/// The first field of a marker's key or value. The version and any further bytes are ignored.
fn field_after_version<const N: usize>(key_or_value: Option<&[u8]>) -> Result<[u8; N], NoMarker> {
    let fields = key_or_value.and_then(|bytes| bytes.get(VERSION_BYTES..)).ok_or(NoMarker)?;
    fields.first_chunk().copied().ok_or(NoMarker)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_is_one_control_record() {
        for commits in [false, true] {
            let marker = Marker { commits, coordinator_epoch: 7 };
            let batch = marker.into_batch(1000, 3, 5);
            let header = batch.header();
            assert!(batch.is_crc_valid() && header.is_control() && header.is_transactional());
            assert_eq!((header.producer_id, header.producer_epoch, header.base_sequence), (1000, 3, -1));
            assert_eq!((header.record_count, header.last_offset_delta), (1, 0));
            assert_eq!(Marker::read(&batch), Ok(marker));
        }
        let mut records = BatchBuilder::default();
        records.append(0, Some(b"key"), Some(b"value"), &[]);
        assert_eq!(Marker::read(&records.build()), Err(NoMarker));
    }
}
