//! Handles fatal storage errors and panics of the storage threads.

use std::sync::Arc;

use log_store::LogStoreError;

/// Handles a fatal error, after which nothing may be acknowledged. Never returns in production.
pub(crate) type Fatal = Arc<dyn Fn(&LogStoreError) + Send + Sync>;

/// A drop guard for essential threads that turns a panic into a fatal error.
pub(crate) struct FatalOnPanic(pub(crate) Fatal);

impl Drop for FatalOnPanic {
    fn drop(&mut self) {
        let thread = std::thread::current();
        if std::thread::panicking() {
            let name = thread.name().unwrap_or_default();
            (self.0)(&LogStoreError::io("run", name)(std::io::Error::other("the thread panicked")));
        }
    }
}

/// The fatal error handler and test hooks.
#[derive(Clone)]
pub(crate) struct Faults {
    pub(crate) fatal: Fatal,
    #[cfg(test)]
    pub(crate) mutation: super::Mutation,
    /// If set, the flusher runs as a task on the current runtime, and this function gives the duration of each fsync.
    #[cfg(test)]
    pub(crate) simulated: Option<Arc<dyn Fn() -> std::time::Duration + Send + Sync>>,
}

impl Faults {
    /// `fatal` is called with the first fatal error.
    pub(crate) fn new(fatal: Fatal) -> Self {
        Self {
            fatal,
            #[cfg(test)]
            mutation: super::Mutation::None,
            #[cfg(test)]
            simulated: None,
        }
    }
}
