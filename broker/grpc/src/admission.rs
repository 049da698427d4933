//! Decides whether there is memory for another call of a connection.
//!
//! Until a call has authenticated and reserved memory as its user, it counts against the memory `Budget` of its client's
//! address. A `Share` is a reservation in that budget. The size on the wire is no measure of a call's memory: HTTP/2's header
//! compression can reduce a call to a dozen bytes, and a header to one.

use alluvium_service::memory::{Budget, Share};
use http::HeaderMap;

/// The most concurrent calls of one connection.
pub(crate) const MAX_CALLS: u32 = 200;
/// The memory of a running call besides its messages and metadata: its task and its HTTP/2 state.
pub(crate) const CALL_BYTES: usize = 32 << 10;
/// The memory of the task of a call that waits to authenticate, or for `CALL_BYTES`.
const WAITING_CALL_BYTES: usize = 8 << 10;
/// The memory of an entry of a `HeaderMap`, with its share of the spare capacity.
const HEADER_BYTES: usize = 400;
/// The memory of a stream in the tables of the `h2` crate. They never shrink, so the peak number of streams is charged.
const STREAM_BYTES: usize = 1 << 10;
/// This many streams are not charged here, because they count as part of their connection's memory.
const EXEMPT_STREAMS: usize = 16;

pub(crate) struct Admission {
    budget: Budget,
    /// The charge for h2's tables.
    streams_memory: Share,
    /// How many calls were rejected since the last one was admitted. h2 has had a stream for each.
    rejected_calls: usize,
}

impl Admission {
    pub(crate) fn new(budget: Budget) -> Self {
        Self { streams_memory: budget.charge(0), budget, rejected_calls: 0 }
    }

    /// Returns the memory for a new call, or `None` if the call must be rejected.
    pub(crate) fn admit(&mut self, metadata: &HeaderMap, running_calls: usize) -> Option<Share> {
        let streams = (running_calls + self.rejected_calls).min(MAX_CALLS as usize);
        let streams_bytes = STREAM_BYTES * streams.saturating_sub(EXEMPT_STREAMS);
        let growth = streams_bytes.saturating_sub(self.streams_memory.bytes());
        self.streams_memory.charge(growth);

        let memory = self.budget.try_take(WAITING_CALL_BYTES + metadata_memory(metadata));
        if memory.is_some() {
            self.rejected_calls = 0;
        } else {
            self.rejected_calls += 1;
        }
        memory
    }

    /// Whether rejecting calls is not enough, and the connection has to be closed.
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.streams_memory.bytes() > 0 && self.budget.is_overdrawn()
    }
}

pub(crate) fn metadata_memory(metadata: &HeaderMap) -> usize {
    metadata.iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len()).sum()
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
