//! The partitions of one fetch session, and which of them a fetch has to read.
//!
//! A partition is *due* until a read finds the client at its high watermark. It is due again once the client lists it, or
//! it reports a change to the session's waiter. So a fetch costs the same however many quiet partitions its session has.
//! Those are read only in a periodic sweep, which finds what no partition reports: a revoked permission, a leader that
//! may have been replaced, or a follower in the client's rack.
//!
//! Partitions are read in order. One that returned records moves to the end, so that none starves.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_protocol::{Str, messages::fetch::FetchRequest};
use alluvium_service::operations::read::{FetchTarget, FetchedPartition, PartitionFetch, TopicKey};
use replication::FetchWaiter;
use tokio::time::Instant;

use super::{decode, lock};
use crate::api::produce::topic_key;

pub(super) const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Partitions {
    /// By a key that stays the same while the partition is in the session.
    cached: HashMap<u64, CachedPartition>,
    keys: HashMap<Arc<TopicKey>, HashMap<i32, u64>>,
    /// The source of keys and positions.
    counter: u64,
    due: BTreeSet<Place>,
    /// Rises whenever a partition becomes due.
    version: u64,
    next_sweep: Instant,
    waiter: Arc<FetchWaiter>,
}

/// A partition's place in the read order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    position: u64,
    key: u64,
}

#[derive(Debug)]
struct CachedPartition {
    target: FetchTarget,
    place: Place,
    last_sent: SentOffsets,
}

/// The offsets of a partition that a response reports to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SentOffsets {
    high_watermark: i64,
    log_start_offset: i64,
}

impl SentOffsets {
    const NONE: Self = Self { high_watermark: -1, log_start_offset: -1 };

    fn of(result: &FetchedPartition) -> Self {
        Self { high_watermark: result.high_watermark, log_start_offset: result.log_start_offset }
    }
}

impl Partitions {
    /// The partitions of a full fetch. All are due, because none reports to the waiter yet.
    pub(super) fn of(targets: &[FetchTarget], results: &[FetchedPartition]) -> Self {
        let mut partitions = Self {
            cached: HashMap::new(),
            keys: HashMap::new(),
            counter: 0,
            due: BTreeSet::new(),
            version: 0,
            next_sweep: Instant::now() + SWEEP_INTERVAL,
            waiter: Arc::default(),
        };
        for (target, result) in targets.iter().zip(results) {
            let topic = partitions.shared_topic(&target.topic);
            let key = partitions.add(Arc::clone(&topic), target.wanted, SentOffsets::of(result));
            partitions.keys.entry(topic).or_default().insert(target.wanted.partition, key);
        }
        partitions
    }

    pub(super) fn len(&self) -> usize {
        self.cached.len()
    }

    pub(super) fn topics(&self) -> usize {
        self.keys.len()
    }

    /// Applies an incremental request.
    pub(super) fn apply(&mut self, request: &FetchRequest, by_id: bool) {
        for forgotten in &request.forgotten_topics {
            let topic = topic_key(by_id, forgotten.name.clone(), forgotten.topic_id);
            let Some(keys) = self.keys.get_mut(&topic) else { continue };
            for partition in &forgotten.partitions {
                if let Some(removed) = keys.remove(partition).and_then(|key| self.cached.remove(&key)) {
                    self.due.remove(&removed.place);
                }
            }
            if keys.is_empty() {
                self.keys.remove(&topic);
            }
        }

        for listed in &request.topics {
            // Look up the topic once rather than per partition, because hashing a long name is expensive.
            let topic = self.shared_topic(&topic_key(by_id, listed.name.clone(), listed.topic_id));
            let mut keys = self.keys.remove(&topic).unwrap_or_default();
            for wanted in listed.partitions.iter().map(decode) {
                if let Some(cached) = keys.get(&wanted.partition).and_then(|key| self.cached.get_mut(key)) {
                    cached.target.wanted = wanted;
                    self.due.insert(cached.place);
                } else {
                    keys.insert(wanted.partition, self.add(Arc::clone(&topic), wanted, SentOffsets::NONE));
                }
            }
            if !keys.is_empty() {
                self.keys.insert(topic, keys);
            }
        }
    }

    /// The `Arc` that the session already holds for this topic, or a new one.
    fn shared_topic(&self, topic: &TopicKey) -> Arc<TopicKey> {
        match (self.keys.get_key_value(topic), topic) {
            (Some((known, _)), _) => Arc::clone(known),
            // Copy the name, because a slice would keep the whole request buffer alive.
            (None, TopicKey::Name(name)) => Arc::new(TopicKey::Name(Str::from(&**name))),
            (None, TopicKey::Id(id)) => Arc::new(TopicKey::Id(*id)),
        }
    }

    /// Appends a partition to the read order, and returns its key.
    fn add(&mut self, topic: Arc<TopicKey>, wanted: PartitionFetch, last_sent: SentOffsets) -> u64 {
        self.counter += 1;
        let place = Place { position: self.counter, key: self.counter };
        self.cached
            .insert(place.key, CachedPartition { target: FetchTarget { topic, wanted }, place, last_sent });
        self.due.insert(place);
        place.key
    }

    /// Makes the partitions due that have reported a change, or all if it is time for a sweep.
    fn collect_changed(&mut self) {
        let due_before = self.due.len();
        for key in self.waiter.take_changed() {
            self.due.extend(self.cached.get(&key).map(|cached| cached.place));
        }

        let now = Instant::now();
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP_INTERVAL;
            self.due = self.cached.values().map(|cached| cached.place).collect();
        }
        self.version += u64::from(self.due.len() > due_before);
    }

    /// Returns whether the result has anything new, and must therefore be in the incremental response.
    fn record_result(&mut self, key: u64, read_from: i64, result: &FetchedPartition) -> bool {
        let Some(cached) = self.cached.get_mut(&key) else { return true };
        // After a failed read, both offsets are -1. The next successful read therefore counts as a change and is
        // included in the response, as in Kafka.
        let offsets = SentOffsets::of(result);
        let has_changed = std::mem::replace(&mut cached.last_sent, offsets) != offsets;
        let has_records = result.bytes() > 0;

        self.due.remove(&cached.place);
        if has_records {
            self.counter += 1;
            cached.place.position = self.counter;
        }
        // Another request of the session may have moved the offset during this one.
        let is_at_end = read_from >= result.high_watermark && read_from == cached.target.wanted.offset;
        if !is_at_end || result.is_urgent() {
            self.due.insert(cached.place);
        }
        has_records || has_changed || result.is_urgent()
    }
}

/// The due partitions of a session, as one fetch has listed them.
#[derive(Debug)]
pub(super) struct Due {
    partitions: Arc<Mutex<Partitions>>,
    pub(super) waiter: Arc<FetchWaiter>,
    /// The key of each of the fetch's targets.
    pub(super) keys: Vec<u64>,
    /// The version of `partitions` that `keys` is from.
    version: Option<u64>,
}

impl Due {
    pub(super) fn of(partitions: &Arc<Mutex<Partitions>>) -> Self {
        let waiter = Arc::clone(&lock(partitions).waiter);
        Self { partitions: Arc::clone(partitions), waiter, keys: Vec::new(), version: None }
    }

    pub(super) fn session_size(&self) -> usize {
        lock(&self.partitions).len()
    }

    /// Replaces `targets` if more partitions have become due. Returns whether it did.
    pub(super) fn update(&mut self, targets: &mut Vec<FetchTarget>) -> bool {
        let mut partitions = lock(&self.partitions);
        partitions.collect_changed();
        if self.version.replace(partitions.version) == Some(partitions.version) {
            return false;
        }

        self.keys = partitions.due.iter().map(|place| place.key).collect();
        *targets = self.keys.iter().map(|key| partitions.cached[key].target.clone()).collect();
        true
    }

    /// Takes one result for each target. Returns for each whether the response includes it.
    pub(super) fn record_response(&self, targets: &[FetchTarget], results: &[FetchedPartition]) -> Vec<bool> {
        let mut partitions = lock(&self.partitions);
        let mut included = Vec::with_capacity(results.len());
        for ((key, target), result) in self.keys.iter().zip(targets).zip(results) {
            included.push(partitions.record_result(*key, target.wanted.offset, result));
        }
        included
    }
}
