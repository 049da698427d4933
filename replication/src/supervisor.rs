//! Restarts a node's long-running tasks after a panic. Tokio would drop the task, and nothing else would notice.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures_util::FutureExt;

/// Keeps a panic loop from flooding the log.
const RESTART_BACKOFF: Duration = Duration::from_secs(1);

/// Runs the future that `start` returns until it completes. After a panic it runs a new one.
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
