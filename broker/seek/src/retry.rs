//! Repeats a step of a seek through elections and the loss of a node.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::Cluster;

const BACKOFF: Duration = Duration::from_millis(200);

/// Calls `step` until it succeeds or fails for good. After the deadline, its next error is final.
pub async fn retry<C: Cluster, T, F: Future<Output = Result<T, C::Error>>>(
    cluster: &C,
    deadline: Instant,
    step: impl Fn() -> F,
) -> Result<T, C::Error> {
    loop {
        match step().await {
            Err(error) if Instant::now() < deadline && cluster.will_retry(&error) => {}
            result => return result,
        }
        sleep(BACKOFF).await;
    }
}
