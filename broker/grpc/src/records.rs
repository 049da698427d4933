//! Converts between the records of the API and those of the log.

use alluvium_formats::records::json::{ConsumedRecord, ProducedRecord};
use alluvium_schemas::Notes;
use bytes::Bytes;

use crate::messages::{Header, Record};

/// Clients accept messages of 4 MiB by default. A response ends with the record that reaches this size.
pub(crate) const RESPONSE_BYTES: usize = 1 << 20;
pub(crate) const RESPONSE_RECORDS: usize = 5000;

impl Header {
    /// Kafka's header names are UTF-8, although the broker does not enforce that.
    pub(crate) fn new(name: &[u8], value: Option<Bytes>) -> Self {
        Self { name: String::from_utf8_lossy(name).into_owned(), value }
    }

    pub(crate) fn into_pair(self) -> (Bytes, Option<Bytes>) {
        (self.name.into(), self.value)
    }
}

impl From<Record> for ProducedRecord {
    fn from(Record { key, value, headers, timestamp, partition, .. }: Record) -> Self {
        Self {
            partition,
            timestamp,
            key,
            value,
            headers: headers.into_iter().map(Header::into_pair).collect(),
            remark: None,
        }
    }
}

impl Record {
    pub(crate) fn new(
        ConsumedRecord { partition, offset, timestamp, key, value, headers, .. }: ConsumedRecord,
        notes: Notes,
    ) -> Self {
        let decode_error = match (notes.key_error, notes.value_error) {
            (None, None) => String::new(),
            (Some(key), None) => format!("the key: {key}"),
            (None, Some(value)) => format!("the value: {value}"),
            (Some(key), Some(value)) => format!("the key: {key}; the value: {value}"),
        };
        Self {
            key,
            value,
            headers: headers.into_iter().map(|(name, value)| Header::new(&name, value)).collect(),
            timestamp: Some(timestamp),
            partition: Some(partition),
            offset: Some(offset),
            key_schema_id: notes.key_schema_id,
            value_schema_id: notes.value_schema_id,
            decode_error,
        }
    }
}
