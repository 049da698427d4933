//! Topic and config operations whose items succeed or fail independently.

use std::{collections::HashMap, hash::Hash, time::Duration};

use alluvium_protocol::{ErrorCode, Str};
use tokio::time::Instant;

use crate::{
    caller::{Caller, only},
    error::ServiceError,
};

/// The key and result of each item. An item that ACLs or quotas rejected has an empty error message.
pub type Results<K, T = ()> = Vec<(K, Result<T, ServiceError>)>;

/// Removes the items that fail `check`, and returns their errors.
pub(crate) fn remove_denied<I, K, T>(
    items: &mut Vec<I>,
    key: impl Fn(&I) -> K,
    check: impl Fn(&I) -> Result<(), ErrorCode>,
) -> Results<K, T> {
    let mut denied = Vec::new();
    items.retain(|item| {
        let Err(code) = check(item) else { return true };
        denied.push((key(item), Err(ServiceError::new(code, ""))));
        false
    });
    denied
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

/// Converts the error fields of one item in the controller's response to a `Result`. Unlike `ServiceError::check`, it
/// adds no default message.
pub(crate) fn remote_result(code: i16, message: Option<Str>) -> Result<(), ServiceError> {
    ServiceError::check(code, None)
        .map_err(|it| ServiceError::new(it.error, message.as_deref().unwrap_or_default()))
}

/// The result of a single-item operation, with a default message if the error has none.
pub(crate) fn single<K, T>(results: Results<K, T>) -> Result<T, ServiceError> {
    only(results)?.1.map_err(|it| if it.reason.is_empty() { it.error.into() } else { it })
}

/// Returns a copy of `caller` with the given API name and version. The name appears in the audit log. The version is
/// used if the request is forwarded to the controller.
pub(crate) fn with_api(caller: &Caller, api: &'static str, version: i16) -> Caller {
    let mut caller = caller.clone();
    (caller.context.api, caller.context.version) = (api, version);
    caller
}

/// Truncates `text` to the Kafka protocol's string length limit, so that a request has the same result whether it is
/// handled locally or forwarded.
pub(crate) fn truncated(text: &str) -> Str {
    text[..text.floor_char_boundary(i16::MAX as usize)].into()
}
