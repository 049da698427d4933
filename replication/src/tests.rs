//! Tests of the whole node, in process: openraft's storage suite with our storage, and partitions end to end.

pub(crate) mod cluster;
pub(crate) mod disk;
mod durability;
mod log_start;
pub(crate) mod planted;
mod storage_model;
mod threads;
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

use bytes::Bytes;
use log_store::{
    EpochEnd, GroupState, Log, LogSlice, RecordBatch, ReplicaId,
    batch::{BatchBuilder, compression::Codec},
    config::LogConfig,
    disk::{Disk, RealDisk},
    wal::{WalRecord, checkpoint::Checkpoint},
};
use openraft::{
    StorageError,
    storage::RaftStateMachine,
    testing::log::{StoreBuilder, Suite},
};
use tempfile::TempDir;
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::{
    Acks, AppendResult, Completion, CompletionQueue, FetchWaiter, Isolation, Node, NodeOptions, Partition,
    ReplicationError, Tuning, Waiting,
    metadata::{BrokerInfo, MetadataError, NewTopic},
    partition::{
        Host, PartitionSetup,
        adapters::{log::RaftLog, state_machine::StateMachine},
    },
    raft::entry::TypeConfig,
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
            id: 1,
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
        partitions: vec![vec![1]; partitions],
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

/// The leadership change counter must not repeat after a restart: other nodes use it to tell whether their view of this
/// node's leaders is current.
#[tokio::test]
async fn the_change_counter_does_not_repeat_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let mut highest = 0;
    for _ in 0..3 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        partition_or_known(&node, "orders").await;
        let count = node.context.replicas.changes().version();
        assert!(count > highest + 1000, "{count} after {highest}");
        highest = count;
        node.shutdown().await;
        clock.advance(1);
    }
}

/// Builds a fresh Raft group for each test in openraft's storage suite.
struct Groups {
    blank_as_batch: bool,
}

/// Keeps a storage suite test's node and data directory alive until the test ends.
struct Alive {
    _dir: TempDir,
    node: Arc<Node>,
}

impl StoreBuilder<TypeConfig, RaftLog, StateMachine, Alive> for Groups {
    async fn build(&self) -> Result<(Alive, RaftLog, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
        let partition = node.bare_partition();
        partition.allow_gaps();
        let mut log = RaftLog::new(Arc::clone(&partition));
        log.blank_as_batch = self.blank_as_batch;
        Ok((Alive { _dir: dir, node }, log, StateMachine::new(partition)))
    }
}

impl Drop for Alive {
    fn drop(&mut self) {
        self.node.abandon();
    }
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

/// openraft's storage suite passes with control entries.
#[tokio::test]
async fn the_storage_suite_passes() {
    Suite::test_all(Groups { blank_as_batch: false }).await.unwrap();
}

/// openraft's storage suite passes when its blank entries are stored as record batches.
#[tokio::test]
async fn the_storage_suite_passes_with_batches_for_blank_entries() {
    Suite::test_all(Groups { blank_as_batch: true }).await.unwrap();
}

/// Acknowledged records survive a restart, and the leader epoch increases.
#[tokio::test]
async fn records_survive_a_restart_and_the_epoch_rises() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    let before = orders.offsets().unwrap();
    assert_eq!((before.log_start, before.high_watermark, before.log_end), (0, 0, 0));
    assert_eq!(orders.append_committed(batch(&["a", "b"])).await.unwrap().base_offset, 0);
    assert_eq!(orders.append_committed(batch(&["c"])).await.unwrap().base_offset, 2);
    let offsets = orders.offsets().unwrap();
    assert_eq!((offsets.high_watermark, offsets.durable_end, offsets.log_end), (3, 3, 3));
    let expected: Vec<(i64, String)> = ["a", "b", "c"]
        .iter()
        .enumerate()
        .map(|(offset, value)| (offset as i64, value.to_string()))
        .collect();
    assert_eq!(values(&orders, 0), expected);
    node.shutdown().await;
    assert!(matches!(orders.offsets(), Err(ReplicationError::Stopping)));
    drop((orders, node));

    for start in 1..4 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = reopened(&node, "orders");
        assert_eq!(values(&orders, 0), expected);
        let again = orders.offsets().unwrap();
        assert_eq!(again.high_watermark, 3);
        assert!(again.epoch.get() >= before.epoch.get() + start, "{again:?} after {before:?}");
        // The end offset of the earlier leader epoch is unchanged.
        assert_eq!(
            orders.end_offset_for_epoch(before.epoch).unwrap(),
            Some(EpochEnd { epoch: before.epoch, end_offset: 3 })
        );
        node.shutdown().await;
    }
}

/// Waits until the completion queue has results, and returns them.
async fn next(queue: &CompletionQueue) -> Vec<(u64, AppendResult)> {
    let mut finished = Vec::new();
    while finished.is_empty() {
        tokio::time::timeout(Duration::from_secs(20), queue.finished()).await.unwrap();
        queue.drain(&mut finished);
    }
    finished
}

/// Acknowledged batches survive a kill, for each `acks` setting.
#[tokio::test]
async fn acknowledged_batches_survive_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let mut expected = Vec::new();
    for round in 0..3 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = match round {
            0 => partition(&node, "orders").await,
            _ => reopened(&node, "orders"),
        };
        assert_eq!(values(&orders, 0), expected);
        let queue = Arc::new(CompletionQueue::default());
        for token in 0..300 {
            let acks = [Acks::All, Acks::Leader][token as usize % 2];
            let value = format!("{round}-{token}");
            orders.append(batch(&[&value]), acks, Completion::Queue(Arc::clone(&queue), token));
            expected.push((expected.len() as i64, value));
        }
        let mut finished = Vec::new();
        while finished.len() < 300 {
            finished.extend(next(&queue).await);
        }
        for (token, result) in finished {
            assert_eq!(result.unwrap().base_offset, round * 300 + token as i64);
        }
        node.abandon();
    }
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), expected);
    node.shutdown().await;
}

/// Sequence numbers are checked per producer, and duplicates of in-flight and stored batches are detected.
#[tokio::test]
async fn sequences_are_checked_and_duplicates_are_appended_once() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    let queue = Arc::new(CompletionQueue::default());
    let submit = |token, batch| orders.append(batch, Acks::All, Completion::Queue(Arc::clone(&queue), token));
    // Five batches in flight, each retried before any is acknowledged.
    for token in 0..5 {
        submit(token, sequenced(7, 0, token as i32 * 2, &["a", "b"]));
    }
    for token in 0..5 {
        submit(10 + token, sequenced(7, 0, token as i32 * 2, &["a", "b"]));
    }
    let mut finished = Vec::new();
    while finished.len() < 10 {
        finished.extend(next(&queue).await);
    }
    for (token, result) in finished {
        assert_eq!(result.unwrap().base_offset, (token as i64 % 10) * 2, "token {token}");
    }
    assert_eq!(orders.offsets().unwrap().log_end, 10, "duplicates appended nothing");
    // Duplicates of stored batches, including an older one.
    for sequence in [0, 8] {
        let again = orders.append_committed(sequenced(7, 0, sequence, &["a", "b"])).await.unwrap();
        assert_eq!(again.base_offset, i64::from(sequence));
    }
    let gap = orders.append_committed(sequenced(7, 0, 12, &["c"])).await;
    assert!(matches!(gap, Err(ReplicationError::OutOfOrderSequence { expected: 10, .. })), "{gap:?}");
    let late_start = orders.append_committed(sequenced(7, 1, 3, &["c"])).await;
    assert!(
        matches!(late_start, Err(ReplicationError::OutOfOrderSequence { expected: 0, .. })),
        "{late_start:?}"
    );
    assert_eq!(orders.append_committed(sequenced(7, 1, 0, &["c"])).await.unwrap().base_offset, 10);
    let fenced = orders.append_committed(sequenced(7, 0, 10, &["d"])).await;
    assert!(
        matches!(fenced, Err(ReplicationError::ProducerFenced { epoch: 0, current: 1, .. })),
        "{fenced:?}"
    );
    // an unknown producer may begin with any sequence, and sequences wrap
    assert_eq!(orders.append_committed(sequenced(8, 0, i32::MAX, &["e"])).await.unwrap().base_offset, 11);
    assert_eq!(orders.append_committed(sequenced(8, 0, 0, &["f"])).await.unwrap().base_offset, 12);
    node.shutdown().await;
}

/// Duplicates are recognised after a clean restart and after a kill.
#[tokio::test]
async fn duplicates_are_recognised_after_a_restart() {
    for killed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::new();
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = partition(&node, "orders").await;
        for sequence in 0..8 {
            orders.append_committed(sequenced(7, 0, sequence, &["a"])).await.unwrap();
        }
        if killed {
            node.abandon();
        } else {
            node.shutdown().await;
        }
        drop((orders, node));
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = reopened(&node, "orders");
        assert_eq!(orders.append_committed(sequenced(7, 0, 7, &["a"])).await.unwrap().base_offset, 7);
        assert_eq!(orders.append_committed(sequenced(7, 0, 3, &["a"])).await.unwrap().base_offset, 3);
        assert_eq!(orders.append_committed(sequenced(7, 0, 8, &["b"])).await.unwrap().base_offset, 8);
        assert_eq!(orders.offsets().unwrap().log_end, 9);
        node.shutdown().await;
    }
}

/// An idle producer's state expires, and it may then restart its sequence.
#[tokio::test]
async fn idle_producers_are_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    orders.append_committed(sequenced(7, 0, 0, &["a"])).await.unwrap();
    orders.expire_producers(clock.now() - 1);
    assert!(orders.append_committed(sequenced(7, 0, 5, &["b"])).await.is_err(), "not idle for long enough");
    clock.advance(1_000);
    orders.expire_producers(clock.now());
    orders.append_committed(sequenced(7, 0, 5, &["b"])).await.unwrap();
    node.shutdown().await;
}

/// Producer IDs are never reused, even across restarts and kills.
#[tokio::test]
async fn producer_ids_are_unique() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let mut seen = std::collections::HashSet::new();
    for start in 0..3 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        for _ in 0..1_500 {
            assert!(seen.insert(node.next_producer_id().await.unwrap()), "an ID was allocated twice");
        }
        match start {
            1 => node.abandon(),
            _ => node.shutdown().await,
        }
    }
}

/// Once topic creation succeeds, every partition accepts produce requests immediately.
#[tokio::test]
async fn a_created_topic_serves_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let wanted = vec![
        new_topic("a", 50),
        new_topic("b", 50),
        new_topic("a", 1),
        new_topic("a.c", 1),
        new_topic("a_c", 1),
    ];
    let created = node.create_topics(wanted, false).await;
    assert!(matches!(&created[2], Err(MetadataError::TopicExists(name)) if name == "a"));
    assert!(matches!(&created[4], Err(MetadataError::NameCollision(..))));
    for topic in [&created[0], &created[1], &created[3]] {
        let topic = topic.as_ref().unwrap();
        for index in 0..topic.partitions.len() {
            let partition = node.partition(topic.id, index as i32).unwrap();
            assert_eq!(partition.append_committed(one_record_batch()).await.unwrap().base_offset, 0);
        }
    }
    let validated = node.create_topics(vec![new_topic("c", 1)], true).await;
    assert!(validated[0].is_ok() && !node.metadata().topics.contains_key("c"));
    assert_eq!(node.partitions().len(), 101);
    node.shutdown().await;
    drop(node);
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(node.partitions().len(), 101);
    for (_, _, partition) in node.partitions() {
        assert_eq!(partition.append_committed(one_record_batch()).await.unwrap().base_offset, 1);
    }
    node.shutdown().await;
}

/// Deleting a topic ends its fetches immediately, and a recreated topic starts at offset 0.
#[tokio::test]
async fn a_deleted_topic_stops_at_once_and_is_recreated_empty() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    orders.append_committed(sequenced(7, 3, 40, &["a"])).await.unwrap();
    let waiter = Arc::new(FetchWaiter::default());
    orders.wait(&waiter);
    let first = orders.topic_id();
    node.delete_topic(first).await.unwrap();
    tokio::time::timeout(Duration::from_secs(20), waiter.wake.notified()).await.expect("the fetch is woken");
    assert!(matches!(orders.offsets(), Err(ReplicationError::TopicDeleted)));
    assert!(matches!(orders.append_committed(one_record_batch()).await, Err(ReplicationError::TopicDeleted)));
    assert!(node.partition(first, 0).is_none());
    assert!(matches!(node.delete_topic(first).await, Err(MetadataError::UnknownTopic)));

    let again = partition(&node, "orders").await;
    assert_ne!(again.topic_id(), first);
    assert_eq!(again.offsets().unwrap().log_end, 0);
    // The deleted topic's producer sequences do not carry over.
    assert_eq!(again.append_committed(sequenced(7, 0, 0, &["b"])).await.unwrap().base_offset, 0);
    node.abandon();
    drop((orders, again, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "b".to_owned())]);
    node.shutdown().await;
}

/// The log start offset only advances, and survives restarts.
#[tokio::test]
async fn a_trim_advances_the_log_start_durably() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    for value in ["a", "b", "c", "d"] {
        orders.append_committed(batch(&[value])).await.unwrap();
    }
    assert!(matches!(orders.trim(5).await, Err(ReplicationError::OffsetOutOfRange { start: 0, end: 4, .. })));
    let waiter = Arc::new(FetchWaiter::default());
    orders.wait(&waiter);
    assert_eq!(orders.trim(2).await.unwrap(), 2);
    tokio::time::timeout(Duration::from_secs(20), waiter.wake.notified()).await.expect("the fetch is woken");
    assert_eq!(orders.trim(1).await.unwrap(), 2, "it never goes back");
    let below = orders.read(1, 100, true, Isolation::ReadUncommitted, Waiting::ForDisk);
    assert!(matches!(below, Err(ReplicationError::OffsetOutOfRange { start: 2, end: 4, .. })));
    node.abandon();
    drop((orders, node));
    for _ in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = reopened(&node, "orders");
        assert_eq!(orders.offsets().unwrap().log_start, 2);
        assert_eq!(values(&orders, 2), [(2, "c".to_owned()), (3, "d".to_owned())]);
        node.shutdown().await;
    }
}

fn log_files(dir: &Path, partition: &str) -> Vec<String> {
    let mut files: Vec<String> = std::fs::read_dir(dir.join(partition))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.ends_with(".log"))
        .collect();
    files.sort();
    files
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

/// Size-based retention deletes whole segments and their files, and the Raft group can still elect a leader after its
/// membership entry is purged.
#[tokio::test]
async fn retention_by_size_deletes_segments_and_survives_kills() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    // The system clock has been set back, which wall time follows only slowly.
    let set_back = NodeOptions { system_now: Arc::new(|| 0), ..options(dir.path(), &clock) };
    let node = Node::start(set_back).await.unwrap();
    let created =
        node.create_topics(vec![small_segments("orders", &[("retention.bytes", "2048")])], false).await;
    let orders = node.partition(created[0].as_ref().unwrap().id, 0).unwrap();
    let value = "v".repeat(300);
    for sequence in 0..40 {
        orders.append_committed(sequenced(7, 0, sequence, &[&value])).await.unwrap();
    }
    let before = log_files(dir.path(), "orders-0");
    assert!(before.len() > 5, "{before:?}");
    node.retention(clock.now(), i64::MAX).await;
    let start = orders.offsets().unwrap().log_start;
    assert!(start > 0 && start < 40, "{start}");
    until("files are deleted", || log_files(dir.path(), "orders-0").len() < before.len() / 2).await;
    assert!(orders.size() >= 2048);
    node.abandon();
    drop((orders, node));
    for _ in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = reopened(&node, "orders");
        let offsets = orders.offsets().unwrap();
        assert_eq!((offsets.log_start, offsets.high_watermark), (start, 40));
        let kept = values(&orders, start);
        assert_eq!(kept.len() as i64, 40 - start);
        // Producer state is rebuilt from the snapshot at a segment's start and the batch headers after it.
        assert_eq!(orders.append_committed(sequenced(7, 0, 39, &[&value])).await.unwrap().base_offset, 39);
        let gap = orders.append_committed(sequenced(7, 0, 41, &[&value])).await;
        assert!(matches!(gap, Err(ReplicationError::OutOfOrderSequence { expected: 40, .. })), "{gap:?}");
        node.abandon();
    }
}

/// Concurrent requests to delete segments must not purge more than they asked for. For each request, openraft takes a
/// snapshot and purges every entry that the snapshot covers. Each snapshot must therefore end exactly at the requested
/// entry.
#[tokio::test]
async fn only_what_is_released_is_purged() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let created = node.create_topics(vec![small_segments("orders", &[])], false).await;
    let orders = node.partition(created[0].as_ref().unwrap().id, 0).unwrap();
    let value = "v".repeat(300);
    for _ in 0..20 {
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    let mut machine = StateMachine::new(Arc::clone(&orders));
    assert!(machine.try_create_snapshot_builder(false).await.is_none());
    let before = log_files(dir.path(), "orders-0").len();
    let (first, second) = tokio::join!(orders.trim(10), orders.trim(10));
    assert_eq!((first.unwrap(), second.unwrap()), (10, 10));
    for _ in 0..3 {
        tokio::join!(orders.purge_trimmed(), orders.purge_trimmed());
        orders.raft_handle().unwrap().trigger().snapshot().await.unwrap();
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    until("segments are deleted", || log_files(dir.path(), "orders-0").len() < before).await;
    assert_eq!(values(&orders, 10).len(), 13);
    node.shutdown().await;
    drop((orders, machine, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = reopened(&node, "orders");
    assert_eq!(orders.offsets().unwrap().log_start, 10);
    assert_eq!(values(&orders, 10).len(), 13);
    node.shutdown().await;
}

/// Deleted segments under `dir` that this process still has open, so their space is not yet freed.
fn unlinked_but_open(dir: &Path) -> Vec<String> {
    let open = std::fs::read_dir("/proc/self/fd").unwrap();
    open.filter_map(|entry| Some(std::fs::read_link(entry.ok()?.path()).ok()?.to_str()?.to_owned()))
        .filter(|path| path.starts_with(dir.to_str().unwrap()) && path.ends_with(".log (deleted)"))
        .collect()
}

/// Deleted and purged segments are closed, even if the partition is still referenced and nothing else is written.
#[tokio::test]
async fn deleted_and_purged_segments_give_their_space_back() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let created =
        node.create_topics(vec![small_segments("orders", &[("retention.bytes", "2048")])], false).await;
    let topic = created[0].as_ref().unwrap().id;
    let orders = node.partition(topic, 0).unwrap();
    let value = "v".repeat(300);
    for _ in 0..40 {
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    let before = log_files(dir.path(), "orders-0");
    // Reading the whole log opens every segment.
    assert_eq!(values(&orders, 0).len(), 40);
    node.retention(clock.now(), i64::MAX).await;
    until("files are purged", || log_files(dir.path(), "orders-0").len() < before.len() / 2).await;
    until("purged files are closed", || unlinked_but_open(dir.path()).is_empty()).await;
    for _ in 0..40 {
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    let start = orders.offsets().unwrap().log_start;
    assert_eq!(values(&orders, start).len() as i64, 80 - start);
    node.delete_topic(topic).await.unwrap();
    let gone = || {
        let names = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
        names.into_iter().all(|name| !name.to_str().unwrap().starts_with("orders-0"))
    };
    until("files are deleted", gone).await;
    until("deleted files are closed", || unlinked_but_open(dir.path()).is_empty()).await;
    assert!(matches!(orders.offsets(), Err(ReplicationError::TopicDeleted)));
    node.shutdown().await;
}

/// Time-based retention uses the later of the record timestamp and the append time, and durably empties an idle
/// partition.
#[tokio::test]
async fn retention_by_time_empties_an_idle_partition() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let created =
        node.create_topics(vec![small_segments("orders", &[("retention.ms", "60000")])], false).await;
    let orders = node.partition(created[0].as_ref().unwrap().id, 0).unwrap();
    // Append records with year-old timestamps.
    for _ in 0..10 {
        let mut builder = BatchBuilder::new(Codec::None);
        builder.append(clock.now() - 365 * 86_400_000, None, Some(b"old"), &[]);
        orders.append_committed(builder.build()).await.unwrap();
    }
    clock.advance(59_000);
    node.retention(clock.now(), i64::MAX).await;
    assert_eq!(orders.offsets().unwrap().log_start, 0, "appended less than a minute ago");
    clock.advance(2_000);
    node.retention(clock.now(), i64::MAX).await;
    let offsets = orders.offsets().unwrap();
    assert_eq!((offsets.log_start, offsets.high_watermark), (10, 10));
    assert_eq!(orders.append_committed(one_record_batch()).await.unwrap().base_offset, 10);
    node.shutdown().await;
    drop((orders, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = reopened(&node, "orders");
    assert_eq!(values(&orders, 10), [(10, "x".to_owned())]);
    node.shutdown().await;
}

/// A new leader returns `NotLeader` until it has applied an entry from its own term.
#[tokio::test]
async fn a_replica_serves_only_with_an_entry_of_its_own_term() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let bare = node.bare_partition();
    let rejected = bare.append_committed(one_record_batch()).await;
    assert!(matches!(rejected, Err(ReplicationError::NotLeader)), "{rejected:?}");
    assert!(matches!(bare.offsets(), Err(ReplicationError::NotLeader)));
    // Winning the election is not enough to serve: an entry of the new term must be applied first.
    let vote = log_store::Vote { term: 4, node: 0, committed: true };
    bare.before_save_vote(vote).unwrap();
    bare.vote_saved(vote);
    assert!(matches!(bare.offsets(), Err(ReplicationError::NotLeader)));
    let mut results = Vec::new();
    let entry = |term, index| (log_store::LogId { term, index }, crate::raft::entry::Payload::Blank);
    bare.apply(&mut vec![entry(3, 0)], &mut results).unwrap();
    assert!(matches!(bare.offsets(), Err(ReplicationError::NotLeader)), "an entry of an earlier term");
    bare.apply(&mut vec![entry(4, 1)], &mut results).unwrap();
    assert_eq!(bare.offsets().unwrap().epoch.get(), 4);
    // A vote in a higher term ends leadership immediately.
    bare.before_save_vote(log_store::Vote { term: 5, node: 9, committed: false }).unwrap();
    assert!(matches!(bare.offsets(), Err(ReplicationError::NotLeader)));
    node.abandon();
}

/// An applied control entry must match the one that was appended.
#[tokio::test]
async fn a_control_entry_has_one_content() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let bare = node.bare_partition();
    let log_id = |index| log_store::LogId { term: 1, index };
    let trim = |log_start| crate::raft::entry::Payload::Trim { log_start };
    for index in [0, 1] {
        bare.appended_control(log_id(index), &trim(0).encode_control().unwrap()).unwrap();
    }
    let mut results = Vec::new();
    bare.apply(&mut vec![(log_id(0), trim(0))], &mut results).unwrap();
    let other = bare.apply(&mut vec![(log_id(1), trim(7))], &mut results);
    assert!(matches!(other, Err(crate::raft::invariants::Violation::TwoChecksums { .. })), "{other:?}");
    node.abandon();
}

/// Corrupts one byte of the replica state of topic `name`, in both checkpoint files.
fn corrupt_checkpoint_state(dir: &Path, name: &str) {
    for file in ["checkpoint", "checkpoint.copy"] {
        let path = dir.join(file);
        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes.windows(name.len()).position(|window| window == name.as_bytes()).unwrap();
        bytes[at] ^= 0x20;
        std::fs::write(&path, bytes).unwrap();
    }
}

/// A partition whose state is corrupt in both checkpoints stays offline and keeps its files across restarts and kills,
/// while other partitions keep serving. Its topic can be deleted and recreated.
#[tokio::test]
async fn a_partition_with_corrupt_state_is_offline_until_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    for name in ["orders", "other"] {
        partition(&node, name).await.append_committed(batch(&["a"])).await.unwrap();
    }
    node.shutdown().await;
    drop(node);
    corrupt_checkpoint_state(dir.path(), "orders");
    let kept = std::fs::read(dir.path().join("orders-0/00000000000000000000.log")).unwrap();
    for start in 0..3 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let (orders, other) = (reopened(&node, "orders"), reopened(&node, "other"));
        let rejected = orders.append_committed(batch(&["b"])).await;
        assert!(matches!(rejected, Err(ReplicationError::Storage(_))), "start {start}: {rejected:?}");
        assert_eq!(other.append_committed(batch(&["b"])).await.unwrap().base_offset, start + 1);
        assert_eq!(std::fs::read(dir.path().join("orders-0/00000000000000000000.log")).unwrap(), kept);
        match start {
            1 => node.abandon(),
            _ => node.shutdown().await,
        }
    }
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    node.delete_topic(reopened(&node, "orders").topic_id()).await.unwrap();
    let again = partition(&node, "orders").await;
    assert_eq!(again.append_committed(batch(&["new"])).await.unwrap().base_offset, 0);
    node.abandon();
    drop((again, node));
    for _ in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "new".to_owned())]);
        node.shutdown().await;
    }
    let checkpoint = Checkpoint::load(&RealDisk, dir.path()).unwrap().unwrap();
    assert!(checkpoint.corrupt.is_empty(), "what was deleted is forgotten");
}

/// If the metadata Raft group's state is corrupt, startup fails, deletes nothing, and reports how to recover.
#[tokio::test]
async fn a_node_with_corrupt_metadata_state_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    partition(&node, "orders").await.append_committed(batch(&["a"])).await.unwrap();
    node.shutdown().await;
    drop(node);
    let read = |file: &str| std::fs::read(dir.path().join(file)).unwrap();
    let whole = read("checkpoint");
    corrupt_checkpoint_state(dir.path(), "__cluster_metadata");
    let corrupted = read("checkpoint");
    for _ in 0..2 {
        let rejected = Node::start(options(dir.path(), &clock)).await.unwrap_err().to_string();
        for part in ["checkpoint", "metadata", "Nothing was changed", "backup"] {
            assert!(rejected.contains(part), "{rejected}");
        }
    }
    assert_eq!(read("checkpoint"), corrupted);
    for file in ["checkpoint", "checkpoint.copy"] {
        std::fs::write(dir.path().join(file), &whole).unwrap();
    }
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "a".to_owned())]);
    node.shutdown().await;
}

/// A topic with the longest legal name (249 characters) can be deleted and recreated.
#[tokio::test]
async fn a_topic_with_the_longest_name_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let name = "long.".repeat(50)[..249].to_owned();
    let former = partition(&node, &name).await;
    former.append_committed(batch(&["old"])).await.unwrap();
    node.delete_topic(former.topic_id()).await.unwrap();
    let again = partition(&node, &name).await;
    assert_eq!(again.append_committed(batch(&["new"])).await.unwrap().base_offset, 0);
    node.abandon();
    drop((former, again, node));
    // Simulate a directory left over from an incomplete deletion.
    let left = dir.path().join(format!("{}-0.{}-delete", &name[..210], "0".repeat(32)));
    std::fs::create_dir(&left).unwrap();
    std::fs::write(left.join("00000000000000000000.log"), "old").unwrap();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, &name), 0), [(0, "new".to_owned())]);
    assert!(!left.exists());
    node.shutdown().await;
}

/// Changes the checkpoint of a stopped node.
fn change_state(dir: &Path, topic: &str, change: impl FnOnce(&mut GroupState)) {
    let mut checkpoint = Checkpoint::load(&RealDisk, dir).unwrap().unwrap();
    change(checkpoint.groups.iter_mut().find(|state| state.topic == topic).unwrap());
    checkpoint.write(&RealDisk, dir).unwrap();
}

/// A replica that cannot be opened goes offline without losing data, and the others keep serving. If it is the metadata
/// replica, startup fails.
#[tokio::test]
async fn a_group_that_cannot_be_opened_is_offline_alone() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    for name in ["orders", "other"] {
        partition(&node, name).await.append_committed(batch(&["a"])).await.unwrap();
    }
    node.shutdown().await;
    drop(node);
    // Unreadable snapshot metadata, as a newer version might write.
    let unreadable = Bytes::from_static(&[0xff; 40]);
    change_state(dir.path(), "orders", |state| state.snapshot = unreadable.clone());
    for start in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let rejected = reopened(&node, "orders").append_committed(batch(&["b"])).await;
        assert!(matches!(rejected, Err(ReplicationError::Storage(_))), "{rejected:?}");
        let other = reopened(&node, "other").append_committed(batch(&["b"])).await;
        assert_eq!(other.unwrap().base_offset, start + 1);
        node.shutdown().await;
    }
    change_state(dir.path(), "orders", |state| state.snapshot = Bytes::new());
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "a".to_owned())]);
    node.shutdown().await;
    drop(node);

    change_state(dir.path(), "__cluster_metadata", |state| state.snapshot = unreadable);
    let rejected = Node::start(options(dir.path(), &clock)).await.unwrap_err().to_string();
    assert!(rejected.contains("metadata cannot be read") && rejected.contains("backup"), "{rejected}");
}

/// A checkpoint that started before a topic was deleted must not write the old index into a recreated topic's
/// directory, which would take the new topic offline.
#[tokio::test]
async fn a_late_checkpoint_leaves_the_next_topic_alone() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let former = partition(&node, "orders").await;
    former.append_committed(batch(&["old", "older"])).await.unwrap();
    node.delete_topic(former.topic_id()).await.unwrap();
    let again = partition(&node, "orders").await;
    again.append_committed(batch(&["new"])).await.unwrap();
    let files = || -> BTreeMap<_, _> {
        let entries =
            std::fs::read_dir(dir.path().join("orders-0")).unwrap().map(|entry| entry.unwrap().path());
        entries.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
    };
    let before = files();
    crate::storage::background::write_indexes(&former);
    assert_eq!(files(), before);
    node.abandon();
    drop((former, again, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "new".to_owned())]);
    node.shutdown().await;
}

/// A data directory with another cluster's metadata is rejected. The error names that cluster, the metadata is not
/// modified, and all data is intact under the original cluster ID.
#[tokio::test]
async fn a_directory_with_the_metadata_of_another_cluster_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let held = node.metadata().cluster_id.clone();
    partition(&node, "orders").await.append_committed(batch(&["a"])).await.unwrap();
    node.shutdown().await;
    drop(node);
    let (meta, log) = (dir.path().join("meta.toml"), "__cluster_metadata-0/00000000000000000000.log");
    let own = std::fs::read_to_string(&meta).unwrap();
    let before = std::fs::read(dir.path().join(log)).unwrap();
    let other = "b".repeat(22);
    std::fs::write(&meta, own.replace(&held, &other)).unwrap();
    for _ in 0..2 {
        let rejected = Node::start(options(dir.path(), &clock)).await.unwrap_err().to_string();
        for part in [&*held, &*other, "Nothing was removed", "choose"] {
            assert!(rejected.contains(part), "{rejected}");
        }
        assert_eq!(std::fs::read(dir.path().join(log)).unwrap(), before);
    }
    std::fs::write(&meta, own).unwrap();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(node.metadata().cluster_id, held);
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "a".to_owned())]);
    node.shutdown().await;
}
