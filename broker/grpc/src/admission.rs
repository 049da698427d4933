//! Charges a call to its client's address until it has authenticated and reserved its own memory. With HPACK, a call
//! takes a dozen bytes on the wire, and a header one.

use alluvium_service::memory::{Budget, Share};
use http::HeaderMap;

/// The task of a call that waits.
const WAITING_BYTES: usize = 8 << 10;
/// An entry of a `HeaderMap`, and its share of the spare capacity.
const HEADER_BYTES: usize = 400;
/// h2's tables never shrink, so a connection keeps this much for each call at its peak.
const STREAM_BYTES: usize = 1 << 10;
/// These count as part of their connection.
const EXEMPT_STREAMS: usize = 16;

pub(crate) fn metadata_memory(metadata: &HeaderMap) -> usize {
    metadata.iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len()).sum()
}

pub(crate) struct Admission {
    budget: Budget,
    streams: Share,
    /// The calls that were rejected since the last one was admitted.
    rejected: usize,
}

impl Admission {
    pub(crate) fn new(budget: Budget) -> Self {
        Self { streams: budget.charge(0), budget, rejected: 0 }
    }

    /// Returns the memory of a further call, if there is any.
    pub(crate) fn admit(&mut self, metadata: &HeaderMap, running: usize) -> Option<Share> {
        let streams = (running + self.rejected).min(crate::connection::MAX_CALLS as usize);
        let bytes = STREAM_BYTES * streams.saturating_sub(EXEMPT_STREAMS);
        self.streams.charge(bytes.saturating_sub(self.streams.bytes()));
        let memory = self.budget.try_take(WAITING_BYTES + metadata_memory(metadata));
        self.rejected = if memory.is_some() { 0 } else { self.rejected + 1 };
        memory
    }

    /// Whether rejecting calls is not enough, and the connection has to be closed.
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.streams.bytes() > 0 && self.budget.is_overdrawn()
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn the_densest_metadata_fits_its_charge(count in 4..1000_usize, names in prop_oneof![1..3_usize, 3..1000_usize]) {
            let mut metadata = HeaderMap::new();
            let real = allocation_counter::measure(|| {
                for at in 0..count {
                    let name = HeaderName::try_from((at % names).to_string()).unwrap();
                    metadata.append(name, HeaderValue::from_static(""));
                }
            });
            prop_assert!(real.bytes_current as usize <= metadata_memory(&metadata), "{real:?}");
        }
    }
}
