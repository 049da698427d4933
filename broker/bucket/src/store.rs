//! What the two kinds of store have in common.

use std::ops::Range;

use bytes::Bytes;
use replication::bucket::{BucketError, Condition, Listing, Request, Version};

/// The start of the names of short-lived objects and files, which no listing shows.
pub(crate) const TEMPORARY: &str = ".alluvium-";
/// The most that one request reads, whatever size the store claims.
pub(crate) const MAX_READ_BYTES: u64 = 2 << 30;

/// The operations of a `Bucket`. They do nothing until they are polled, which only `Requests::run` may do.
pub(crate) trait Store: Send + Sync {
    /// Creates the store, if it is of a kind that the broker creates.
    fn create(&self) -> Request<()>;
    fn put(&self, key: &str, parts: Vec<Bytes>, condition: Condition) -> Request<Version>;
    fn get(&self, key: &str) -> Request<(Bytes, Version)>;
    fn get_range(&self, key: &str, range: Range<u64>) -> Request<Bytes>;
    fn list(&self, directory: &str) -> Request<Listing>;
    fn delete(&self, key: &str) -> Request<()>;
}

/// Rejects a key that could lead out of the store. The empty key is its root.
pub(crate) fn check_key(key: &str) -> Result<(), BucketError> {
    let is_valid = key.is_empty() || key.split('/').all(|part| !["", ".", ".."].contains(&part));
    if !is_valid {
        return Err(BucketError::Failed(format!("'{key}' is not a valid key")));
    }
    Ok(())
}
