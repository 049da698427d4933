//! Runs CPU-heavy parts of client requests outside the request handlers' runtime.

use tokio::sync::Semaphore;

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
        tokio::task::spawn_blocking(move || (work(), permit).0).await.ok()
    }
}
