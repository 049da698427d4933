//! Tells the handler of a forwarded client request that its sender no longer waits for the response.
//!
//! The sender writes a `CANCEL` request with the same correlation ID, and gets one response for both. Closing the
//! connection cancels all its requests.

use std::{collections::HashMap, convert::Infallible, sync::Mutex};

use tokio::sync::oneshot;

use crate::lock;

/// A signal that a handler is free to ignore. The default is never cancelled.
#[derive(Default)]
pub struct Cancellation {
    /// Nothing is ever sent: dropping the sender is the signal.
    signal: Option<oneshot::Receiver<Infallible>>,
}

impl Cancellation {
    /// Returns once nobody waits for the response.
    pub async fn wait(self) {
        match self.signal {
            Some(signal) => {
                let _ = signal.await;
            }
            None => std::future::pending().await,
        }
    }
}

/// The forwarded client requests of one connection that have no response yet, by correlation ID.
#[derive(Default)]
pub(super) struct Cancellations {
    senders: Mutex<HashMap<u64, oneshot::Sender<Infallible>>>,
}

impl Cancellations {
    pub(super) fn add(&self, correlation_id: u64) -> Cancellation {
        let (sender, signal) = oneshot::channel();
        lock(&self.senders).insert(correlation_id, sender);
        Cancellation { signal: Some(signal) }
    }

    /// Cancels the request if it is still being handled.
    pub(super) fn remove(&self, correlation_id: u64) {
        lock(&self.senders).remove(&correlation_id);
    }
}
