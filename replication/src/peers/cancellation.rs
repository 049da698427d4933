//! Tells the handler of a forwarded client request that its sender no longer waits for the response.
//!
//! The sender writes a `CANCEL` request with the same correlation ID, and gets one response for both. Closing the
//! connection cancels all its requests. An older node fails the `CANCEL` and completes the request.

use std::{collections::HashMap, convert::Infallible, sync::Mutex};

use tokio::sync::oneshot;

use crate::lock;

/// A signal that a handler is free to ignore. The default is never cancelled.
#[derive(Default)]
pub struct Cancellation(Option<oneshot::Receiver<Infallible>>);

impl Cancellation {
    /// Returns once nobody waits for the response.
    pub async fn wait(self) {
        match self.0 {
            Some(cancelled) => _ = cancelled.await,
            None => std::future::pending().await,
        }
    }
}

/// The forwarded client requests of one connection that have no response yet, by correlation ID.
#[derive(Default)]
pub(super) struct Cancellations(Mutex<HashMap<u64, oneshot::Sender<Infallible>>>);

impl Cancellations {
    pub(super) fn add(&self, number: u64) -> Cancellation {
        let (sender, cancelled) = oneshot::channel();
        lock(&self.0).insert(number, sender);
        Cancellation(Some(cancelled))
    }

    /// Cancels the request if it is still being handled.
    pub(super) fn remove(&self, number: u64) {
        lock(&self.0).remove(&number);
    }
}
