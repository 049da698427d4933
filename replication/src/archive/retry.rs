//! Retries for the steps of a restore or a recovery, which one failed request must not send back to its start.

use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::ReplicationError;

const ATTEMPTS: u32 = 6;

/// Repeats `attempt` with exponential backoff while the bucket fails it. Other errors are returned at once.
pub(crate) async fn retried<'a, T>(
    attempt: &(dyn Fn() -> BoxFuture<'a, Result<T, ReplicationError>> + Sync),
) -> Result<T, ReplicationError> {
    for failures in 1..ATTEMPTS {
        match attempt().await {
            Err(ReplicationError::Bucket(_)) => {}
            result => return result,
        }
        tokio::time::sleep(backoff(failures)).await;
    }
    attempt().await
}

/// The pause after this many failures: 50 ms after the first, and twice as long after each further one.
pub(super) fn backoff(failures: u32) -> Duration {
    Duration::from_millis(25 << failures)
}
