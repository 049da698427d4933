//! This node's index of the retained messages. It is loaded on first use, and catches up when it is needed.
//!
//! The index keeps each subject's (MQTT topic name's) last message in memory. If that exceeds its memory pool, it
//! borrows what other pools do not use, and forgets messages when they need it back.
//!
//! Its limits, from low to high:
//! 1. A publisher over MQTT is rejected if its message would grow the index beyond the pool (`check_room`).
//! 2. Kafka producers can add more. Up to the *floor*, the index takes their messages without borrowing.
//! 3. Up to the *ceiling*, twice `mqtt.max.state.bytes`, it takes them if it can borrow the memory. If not, it is
//!    *partial*, and is loaded again once as much as the floor can be borrowed.
//!
//! With a setting of 64 MiB and a pool of 16 MiB, the floor is 16 MiB and the ceiling 128 MiB. If the pool is as large as
//! the setting, the floor equals the ceiling.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use alluvium_formats::mqtt::{self, Message};
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    lock,
    memory::pools::{Pool, mqtt_state_bytes},
};
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    borrowing,
    logs::{Entry, Log, Query},
    rejection::reject,
};

/// An index that is older is loaded again, because compaction may have removed tombstones that it has not seen.
const MAX_AGE: Duration = Duration::from_secs(600);
/// How old the index may be when it admits a message.
const ADMISSION_AGE: Duration = Duration::from_millis(250);
/// How many subjects a search looks at while it holds the lock.
const SEARCH_STEP: usize = 1024;

#[derive(Default)]
struct Index {
    topic: Uuid,
    /// `Erasures::version_of` the topic, when the index was begun.
    erasures: (Option<i64>, bool),
    next: i64,
    by_subject: BTreeMap<String, Arc<Entry>>,
    bytes: usize,
    /// Whether messages are missing because no memory could be borrowed for them.
    is_partial: bool,
    /// When expired messages were last removed.
    swept: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Retained {
    index: Mutex<Index>,
    /// Held while reading. It has the time at which the last successful read began.
    reading: tokio::sync::Mutex<Option<Instant>>,
    /// The bytes that this node has admitted since a read last began.
    unread_bytes: AtomicUsize,
}

/// The result of one step of a search.
pub(crate) enum Found {
    Message(Arc<Entry>),
    /// Nothing matches up to this subject.
    NothingUpTo(String),
    End,
}

fn size_of_entry(message: &Message) -> usize {
    message.size() + message.subject.len() + 128
}

/// How many bytes the index may have.
struct Limits {
    /// Without borrowing memory.
    floor: usize,
    /// With borrowed memory.
    ceiling: usize,
}

fn limits(broker: &Broker) -> Limits {
    let setting = mqtt_state_bytes(&broker.config(), broker.pools.total());
    let pool = broker.pools.limit(Pool::MqttRetained);
    let ceiling = setting.saturating_mul(2);
    Limits { floor: if pool < setting { pool } else { ceiling }, ceiling }
}

impl Index {
    fn remove(&mut self, subject: &str) {
        if let Some(entry) = self.by_subject.remove(subject) {
            self.bytes -= size_of_entry(&entry.message);
        }
    }

    /// Replaces `entry` with this index's copy, so that a second index takes little memory.
    fn share(&self, entry: &mut Arc<Entry>) {
        if let Some(own) = self.by_subject.get(&entry.message.subject).filter(|own| **own == *entry) {
            *entry = Arc::clone(own);
        }
    }

    /// Removes the expired messages, at most once a second.
    fn sweep(&mut self, now_ms: i64) {
        if self.swept.is_none_or(|swept| swept.elapsed() >= Duration::from_secs(1)) {
            let expired = self.by_subject.extract_if(.., |_, entry| entry.expiry_at(now_ms) == Some(0));
            self.bytes -= expired.map(|(_, entry)| size_of_entry(&entry.message)).sum::<usize>();
            self.swept = Some(Instant::now());
        }
    }

    /// Replaces or removes the message of a subject. Returns false if there is no room.
    ///
    /// `check_room` stops MQTT's publishers well below `max_bytes`, but Kafka producers can fill the topic further.
    fn apply(&mut self, entry: Arc<Entry>, max_bytes: usize, now_ms: i64) -> bool {
        self.remove(&entry.message.subject);
        if self.bytes > max_bytes / 2 {
            self.sweep(now_ms);
        }

        if entry.message.payload.is_empty() || entry.expiry_at(now_ms) == Some(0) {
            return true;
        }
        let bytes = size_of_entry(&entry.message);
        if self.bytes + bytes > max_bytes {
            return false;
        }

        self.bytes += bytes;
        self.by_subject.insert(entry.message.subject.clone(), entry);
        true
    }
}

impl Retained {
    pub(super) fn bytes(&self) -> usize {
        lock(&self.index).bytes
    }

    /// Returns up to `bytes` of borrowed memory by forgetting the newest messages. Returns their number.
    pub(super) fn unload(&self, broker: &Broker, bytes: usize) -> usize {
        let mut index = lock(&self.index);
        let target = index.bytes.saturating_sub(bytes).max(limits(broker).floor);
        if index.bytes <= target {
            return 0;
        }

        let mut entries: Vec<_> = index.by_subject.values().cloned().collect();
        entries.sort_unstable_by_key(|entry| entry.offset);
        let before = entries.len();
        while index.bytes > target
            && let Some(newest) = entries.pop()
        {
            index.remove(&newest.message.subject);
        }
        index.is_partial = true;
        before - entries.len()
    }

    /// Reads every message that was acknowledged at least `tolerance` before the call. Concurrent calls share a read.
    pub(crate) async fn catch_up(
        &self,
        broker: &Arc<Broker>,
        tolerance: Duration,
    ) -> Result<(), ServiceError> {
        let asked = Instant::now();
        let mut last_read = self.reading.lock().await;
        if last_read.is_some_and(|begun| begun + tolerance >= asked) {
            return Ok(());
        }

        self.unread_bytes.store(0, Ordering::Relaxed);
        let begun = Instant::now();
        let log = Log::Retained.open(broker).await?;
        let topic = log.id();
        let erasures = broker.node().metadata().erasures.version_of(&log.info);
        let Limits { floor, ceiling } = limits(broker);

        let is_partial = lock(&self.index).is_partial;
        let has_room_again = is_partial && borrowing::balance(broker) >= floor.cast_signed();
        let continues_index = !has_room_again
            && last_read.is_some_and(|earlier| earlier.elapsed() < MAX_AGE)
            && lock(&self.index).topic == topic
            && lock(&self.index).erasures == erasures;
        // Subscriptions that are being served keep the old index until the new one is complete.
        let mut rebuilt = (!continues_index).then(|| Index { topic, erasures, ..Index::default() });

        let mut skipped: usize = 0;
        for round in 0.. {
            let from = rebuilt.as_ref().map_or_else(|| lock(&self.index).next, |index| index.next);
            let chunk = Query { topic, from, max_bytes: 1 << 20, confirms: round == 0, ..Query::default() }
                .read(broker)
                .await?;
            // The log was truncated, so load it again.
            if chunk.next < from {
                rebuilt = Some(Index { topic, erasures, ..Index::default() });
                continue;
            }

            let mut entries: Vec<_> = chunk.records.into_iter().filter_map(Entry::of).collect();
            let added_bytes: usize = entries.iter().map(|entry| size_of_entry(&entry.message)).sum();
            let served_bytes = self.bytes();
            let exceeds_floor = added_bytes > 0
                && rebuilt.as_ref().map_or(served_bytes, |index| index.bytes) + added_bytes > floor;
            let max_bytes = if exceeds_floor {
                served_bytes.saturating_add_signed(borrowing::balance(broker)).clamp(floor, ceiling)
            } else {
                ceiling
            };

            let now_ms = broker.clock.now_ms();
            let mut served = lock(&self.index);
            if rebuilt.is_some() {
                for entry in &mut entries {
                    served.share(entry);
                }
            }
            let index = rebuilt.as_mut().unwrap_or(&mut served);
            for entry in entries {
                if !index.apply(entry, max_bytes, now_ms) {
                    index.is_partial |= max_bytes < ceiling;
                    skipped += 1;
                }
            }
            index.next = chunk.next;
            if chunk.next >= chunk.end {
                break;
            }
        }

        if let Some(rebuilt) = rebuilt {
            *lock(&self.index) = rebuilt;
        }
        if skipped > 0 {
            tracing::warn!(
                skipped,
                "retained MQTT messages are not served, because they exceed twice mqtt.max.state.bytes, or what node.memory.bytes leaves"
            );
        }
        *last_read = Some(begun);
        Ok(())
    }

    /// Fails if the message would make the retained ones exceed their limit.
    pub(crate) async fn check_room(&self, caller: &Caller, message: &Message) -> Result<(), ServiceError> {
        let broker = &caller.broker;
        let limit = broker.pools.limit(Pool::MqttRetained);
        // A fast publisher would otherwise pass the limit between two reads.
        let is_outdated = self.unread_bytes.load(Ordering::Relaxed) > limit / 8;
        self.catch_up(broker, if is_outdated { Duration::ZERO } else { ADMISSION_AGE }).await?;

        let mut index = lock(&self.index);
        if index.bytes + size_of_entry(message) > limit {
            index.sweep(broker.clock.now_ms());
        }

        let old_bytes =
            index.by_subject.get(&message.subject).map_or(0, |entry| size_of_entry(&entry.message));
        let new_bytes = size_of_entry(message);
        let fits = message.payload.is_empty()
            || new_bytes <= old_bytes
            || index.bytes + new_bytes - old_bytes <= limit;
        if !fits {
            return Err(reject(
                broker,
                Pool::MqttRetained,
                &caller.context.user_or_address(),
                "the retained messages exceed mqtt.max.state.bytes (or its default for node.memory.bytes)",
            ));
        }
        self.unread_bytes.fetch_add(new_bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Looks for the first subject after `after` that matches.
    ///
    /// Only subjects that begin with the text before the first wildcard are candidates: `a/b` for the filter `a/b/+/c`.
    pub(crate) fn search(&self, filter: &str, after: &str) -> Found {
        let prefix = filter.split(['+', '#']).next().unwrap_or_default().trim_end_matches('/');
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let is_candidate = |subject: &str| {
            if mqtt::is_subject(filter) { subject <= filter } else { subject.starts_with(prefix) }
        };

        let index = lock(&self.index);
        let candidates = index
            .by_subject
            .range::<str, _>((start, Bound::Unbounded))
            .take_while(|(subject, _)| is_candidate(subject));
        for (searched, (subject, entry)) in candidates.enumerate() {
            if mqtt::matches(filter, subject) {
                return Found::Message(Arc::clone(entry));
            }
            if searched == SEARCH_STEP {
                return Found::NothingUpTo(subject.clone());
            }
        }
        Found::End
    }
}
