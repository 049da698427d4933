//! Tests for each of the numbered durability rules in the `log_store` crate documentation.
//!
//! Each rule has a check function. Its test requires the check to pass normally, and to fail when the rule's planted
//! bug is active.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use log_store::{
    LogId, Vote,
    config::LogConfig,
    disk::{
        RealDisk,
        overlay::{OverlayDisk, OverlayFaults},
    },
    wal::{RING_FILES, checkpoint::Checkpoint},
};
use openraft::{
    RaftLogReader,
    storage::{RaftLogStorage, RaftStateMachine},
};
use tokio::sync::oneshot;

use super::{
    Clock, batch,
    disk::{Event, TestDisk},
    one_record_batch, options_on, partition, reopened, storage_model, until, values,
};
use crate::{
    Acks, Completion, CompletionQueue, Node, NodeId, Partition, ReplicationError,
    appends::completion::Ticket,
    metadata::{MetadataError, MetadataRecord, NewTopic, REWRITE_BATCH, REWRITE_RECORDS, TopicInfo},
    node::Opened,
    partition::adapters::{log::RaftLog, state_machine::StateMachine},
    raft::{
        entry::{to_raft, vote_to_raft},
        snapshot::SnapshotContents,
        transport::NoPeers,
    },
    storage::{
        background::{Files, Job},
        flusher::{Fatal, Faults, Mutation, Work},
    },
    tasks,
};

/// `Ok` if the rule held, otherwise a description of the violation.
type RuleResult = Result<(), String>;

/// A node on a test disk.
struct Bench {
    disk: TestDisk,
    node: Arc<Node>,
    fatal: Arc<AtomicUsize>,
    dir: tempfile::TempDir,
    /// Seconds of the node's monotonic clock.
    seconds: Arc<AtomicU64>,
}

/// A small WAL file size, which fits one large batch.
const SMALL_FILE: u64 = 64 << 10;
const LARGE_BATCH: usize = 40 << 10;

impl Bench {
    async fn new(mutation: Mutation) -> Self {
        let small_segments = LogConfig { segment_bytes: 400, ..LogConfig::default() };
        Self::on(TestDisk::default(), 4 << 20, small_segments, mutation).await
    }

    /// Starts a node with small WAL files, on a disk that persists only synced changes.
    async fn with_power_cuts(mutation: Mutation) -> Self {
        let disk = TestDisk::over(Arc::new(OverlayDisk::new(OverlayFaults::default())));
        Self::on(disk, SMALL_FILE, LogConfig::default(), mutation).await
    }

    async fn on(disk: TestDisk, wal_file_bytes: u64, log_defaults: LogConfig, mutation: Mutation) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let fatal = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&fatal);
        let mut faults = Faults::new(Arc::new(move |_| _ = counted.fetch_add(1, Ordering::SeqCst)));
        faults.mutation = mutation;
        let mut options = options_on(Arc::new(disk.clone()), dir.path(), &Clock::new());
        options.wal_file_bytes = wal_file_bytes;
        options.log_defaults = log_defaults;
        let seconds = Arc::new(AtomicU64::new(0));
        let clock = Arc::clone(&seconds);
        options.monotonic = Arc::new(move || Duration::from_secs(clock.load(Ordering::SeqCst)));
        let node = Node::start_with(options, faults, Arc::new(NoPeers)).await.unwrap();
        Self { disk, node, fatal, dir, seconds }
    }

    /// The paths of the WAL files.
    fn ring(&self) -> Vec<PathBuf> {
        let files = std::fs::read_dir(self.dir.path().join("wal")).unwrap();
        files.map(|file| file.unwrap().path()).filter(|path| is_wal(path)).collect()
    }

    /// Waits until a sync is blocked.
    async fn held_sync(&self) {
        let disk = self.disk.clone();
        tasks::spawn_blocking(move || disk.await_held_sync()).await.unwrap();
    }

    /// Starts a node from the state that a power cut would leave now, and checks that every (topic, value) in
    /// `acknowledged` survived. `arrives` selects which unsynced WAL writes reach the disk.
    async fn survives_power_cut(
        &self,
        acknowledged: &[(&'static str, String)],
        arrives: impl Fn(usize) -> bool,
    ) -> RuleResult {
        let left = tempfile::tempdir().unwrap();
        let unsynced = self.disk.at_one_instant(|| {
            copy_directory(self.dir.path(), left.path());
            self.disk.unsynced()
        });
        for (number, (path, position, bytes)) in unsynced.into_iter().enumerate() {
            if arrives(number) {
                let file = left.path().join(path.strip_prefix(self.dir.path()).unwrap());
                let file = std::fs::File::options().write(true).open(file).unwrap();
                std::os::unix::fs::FileExt::write_all_at(&file, &bytes, position).unwrap();
            }
        }
        let mut options = options_on(Arc::new(RealDisk), left.path(), &Clock::new());
        options.wal_file_bytes = SMALL_FILE;
        let node = Node::start(options).await.map_err(|error| format!("startup failed: {error}"))?;
        let missing = acknowledged.iter().find_map(|(topic, value)| {
            let partition = reopened(&node, topic);
            match partition.offsets() {
                Err(error) => Some(format!("{topic}: {error}")),
                Ok(_) => {
                    let lost = !values(&partition, 0).iter().any(|(_, found)| found == value);
                    lost.then(|| format!("{topic} lost {}", &value[..value.len().min(20)]))
                }
            }
        });
        node.abandon();
        missing.map_or(Ok(()), Err)
    }

    fn log_files(&self, partition: &Partition) -> Vec<PathBuf> {
        let dir = self.dir.path().join(format!("{}-{}", partition.topic(), partition.index()));
        let mut files: Vec<PathBuf> = std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
            .collect();
        files.sort();
        files
    }
}

fn copy_directory(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            std::fs::create_dir(&target).unwrap();
            copy_directory(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target)
                .unwrap_or_else(|error| panic!("{}: {error}", entry.path().display()));
        }
    }
}

/// A batch with a value of this size is always copied into the WAL. For a larger batch, the WAL may hold only a pointer
/// into the segment.
const INLINED_VALUE_BYTES: usize = 60 << 10;

/// A record value that takes up most of a group commit's size limit.
fn large(number: usize) -> String {
    format!("{number:<LARGE_BATCH$}")
}

/// Creates single-partition topics in one call, so that they share group commits.
async fn partitions(bench: &Bench, topics: &[&str]) -> Vec<Arc<Partition>> {
    let topic = |name: &&str| NewTopic {
        name: name.to_string(),
        partitions: vec![vec![NodeId(1)]],
        configs: Default::default(),
        is_pinned: false,
        is_automatic: false,
    };
    let created = bench.node.create_topics(topics.iter().map(topic).collect(), false).await;
    created.into_iter().map(|topic| bench.node.partition(topic.unwrap().id, 0).unwrap()).collect()
}

/// Gives all runnable tasks time to make progress.
async fn settle() {
    for _ in 0..50 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn is_wal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "wal")
}

/// Durability rule 1: a group commit's callbacks run only after it is durable.
async fn acks_wait_for_the_sync(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let orders = partition(&bench.node, "orders").await;
    let queue = Arc::new(CompletionQueue::default());
    // A planted bug may acknowledge the topic creation before it is synced, so wait for that sync.
    settle().await;
    bench.disk.hold_syncs(".wal");
    for (token, acks) in [(0, Acks::All), (1, Acks::Leader)] {
        orders.append(one_record_batch(), acks, Completion::Queue(Arc::clone(&queue), token));
    }
    let disk = bench.disk.clone();
    tasks::spawn_blocking(move || disk.await_held_sync()).await.unwrap();
    settle().await;
    let mut finished = Vec::new();
    queue.drain(&mut finished);
    let durable = orders.offsets().map_err(|error| error.to_string())?.durable_end;
    bench.disk.release_syncs();
    if !finished.is_empty() || durable != 0 {
        return Err(format!("acknowledged before the sync returned: {finished:?}, durable end {durable}"));
    }
    let mut rest = 2;
    while rest > 0 {
        queue.finished().await;
        queue.drain(&mut finished);
        rest -= finished.drain(..).len();
    }
    bench.node.shutdown().await;
    Ok(())
}

/// Durability rule 1: callbacks run in log index order. Otherwise the replica stops and acknowledges nothing more.
async fn acks_are_ordered(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let orders = partition(&bench.node, "orders").await;
    let queue = Arc::new(CompletionQueue::default());
    for token in 0..2 {
        let rounds = bench.node.context.flusher.stats().rounds;
        orders.append(one_record_batch(), Acks::Leader, Completion::Queue(Arc::clone(&queue), token));
        while bench.node.context.flusher.stats().rounds == rounds {
            settle().await;
        }
    }
    let mut finished = Vec::new();
    while finished.len() < 2 {
        queue.finished().await;
        queue.drain(&mut finished);
    }
    settle().await;
    let offline = orders.offsets().err().map(|error| error.to_string());
    if offline.is_some() {
        bench.node.abandon();
    } else {
        bench.node.shutdown().await;
    }
    offline.map_or(Ok(()), Err)
}

/// Durability rule 1: a group commit is not written until the previous one is durable. Otherwise the later commit could
/// survive a power cut that loses the earlier one. Recovery would treat that gap as corruption, and the node would not
/// start.
async fn no_round_overtakes_another(mutation: Mutation) -> RuleResult {
    const TOPICS: [&str; 4] = ["a", "b", "c", "d"];
    let bench = Bench::with_power_cuts(mutation).await;
    let partitions = partitions(&bench, &TOPICS).await;
    // This append syncs anything that the planted bug has left unsynced.
    partitions[0].append_committed(batch(&["first"])).await.map_err(|error| error.to_string())?;
    let queue = Arc::new(CompletionQueue::default());
    bench.disk.hold_syncs(".wal");
    let send = |token: usize, value: &str| {
        partitions[token].append(
            batch(&[value]),
            Acks::All,
            Completion::Queue(Arc::clone(&queue), token as u64),
        );
    };
    send(0, "small");
    bench.held_sync().await;
    // Queue three more batches, too large for a single group commit.
    for token in 1..TOPICS.len() {
        send(token, &large(token));
    }
    until("they are queued", || bench.node.context.flusher.stats().queued_bytes > 3 * LARGE_BATCH as u64)
        .await;
    let disk = bench.disk.clone();
    tasks::spawn_blocking(move || disk.let_one_pass()).await.unwrap();
    bench.held_sync().await;
    let acknowledged = vec![("a", "first".to_owned()), ("a", "small".to_owned())];
    let written = bench.disk.unsynced().len();
    let mut seen = Ok(());
    for subset in 0..1 << written {
        let survives = bench.survives_power_cut(&acknowledged, |number| subset >> number & 1 == 1).await;
        seen = seen.and(survives.map_err(|seen| format!("with rounds {subset:#b} of {written}: {seen}")));
    }
    bench.disk.release_syncs();
    bench.node.shutdown().await;
    seen
}

/// Appends four batches of this size to each of two topics, in one group commit. Returns the acknowledged records, and
/// how many bytes were added to the write-ahead log.
async fn append_in_one_round(bench: &Bench, bytes: usize) -> (Vec<(&'static str, String)>, u64) {
    const TOPICS: [&str; 2] = ["orders", "other"];
    let partitions = partitions(bench, &TOPICS).await;
    partitions[0].append_committed(batch(&["first"])).await.unwrap();
    let queue = Arc::new(CompletionQueue::default());
    bench.disk.hold_syncs(".wal");
    let before = bench.node.context.flusher.stats().bytes;
    partitions[0].append(batch(&["small"]), Acks::All, Completion::Queue(Arc::clone(&queue), 9));
    bench.held_sync().await;
    let mut acknowledged = vec![("orders", "first".to_owned()), ("orders", "small".to_owned())];
    for token in 0..8 {
        let value = format!("{token} {}", "v".repeat(bytes));
        let topic = token % TOPICS.len();
        let completion = Completion::Queue(Arc::clone(&queue), token as u64);
        partitions[topic].append(batch(&[&value]), Acks::All, completion);
        acknowledged.push((TOPICS[topic], value));
    }
    // Wait until the flusher has dequeued the batches. Otherwise they could be split over two group commits when the
    // blocked sync ends. That is harmless for batches under 64 KiB, which are copied into the WAL either way.
    let flusher = &bench.node.context.flusher;
    let is_taken = || bytes < 64 << 10 || flusher.queue().drain();
    let is_gathered = || flusher.stats().queued_bytes > 8 * bytes as u64 && is_taken();
    until("they are in the next round", is_gathered).await;
    bench.disk.release_syncs();
    let mut finished = Vec::new();
    until("all are acknowledged", || {
        queue.drain(&mut finished);
        finished.len() == 9 || bench.fatal.load(Ordering::SeqCst) > 0
    })
    .await;
    acknowledged.retain(|(_, value)| {
        let token = value.split(' ').next().and_then(|token| token.parse().ok()).unwrap_or(9);
        value == "first" || finished.iter().any(|(finished, result)| *finished == token && result.is_ok())
    });
    (acknowledged, bench.node.context.flusher.stats().bytes - before)
}

/// Durability rule 1: if the WAL stores only a pointer to a batch, the batch must be durable in its segment before the
/// pointer becomes durable. Also checks that the batch is not written to the WAL as well.
async fn placed_batches_are_durable_first(mutation: Mutation) -> RuleResult {
    let disk = TestDisk::over(Arc::new(OverlayDisk::new(OverlayFaults::default())));
    let bench = Bench::on(disk, 4 << 20, LogConfig::default(), mutation).await;
    let (acknowledged, written) = append_in_one_round(&bench, 150 << 10).await;
    assert_eq!(acknowledged.len(), 10);
    assert!(written < 100 << 10, "{written} bytes of rounds: they hold the batches");
    let seen = bench.survives_power_cut(&acknowledged, |_| true).await;
    bench.node.shutdown().await;
    seen
}

/// Durability rule 2: saving a vote returns only once its WAL record is durable.
async fn votes_wait_for_the_sync(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let group = bench.node.bare_partition();
    let mut log = RaftLog::new(Arc::clone(&group));
    // The planted bug may acknowledge the votes of the startup before they are synced, so wait for that sync.
    settle().await;
    bench.disk.hold_syncs(".wal");
    let vote = vote_to_raft(Vote { term: 3, node: 0, committed: false });
    let saving = tasks::spawn(async move { log.save_vote(&vote).await });
    let disk = bench.disk.clone();
    tasks::spawn_blocking(move || disk.await_held_sync()).await.unwrap();
    settle().await;
    let early = saving.is_finished();
    bench.disk.release_syncs();
    saving.await.unwrap().map_err(|error| error.to_string())?;
    bench.node.abandon();
    if early { Err("a vote was acknowledged before its round was durable".to_owned()) } else { Ok(()) }
}

/// Creates a partition with `count` single-record batches and no Raft task.
async fn filled(bench: &Bench, count: u64) -> (Arc<Partition>, RaftLog) {
    let group = bench.node.bare_partition();
    let mut log = RaftLog::new(Arc::clone(&group));
    for index in 0..count {
        storage_model::append_one(&mut log, LogId { term: 1, index }).await;
    }
    (group, log)
}

/// Durability rule 3: a truncation's WAL record must be durable before the file is truncated. `truncate_after` returns
/// only after both steps.
async fn truncation_is_logged_before_the_file_is_truncated(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let (group, mut log) = filled(&bench, 3).await;
    bench.disk.take_events();
    bench.disk.hold_syncs(".wal");
    let cutting =
        tasks::spawn(async move { log.truncate_after(Some(to_raft(LogId { term: 1, index: 0 }))).await });
    let disk = bench.disk.clone();
    tasks::spawn_blocking(move || disk.await_held_sync()).await.unwrap();
    settle().await;
    let before = bench.disk.take_events();
    let early = cutting.is_finished();
    bench.disk.release_syncs();
    cutting.await.unwrap().map_err(|error| error.to_string())?;
    let after = bench.disk.take_events();
    let _ = &group;
    bench.node.abandon();
    let cuts = |events: &[Event]| {
        events.iter().any(|event| matches!(event, Event::Cut(path) | Event::Removed(path) if !is_wal(path)))
    };
    match (cuts(&before), early, cuts(&after)) {
        (true, ..) => Err(format!("a file was cut before its record was durable: {before:?}")),
        (_, true, _) => Err("a truncation returned before its record was durable".to_owned()),
        (_, _, false) => Err(format!("a truncation returned before the file was cut: {after:?}")),
        _ => Ok(()),
    }
}

/// Durability rule 4: the checkpointed commit index never exceeds the durable log end.
async fn a_checkpoint_is_never_above_its_log(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let (group, _log) = filled(&bench, 3).await;
    // openraft's commit index may be ahead of the local disk.
    group.pretend_applied(LogId { term: 1, index: 9 });
    bench.node.shutdown().await;
    let checkpoint = Checkpoint::load(&log_store::disk::RealDisk, bench.dir.path()).unwrap().unwrap();
    let state = checkpoint.groups.get(group.replica()).ok_or("the group is not in the checkpoint")?;
    if state.committed > state.end.last {
        return Err(format!("committed {:?} above the end {:?}", state.committed, state.end.last));
    }
    Ok(())
}

/// Durability rule 4: a purge beyond the end of a non-empty log is rejected unless a snapshot covers the purged range.
/// The node keeps running after the rejection.
async fn a_purge_above_the_end_is_rejected(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let orders = partition(&bench.node, "orders").await;
    let (group, mut log) = filled(&bench, 3).await;
    log.purges_beyond_end = mutation == Mutation::PurgedBeyondEnd;
    let purged = log.purge(to_raft(LogId { term: 1, index: 9 })).await;
    let (sender, reached) = oneshot::channel();
    group.lane().push(Work::barrier(group.replica(), sender));
    let after = match reached.await {
        Ok(()) => orders.append_committed(one_record_batch()).await,
        Err(_) => Err(ReplicationError::Stopping),
    };
    let fatal = bench.fatal.load(Ordering::SeqCst);
    let Bench { node, dir, .. } = bench;
    node.abandon();
    drop((node, group, log, orders));
    let options = options_on(Arc::new(RealDisk), dir.path(), &Clock::new());
    let recovered = Opened::recover(&options).map_err(|error| error.to_string())?.recovered;
    let kept = recovered.groups.iter().find(|group| group.state.topic == "suite").map(|group| &group.log);
    match (&purged, kept) {
        (Err(_), Some(Ok(log))) if after.is_ok() && fatal == 0 => {
            assert_eq!((log.floor(), log.last_log_id()), (None, Some(LogId { term: 1, index: 2 })));
            Ok(())
        }
        _ => Err(format!("{purged:?}, then {after:?}, {fatal} fatal errors; after a restart {kept:?}")),
    }
}

/// Appends to "orders" until the WAL is full enough to trigger a checkpoint. Returns the acknowledged records.
async fn append_until_checkpoint(
    bench: &Bench,
    orders: &Arc<Partition>,
) -> Result<Vec<(&'static str, String)>, String> {
    let mut acknowledged = Vec::new();
    while !bench.node.context.flusher.is_checkpointing() {
        let value = large(acknowledged.len());
        orders.append_committed(batch(&[&value])).await.map_err(|error| error.to_string())?;
        acknowledged.push(("orders", value));
    }
    Ok(acknowledged)
}

/// Segments are synced before writing the checkpoint that relies on their contents.
async fn segments_are_durable_before_their_checkpoint(mutation: Mutation) -> RuleResult {
    let bench = Bench::with_power_cuts(mutation).await;
    let orders = partition(&bench.node, "orders").await;
    bench.disk.hold_syncs(".log");
    let acknowledged = append_until_checkpoint(&bench, &orders).await?;
    bench.held_sync().await;
    let seen = bench.survives_power_cut(&acknowledged, |_| true).await;
    bench.disk.release_syncs();
    bench.node.shutdown().await;
    seen
}

/// Checkpoint rule: WAL files are reused only after the checkpoint is durable.
async fn files_are_free_once_the_checkpoint_is_durable(mutation: Mutation) -> RuleResult {
    let bench = Bench::with_power_cuts(mutation).await;
    const OTHERS: [&str; 5] = ["a", "b", "c", "d", "e"];
    let orders = partition(&bench.node, "orders").await;
    let others = partitions(&bench, &OTHERS).await;
    bench.disk.hold_syncs("checkpoint.tmp");
    let mut acknowledged = append_until_checkpoint(&bench, &orders).await?;
    bench.held_sync().await;
    // Append more than the WAL can hold, so that some appends wait for the checkpoint.
    let queue = Arc::new(CompletionQueue::default());
    for (number, other) in others.iter().enumerate() {
        let completion = Completion::Queue(Arc::clone(&queue), number as u64);
        other.append(batch(&[&large(number)]), Acks::All, completion);
    }
    let mut finished = Vec::new();
    until("the ring is full, or all are acknowledged", || {
        queue.drain(&mut finished);
        let whole = bench.ring().len() == RING_FILES;
        finished.len() == OTHERS.len() || whole && bench.node.context.flusher.is_full(LARGE_BATCH)
    })
    .await;
    for (number, result) in &finished {
        result.clone().map_err(|error| error.to_string())?;
        acknowledged.push((OTHERS[*number as usize], large(*number as usize)));
    }
    let seen = bench.survives_power_cut(&acknowledged, |_| true).await;
    bench.disk.release_syncs();
    bench.node.shutdown().await;
    seen
}

/// Durability rule 5: a file is deleted only after the WAL record that makes it obsolete is durable.
async fn files_are_deleted_after_their_purge(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let (group, mut log) = filled(&bench, 20).await;
    let files = bench.log_files(&group);
    assert!(files.len() > 3, "{files:?}");
    bench.disk.take_events();
    bench.disk.hold_syncs(".wal");
    log.purge(to_raft(LogId { term: 1, index: 15 })).await.map_err(|error| error.to_string())?;
    let disk = bench.disk.clone();
    tasks::spawn_blocking(move || disk.await_held_sync()).await.unwrap();
    settle().await;
    let early = bench.log_files(&group);
    bench.disk.release_syncs();
    while bench.log_files(&group).len() == files.len() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    bench.node.abandon();
    if early == files {
        Ok(())
    } else {
        Err(format!("{files:?} became {early:?} before the purge was durable"))
    }
}

/// Durability rule 5: a deleted partition's directory is renamed only after the deletion's WAL record is durable.
async fn a_directory_stays_until_its_deletion_is_durable(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let orders = partition(&bench.node, "orders").await;
    orders.append_committed(batch(&["kept"])).await.map_err(|error| error.to_string())?;
    let there = || bench.dir.path().join("orders-0").exists();
    bench.disk.hold_syncs(".wal");
    let node = Arc::clone(&bench.node);
    let dropping = tasks::spawn(async move { node.drop_partitions(vec![orders]).await });
    bench.held_sync().await;
    settle().await;
    let early = !there();
    bench.disk.release_syncs();
    dropping.await.unwrap().map_err(|error| error.to_string())?;
    assert!(!there(), "it is gone in the end");
    bench.node.abandon();
    if early { Err("it was removed before its deletion was durable".to_owned()) } else { Ok(()) }
}

/// Durability rule 2: installing a snapshot returns only once its WAL record is durable.
async fn an_installed_snapshot_waits_for_its_round(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let (group, _log) = filled(&bench, 3).await;
    let mut machine = StateMachine::new(Arc::clone(&group));
    let contents = SnapshotContents {
        log_id: Some(LogId { term: 2, index: 40 }),
        next_offset: 40,
        local_start: 40,
        ..SnapshotContents::default()
    };
    bench.disk.hold_syncs(".wal");
    let installing =
        tasks::spawn(async move { machine.install_snapshot(&contents.meta(), contents.clone()).await });
    bench.held_sync().await;
    settle().await;
    let (early, files) = (installing.is_finished(), bench.log_files(&group).len());
    bench.disk.release_syncs();
    installing.await.unwrap().map_err(|error| error.to_string())?;
    bench.node.abandon();
    match (early, files) {
        (true, _) => Err("a snapshot was installed before its round was durable".to_owned()),
        (_, 0) => Err("its files were deleted before its round was durable".to_owned()),
        _ => Ok(()),
    }
}

/// Durability rule 5: installing a snapshot returns only after the old files are deleted, because the next append may
/// reuse their names.
async fn installed_files_are_gone_when_it_returns(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let (group, _log) = filled(&bench, 20).await;
    let mut machine = StateMachine::new(Arc::clone(&group));
    let contents = SnapshotContents {
        log_id: Some(LogId { term: 2, index: 40 }),
        next_offset: 40,
        local_start: 40,
        ..SnapshotContents::default()
    };
    let installed = machine.install_snapshot(&contents.meta(), contents.clone()).await;
    let left = bench.log_files(&group);
    installed.map_err(|error| error.to_string())?;
    bench.node.abandon();
    if left.is_empty() { Ok(()) } else { Err(format!("{left:?} are still there")) }
}

/// Durability rule 6: a disk-full error in one partition stops only that partition, which then restarts automatically.
async fn a_full_disk_stops_one_group_alone(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let (orders, other) = (partition(&bench.node, "orders").await, partition(&bench.node, "other").await);
    orders.append_committed(batch(&["a"])).await.map_err(|error| error.to_string())?;
    other.append_committed(batch(&["a"])).await.map_err(|error| error.to_string())?;
    bench.disk.fail_writes("orders-0/00000000000000000000.log", io::ErrorKind::StorageFull);
    // Block the WAL sync, so that both partitions' appends land in one group commit.
    bench.disk.hold_syncs(".wal");
    let queue = Arc::new(CompletionQueue::default());
    other.append(batch(&["b"]), Acks::All, Completion::Queue(Arc::clone(&queue), 9));
    let disk = bench.disk.clone();
    tasks::spawn_blocking(move || disk.await_held_sync()).await.unwrap();
    orders.append(batch(&["b"]), Acks::All, Completion::Queue(Arc::clone(&queue), 0));
    other.append(batch(&["c"]), Acks::All, Completion::Queue(Arc::clone(&queue), 1));
    settle().await;
    bench.disk.release_syncs();
    let mut finished = Vec::new();
    // With the planted bug, an append never completes.
    for _ in 0..if mutation == Mutation::None { 200 } else { 20 } {
        settle().await;
        queue.drain(&mut finished);
        if finished.len() == 3 {
            break;
        }
    }
    let result = |token| finished.iter().find(|(which, _)| *which == token).map(|(_, result)| result.clone());
    match (result(0), result(1)) {
        (Some(Err(_)), Some(Ok(_))) => {}
        (failed, kept) => {
            return Err(format!("the full group's append ended with {failed:?}, the other's with {kept:?}"));
        }
    }
    // The failed batch is not visible, and the partition restarts at its last durable log entry.
    bench.disk.heal_writes();
    bench.node.context.space.forget();
    for attempt in 0.. {
        match orders.append_committed(batch(&["again"])).await {
            Ok(appended) if appended.base_offset == 1 => break,
            Ok(appended) => return Err(format!("the failed batch left a gap: {appended:?}")),
            Err(error) if attempt == 200 => return Err(format!("it does not start again: {error}")),
            Err(_) => settle().await,
        }
    }
    assert_eq!(bench.fatal.load(Ordering::SeqCst), 0);
    bench.node.shutdown().await;
    Ok(())
}

/// Durability rule 6: a failed sync is fatal, even if a retry would succeed.
async fn a_failed_sync_is_final(mutation: Mutation) -> RuleResult {
    let bench = Bench::new(mutation).await;
    let orders = partition(&bench.node, "orders").await;
    bench.disk.fail_next_sync(".wal");
    let queue = Arc::new(CompletionQueue::default());
    for token in 0..3 {
        orders.append(one_record_batch(), Acks::All, Completion::Queue(Arc::clone(&queue), token));
        settle().await;
    }
    let mut finished = Vec::new();
    queue.drain(&mut finished);
    let fatal = bench.fatal.load(Ordering::SeqCst);
    if finished.iter().any(|(_, result)| result.is_ok()) {
        return Err(format!("acknowledged after a failed sync: {finished:?}"));
    }
    if fatal == 0 { Err("the failed sync was not reported".to_owned()) } else { Ok(()) }
}

/// Acknowledging before the sync is detected.
#[tokio::test]
async fn rule_1_acks_wait_for_the_sync() {
    acks_wait_for_the_sync(Mutation::None).await.unwrap();
    acks_wait_for_the_sync(Mutation::AckBeforeSync).await.unwrap_err();
}

/// Out-of-order acknowledgements are detected, in release builds too.
#[tokio::test]
async fn rule_1_acks_are_ordered() {
    acks_are_ordered(Mutation::None).await.unwrap();
    let seen = acks_are_ordered(Mutation::AcksOutOfOrder).await.unwrap_err();
    assert!(seen.contains("was reported durable after"), "{seen}");
}

/// Writing a WAL round before the previous one is durable is detected.
#[tokio::test]
async fn rule_1_no_round_overtakes_another() {
    no_round_overtakes_another(Mutation::None).await.unwrap();
    let seen = no_round_overtakes_another(Mutation::RoundBeforeRound).await.unwrap_err();
    assert!(seen.contains("startup failed"), "{seen}");
}

/// Writing a WAL round before syncing the segments that it references is detected.
#[tokio::test]
async fn rule_1_placed_batches_are_durable_first() {
    placed_batches_are_durable_first(Mutation::None).await.unwrap();
    placed_batches_are_durable_first(Mutation::RoundBeforeItsSegments).await.unwrap_err();
}

/// If a group commit has few bytes per segment, or few bytes in total, one WAL sync is cheaper than syncing each
/// segment. The batches are then copied into the WAL.
#[tokio::test]
async fn small_rounds_inline_their_batches() {
    for (bytes, is_held) in [(40 << 10, true), (63 << 10, true), (80 << 10, false), (200 << 10, false)] {
        let bench = Bench::on(TestDisk::default(), 4 << 20, LogConfig::default(), Mutation::None).await;
        let (_, written) = append_in_one_round(&bench, bytes).await;
        assert_eq!(written > 8 * bytes as u64, is_held, "{written} of 8 x {bytes} bytes");
        let orders = reopened(&bench.node, "orders");
        let before = bench.node.context.flusher.stats().bytes;
        orders.append_committed(batch(&[&"v".repeat(200 << 10)])).await.unwrap();
        assert!(
            bench.node.context.flusher.stats().bytes - before > 200 << 10,
            "a single batch is stored inline in the WAL"
        );
        bench.node.shutdown().await;
    }
}

/// Failure to sync a segment that a WAL round references is fatal.
#[tokio::test]
async fn rule_6_a_failed_sync_of_placed_batches_is_final() {
    let bench = Bench::on(TestDisk::default(), 4 << 20, LogConfig::default(), Mutation::None).await;
    bench.disk.fail_next_sync("other-0/00000000000000000000.log");
    let (acknowledged, _) = append_in_one_round(&bench, 150 << 10).await;
    assert_eq!(bench.fatal.load(Ordering::SeqCst), 1);
    let written: Vec<_> = acknowledged.iter().map(|(_, value)| value.as_str()).collect();
    assert_eq!(written, ["first", "small"], "acknowledged after a failed sync");
    bench.node.abandon();
}

/// Reporting a snapshot as installed before its WAL record is durable is detected.
#[tokio::test]
async fn rule_2_installed_snapshots_wait_for_the_sync() {
    an_installed_snapshot_waits_for_its_round(Mutation::None).await.unwrap();
    an_installed_snapshot_waits_for_its_round(Mutation::InstalledBeforeItsRound).await.unwrap_err();
}

/// Accepting a purge beyond the log end is detected.
#[tokio::test]
async fn rule_4_a_purge_above_the_end_is_rejected() {
    a_purge_above_the_end_is_rejected(Mutation::None).await.unwrap();
    a_purge_above_the_end_is_rejected(Mutation::PurgedBeyondEnd).await.unwrap_err();
}

/// Writing a checkpoint before its segments are durable is detected.
#[tokio::test]
async fn a_checkpoint_follows_its_segments() {
    segments_are_durable_before_their_checkpoint(Mutation::None).await.unwrap();
    segments_are_durable_before_their_checkpoint(Mutation::CheckpointBeforeSegments).await.unwrap_err();
}

/// Reusing WAL files before the checkpoint is durable is detected.
#[tokio::test]
async fn wal_files_are_reused_only_after_a_checkpoint() {
    files_are_free_once_the_checkpoint_is_durable(Mutation::None).await.unwrap();
    files_are_free_once_the_checkpoint_is_durable(Mutation::ReleaseBeforeCheckpoint).await.unwrap_err();
}

/// Granting a vote before it is durable is detected.
#[tokio::test]
async fn rule_2_votes_wait_for_the_sync() {
    votes_wait_for_the_sync(Mutation::None).await.unwrap();
    votes_wait_for_the_sync(Mutation::VotePastTheQueue).await.unwrap_err();
}

/// Truncating a file before the WAL record is durable is detected.
#[tokio::test]
async fn rule_3_truncation_is_logged_first() {
    truncation_is_logged_before_the_file_is_truncated(Mutation::None).await.unwrap();
    truncation_is_logged_before_the_file_is_truncated(Mutation::FileCutBeforeItsRecord).await.unwrap_err();
}

/// A checkpointed commit index beyond the log end is detected.
#[tokio::test]
async fn rule_4_a_checkpoint_is_clamped() {
    a_checkpoint_is_never_above_its_log(Mutation::None).await.unwrap();
    a_checkpoint_is_never_above_its_log(Mutation::CheckpointUnclamped).await.unwrap_err();
}

/// Unlinking a file before its purge is durable is detected.
#[tokio::test]
async fn rule_5_files_are_deleted_after_their_purge() {
    files_are_deleted_after_their_purge(Mutation::None).await.unwrap();
    files_are_deleted_after_their_purge(Mutation::UnlinkedBeforePurge).await.unwrap_err();
}

/// Renaming a directory before the replica's deletion is durable is detected.
#[tokio::test]
async fn rule_5_directories_are_renamed_after_durable_deletion() {
    a_directory_stays_until_its_deletion_is_durable(Mutation::None).await.unwrap();
    a_directory_stays_until_its_deletion_is_durable(Mutation::MovedAsideBeforeDropped).await.unwrap_err();
}

/// A snapshot install that returns before the old files are deleted is detected.
#[tokio::test]
async fn rule_5_installed_files_are_gone() {
    installed_files_are_gone_when_it_returns(Mutation::None).await.unwrap();
    installed_files_are_gone_when_it_returns(Mutation::InstalledBeforeFilesAreGone).await.unwrap_err();
}

/// A disk-full error that spreads to another partition is detected.
#[tokio::test]
async fn rule_6_a_full_disk_stops_one_group_alone() {
    a_full_disk_stops_one_group_alone(Mutation::None).await.unwrap();
    a_full_disk_stops_one_group_alone(Mutation::ErrorSpreads).await.unwrap_err();
}

/// An acknowledgement after a failed sync is detected.
#[tokio::test]
async fn rule_6_a_failed_sync_is_final() {
    a_failed_sync_is_final(Mutation::None).await.unwrap();
    a_failed_sync_is_final(Mutation::FailedSyncIgnored).await.unwrap_err();
}

/// After a write error other than disk full, the failed batch is not visible, other partitions continue, and the next
/// batch reuses its offset.
#[tokio::test]
async fn a_failed_write_is_not_visible() {
    let bench = Bench::new(Mutation::None).await;
    let (orders, other) = (partition(&bench.node, "orders").await, partition(&bench.node, "other").await);
    orders.append_committed(batch(&["a"])).await.unwrap();
    bench.disk.fail_writes("orders-0/00000000000000000000.log", io::ErrorKind::Other);
    orders.append_committed(batch(&["lost"])).await.unwrap_err();
    assert_eq!(other.append_committed(batch(&["b"])).await.unwrap().base_offset, 0);
    bench.disk.heal_writes();
    let mut attempts = 0;
    let appended = loop {
        match orders.append_committed(batch(&["again"])).await {
            Ok(appended) => break appended,
            Err(error) => assert!(attempts < 200, "it does not start again: {error}"),
        }
        attempts += 1;
        settle().await;
    };
    assert_eq!(appended.base_offset, 1);
    assert_eq!(values(&orders, 0), [(0, "a".to_owned()), (1, "again".to_owned())]);
    assert_eq!(bench.fatal.load(Ordering::SeqCst), 0);
    bench.node.shutdown().await;
}

/// A group commit always fits in one WAL file, however many appends openraft merges.
#[tokio::test]
async fn merged_appends_fit_into_the_ring() {
    let bench = Bench::with_power_cuts(Mutation::None).await;
    let orders = partition(&bench.node, "orders").await;
    let queue = Arc::new(CompletionQueue::default());
    let value = "v".repeat(LARGE_BATCH / 8);
    for token in 0..60 {
        orders.append(batch(&[&value]), Acks::All, Completion::Queue(Arc::clone(&queue), token));
    }
    let mut finished = Vec::new();
    until("all are acknowledged", || {
        queue.drain(&mut finished);
        finished.len() == 60
    })
    .await;
    for (token, result) in finished {
        assert_eq!(result.unwrap().base_offset, token as i64);
    }
    for file in bench.ring() {
        assert_eq!(std::fs::metadata(&file).unwrap().len(), SMALL_FILE, "{} grew", file.display());
    }
    bench.node.shutdown().await;
}

/// Segment data is written back in chunks, leaving little for the final sync, so a concurrent WAL sync waits for at
/// most one chunk.
#[tokio::test]
async fn segments_are_written_back_in_chunks() {
    let bench = Bench::on(TestDisk::default(), 4 << 20, LogConfig::default(), Mutation::None).await;
    let orders = partition(&bench.node, "orders").await;
    let value = "v".repeat(INLINED_VALUE_BYTES);
    while !bench.node.context.flusher.is_checkpointing() {
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    until("there is a checkpoint", || !bench.node.context.flusher.is_checkpointing()).await;
    let pieces = bench.disk.take_events().into_iter().filter_map(|event| match event {
        Event::WroteBack(path, range) if is_log_of_orders(&path) => Some(range),
        _ => None,
    });
    let pieces: Vec<_> = pieces.collect();
    // The checkpoint starts at 16 MiB. It starts earlier if the machine is so slow that the node appears idle. One more
    // batch may be appended after the checkpoint starts.
    let (end, size) = (pieces.last().map_or(0, |last| last.end), orders.size());
    assert!(size > 3 << 20 && end + 2 * INLINED_VALUE_BYTES as u64 > size, "{size} bytes: {pieces:?}");
    assert!(pieces.iter().all(|piece| piece.end - piece.start <= 4 << 20), "{pieces:?}");
    assert!(pieces.windows(2).all(|pair| pair[0].end == pair[1].start), "{pieces:?}");
    bench.node.shutdown().await;
}

/// Segment data is written back long before the sync. Otherwise the OS would flush it all in one burst.
#[tokio::test]
async fn segments_are_written_back_before_their_sync() {
    // Creating a WAL file takes priority over write-back. Use a large WAL file, so that no new file is needed.
    let bench = Bench::on(TestDisk::default(), 16 << 20, LogConfig::default(), Mutation::None).await;
    let orders = partition(&bench.node, "orders").await;
    let value = "v".repeat(INLINED_VALUE_BYTES);
    for _ in 0..(10 << 20) / INLINED_VALUE_BYTES {
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    let mut events = Vec::new();
    until("most of it went to the disk", || {
        events.extend(bench.disk.take_events());
        let ends = events.iter().filter_map(|event| match event {
            Event::WroteBack(path, range) if is_log_of_orders(path) => Some(range.end),
            _ => None,
        });
        ends.max().is_some_and(|end| end > 8 << 20)
    })
    .await;
    assert!(!events.iter().any(|event| matches!(event, Event::Synced(path) if is_log_of_orders(path))));
    bench.node.shutdown().await;
}

fn is_log_of_orders(path: &Path) -> bool {
    path.ends_with("00000000000000000000.log") && path.to_string_lossy().contains("orders")
}

/// Background write-back is limited to twice the bytes that the node writes, plus a small allowance after a pause. It
/// is unlimited while the flusher is waiting.
#[test]
fn writeback_follows_the_write_rate() {
    let dir = tempfile::tempdir().unwrap();
    let fatal: crate::storage::flusher::Fatal = Arc::new(|error| panic!("{error}"));
    let files = Files::start(
        Arc::new(TestDisk::default()),
        dir.path().to_owned(),
        Vec::new(),
        super::TUNING.idle_after,
        fatal,
    )
    .unwrap();
    let allowed = |bytes: u64| files.next_chunk(bytes);
    assert_eq!(allowed(1 << 20), Some(256 << 10), "after an idle period");
    files.wrote(Vec::new(), 1 << 20);
    assert_eq!(allowed(1 << 20), Some(1 << 20));
    assert_eq!(allowed(100), Some(100));
    assert_eq!(allowed(8 << 20), Some((1 << 20) - 100));
    files.wrote(Vec::new(), 1 << 30);
    assert_eq!(allowed(8 << 20), Some(4 << 20), "the largest piece");
    files.set_unthrottled(true);
    assert_eq!(allowed(8 << 20), None);
    files.set_unthrottled(false);
    assert!(allowed(8 << 20).is_some());
    files.stop();
}

/// When free space is below the reserve, produce is rejected and reads continue. Produce resumes automatically, but not
/// immediately.
#[tokio::test]
async fn a_nearly_full_disk_rejects_produce_and_resumes() {
    let bench = Bench::new(Mutation::None).await;
    let orders = partition(&bench.node, "orders").await;
    let offsets = partition(&bench.node, "__consumer_offsets").await;
    let disguised = partition(&bench.node, "__orders").await;
    orders.append_committed(one_record_batch()).await.unwrap();
    let reserve = (4 << 20) * 8 * 9 / 8;
    bench.disk.set_free(reserve - 1);
    bench.node.context.space.forget();
    let rejected = orders.append_committed(one_record_batch()).await;
    assert!(matches!(rejected, Err(ReplicationError::DiskFull { .. })), "{rejected:?}");
    assert_eq!(crate::tests::values(&orders, 0).len(), 1, "reads still succeed");
    // Internal topics may use the reserved disk space. A client topic with an internal-looking name may not.
    assert!(bench.node.next_producer_id().await.is_ok());
    assert_eq!(offsets.append_committed(one_record_batch()).await.unwrap().base_offset, 0);
    let rejected = disguised.append_committed(one_record_batch()).await;
    assert!(matches!(rejected, Err(ReplicationError::DiskFull { .. })), "{rejected:?}");
    bench.disk.set_free(reserve + 1);
    bench.node.context.space.forget();
    assert!(
        orders.append_committed(one_record_batch()).await.is_err(),
        "slightly more free space causes no flapping"
    );
    bench.disk.set_free(reserve * 2);
    bench.node.context.space.forget();
    assert_eq!(orders.append_committed(one_record_batch()).await.unwrap().base_offset, 1);
    bench.node.shutdown().await;
}

/// Appends more than the WAL can hold, while checkpoints fail because the disk is full.
async fn fill_the_ring(bench: &Bench, queue: &Arc<CompletionQueue>) -> usize {
    const APPENDED: usize = 40;
    let orders = partition(&bench.node, "orders").await;
    orders.append_committed(batch(&["first"])).await.unwrap();
    bench.disk.fail_writes("/checkpoint.tmp", io::ErrorKind::StorageFull);
    for token in 0..APPENDED {
        orders.append(batch(&[&large(token)]), Acks::All, Completion::Queue(Arc::clone(queue), token as u64));
    }
    // Before advancing the clock, wait until the flusher has seen the checkpoint fail and has read the time.
    let rejected =
        |count| bench.disk.rejected_writes() == count && !bench.node.context.flusher.is_checkpointing();
    until("a checkpoint fails on the full disk", || rejected(1)).await;
    bench.seconds.store(1, Ordering::SeqCst);
    until("the next one, too", || rejected(2)).await;
    APPENDED
}

/// A checkpoint that fails on a full disk is not fatal. The previous checkpoint stays valid, and appends wait while the
/// WAL is full and resume once a checkpoint succeeds.
#[tokio::test]
async fn a_checkpoint_is_retried_after_a_full_disk() {
    let bench = Bench::with_power_cuts(Mutation::None).await;
    let queue = Arc::new(CompletionQueue::default());
    let appended = fill_the_ring(&bench, &queue).await;
    let mut finished = Vec::new();
    queue.drain(&mut finished);
    assert!(finished.len() < appended, "all were acknowledged");
    bench.disk.heal_writes();
    bench.seconds.store(2, Ordering::SeqCst);
    until("all are acknowledged", || {
        queue.drain(&mut finished);
        finished.len() == appended
    })
    .await;
    assert!(finished.iter().all(|(_, result)| result.is_ok()));
    assert_eq!(bench.fatal.load(Ordering::SeqCst), 0);
    bench.node.shutdown().await;
}

/// A node can shut down even if the WAL is full and there is no space for a checkpoint. Acknowledged records survive
/// the restart.
#[tokio::test]
async fn a_node_without_space_for_a_checkpoint_stops() {
    let bench = Bench::with_power_cuts(Mutation::None).await;
    let queue = Arc::new(CompletionQueue::default());
    let appended = fill_the_ring(&bench, &queue).await;
    bench.node.shutdown().await;
    assert_eq!(bench.fatal.load(Ordering::SeqCst), 0);
    let mut finished = Vec::new();
    queue.drain(&mut finished);
    let mut acknowledged = vec![("orders", "first".to_owned())];
    let written = finished.into_iter().filter(|(_, result)| result.is_ok());
    acknowledged.extend(written.map(|(token, _)| ("orders", large(token as usize))));
    assert!(acknowledged.len() <= appended, "all were acknowledged");
    bench.survives_power_cut(&acknowledged, |_| false).await.unwrap();
}

/// If there is no space for another WAL file, the existing files are reused. The WAL grows once space is available, and
/// growth is not retried on every group commit.
#[tokio::test]
async fn a_wal_ring_that_cannot_grow_reuses_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let disk = TestDisk::default();
    let seconds = Arc::new(AtomicU64::new(0));
    let clock = Arc::clone(&seconds);
    let mut options = options_on(Arc::new(disk.clone()), dir.path(), &Clock::new());
    options.monotonic = Arc::new(move || Duration::from_secs(clock.load(Ordering::SeqCst)));
    let node = Node::start(options).await.unwrap();
    let orders = partition(&node, "orders").await;
    let ring = |number: usize| dir.path().join(format!("wal/{number}.wal"));
    let value = "v".repeat(INLINED_VALUE_BYTES);
    // The second WAL file is created once the first is in use.
    let mut before = 0;
    while !ring(1).exists() {
        orders.append_committed(batch(&[&value])).await.unwrap();
        before += 1;
    }
    disk.fail_reservations(Some(".wal.tmp"));
    disk.take_events();
    // Write five times the capacity of the two 4 MiB WAL files.
    let appends = (40 << 20) / INLINED_VALUE_BYTES as i64;
    for offset in 0..appends {
        let appended = orders.append_committed(batch(&[&value]));
        let appended = tokio::time::timeout(Duration::from_secs(60), appended).await;
        assert_eq!(appended.expect("a produce hangs").unwrap().base_offset, before + offset);
    }
    let attempts = |events: &[Event]| {
        let removed = |event: &&Event| matches!(event, Event::Removed(path) if path.ends_with("2.wal.tmp"));
        events.iter().filter(removed).count()
    };
    assert_eq!(attempts(&disk.take_events()), 1, "no second passed by the node's clock");
    assert!(!ring(2).exists() && !dir.path().join("wal/2.wal.tmp").exists());
    disk.fail_reservations(None);
    // Block checkpoints. A checkpoint would make the two existing WAL files reusable, and the node would not need a
    // third.
    disk.hold_syncs("checkpoint.tmp");
    seconds.store(1, Ordering::SeqCst);
    let more = (10 << 20) / INLINED_VALUE_BYTES as i64;
    for _ in 0..more {
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    assert!(ring(2).exists());
    disk.release_syncs();
    node.shutdown().await;
    drop((orders, node));
    let node = Node::start(options_on(Arc::new(disk), dir.path(), &Clock::new())).await.unwrap();
    assert_eq!(node.partitions()[0].2.offsets().unwrap().high_watermark, before + appends + more);
    node.shutdown().await;
}

/// Topic creation that fails on a full disk leaves no partial topic, and can be retried.
#[tokio::test]
async fn failed_topic_creation_leaves_nothing_behind() {
    let bench = Bench::new(Mutation::None).await;
    bench.disk.fail_dirs(true);
    let topic = |partitions| NewTopic {
        name: "orders".to_owned(),
        partitions: vec![vec![NodeId(1)]; partitions],
        configs: Default::default(),
        is_pinned: false,
        is_automatic: false,
    };
    let rejected = bench.node.create_topics(vec![topic(3)], false).await;
    assert!(
        matches!(rejected[0], Err(MetadataError::Replication(ReplicationError::Storage(_)))),
        "{rejected:?}"
    );
    assert!(!bench.node.metadata().topics.contains_key("orders"));
    assert!(bench.node.partitions().is_empty());
    bench.disk.fail_dirs(false);
    let made = bench.node.create_topics(vec![topic(3)], false).await;
    let id = made[0].as_ref().unwrap().id;
    for index in 0..3 {
        let partition = bench.node.partition(id, index).unwrap();
        assert_eq!(partition.append_committed(one_record_batch()).await.unwrap().base_offset, 0);
    }
    bench.node.shutdown().await;
}

/// Topic deletion reports an error if the directory cannot be renamed. A recreated topic still starts empty, even after
/// a kill.
#[tokio::test]
async fn a_deletion_that_cannot_rename_reports_an_error() {
    let bench = Bench::new(Mutation::None).await;
    let orders = partition(&bench.node, "orders").await;
    for _ in 0..20 {
        orders.append_committed(one_record_batch()).await.unwrap();
    }
    bench.disk.fail_renames(Some("-delete"));
    let rejected = bench.node.delete_topic(orders.topic_id()).await;
    assert!(
        matches!(rejected, Err(MetadataError::Replication(ReplicationError::Storage(_)))),
        "{rejected:?}"
    );
    assert!(!bench.node.metadata().topics.contains_key("orders"), "it is deleted all the same");
    let topic = || NewTopic {
        name: "orders".to_owned(),
        partitions: vec![vec![NodeId(1)]],
        configs: Default::default(),
        is_pinned: false,
        is_automatic: false,
    };
    let made = bench.node.create_topics(vec![topic()], false).await;
    assert!(made[0].is_err(), "over the files of the former one: {made:?}");
    bench.disk.fail_renames(None);
    let again = partition(&bench.node, "orders").await;
    assert_eq!(again.append_committed(batch(&["new"])).await.unwrap().base_offset, 0);
    bench.node.abandon();
    let Bench { node, dir, .. } = bench;
    drop((orders, again, node));
    let node = Node::start(options_on(Arc::new(RealDisk), dir.path(), &Clock::new())).await.unwrap();
    let topic = node.metadata().topics["orders"].id;
    let orders = node.partition(topic, 0).unwrap();
    assert_eq!(crate::tests::values(&orders, 0), [(0, "new".to_owned())]);
    node.shutdown().await;
}

/// After a disk-full error, the metadata Raft group restarts on the next change or on a timer, and keeps its earlier
/// state.
#[tokio::test]
async fn metadata_outlives_a_full_disk() {
    for by_timer in [false, true] {
        let bench = Bench::new(Mutation::None).await;
        let topic = |name: &str| NewTopic {
            name: name.to_owned(),
            partitions: vec![vec![NodeId(1)]],
            configs: Default::default(),
            is_pinned: false,
            is_automatic: false,
        };
        assert!(bench.node.create_topics(vec![topic("before")], false).await[0].is_ok());
        bench.disk.fail_writes(".log", io::ErrorKind::StorageFull);
        assert!(bench.node.create_topics(vec![topic("during")], false).await[0].is_err());
        bench.disk.heal_writes();
        bench.node.context.space.forget();
        if by_timer {
            until("it has restarted", || bench.node.is_metadata_leader()).await;
        }
        for attempt in 0.. {
            let made = bench.node.create_topics(vec![topic("after")], false).await;
            match &made[0] {
                Ok(_) => break,
                Err(error) if attempt == 200 || by_timer => panic!("it does not start again: {error}"),
                Err(_) => settle().await,
            }
        }
        let names: Vec<_> = bench.node.metadata().topics.keys().map(|name| name.to_string()).collect();
        assert_eq!(names, ["after", "before"]);
        assert_eq!(bench.fatal.load(Ordering::SeqCst), 0);
        bench.node.shutdown().await;
    }
}

/// A metadata change triggers a rewrite of the metadata log, and the rewrite fails on a full disk. The change still
/// succeeds, and later changes do not reuse the replica IDs that it allocated.
#[tokio::test]
async fn a_failed_metadata_rewrite_reuses_no_replica_id() {
    let bench = Bench::new(Mutation::None).await;
    let topic = |name: &str| NewTopic {
        name: name.to_owned(),
        partitions: vec![vec![NodeId(1)]],
        configs: Default::default(),
        is_pinned: false,
        is_automatic: false,
    };
    let known = MetadataRecord::Broker(bench.node.metadata().brokers[&NodeId(1)].clone());
    for _ in 0..REWRITE_RECORDS.get().div_ceil(REWRITE_BATCH.get()) {
        let records = vec![known.clone(); REWRITE_BATCH.get()];
        bench.node.context.metadata.append_committed(MetadataRecord::batch(&records, 0)).await.unwrap();
    }
    bench.disk.fail_writes_after(1, ".log", io::ErrorKind::StorageFull);
    assert!(bench.node.create_topics(vec![topic("b")], false).await[0].is_ok());
    assert!(!bench.node.context.metadata.is_leader(), "the rewrite was to fail");
    bench.disk.heal_writes();
    bench.node.context.space.forget();
    for attempt in 0.. {
        match &bench.node.create_topics(vec![topic("a")], false).await[0] {
            Ok(_) => break,
            Err(error) if attempt == 200 => panic!("it does not start again: {error}"),
            Err(_) => settle().await,
        }
    }
    for name in ["a", "b"] {
        let appended = reopened(&bench.node, name).append_committed(batch(&[name])).await;
        assert_eq!(appended.unwrap().base_offset, 0);
    }
    let Bench { node, dir, .. } = bench;
    node.shutdown().await;
    drop(node);
    let options = options_on(Arc::new(RealDisk), dir.path(), &Clock::new());
    let again = Node::start(options).await.unwrap();
    for name in ["a", "b"] {
        assert_eq!(values(&reopened(&again, name), 0), [(0, name.to_owned())]);
    }
    again.shutdown().await;
}

/// A metadata change is reported as failed although it did commit. The next metadata change must see it, and the topic
/// that it created must become available.
#[tokio::test]
async fn a_committed_change_applies_even_if_reported_as_failed() {
    let bench = Bench::new(Mutation::None).await;
    let image = bench.node.metadata();
    let reported_failed = TopicInfo {
        name: "b".into(),
        id: uuid::Uuid::from_u128(7),
        replicas: image.number(&[vec![NodeId(1)]]),
        partitions: vec![vec![NodeId(1)]],
        configs: Default::default(),
        moves: Default::default(),
        undeleted: None,
    };
    let record = MetadataRecord::Topic(reported_failed);
    bench.node.context.metadata.append_committed(MetadataRecord::batch(&[record], 0)).await.unwrap();
    let orders = partition(&bench.node, "a").await;
    let found = reopened(&bench.node, "b");
    assert_ne!(orders.replica(), found.replica());
    found.append_committed(batch(&["b"])).await.unwrap();
    let gone = MetadataRecord::TopicDeleted { id: uuid::Uuid::from_u128(7) };
    bench.node.context.metadata.append_committed(MetadataRecord::batch(&[gone], 0)).await.unwrap();
    partition(&bench.node, "c").await;
    assert!(matches!(found.offsets(), Err(ReplicationError::TopicDeleted)));
    bench.node.shutdown().await;
}

/// An `acks=1` append that reaches the Raft task after the replica has stopped must fail. It must not be acknowledged
/// when another entry later takes its index.
#[tokio::test]
async fn an_append_behind_a_failed_write_is_not_acknowledged() {
    let bench = Bench::new(Mutation::None).await;
    let orders = partition(&bench.node, "orders").await;
    orders.append_committed(batch(&["a"])).await.unwrap();
    orders.stop_after_write_error("planted");
    let queue = Arc::new(CompletionQueue::default());
    let end = orders.log().last_log_id().unwrap();
    let late = LogId { term: end.term, index: end.index + 1 };
    let ticket = Ticket::new(Completion::Queue(Arc::clone(&queue), 7), Acks::Leader);
    orders.appended(late, &batch(&["late"]), false, Some(ticket)).unwrap();
    for attempt in 0.. {
        match orders.append_committed(batch(&["again"])).await {
            Ok(appended) => {
                assert_eq!(appended.base_offset, 1);
                break;
            }
            Err(error) if attempt == 200 => panic!("it does not start again: {error}"),
            Err(_) => settle().await,
        }
    }
    let mut finished = Vec::new();
    queue.drain(&mut finished);
    assert!(matches!(finished[..], [(7, Err(_))]), "{finished:?}");
    bench.node.shutdown().await;
}

/// If a log read error stops openraft, the partition reports a storage error.
#[tokio::test]
async fn a_log_that_cannot_be_read_takes_its_partition_offline() {
    let bench = Bench::new(Mutation::None).await;
    let orders = partition(&bench.node, "orders").await;
    orders.append_committed(one_record_batch()).await.unwrap();
    bench.disk.fail_reads(".log");
    RaftLog::new(Arc::clone(&orders)).try_get_log_entries(0..).await.unwrap_err();
    let rejected = orders.append_committed(one_record_batch()).await;
    assert!(matches!(rejected, Err(ReplicationError::Storage(_))), "{rejected:?}");
    assert!(matches!(orders.offsets(), Err(ReplicationError::Storage(_))));
    bench.node.abandon();
}

/// A crashed Raft task is restarted, and the replica goes offline after repeated crashes.
#[tokio::test]
async fn a_raft_task_that_crashes_is_restarted() {
    let bench = Bench::new(Mutation::None).await;
    let orders = partition(&bench.node, "orders").await;
    for offset in 0..4 {
        until("it serves", || orders.is_leader()).await;
        assert_eq!(orders.append_committed(one_record_batch()).await.unwrap().base_offset, offset);
        orders.raft_handle().unwrap().shutdown().await.unwrap();
        orders.append_committed(one_record_batch()).await.unwrap_err();
        assert!(matches!(orders.offsets(), Err(ReplicationError::Storage(_))));
    }
    assert_eq!(orders.health(), crate::partition::Health::Corrupt);
    bench.node.abandon();
}

/// A failed replica restart is retried automatically. The retry cannot wait for the next append, because clients send
/// nothing to a leaderless partition.
#[tokio::test]
async fn a_restart_that_fails_is_retried() {
    let bench = Bench::new(Mutation::None).await;
    let orders = partition(&bench.node, "orders").await;
    orders.append_committed(one_record_batch()).await.unwrap();
    bench.disk.fail_reads(".log");
    orders.stop_after_write_error("planted");
    until("an attempt has failed", || orders.failed_restarts() > 0).await;
    bench.disk.heal_reads();
    until("it serves", || orders.is_leader()).await;
    assert_eq!(orders.append_committed(one_record_batch()).await.unwrap().base_offset, 1);
    bench.node.abandon();
}

/// A panic in a storage thread is fatal, like a failed sync. Without the thread, checkpoints would stop, and eventually
/// all acknowledgements.
#[test]
fn a_panic_of_an_indispensable_thread_is_final() {
    let dir = tempfile::tempdir().unwrap();
    let fatal = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&fatal);
    let on_fatal: Fatal = Arc::new(move |_| _ = counted.fetch_add(1, Ordering::SeqCst));
    let files = Files::start(
        Arc::new(RealDisk),
        dir.path().to_owned(),
        Vec::new(),
        super::TUNING.idle_after,
        on_fatal,
    )
    .unwrap();
    files.add(Job::Run(Box::new(|_| panic!("planted"))));
    files.stop();
    assert_eq!(fatal.load(Ordering::SeqCst), 1);
}
