//! Passes the trace context of a request on to its records.

use std::sync::Arc;

use alluvium_formats::records::{HEADER_MEMORY, RECORD_MEMORY, json::ProducedRecord};
use alluvium_tracing::{CONTEXT_HEADERS, TRACEPARENT};
use bytes::Bytes;

/// A longer header is not copied to records. It is the limit of W3C Baggage.
const MAX_HEADER_BYTES: usize = 8192;

/// The memory of the result of `RequestTrace::applied_to`, which shares the bytes of the original records.
pub(crate) fn inherited_memory(copies: &[ProducedRecord]) -> usize {
    copies.iter().map(|copy| RECORD_MEMORY + HEADER_MEMORY * copy.headers.len()).sum()
}

/// The trace headers of an HTTP request or a gRPC call.
#[derive(Clone, Debug)]
pub struct RequestTrace(Arc<[(Bytes, Option<Bytes>)]>);

impl RequestTrace {
    /// `values` returns the values of a header. Returns `None` if there is no `traceparent`.
    pub fn of<'a, I: Iterator<Item = &'a [u8]>>(values: impl Fn(&'static str) -> I) -> Option<Self> {
        values(TRACEPARENT).next()?;

        let header = |name: &'static str| {
            let value = values(name).collect::<Vec<_>>().join(&b',');
            (1..=MAX_HEADER_BYTES).contains(&value.len()).then(|| (name.into(), Some(value.into())))
        };
        Some(Self(CONTEXT_HEADERS.into_iter().filter_map(header).collect()))
    }

    /// Copies the records, and adds the headers to those without a `traceparent`. Tracing must not make an append fail, so
    /// this returns `None` if a record would exceed `max_record_bytes`, or all together `max_bytes`.
    pub(crate) fn applied_to(
        &self,
        records: &[ProducedRecord],
        max_record_bytes: usize,
        max_bytes: usize,
    ) -> Option<Vec<ProducedRecord>> {
        let mut copies = Vec::with_capacity(records.len());
        let mut total_bytes = 0;
        for record in records {
            let copy = self.traced_copy(record);
            let bytes = copy.batch_bytes();
            total_bytes += bytes;
            if bytes > max_record_bytes || total_bytes > max_bytes {
                return None;
            }
            copies.push(copy);
        }
        Some(copies)
    }

    /// A record without a `traceparent` gets those of the trace headers that it lacks.
    fn traced_copy(&self, record: &ProducedRecord) -> ProducedRecord {
        let lacks = |wanted: &[u8]| record.headers.iter().all(|(name, _)| name != wanted);

        let mut copy = record.clone();
        if lacks(TRACEPARENT.as_bytes()) {
            copy.headers.reserve_exact(self.0.len());
            copy.headers.extend(self.0.iter().filter(|(name, _)| lacks(name)).cloned());
        }
        copy
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn records_that_inherit_a_context_fit_their_charge(records in 1..20_usize, headers in 0..200_usize) {
            let value = [b','; MAX_HEADER_BYTES];
            let trace = RequestTrace::of(|_| [&value[..]].into_iter()).unwrap();
            let record = ProducedRecord { headers: vec![Default::default(); headers], ..ProducedRecord::default() };
            let records = vec![record; records];
            let mut copies = None;
            let real = allocation_counter::measure(|| copies = trace.applied_to(&records, usize::MAX, usize::MAX));
            prop_assert!(real.bytes_max as usize <= inherited_memory(&copies.unwrap()), "{real:?}");
        }
    }
}
