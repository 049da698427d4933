//! Converts between the records of the API and those of the log, and limits how many a response has.

use alluvium_formats::records::json::{ConsumedRecord, ProducedRecord};
use alluvium_schemas::Notes;
use alluvium_service::operations::read;
use bytes::Bytes;

use crate::messages::{Gap, Header, Record};

/// A response ends with the record that reaches this size. Clients accept messages of 4 MiB by default.
pub(crate) const MAX_RESPONSE_BYTES: usize = 1 << 20;
pub(crate) const MAX_RESPONSE_RECORDS: usize = 5000;

impl Record {
    /// Converts a record of the log. `notes` say how its key and value were decoded with their schemas.
    pub(crate) fn new(record: ConsumedRecord, notes: Notes) -> Self {
        let decode_error = match (notes.key_error, notes.value_error) {
            (None, None) => String::new(),
            (Some(key), None) => format!("the key: {key}"),
            (None, Some(value)) => format!("the value: {value}"),
            (Some(key), Some(value)) => format!("the key: {key}; the value: {value}"),
        };

        Self {
            key: record.key,
            value: record.value,
            headers: record.headers.into_iter().map(|(name, value)| Header::new(&name, value)).collect(),
            timestamp: Some(record.timestamp),
            partition: Some(record.partition),
            offset: Some(record.offset),
            key_schema_id: notes.key_schema_id,
            value_schema_id: notes.value_schema_id,
            decode_error,
        }
    }
}

impl From<Record> for ProducedRecord {
    fn from(record: Record) -> Self {
        Self {
            partition: record.partition,
            timestamp: record.timestamp,
            key: record.key,
            value: record.value,
            headers: record.headers.into_iter().map(Header::into_pair).collect(),
            ..Self::default()
        }
    }
}

impl Header {
    /// Converts a header of the log. Its name should be UTF-8, but the broker does not enforce that, so invalid bytes are
    /// replaced.
    pub(crate) fn new(name: &[u8], value: Option<Bytes>) -> Self {
        Self { name: String::from_utf8_lossy(name).into_owned(), value }
    }

    pub(crate) fn into_pair(self) -> (Bytes, Option<Bytes>) {
        (self.name.into(), self.value)
    }
}

/// A gap is a range of offsets that a read has skipped.
impl From<&read::Gap> for Gap {
    fn from(gap: &read::Gap) -> Self {
        Self { partition: gap.partition, from: gap.from, to: gap.to, reason: gap.reason().to_owned() }
    }
}
