//! Enforces the byte-rate quotas of a `Caller`. Bytes are charged on the node that the client is connected to, even if
//! another node leads the partition.

use std::time::Duration;

use replication::metadata::access::Quota;

use crate::{access::quotas::TokenBucket, accounting::Flow, caller::Caller};

/// Charges `bytes` to the caller's quota and returns the throttle time.
pub fn charge(caller: &Caller, quota: Quota, bytes: usize) -> Duration {
    if let Quota::Produce | Quota::Fetch = quota {
        let flow = if quota == Quota::Produce { Flow::Write } else { Flow::Read };
        caller.broker.accounting.tally(&caller.context, flow, "").add(None, bytes);
    }

    TokenBucket::of(&caller.broker, &caller.context, quota)
        .map_or(Duration::ZERO, |bucket| bucket.take(bytes as f64))
}

/// Sleeps until the caller is back within its quota, if earlier requests exceeded it.
pub async fn throttle(caller: &Caller, quota: Quota) {
    pause(caller, charge(caller, quota, 0)).await;
}

/// Charges `bytes`, and sleeps until the earlier requests are within the quota. Concurrent requests thus take turns.
pub(crate) async fn admit(caller: &Caller, quota: Quota, bytes: usize) {
    let delay = charge(caller, quota, 0);
    charge(caller, quota, bytes);
    pause(caller, delay).await;
}

async fn pause(caller: &Caller, delay: Duration) {
    if !delay.is_zero() {
        caller.broker.count_throttle(&caller.context, delay);
        tokio::time::sleep(delay).await;
    }
}
