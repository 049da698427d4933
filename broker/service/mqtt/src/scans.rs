//! Reads the log for this node's clients that are behind. Those whose positions are close share one scan.
//!
//! One task makes one short pass after another, and requests collect meanwhile. A pass serves every request in its range, and leaves
//! them at one offset, so they stay together. Every second pass begins at the lowest position, which lets those far behind join the
//! others. The rest begin at the oldest request, so none waits for ever.
//!
//! If readers wait at 900,000, 100 and 5,000, a pass from the lowest takes the last two, which are within `PASS_OFFSETS`.
//! If it ends at 3,000, it replies to the reader at 100, and returns the one at 5,000 to the queue.
//!
//! Invariant: a reader's `Loaded` has each of its messages from its position up to `Loaded::end`, in order.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    memory::{Budget, Share, Transfer},
    tasks,
};
use tokio::{sync::oneshot, time::Instant};
use uuid::Uuid;

use super::{
    Mqtt,
    filter_tree::FilterTree,
    hub::size_of_filter,
    logs::{Chunk, Entry, Query},
};

/// A reader takes no further message once it has this much.
const READER_BYTES: usize = 256 << 10;
/// The largest result of a query. It is read even if the memory budget has no room for it.
const QUERY_BYTES: usize = 1 << 20;
/// A pass makes no further query after this many offsets, this much memory for its readers, or this time.
const PASS_OFFSETS: i64 = 1 << 16;
const PASS_BYTES: usize = 16 << 20;
const PASS_TIME: Duration = Duration::from_millis(100);
/// No further reader joins a pass whose filters have this size, by `size_of_filter`.
const PASS_FILTER_BYTES: usize = 4 << 20;
/// A pass yields to other tasks after this many records and matches.
const STEPS_PER_TURN: usize = 4096;

/// Messages from the log that are in memory.
pub(super) struct Loaded {
    pub(super) messages: VecDeque<Arc<Entry>>,
    /// No other message below this offset concerns the client.
    pub(super) end: i64,
    pub(super) memory: Share,
}

pub(super) struct Read {
    pub(super) loaded: Loaded,
    /// The offsets that retention deleted before they were scanned.
    pub(super) expired: Range<i64>,
}

/// What a client wants from the log.
#[derive(Clone)]
pub(super) struct Wanted {
    pub(super) topic: Uuid,
    /// The result may end earlier or later.
    pub(super) offsets: Range<i64>,
    /// `None` for all messages.
    pub(super) filters: Option<Arc<[String]>>,
    pub(super) budget: Budget,
}

struct Reader {
    wanted: Wanted,
    filter_bytes: usize,
    read: Read,
    /// Set once it takes no more messages.
    is_done: bool,
    /// Orders the requests by age.
    number: u64,
    reply: oneshot::Sender<Result<Read, ServiceError>>,
}

#[derive(Default)]
pub(super) struct Scans {
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    readers: Vec<Reader>,
    requests: u64,
    /// Whether the task that makes the passes is running.
    is_served: bool,
}

/// Waits for a pass. The result has no messages if the pass found none, or if the budget has no room for them.
pub(super) async fn read(broker: &Arc<Broker>, wanted: Wanted) -> Result<Read, ServiceError> {
    let (reply, result) = oneshot::channel();
    let from = wanted.offsets.start;
    let loaded = Loaded { messages: VecDeque::new(), end: from, memory: wanted.budget.charge(0) };
    let read = Read { loaded, expired: from..from };
    let filter_bytes =
        wanted.filters.as_deref().unwrap_or_default().iter().map(|filter| size_of_filter(filter)).sum();

    {
        let mut queue = lock(&broker.state::<Mqtt>().scans.queue);
        queue.requests += 1;
        let number = queue.requests;
        queue.readers.push(Reader { wanted, filter_bytes, read, is_done: false, number, reply });
        if !queue.is_served {
            queue.is_served = true;
            tasks::spawn_on(broker.worker(), serve(Arc::clone(broker)));
        }
    }
    result.await.map_err(|_| ErrorCode::BrokerNotAvailable)?
}

/// Runs while there are requests.
async fn serve(broker: Arc<Broker>) {
    let queue = &broker.state::<Mqtt>().scans.queue;
    let mut begins_lowest = false;
    loop {
        let Some(mut pass) = lock(queue).next_pass(begins_lowest) else { return };
        if let Err(error) = pass.run(&broker).await {
            for reader in pass.readers.drain(..) {
                let _ = reader.reply.send(Err(error.clone()));
            }
        }

        let unreached = pass.finish();
        lock(queue).readers.extend(unreached);
        begins_lowest = !begins_lowest;
        // The readers on this thread can ask again in time for the next pass.
        tokio::task::yield_now().await;
    }
}

impl Queue {
    /// Takes the readers of the next pass. After `None`, the next request starts another task.
    fn next_pass(&mut self, begins_lowest: bool) -> Option<Pass> {
        self.readers.retain(|reader| !reader.reply.is_closed());
        if begins_lowest {
            self.readers.sort_unstable_by_key(|reader| (reader.position(), reader.number));
        } else {
            self.readers.sort_unstable_by_key(|reader| reader.number);
        }
        let Some(first) = self.readers.first() else {
            *self = Self::default();
            return None;
        };

        let topic = first.wanted.topic;
        let offsets = first.position()..first.position().saturating_add(PASS_OFFSETS);
        let mut filter_bytes = 0;
        let joining = self.readers.extract_if(.., |reader| {
            let is_near = reader.wanted.topic == topic && offsets.contains(&reader.position());
            let joins = is_near && filter_bytes < PASS_FILTER_BYTES;
            if joins {
                filter_bytes += reader.filter_bytes;
            }
            joins
        });
        let readers = joining.collect();
        Some(Pass { topic, offsets, readers, bytes: 0 })
    }
}

struct Pass {
    topic: Uuid,
    /// What is left to scan.
    offsets: Range<i64>,
    /// None of them is behind `offsets`, unless it is done.
    readers: Vec<Reader>,
    /// What the readers have been charged.
    bytes: usize,
}

impl Pass {
    async fn run(&mut self, broker: &Arc<Broker>) -> Result<(), ServiceError> {
        let deadline = Instant::now() + PASS_TIME;
        let matcher = Matcher::of(&self.readers);
        loop {
            let query = self.query();
            let chunk = tokio::select! {
                chunk = query.read(broker) => chunk?,
                () = self.abandoned() => return Ok(()),
            };

            let has_advanced = chunk.next > self.offsets.start;
            self.distribute(chunk, &matcher).await;

            // Readers that are further ahead are better served by a pass of their own than by scanning up to them.
            let is_needed =
                self.readers.iter().any(|reader| !reader.is_done && reader.position() <= self.offsets.start);
            let is_spent = self.offsets.is_empty() || self.bytes >= PASS_BYTES || Instant::now() >= deadline;
            if !has_advanced || !is_needed || is_spent {
                return Ok(());
            }
        }
    }

    fn query(&self) -> Query {
        let mut filters = BTreeSet::new();
        let mut wants_all = false;
        let mut max_bytes = 0;
        for reader in self.readers.iter().filter(|reader| !reader.is_done) {
            max_bytes += READER_BYTES;
            match &reader.wanted.filters {
                Some(own) => filters.extend(own.iter()),
                None => wants_all = true,
            }
        }

        Query {
            topic: self.topic,
            from: self.offsets.start,
            max_bytes: max_bytes.min(QUERY_BYTES),
            filters: (!wants_all).then(|| filters.into_iter().cloned().collect()),
            ..Query::default()
        }
    }

    /// Returns once no client waits for the pass.
    async fn abandoned(&mut self) {
        for reader in &mut self.readers {
            reader.reply.closed().await;
        }
    }

    async fn distribute(&mut self, chunk: Chunk, matcher: &Matcher) {
        for reader in &mut self.readers {
            reader.skip_expired(chunk.start.min(chunk.next));
        }

        let mut steps = 0;
        for record in chunk.records {
            let bytes = record.memory();
            let Some(entry) = Entry::of(record) else { continue };
            matcher.visit(&entry.message.subject, |at| {
                steps += 1;
                if self.readers[at].offer(&entry, bytes) {
                    self.bytes += bytes;
                }
            });

            steps += 1;
            if steps >= STEPS_PER_TURN {
                steps = 0;
                tokio::task::yield_now().await;
            }
        }

        self.offsets.start = self.offsets.start.max(chunk.next);
        for reader in &mut self.readers {
            reader.advance(chunk.next);
        }
    }

    /// Replies to the readers, except those whose positions it has not reached, which it returns.
    fn finish(self) -> Vec<Reader> {
        let mut unreached = Vec::new();
        for reader in self.readers {
            if reader.wanted.offsets.start > self.offsets.start {
                unreached.push(reader);
            } else {
                let _ = reader.reply.send(Ok(reader.read));
            }
        }
        unreached
    }
}

impl Reader {
    fn position(&self) -> i64 {
        self.read.loaded.end
    }

    fn skip_expired(&mut self, log_start: i64) {
        if self.is_done || self.position() >= log_start {
            return;
        }

        // The client's position jumps over the range, so earlier messages have to be delivered first.
        if self.read.loaded.messages.is_empty() {
            self.read.expired = self.position()..log_start;
            self.read.loaded.end = log_start;
        }
        self.is_done = true;
    }

    /// Returns whether it has taken the message. Several of its filters may offer the same one.
    fn offer(&mut self, entry: &Arc<Entry>, bytes: usize) -> bool {
        if self.is_done || entry.offset < self.position() {
            return false;
        }

        let loaded = &mut self.read.loaded;
        if !self.wanted.budget.has_room_for(Transfer::Delivery) {
            loaded.end = entry.offset;
            self.is_done = true;
            return false;
        }

        loaded.memory.charge(bytes);
        loaded.messages.push_back(Arc::clone(entry));
        loaded.end = entry.offset + 1;
        self.is_done = loaded.memory.bytes() >= READER_BYTES;
        true
    }

    /// Moves the position to `next`. Call this once the reader has been offered its messages below that.
    fn advance(&mut self, next: i64) {
        if !self.is_done && next >= self.position() {
            self.read.loaded.end = next;
            self.is_done = next >= self.wanted.offsets.end;
        }
    }
}

/// Finds the readers that want a message, by their places in the pass.
#[derive(Default)]
struct Matcher {
    filtered: FilterTree<usize>,
    unfiltered: Vec<usize>,
}

impl Matcher {
    fn of(readers: &[Reader]) -> Self {
        let mut matcher = Self::default();
        for (at, reader) in readers.iter().enumerate() {
            let Some(filters) = &reader.wanted.filters else {
                matcher.unfiltered.push(at);
                continue;
            };
            for filter in filters.iter() {
                matcher.filtered.insert(filter, at as u64, at);
            }
        }
        matcher
    }

    fn visit(&self, subject: &str, mut visit: impl FnMut(usize)) {
        self.filtered.visit(subject, |at| visit(*at));
        for at in &self.unfiltered {
            visit(*at);
        }
    }
}
