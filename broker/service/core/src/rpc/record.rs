//! A record in a call between nodes.

use std::sync::Arc;

use alluvium_formats::records::{
    json::{ConsumedRecord, ProducedRecord},
    memory_of_parts,
};
use bytes::Bytes;
use log_store::batch::record::Record;
use serde::{Deserialize, Serialize};

/// A record in a call.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WireRecord {
    pub offset: i64,
    pub timestamp: Option<i64>,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

impl WireRecord {
    /// What counts against the memory budget.
    pub fn memory(&self) -> usize {
        memory_of_parts(&self.key, &self.value, &self.headers)
    }

    /// What counts against a quota.
    pub fn size(&self) -> usize {
        let headers = self.headers.iter().flat_map(|(name, value)| [name].into_iter().chain(value));
        let parts = headers.chain(&self.key).chain(&self.value);
        size_of::<Self>() + parts.map(Bytes::len).sum::<usize>()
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

#[cfg(test)]
mod tests {
    use alluvium_formats::records::for_each;
    use log_store::batch::BatchBuilder;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn a_record_with_dense_headers_fits_its_charge(count in 0..600_usize, part in "a?") {
            let mut batch = BatchBuilder::default();
            batch.append(0, Some(b"k"), None, &vec![(part.as_bytes(), Some(part.as_bytes())); count]);
            for_each(&batch.build(), |stored| {
                let record = WireRecord::from(stored);
                let encoded = postcard::to_vec(&record).unwrap();
                let local = allocation_counter::measure(|| drop(WireRecord::from(stored)));
                let remote = allocation_counter::measure(|| drop(postcard::from_bytes::<WireRecord>(&encoded).unwrap()));
                assert!(local.bytes_max.max(remote.bytes_max) as usize <= record.memory(), "{local:?} {remote:?}");
            })
            .unwrap();
        }
    }
}
