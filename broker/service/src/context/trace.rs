//! Passes the trace context of a request on to its records.

use std::sync::Arc;

use alluvium_formats::records::json::ProducedRecord;
use alluvium_tracing::{CONTEXT_HEADERS, TRACEPARENT};
use bytes::Bytes;

/// A longer header is not copied to records. It is the limit of W3C Baggage.
const MAX_HEADER_BYTES: usize = 8192;
/// What the copied headers take in memory, for each record.
pub(crate) const INHERITED_BYTES: usize = 512;

/// The trace headers of an HTTP request or a gRPC call.
#[derive(Clone, Debug)]
pub struct RequestTrace(Arc<[(Bytes, Option<Bytes>)]>);

impl RequestTrace {
    /// `values` returns the values of a header. Returns `None` if there is no `traceparent`.
    pub fn of<'a, I: Iterator<Item = &'a [u8]>>(values: impl Fn(&'static str) -> I) -> Option<Self> {
        values(TRACEPARENT).next()?;
        let header = |name: &'static str| {
            let value = Vec::from_iter(values(name)).join(&b',');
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
        let mut bytes = 0;
        let apply = |record: &ProducedRecord| {
            let (mut copy, lacks) =
                (record.clone(), |wanted: &[u8]| record.headers.iter().all(|(name, _)| name != wanted));
            if lacks(TRACEPARENT.as_bytes()) {
                copy.headers.extend(self.0.iter().filter(|(name, _)| lacks(name)).cloned());
            }
            bytes += copy.batch_bytes();
            (copy.batch_bytes() <= max_record_bytes && bytes <= max_bytes).then_some(copy)
        };
        records.iter().map(apply).collect()
    }
}
