//! Runs CPU-heavy work of clients off the handler runtime.

use tokio::sync::Semaphore;

/// Threads for the patterns of clients. Compiling and matching one can take a second, and megabytes.
pub struct Workers(Semaphore);

impl Workers {
    pub const fn new(threads: usize) -> Self {
        Self(Semaphore::const_new(threads))
    }

    /// `None` if the broker stops.
    pub async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = self.0.acquire().await.ok()?;
        // the work goes on if its client disconnects
        tokio::task::spawn_blocking(move || (work(), permit).0).await.ok()
    }
}
