//! The `controller_mutation_rate` quota (KIP-599), which counts created and deleted partitions.

use std::time::Duration;

use alluvium_protocol::ErrorCode;
use replication::metadata::access::Quota;

use super::Results;
use crate::{
    access::{AccessCheck, quotas::TokenBucket},
    topics::MAX_PARTITIONS,
};

#[derive(Clone, Copy)]
pub struct MutationOptions {
    /// After this time the result is REQUEST_TIMED_OUT, but the change continues.
    pub timeout_ms: i32,
    /// Whether a client that is already over quota gets THROTTLING_QUOTA_EXCEEDED, rather than only a throttle time.
    pub strict_quota: bool,
}

impl Default for MutationOptions {
    fn default() -> Self {
        Self { timeout_ms: 60_000, strict_quota: true }
    }
}

pub struct Mutations<K, T = ()> {
    pub results: Results<K, T>,
    pub throttle_time_ms: i32,
}

/// Charges `partitions` to the quota. A count outside `1..=MAX_PARTITIONS` is not charged, because such a request is
/// invalid.
pub fn charge(access: &AccessCheck<'_>, partitions: Option<i64>, strict: bool) -> Result<(), ErrorCode> {
    if let Some(partitions @ 1..=MAX_PARTITIONS) = partitions
        && let Some(bucket) = TokenBucket::of(access.broker, access.context, Quota::Mutation)
    {
        // Taking nothing returns the throttle time that the client has run up already.
        if strict && bucket.take(0.0) > Duration::ZERO {
            return Err(ErrorCode::ThrottlingQuotaExceeded);
        }
        bucket.take(partitions as f64);
    }
    Ok(())
}
