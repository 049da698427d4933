//! A delivered message that the client has not acknowledged, and the counters that enforce prefetch limits.

use std::{sync::Arc, time::Duration};

use alluvium_service::operations::amqp::{Disposition, Lock, Reader};
use tokio::time::Instant;

pub(super) struct Unacked {
    reader: Arc<Reader>,
    /// Keeps the queue from giving the message to another consumer.
    lock: Lock,
    /// Set if the queue has a consumer timeout.
    deadline: Option<Instant>,
    /// The consumer's counter and the channel's. A message from `basic.get` counts against no prefetch limit.
    _counters: Option<[UnackedCounter; 2]>,
}

impl Unacked {
    pub(super) fn new(reader: Arc<Reader>, lock: Lock, counters: Option<[UnackedCounter; 2]>) -> Self {
        let deadline = reader.consumer_timeout().map(|timeout| Instant::now() + timeout);
        Self { reader, lock, deadline, _counters: counters }
    }

    /// Acknowledges, rejects or requeues the message.
    pub(super) fn settle(self, disposition: Disposition) {
        self.reader.settle_held(self.lock, disposition);
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// The queue's current consumer timeout, which may have changed since the delivery.
    pub(super) fn consumer_timeout(&self) -> Option<Duration> {
        self.reader.consumer_timeout()
    }
}

/// Counts the unacknowledged messages of a consumer or a channel. Each of them holds a clone of the counter.
#[derive(Clone, Default)]
pub(super) struct UnackedCounter(Arc<()>);

impl UnackedCounter {
    /// How many more messages the limit `prefetch` allows. 0 means no limit.
    pub(super) fn credit(&self, prefetch: u16) -> usize {
        if prefetch == 0 {
            return usize::MAX;
        }

        let unacked = Arc::strong_count(&self.0) - 1;
        usize::from(prefetch).saturating_sub(unacked)
    }
}
