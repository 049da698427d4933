//! Delivers append results to callers.

use std::{
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use futures_util::task::AtomicWaker;
use tokio::sync::oneshot;

use super::producers::Producers;
use crate::{ReplicationError, lock};

/// When an append is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acks {
    /// When the batch is readable in memory. Errors are still reported.
    None,
    /// When the batch is durable on the leader.
    Leader,
    /// When the batch is committed, that is, durable on a majority.
    All,
}

/// A finished append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// Offset of the batch's first record (of the original batch for a duplicate).
    pub base_offset: i64,
    /// The log start offset at the time of the append.
    pub log_start: i64,
    /// The stored batch's `max_timestamp` if the topic uses LogAppendTime, otherwise -1.
    pub log_append_time: i64,
}

pub type AppendResult = Result<Appended, ReplicationError>;

/// Collects append results for one connection, or for several callers that share the queue, so that one wakeup delivers
/// many results.
#[derive(Debug, Default)]
pub struct CompletionQueue {
    finished: Mutex<Vec<(u64, AppendResult)>>,
    owner: AtomicWaker,
}

impl CompletionQueue {
    /// Adds the result of the append with `token`, and wakes the owner.
    pub fn push(&self, token: u64, result: AppendResult) {
        lock(&self.finished).push((token, result));
        // Waking consumes the registered waker, so only the first result after each poll wakes the owner.
        self.owner.wake();
    }

    /// Moves everything finished so far into `into`.
    pub fn drain(&self, into: &mut Vec<(u64, AppendResult)>) {
        into.append(&mut lock(&self.finished));
    }

    /// Ready if the queue is not empty. Otherwise the next result wakes the calling task.
    pub fn poll_finished(&self, context: &mut Context<'_>) -> Poll<()> {
        self.owner.register(context.waker());
        if lock(&self.finished).is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Waits until there is a result. Cancel-safe; one waiter at a time.
    pub async fn finished(&self) {
        std::future::poll_fn(|context| self.poll_finished(context)).await;
    }
}

/// Where the result of an append goes.
#[derive(Debug)]
pub enum Completion {
    /// Pushed to a shared queue with the caller's token.
    Queue(Arc<CompletionQueue>, u64),
    /// Sent to a single waiter.
    Once(oneshot::Sender<AppendResult>),
    /// Discarded.
    Discard,
}

impl Completion {
    pub fn complete(self, result: AppendResult) {
        match self {
            Self::Queue(queue, token) => queue.push(token, result),
            // The waiter may have been dropped.
            Self::Once(sender) => _ = sender.send(result),
            Self::Discard => {}
        }
    }
}

/// Identifies a batch in flight by its producer and sequence.
pub(crate) struct InFlightKey {
    pub(crate) producers: Arc<Mutex<Producers>>,
    pub(crate) producer_id: i64,
    pub(crate) base_sequence: i32,
}

/// A handle that reports the result of an append. If the Raft task stops or rejects the entry, the ticket is dropped
/// without a result. It then reports `ReplicationError::NotLeader`.
pub(crate) struct Ticket {
    completion: Completion,
    acks: Acks,
    in_flight: Option<InFlightKey>,
    /// Whether the result has been reported or handed on, so that dropping the ticket reports nothing.
    done: bool,
}

impl Ticket {
    pub(crate) fn new(completion: Completion, acks: Acks) -> Self {
        Self { completion, acks, in_flight: None, done: false }
    }

    pub(crate) fn acks(&self) -> Acks {
        self.acks
    }

    /// Records the batch's producer, so that a failure also fails that producer's later in-flight batches.
    pub(crate) fn set_in_flight(&mut self, key: InFlightKey) {
        self.in_flight = Some(key);
    }

    /// Extracts the completion without reporting a result, so that it can be completed elsewhere.
    pub(crate) fn into_completion(mut self) -> Completion {
        self.done = true;
        std::mem::replace(&mut self.completion, Completion::Discard)
    }

    pub(crate) fn succeed(self, appended: Appended) {
        self.into_completion().complete(Ok(appended));
    }

    pub(crate) fn fail(mut self, error: &ReplicationError) {
        self.fail_once(error);
    }

    fn fail_once(&mut self, error: &ReplicationError) {
        if self.done {
            return;
        }
        self.done = true;

        if let Some(key) = self.in_flight.take() {
            // The lock is released before the duplicates' waiters are told.
            let joined = lock(&key.producers).fail_from(key.producer_id, key.base_sequence);
            for completion in joined {
                completion.complete(Err(error.clone()));
            }
        }

        let completion = std::mem::replace(&mut self.completion, Completion::Discard);
        completion.complete(Err(error.clone()));
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.fail_once(&ReplicationError::NotLeader);
    }
}

impl std::fmt::Debug for Ticket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ticket").field("acks", &self.acks).finish_non_exhaustive()
    }
}
