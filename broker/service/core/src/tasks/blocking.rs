//! Runs the blocking and CPU-heavy parts of client requests outside the request handlers' runtime.

use tokio::sync::Semaphore;

use crate::tasks;

/// Runs `work` on a blocking thread. If the future is dropped first, `work` does not start, so the work of clients that
/// have left does not delay the others. Returns `None` if it panics or the broker is shutting down.
pub async fn run_cancellable<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tasks::run_blocking(work).await
}

/// Limits the number of threads that work on client-supplied regexes. Compiling and matching one can take a second and
/// megabytes of memory.
pub(crate) struct Workers(Semaphore);

impl Workers {
    pub(crate) const fn new(threads: usize) -> Self {
        Self(Semaphore::const_new(threads))
    }

    /// Runs `work` on a blocking thread. Returns `None` if the broker is shutting down.
    pub(crate) async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = self.0.acquire().await.ok()?;
        // Move the permit into the blocking task, which keeps running even if the client disconnects.
        run_cancellable(move || {
            let output = work();
            drop(permit);
            output
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn work_that_waits_for_a_thread_is_skipped_once_it_is_dropped() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        let ((release, released), (ran, has_run)) = (mpsc::channel::<()>(), mpsc::channel());
        runtime.spawn_blocking(move || released.recv());
        runtime.block_on(async {
            assert!(run_cancellable(move || ran.send(())).now_or_never().is_none());
            drop(release);
            assert_eq!(run_cancellable(|| 7).await, Some(7));
        });
        assert!(has_run.recv().is_err());
    }
}
