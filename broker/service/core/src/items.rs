//! Topic and config operations whose items succeed or fail independently.

use std::{collections::HashMap, hash::Hash, time::Duration};

use alluvium_protocol::{ErrorCode, Str};
use tokio::time::Instant;

use crate::{
    access::authorize_each,
    caller::{Caller, only},
    error::ServiceError,
};

/// The key and result of each item.
pub type Results<K, T = ()> = Vec<(K, Result<T, ServiceError>)>;

/// Returns the items that pass `check`, and the results of the others.
pub(crate) fn split_denied<I, K, T>(
    items: Vec<I>,
    key: impl Fn(&I) -> K,
    check: impl Fn(&I) -> Result<(), ErrorCode>,
) -> (Vec<I>, Results<K, T>) {
    let (allowed, denied) = authorize_each(items, check);
    let results = denied.iter().map(|(item, code)| (key(item), Err(ServiceError::code_only(*code))));
    (allowed, results.collect())
}

pub(crate) fn occurrences<K: Eq + Hash>(keys: impl Iterator<Item = K>) -> HashMap<K, usize> {
    let mut counts = HashMap::new();
    for key in keys {
        *counts.entry(key).or_default() += 1;
    }
    counts
}

pub(super) fn deadline_after(timeout_ms: i32) -> Instant {
    Instant::now() + Duration::from_millis(u64::try_from(timeout_ms).unwrap_or(0))
}

/// The result of a single-item operation.
pub fn single<K, T>(results: Results<K, T>) -> Result<T, ServiceError> {
    let (_key, result) = only(results)?;
    result
}

/// Returns a copy of `caller` with the given API name and version. The name appears in the audit log. The version is
/// used if the request is forwarded to the controller.
pub fn with_api(caller: &Caller, api: &'static str, version: i16) -> Caller {
    let mut caller = caller.clone();
    caller.context.api = api;
    caller.context.version = version;
    caller
}

/// Truncates `text` to the Kafka protocol's string length limit, so that a request has the same result whether it is
/// handled locally or forwarded.
pub fn truncated(text: &str) -> Str {
    text[..text.floor_char_boundary(i16::MAX as usize)].into()
}
