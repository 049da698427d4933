//! Cache of encoded all-topics Metadata responses.

use std::sync::Arc;

use bytes::Bytes;
use replication::metadata::MetadataImage;

/// Maximum number of cached responses. There is one per listener and API version in use, and each takes about 0.5 MB
/// for ten thousand partitions.
const MAX_ENTRIES: usize = 4;

/// The lock is held while a response is built, so that concurrent requests wait for it instead of building their own.
#[derive(Debug, Default)]
pub(crate) struct MetadataResponseCache(pub(super) tokio::sync::Mutex<CachedResponses>);

/// The cache entries, newest first.
#[derive(Debug, Default)]
pub(super) struct CachedResponses(Vec<CachedResponse>);

/// An encoded response and the cluster state it was built from.
#[derive(Debug)]
pub(super) struct CachedResponse {
    pub(super) version: i16,
    pub(super) listener: usize,
    pub(super) image: Arc<MetadataImage>,
    /// The node's `leaders_version` when the response was built.
    pub(super) leaders: u64,
    /// The number of live brokers when the response was built.
    pub(super) brokers: usize,
    pub(super) frame: Bytes,
}

impl CachedResponses {
    /// Drops stale entries, then returns the cached response for this API version and listener. `now` is the current
    /// `leaders_version` and live broker count.
    pub(super) fn find(
        &mut self,
        version: i16,
        listener: usize,
        image: &Arc<MetadataImage>,
        now: (u64, usize),
    ) -> Option<Bytes> {
        let is_asked = |answer: &CachedResponse| (answer.version, answer.listener) == (version, listener);
        self.0.retain(|answer| Arc::ptr_eq(&answer.image, image) && (answer.leaders, answer.brokers) == now);
        self.0.iter().find(|answer| is_asked(answer)).map(|answer| answer.frame.clone())
    }

    /// Inserts a response, evicting the oldest if the cache is full.
    pub(super) fn keep(&mut self, answer: CachedResponse) {
        self.0.truncate(MAX_ENTRIES - 1);
        self.0.insert(0, answer);
    }
}
