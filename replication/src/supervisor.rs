//! Restarts a node's long-running tasks after a panic. Without this, Tokio would drop the panicked task and nothing
//! would notice.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures_util::FutureExt;

/// Keeps a panic loop from flooding the log.
const RESTART_BACKOFF: Duration = Duration::from_secs(1);

/// Calls `start` and runs the returned future to completion. If the future panics, calls `start` again and runs the new
/// future.
pub async fn supervise<F: Future<Output = ()>>(name: &'static str, mut start: impl FnMut() -> F) {
    while AssertUnwindSafe(start()).catch_unwind().await.is_err() {
        tracing::error!(task = name, "a background task panicked and is restarted");
        tokio::time::sleep(RESTART_BACKOFF).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_is_restarted_until_it_returns() {
        let mut starts = 0;
        supervise("planted", || {
            starts += 1;
            let panics = starts < 3;
            async move { assert!(!panics, "planted") }
        })
        .await;
        assert_eq!(starts, 3);
    }
}
