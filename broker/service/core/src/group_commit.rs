//! Lets concurrent requests share a commit: those that arrive while one batch is being committed form the next.

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, mpsc};

use crate::broker::{Broker, BrokerInternals};

const MAX_BATCH: usize = 128;

pub struct GroupCommit<T> {
    sender: mpsc::UnboundedSender<T>,
    receiver: Arc<Mutex<mpsc::UnboundedReceiver<T>>>,
}

impl<T> Default for GroupCommit<T> {
    fn default() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { sender, receiver: Arc::new(Mutex::new(receiver)) }
    }
}

impl<T: 'static> GroupCommit<T> {
    pub fn submit(&self, request: T) {
        // The receiver lives as long as the sender.
        let _ = self.sender.send(request);
    }

    /// The task for the broker's state of this type.
    pub async fn run(broker: Weak<Broker>, commit: fn(Arc<Broker>, Vec<T>) -> BoxFuture<'static, ()>) {
        // Only the receiver is kept, so that an idle task does not keep the broker alive.
        let Some(receiver) = broker.upgrade().map(|broker| Arc::clone(&broker.state::<Self>().receiver))
        else {
            return;
        };
        let mut receiver = receiver.lock().await;

        loop {
            let mut batch = Vec::new();
            receiver.recv_many(&mut batch, MAX_BATCH).await;

            let Some(broker) = broker.upgrade() else { return };
            commit(broker, batch).await;
        }
    }
}
