//! Handles fatal storage errors and panics of the storage threads.

use std::sync::Arc;

use log_store::LogStoreError;

/// Called with an error after which nothing may be acknowledged. In a server it never returns.
pub(crate) type Fatal = Arc<dyn Fn(&LogStoreError) + Send + Sync>;

/// Guards a thread without which the node could not answer any more: if the thread panics, that is treated as a final
/// error, too.
pub(crate) struct Indispensable(pub(crate) Fatal);

impl Drop for Indispensable {
    fn drop(&mut self) {
        let thread = std::thread::current();
        if std::thread::panicking() {
            let name = thread.name().unwrap_or_default();
            (self.0)(&LogStoreError::io("run", name)(std::io::Error::other("the thread panicked")));
        }
    }
}

/// What to do about final errors, and the bug that a test planted.
#[derive(Clone)]
pub(crate) struct Faults {
    pub(crate) fatal: Fatal,
    #[cfg(test)]
    pub(crate) mutation: super::Mutation,
    /// Runs the flusher as a task of the current runtime, whose syncs take this time.
    #[cfg(test)]
    pub(crate) simulated: Option<Arc<dyn Fn() -> std::time::Duration + Send + Sync>>,
}

impl Faults {
    /// `fatal` is called with the first final error.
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
