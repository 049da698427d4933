//! Measures one node's rates by client and partition, for `cluster top`.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    ops::Range,
    sync::Arc,
    time::Duration,
};

pub use alluvium_config::reports::KINDS;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    accounting::window::{ClientCounts, ReadCounts},
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::local_log,
    rpc::{Call, CallId},
};
use consumer_groups::assigned::PartitionId;
use log_store::batch::compression::with_decompressor;
use replication::{Isolation, Partition};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::zones::{self, Traffic};

/// A node reports this many of the busiest users, clients, topics and partitions.
const MAX_ROWS: usize = 1000;
/// The number of partitions, those with the most records written, whose keys a node samples.
const SAMPLED_PARTITIONS: usize = 10;
const SAMPLED_RECORDS: i64 = 10_000;
const SAMPLED_BYTES: usize = 2 << 20;
const LISTED_KEYS: usize = 3;
const MAX_KEY_BYTES: usize = 64;

/// Amounts per second.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Rates {
    pub(super) write_bytes: f64,
    pub(super) write_records: f64,
    pub(super) read_bytes: f64,
    pub(super) read_records: f64,
    /// In seconds.
    pub(super) throttled: f64,
}

impl Rates {
    pub(super) fn add(&mut self, other: &Self) {
        self.write_bytes += other.write_bytes;
        self.write_records += other.write_records;
        self.read_bytes += other.read_bytes;
        self.read_records += other.read_records;
        self.throttled += other.throttled;
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) enum Subject {
    User(String),
    Client { user: String, name: String },
    Topic(Uuid),
    Partition(Uuid, i32),
}

impl Subject {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::User(_) => "user",
            Self::Client { .. } => "client",
            Self::Topic(_) => "topic",
            Self::Partition(..) => "partition",
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Activity {
    pub(super) rates: Rates,
    /// For a user or client: the bytes of each topic.
    pub(super) topics: HashMap<Uuid, u64>,
    /// For a partition: its most frequent keys, each with its share of the sampled records.
    pub(super) keys: Vec<(Vec<u8>, f64)>,
}

impl Activity {
    pub(super) fn add(&mut self, other: &Self) {
        self.rates.add(&other.rates);
        for (topic, bytes) in &other.topics {
            *self.topics.entry(*topic).or_default() += bytes;
        }
        self.keys.extend_from_slice(&other.keys);
    }
}

/// Sorts by kind, and the busiest first. Keeps `limit` rows of each kind, and returns whether it has kept all.
pub(super) fn keep_busiest(rows: &mut Vec<(Subject, Activity)>, limit: usize) -> bool {
    let kind = |subject: &Subject| KINDS.iter().position(|kind| *kind == subject.kind());
    let load = |activity: &Activity| activity.rates.write_bytes + activity.rates.read_bytes;
    rows.sort_by(|(a, of_a), (b, of_b)| {
        kind(a).cmp(&kind(b)).then(load(of_b).total_cmp(&load(of_a))).then(a.cmp(b))
    });

    let count = rows.len();
    let mut kept = HashMap::new();
    rows.retain(|(subject, _)| {
        let kept = kept.entry(subject.kind()).or_insert(0);
        *kept += 1;
        *kept <= limit
    });
    rows.len() == count
}

#[derive(Serialize, Deserialize)]
pub(super) struct Measurement {
    pub(super) rows: Vec<(Subject, Activity)>,
    pub(super) is_complete: bool,
    /// Bytes per second.
    pub(super) zones: Vec<(Traffic, f64)>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct MeasureRates {
    pub(super) duration: Duration,
}

impl Call for MeasureRates {
    type Response = Measurement;
    const ID: CallId = CallId::Plain(208);
    const HAS_LARGE_RESPONSE: bool = true;

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Measurement, ServiceError> {
        let busy =
            || ServiceError::new(ErrorCode::ThrottlingQuotaExceeded, "too many measurements are running");
        let watch = broker.accounting().watch().ok_or_else(busy)?;
        let begun = Instant::now();
        let ends = high_watermarks(broker);
        let zones_before = zones::totals(broker);
        sleep(self.duration).await;

        let counts = watch.finish();
        let seconds = begun.elapsed().as_secs_f64();
        let zones = zones::rates(&zones_before, &zones::totals(broker), seconds);
        let mut rows = Rows { seconds, activities: HashMap::new() };
        rows.add_writes(broker, written_since(ends)).await;
        for client in counts.clients.into_values() {
            rows.add_client(client);
        }
        for (id, read) in counts.reads {
            rows.add_read(id, read);
        }

        let mut rows: Vec<_> = rows.activities.into_iter().collect();
        let is_complete = keep_busiest(&mut rows, MAX_ROWS);
        Ok(Measurement { rows, is_complete, zones })
    }
}

/// The growth of the high watermarks shows the writes of all protocols, without any work on the write path. Followers
/// are included, because they may lead by the end of the measurement.
fn high_watermarks(broker: &Broker) -> Vec<(Arc<Partition>, i64)> {
    let mut ends = Vec::new();
    for (_, _, partition) in broker.node().partitions() {
        if let Ok(log) = partition.offsets().or_else(|_| partition.follower_offsets()) {
            ends.push((partition, log.high_watermark));
        }
    }
    ends
}

/// The partitions that this node leads and that have grown, those with the most records first.
fn written_since(ends: Vec<(Arc<Partition>, i64)>) -> Vec<(Arc<Partition>, Range<i64>)> {
    let mut written = Vec::new();
    for (partition, start) in ends {
        if let Some(log) = partition.offsets().ok().filter(|log| log.high_watermark > start) {
            written.push((partition, start..log.high_watermark));
        }
    }
    // The key is the negated number of records.
    written.sort_by_key(|(_, offsets)| offsets.start - offsets.end);
    written
}

struct Rows {
    seconds: f64,
    activities: HashMap<Subject, Activity>,
}

impl Rows {
    fn add(&mut self, subject: Subject, activity: &Activity) {
        self.activities.entry(subject).or_default().add(activity);
    }

    fn add_client(&mut self, client: ClientCounts) {
        let rates = Rates {
            write_bytes: client.written as f64 / self.seconds,
            read_bytes: client.read as f64 / self.seconds,
            throttled: client.throttled.as_secs_f64() / self.seconds,
            ..Rates::default()
        };
        let activity = Activity { rates, topics: client.topics.into_iter().collect(), keys: Vec::new() };
        self.add(Subject::User(client.user.clone()), &activity);
        self.add(Subject::Client { user: client.user, name: client.name }, &activity);
    }

    fn add_partition(&mut self, id: PartitionId, rates: Rates, keys: Vec<(Vec<u8>, f64)>) {
        self.add(Subject::Topic(id.topic_id), &Activity { rates, ..Activity::default() });
        self.add(Subject::Partition(id.topic_id, id.index), &Activity { rates, keys, ..Activity::default() });
    }

    fn add_read(&mut self, id: PartitionId, read: ReadCounts) {
        let read_bytes = read.bytes as f64 / self.seconds;
        let read_records = read.records as f64 / self.seconds;
        self.add_partition(id, Rates { read_bytes, read_records, ..Rates::default() }, Vec::new());
    }

    async fn add_writes(&mut self, broker: &Broker, written: Vec<(Arc<Partition>, Range<i64>)>) {
        for (rank, (partition, offsets)) in written.into_iter().enumerate() {
            let Some(bytes) = partition.local_bytes_in(&offsets).await else { continue };
            let write_records = (offsets.end - offsets.start) as f64 / self.seconds;
            let rates = Rates { write_bytes: bytes as f64 / self.seconds, write_records, ..Rates::default() };

            let mut keys = Vec::new();
            let topic = broker.partitions().topic_by_id(partition.topic_id());
            if rank < SAMPLED_PARTITIONS && topic.is_some_and(|topic| !topic.is_internal()) {
                let sampled =
                    local_log::run_blocking(&partition, move |partition| frequent_keys(partition, &offsets));
                keys = sampled.await.unwrap_or_default();
            }
            self.add_partition(PartitionId::new(partition.topic_id(), partition.index()), rates, keys);
        }
    }
}

/// The keys that occur most often, and more than once, in a sample of the last records at `offsets`.
///
/// Each comes with its share of the sampled records, including those without a key: `a`, `a`, `b` and no key give
/// `[(a, 0.5)]`. Keys are counted by the hash of all their bytes, and reported by their first `MAX_KEY_BYTES`.
fn frequent_keys(
    partition: &Arc<Partition>,
    offsets: &Range<i64>,
) -> Result<Vec<(Vec<u8>, f64)>, ServiceError> {
    let start = offsets.start.max(offsets.end - SAMPLED_RECORDS);
    let (batches, _) = local_log::read(partition, start, SAMPLED_BYTES, Isolation::ReadCommitted)?;

    let hasher = RandomState::new();
    let mut counts: HashMap<u64, (Vec<u8>, usize)> = HashMap::new();
    let mut total = 0;
    for batch in
        batches.iter().filter(|batch| batch.base_offset() < offsets.end && !batch.header().is_control())
    {
        with_decompressor(|decompressor| {
            let records = batch.records_in(decompressor).into_iter().flatten().map_while(Result::ok);
            for record in records.filter(|record| (start..offsets.end).contains(&record.offset)) {
                total += 1;
                let Some(key) = record.key else { continue };
                let first_bytes = || (key[..key.len().min(MAX_KEY_BYTES)].to_vec(), 0);
                let (_, count) = counts.entry(hasher.hash_one(key)).or_insert_with(first_bytes);
                *count += 1;
            }
        });
    }

    let mut keys: Vec<_> = counts.into_values().filter(|(_, count)| *count > 1).collect();
    keys.sort_by(|(a, of_a), (b, of_b)| of_b.cmp(of_a).then(a.cmp(b)));
    Ok(keys
        .into_iter()
        .take(LISTED_KEYS)
        .map(|(key, count)| (key, count as f64 / f64::from(total)))
        .collect())
}
