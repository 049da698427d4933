//! Cache of encoded all-topics Metadata responses.

use alluvium_service::operations::topics::MetadataVersion;
use bytes::Bytes;

/// Maximum number of cached responses. There is one per listener and API version in use, and each takes about 0.5 MB
/// for ten thousand partitions.
const MAX_ENTRIES: usize = 4;

/// The cache of encoded Metadata responses. Its mutex is held while a response is built, so that concurrent requests
/// wait for that response instead of building their own.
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
    pub(super) built_from: MetadataVersion,
    pub(super) frame: Bytes,
}

impl CachedResponses {
    /// Drops stale entries, then returns the cached response for this API version and listener.
    pub(super) fn find(&mut self, version: i16, listener: usize, current: &MetadataVersion) -> Option<Bytes> {
        self.0.retain(|cached| cached.built_from == *current);

        let cached = self.0.iter().find(|cached| cached.version == version && cached.listener == listener)?;
        Some(cached.frame.clone())
    }

    /// Adds a response, evicting the oldest one if the cache is full.
    pub(super) fn insert(&mut self, response: CachedResponse) {
        self.0.truncate(MAX_ENTRIES - 1);
        self.0.insert(0, response);
    }
}
