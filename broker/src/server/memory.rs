//! Returns free memory to the operating system. mimalloc does so only while a thread allocates, so an idle broker would
//! keep the memory of its last burst.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::runtime::Handle;

const RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// Releases the free memory of the threads of `runtimes`, forever.
pub(super) async fn release_periodically(runtimes: Vec<Handle>) {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        // Only a thread itself can give up its empty pages.
        join_all(runtimes.iter().map(|runtime| runtime.spawn(async { mimalloc::collect(false) }))).await;
        // Any panic has already been logged.
        let _ = tokio::task::spawn_blocking(|| mimalloc::collect(true)).await;
    }
}
