//! `controller_mutation_rate`, for definitions whose protocols have no throttle time.

use std::time::Duration;

use replication::metadata::access::Quota;

use super::quotas::TokenBucket;
use crate::caller::Caller;

/// Each wait is at least this much longer than the one before, so that a token does not wake every waiting request.
const BACKOFF_STEP: Duration = Duration::from_millis(10);
/// A quota that is raised takes effect within this time.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Waits until the quota has room for one mutation, and charges it. A cancelled call charges nothing.
pub async fn admit(Caller { broker, context }: &Caller) {
    let mut backoff = Duration::ZERO;
    while let Some(bucket) = TokenBucket::of(broker, context, Quota::Mutation)
        && let Err(wait) = bucket.take_within(1.0, Duration::ZERO)
    {
        let wait = wait.max(backoff).min(MAX_WAIT);
        broker.count_throttle(context, wait);
        tokio::time::sleep(wait).await;
        backoff += BACKOFF_STEP;
    }
}
