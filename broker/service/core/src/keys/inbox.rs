//! The appends that wait for a partition's writer, and the decisions that they get.

use std::{collections::VecDeque, sync::Mutex, time::Duration};

use alluvium_formats::records::json::ProducedRecord;
use alluvium_protocol::ErrorCode;
use log_store::RecordBatch;
use replication::Appended;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::{
    checks::{Check, Conflict},
    index::IndexedPartition,
    lifecycle::KeyState,
};
use crate::{broker::Broker, error::ServiceError, lock, memory::Share};

/// Above this size of the waiting requests, new ones get a retriable error.
const MAX_WAITING_BYTES: usize = 64 << 20;
/// The most requests that the writer takes at once.
const MAX_TAKEN_REQUESTS: usize = 1024;

pub enum Content {
    Batch(RecordBatch),
    /// An event of the broker, and its key's states before and after it.
    Event(ProducedRecord, KeyState, KeyState),
}

/// A record that was not stored, because an earlier one has its ID.
#[derive(Clone, Copy, Debug)]
pub struct Duplicate {
    /// For a key, the offset of its last record.
    pub(crate) offset: i64,
    /// Whether the match is a key that is in use, and not an `alluvium-id`.
    pub(crate) is_key: bool,
}

#[derive(Clone, Debug)]
pub enum Decision {
    Stored(Appended),
    /// Nothing was stored. Has one element per record.
    Duplicates(Vec<Option<Duplicate>>),
    Conflict(Conflict),
}

type Reply = Box<dyn FnOnce(Result<Decision, ServiceError>) + Send>;

pub(super) struct Request {
    pub(super) content: Content,
    pub(super) checks: Vec<Check>,
    pub(super) reply: Reply,
    memory: Share,
}

impl Request {
    pub(super) fn fail(self, indexed: &IndexedPartition, error: ServiceError) {
        if error.error.is_retriable()
            && let Content::Batch(batch) = &self.content
        {
            // The producer's later batches must not overtake its retry.
            indexed.partition.note_rejection(&batch.header());
        }
        (self.reply)(Err(error));
    }
}

#[derive(Default)]
pub(super) struct Inbox {
    waiting: Mutex<Waiting>,
    pub(super) arrived: Notify,
}

#[derive(Default)]
struct Waiting {
    requests: VecDeque<Request>,
    bytes: usize,
    /// When the index was last used.
    used: Option<Instant>,
    closed: Option<ServiceError>,
}

impl Waiting {
    /// Why no further request may wait, if there is a reason.
    fn rejection(&self) -> Option<ServiceError> {
        if self.closed.is_none() && self.bytes > MAX_WAITING_BYTES {
            return Some(ServiceError::new(
                ErrorCode::RequestTimedOut,
                "too many appends wait for the key index",
            ));
        }
        self.closed.clone()
    }
}

impl Inbox {
    /// Keeps the index from being unloaded as idle.
    pub(super) fn touch(&self) {
        lock(&self.waiting).used = Some(Instant::now());
    }

    pub(super) fn is_idle_for(&self, time: Duration) -> bool {
        lock(&self.waiting).used.is_some_and(|used| used.elapsed() > time)
    }

    /// Makes later requests fail with `error`, and returns those that wait.
    pub(super) fn close(&self, error: ServiceError) -> VecDeque<Request> {
        let mut waiting = lock(&self.waiting);
        waiting.closed = Some(error);
        std::mem::take(&mut waiting.requests)
    }

    pub(super) fn take(&self) -> VecDeque<Request> {
        let mut waiting = lock(&self.waiting);
        let count = waiting.requests.len().min(MAX_TAKEN_REQUESTS);
        let taken: VecDeque<_> = waiting.requests.drain(..count).collect();
        waiting.bytes -= taken.iter().map(|request| request.memory.bytes()).sum::<usize>();
        taken
    }

    pub(super) fn put_back(&self, requests: VecDeque<Request>) {
        let mut waiting = lock(&self.waiting);
        for request in requests.into_iter().rev() {
            waiting.bytes += request.memory.bytes();
            waiting.requests.push_front(request);
        }
    }
}

impl IndexedPartition {
    /// Queues an append. Appends are made in the order of these calls.
    pub fn submit(&self, broker: &Broker, content: Content, checks: Vec<Check>, reply: Reply) {
        let bytes = match &content {
            Content::Batch(batch) => batch.size(),
            Content::Event(record, ..) => record.batch_bytes(),
        };
        let memory = broker.budget.charge(bytes + size_of_val(&checks[..]));
        let request = Request { content, checks, reply, memory };

        let mut waiting = lock(&self.inbox.waiting);
        if let Some(error) = waiting.rejection() {
            drop(waiting);
            return request.fail(self, error);
        }

        waiting.bytes += request.memory.bytes();
        waiting.used = Some(Instant::now());
        waiting.requests.push_back(request);
        self.inbox.arrived.notify_one();
    }

    /// Like `submit`. The append is queued even if the future is never polled.
    pub fn append(
        &self,
        broker: &Broker,
        content: Content,
        checks: Vec<Check>,
    ) -> impl Future<Output = Result<Decision, ServiceError>> + use<> {
        let (sender, receiver) = oneshot::channel();
        self.submit(broker, content, checks, Box::new(|decision| _ = sender.send(decision)));
        async { receiver.await.map_err(|_| ErrorCode::NotLeaderOrFollower)? }
    }
}
