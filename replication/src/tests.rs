//! What the in-process tests of a whole node share: a clock, options, batches, and ways to read a partition.

mod appends;
pub(crate) mod cluster;
pub(crate) mod disk;
mod durability;
mod log_start;
pub(crate) mod planted;
mod raft_entries;
mod retention;
mod startup;
mod storage_model;
mod storage_suite;
mod threads;
mod topics;
mod transactions;
mod write_behind;
mod write_cache;

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use log_store::{
    GroupState, Log, LogSlice, RecordBatch, ReplicaId,
    batch::{BatchBuilder, compression::Codec},
    config::LogConfig,
    disk::{Disk, RealDisk},
    wal::WalRecord,
};
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::{
    Isolation, Node, NodeId, NodeOptions, Partition, ReplicationError, Tuning, Waiting,
    metadata::{BrokerInfo, NewTopic},
    partition::{Host, PartitionSetup},
    replicas::FileDisposition,
    storage::flusher::{AfterDurable, Work},
};

/// A directory in memory, unless `TMPDIR` is set or the system has none. The random tests simulate their crashes, and would
/// otherwise spend most of their time on creating and syncing files.
fn memory_dir() -> tempfile::TempDir {
    let parent = std::env::var_os("TMPDIR").unwrap_or_else(|| "/dev/shm".into());
    tempfile::tempdir_in(parent).or_else(|_| tempfile::tempdir()).unwrap()
}

/// A clock that only moves when a test moves it.
#[derive(Clone)]
pub(crate) struct Clock(Arc<AtomicI64>);

impl Clock {
    pub(crate) fn new() -> Self {
        Self(Arc::new(AtomicI64::new(1_700_000_000_000)))
    }

    pub(crate) fn now(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn advance(&self, ms: i64) {
        self.0.fetch_add(ms, Ordering::Relaxed);
    }
}

const TUNING: Tuning = Tuning {
    hibernate_after: Duration::from_millis(200),
    idle_after: Duration::from_millis(500),
    producer_snapshot_entries: 8,
    producer_snapshot_bytes: 0,
    caches: crate::CacheBytes::UNLIMITED,
};

pub(crate) fn options(dir: &Path, clock: &Clock) -> NodeOptions {
    options_on(Arc::new(RealDisk), dir, clock)
}

pub(crate) fn options_on(disk: Arc<dyn Disk>, dir: &Path, clock: &Clock) -> NodeOptions {
    let clock = clock.clone();
    let now = Arc::new(move || clock.now());
    // All nodes in this process share one generator, because these tests need unique numbers rather than random ones.
    static SEED: AtomicU64 = AtomicU64::new(0x9e37_79b9_7f4a_7c15);
    NodeOptions {
        data_dir: dir.to_owned(),
        wal_dir: None,
        wal_file_bytes: 4 << 20,
        disk,
        runtimes: vec![tokio::runtime::Handle::current()],
        heartbeat_runtime: tokio::runtime::Handle::current(),
        written_segments: 64,
        replica_limit: u64::MAX,
        system_now: now.clone(),
        expiry_now: now.clone(),
        now,
        monotonic: Arc::new(|| Duration::ZERO),
        entropy: Arc::new(|| {
            let seed = SEED.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
            (seed ^ (seed >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
        }),
        progress: Arc::new(|_| {}),
        synced: Arc::new(|_| {}),
        broker: BrokerInfo {
            id: NodeId(1),
            endpoints: vec![("PLAINTEXT".to_owned(), "localhost".to_owned(), 9092)],
            rack: None,
            peer: None,
        },
        log_defaults: LogConfig::default(),
        internal_topics: &["__consumer_offsets"],
        open_segments: 64,
        tuning: TUNING,
        settings: Default::default(),
        cluster_id: None,
        cluster: None,
        tier: None,
    }
}

fn new_topic(name: &str, partitions: usize) -> NewTopic {
    NewTopic {
        name: name.to_owned(),
        partitions: vec![vec![NodeId(1)]; partitions],
        configs: BTreeMap::new(),
        is_pinned: false,
        is_automatic: false,
    }
}

/// A batch of one small record.
pub(crate) fn one_record_batch() -> RecordBatch {
    batch(&["x"])
}

pub(crate) fn batch(values: &[&str]) -> RecordBatch {
    let mut builder = BatchBuilder::new(Codec::None);
    for value in values {
        builder.append(1_700_000_000_000, None, Some(value.as_bytes()), &[]);
    }
    builder.build()
}

/// The IDs of these nodes.
pub(crate) fn node_ids(numbers: impl IntoIterator<Item = i32>) -> Vec<NodeId> {
    numbers.into_iter().map(NodeId).collect()
}

pub(crate) fn sequenced(producer: i64, epoch: i16, sequence: i32, values: &[&str]) -> RecordBatch {
    let mut builder = BatchBuilder::new(Codec::None).producer(producer, epoch, sequence);
    for value in values {
        builder.append(1_700_000_000_000, None, Some(value.as_bytes()), &[]);
    }
    builder.build()
}

/// Creates a topic of one partition.
pub(crate) async fn partition(node: &Arc<Node>, name: &str) -> Arc<Partition> {
    let created = node.create_topics(vec![new_topic(name, 1)], false).await;
    let topic = created[0].as_ref().unwrap();
    node.partition(topic.id, 0).unwrap()
}

async fn partition_or_known(node: &Arc<Node>, name: &str) -> Arc<Partition> {
    if node.metadata().topics.contains_key(name) { reopened(node, name) } else { partition(node, name).await }
}

pub(crate) fn reopened(node: &Arc<Node>, name: &str) -> Arc<Partition> {
    let topic = Arc::clone(&node.metadata().topics[name]);
    node.partition(topic.id, 0).unwrap()
}

/// Reads a partition's (offset, value) pairs, starting at offset `from`.
pub(crate) fn values(partition: &Arc<Partition>, from: i64) -> Vec<(i64, String)> {
    let mut values = Vec::new();
    let mut next = from;
    loop {
        let read = partition
            .read(next, 1 << 20, true, Isolation::ReadUncommitted, Waiting::ForDisk)
            .unwrap()
            .ready()
            .unwrap();
        if read.slices.is_empty() {
            return values;
        }
        next = add_values(read.slices, next, &mut values);
    }
}

/// Collects the record values in `slices`, starting at offset `from`. Returns the next offset.
fn add_values(slices: Vec<LogSlice>, from: i64, values: &mut Vec<(i64, String)>) -> i64 {
    let mut next = from;
    for batch in batches_of(slices) {
        assert!(batch.is_crc_valid());
        let mut decompressor = log_store::batch::compression::RecordDecompressor::default();
        for record in batch.records_in(&mut decompressor).unwrap() {
            let record = record.unwrap();
            if record.offset >= next {
                values.push((record.offset, String::from_utf8(record.value.unwrap().to_vec()).unwrap()));
            }
        }
        next = next.max(batch.next_offset());
    }
    next
}

fn batches_of(slices: Vec<LogSlice>) -> Vec<RecordBatch> {
    let pieces = slices.into_iter().map(|slice| match slice {
        LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes) => bytes.to_vec(),
        LogSlice::File { file, position, len } => {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, position).unwrap();
            bytes
        }
    });
    // Concatenate the slices, because a batch not yet written to its segment is returned as two slices.
    let mut bytes = pieces.collect::<Vec<_>>().concat().into();
    std::iter::from_fn(|| RecordBatch::take_first(&mut bytes).unwrap()).collect()
}

impl Node {
    /// Stops the node as if its process were killed. The directory can be reused once the node is dropped.
    pub(crate) fn abandon(&self) {
        self.context.flusher.abandon();
    }

    /// Stops these replicas and deletes their files. Returns once their directories have been renamed.
    pub(crate) async fn drop_partitions(&self, gone: Vec<Arc<Partition>>) -> Result<(), ReplicationError> {
        for partition in gone {
            self.context.replicas.remove_replica(partition, FileDisposition::Removed).await?;
        }
        Ok(())
    }

    /// Creates a partition with storage but no Raft task.
    pub(crate) fn bare_partition(&self) -> Arc<Partition> {
        // openraft's suite uses votes for node 0.
        let state = GroupState::new(ReplicaId(0), Uuid::from_u128(77), "suite".to_owned(), 0);
        let log = Log::create(
            self.context.replicas.pool(),
            &self.context.options.data_dir.join(state.directory()),
            &state,
            self.context.options.log_defaults.clone(),
        )
        .unwrap();
        let lane = Arc::clone(&self.context.replicas.lanes()[0]);
        lane.push(Work::record(
            WalRecord::Created {
                replica: state.replica,
                topic_id: state.topic_id,
                topic: state.topic.clone(),
                partition: 0,
            },
            AfterDurable::Nothing,
        ));
        let setup = PartitionSetup {
            state: &state,
            internal: false,
            host: Host {
                store: None,
                lane,
                space: Arc::clone(&self.context.space),
                now: Arc::clone(&self.context.options.now),
                files: Arc::clone(self.context.flusher.files()),
                max_batch_bytes: usize::MAX,
                restart_requests: mpsc::unbounded_channel().0,
                changes: Arc::default(),
            },
        };
        let partition = Partition::new(setup, log).unwrap();
        self.context.flusher.add_partition(&partition);
        partition
    }
}

/// Waits until another thread makes a condition true.
pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..20_000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("never: {what}");
}

fn small_segments(name: &str, configs: &[(&str, &str)]) -> NewTopic {
    let mut topic = new_topic(name, 1);
    // Kafka's minimum `segment.bytes` is 1 MiB; this internal setting lets tests go lower.
    topic.configs.insert("internal.segment.bytes".to_owned(), "1024".to_owned());
    topic.configs.extend(configs.iter().map(|(name, value)| (name.to_string(), value.to_string())));
    topic
}
