//! The one-shot shutdown signal, observed by every connection and long poll.

use std::sync::{
    Arc, Mutex, PoisonError, Weak,
    atomic::{AtomicBool, Ordering},
};

use futures_util::task::AtomicWaker;
use tokio::sync::Notify;

/// The shutdown signal.
#[derive(Debug, Default)]
pub struct Stopping {
    set: AtomicBool,
    notify: Notify,
    connections: Mutex<Vec<Weak<AtomicWaker>>>,
}

impl Stopping {
    /// Whether shutdown has been requested.
    pub fn is_set(&self) -> bool {
        self.set.load(Ordering::Acquire)
    }

    /// Requests shutdown and wakes all waiters.
    pub fn set(&self) {
        self.set.store(true, Ordering::Release);
        self.notify.notify_waiters();

        let connections =
            std::mem::take(&mut *self.connections.lock().unwrap_or_else(PoisonError::into_inner));
        for waker in connections.iter().filter_map(Weak::upgrade) {
            waker.wake();
        }
    }

    /// Waits for the signal. Cancel-safe.
    pub async fn wait(&self) {
        let notified = self.notify.notified();
        tokio::pin!(notified);
        notified.as_mut().enable();
        if !self.is_set() {
            notified.await;
        }
    }

    /// Returns a waker slot that is woken on shutdown.
    pub fn register(&self) -> Arc<AtomicWaker> {
        let waker = Arc::new(AtomicWaker::new());
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);

        // Closed connections are removed only when the vector would have to grow.
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
        }
        connections.push(Arc::downgrade(&waker));
        waker
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn wait_returns_whether_set_before_or_after() {
        let stopping = Arc::new(Stopping::default());
        let waiter = tokio::spawn({
            let stopping = Arc::clone(&stopping);
            async move { stopping.wait().await }
        });
        tokio::task::yield_now().await;
        stopping.set();
        waiter.await.unwrap();
        stopping.wait().await;
        assert!(stopping.is_set());
    }
}
