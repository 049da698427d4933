//! A record in a call between nodes.

use std::sync::Arc;

use alluvium_formats::records::json::{ConsumedRecord, ProducedRecord};
use bytes::Bytes;
use log_store::batch::record::Record;
use serde::{Deserialize, Serialize};

/// A record in a call.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct WireRecord {
    pub(crate) offset: i64,
    pub(crate) timestamp: Option<i64>,
    pub(crate) key: Option<Bytes>,
    pub(crate) value: Option<Bytes>,
    pub(crate) headers: Vec<(Bytes, Option<Bytes>)>,
}

impl WireRecord {
    pub(crate) fn size(&self) -> usize {
        let headers = self.headers.iter().flat_map(|(name, value)| [name].into_iter().chain(value));
        size_of::<Self>() + headers.chain(&self.key).chain(&self.value).map(Bytes::len).sum::<usize>()
    }
}

impl From<Record<'_>> for WireRecord {
    fn from(record: Record<'_>) -> Self {
        let ConsumedRecord { offset, timestamp, key, value, headers, .. } =
            ConsumedRecord::new(&Arc::default(), 0, record);
        Self { offset, timestamp: Some(timestamp), key, value, headers }
    }
}

impl From<ProducedRecord> for WireRecord {
    fn from(ProducedRecord { timestamp, key, value, headers, .. }: ProducedRecord) -> Self {
        Self { offset: -1, timestamp, key, value, headers }
    }
}
