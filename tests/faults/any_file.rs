//! Damages each file and directory of a data directory in turn: missing, empty, truncated, stale, or taken from another
//! node. The node must serve all records, take the partition offline, or fail to start with an error. Restoring the
//! file must restore all records.
//!
//! The node runs in-process, so hundreds of starts take only seconds. Every file of a small data directory is tested,
//! both after a clean shutdown and after kill -9.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::support::wait::DEADLINE;
use log_store::{
    LogSlice, RecordBatch, batch::BatchBuilder, batch::compression::RecordDecompressor, config::LogConfig,
    disk::RealDisk,
};
use replication::{
    Isolation, Node, NodeId, NodeOptions, Partition, ReplicationError, Waiting,
    metadata::{BrokerInfo, NewTopic},
};

/// Small enough that a test fills several WAL files.
const WAL_FILE_BYTES: u64 = 32 << 10;
/// Small enough that each partition has several segments.
const SEGMENT_BYTES: &str = "600";

fn options(data: &Path) -> NodeOptions {
    static SEED: AtomicU64 = AtomicU64::new(0x9e37_79b9_7f4a_7c15);
    let begun = Instant::now();
    NodeOptions {
        tier: None,
        data_dir: data.to_owned(),
        wal_dir: None,
        wal_file_bytes: WAL_FILE_BYTES,
        disk: Arc::new(RealDisk),
        runtimes: vec![tokio::runtime::Handle::current()],
        heartbeat_runtime: tokio::runtime::Handle::current(),
        written_segments: 64,
        replica_limit: u64::MAX,
        now: Arc::new(|| 1_700_000_000_000),
        system_now: Arc::new(|| 1_700_000_000_000),
        expiry_now: Arc::new(|| 1_700_000_000_000),
        monotonic: Arc::new(move || begun.elapsed()),
        entropy: Arc::new(|| {
            let seed = SEED.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
            (seed ^ (seed >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
        }),
        progress: Arc::new(|_| {}),
        synced: Arc::new(|_| {}),
        broker: BrokerInfo { id: NodeId(1), endpoints: Vec::new(), rack: None, peer: None },
        log_defaults: LogConfig::default(),
        internal_topics: &[],
        open_segments: 64,
        tuning: Default::default(),
        settings: Default::default(),
        cluster_id: None,
        cluster: None,
    }
}

/// Starts a node, retrying while the directory is locked. A child process forked by another test holds the previous
/// node's lock until it calls exec.
async fn start(data: &Path) -> Result<Arc<Node>, ReplicationError> {
    for _ in 0..500 {
        match Node::start(options(data)).await {
            Err(error) if error.to_string().contains("in use by another process") => {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            started => return started,
        }
    }
    Node::start(options(data)).await
}

/// A snapshot of a directory tree: file contents by relative path, with `None` for directories.
#[derive(Clone, Default, PartialEq, Eq)]
struct Image(BTreeMap<PathBuf, Option<Vec<u8>>>);

impl Image {
    fn read(folder: &Path) -> Self {
        let mut entries = BTreeMap::new();
        let mut folders = vec![folder.to_owned()];
        while let Some(inside) = folders.pop() {
            // Temporary files and the files of deleted topics may vanish during the scan. Such a file is still listed
            // in this snapshot. A caller that is waiting for its removal will see it gone in the next snapshot.
            let may_vanish = |path: &Path| {
                let path = path.to_string_lossy();
                path.contains("-delete") || path.ends_with(".tmp")
            };
            let Ok(listed) = fs::read_dir(&inside) else {
                assert!(may_vanish(&inside), "{}", inside.display());
                continue;
            };
            for entry in listed {
                let path = entry.expect("an entry").path();
                let relative = path.strip_prefix(folder).expect("a path in the directory").to_owned();
                if path.is_dir() {
                    folders.push(path);
                    entries.insert(relative, None);
                } else {
                    let content = fs::read(&path);
                    assert!(content.is_ok() || may_vanish(&path), "{}", path.display());
                    entries.insert(relative, Some(content.unwrap_or_default()));
                }
            }
        }
        // Ignore the lock file, which even a failed start creates.
        entries.remove(Path::new(".lock"));
        Self(entries)
    }

    fn write(&self, folder: &Path) {
        for (path, content) in &self.0 {
            let path = folder.join(path);
            match content {
                None => fs::create_dir_all(path).expect("a directory"),
                Some(bytes) => fs::write(path, bytes).expect("a file"),
            }
        }
    }

    /// The subtree at `path`.
    fn part(&self, path: &Path) -> Self {
        let inside = self.0.iter().filter(|(name, _)| name.starts_with(path));
        Self(inside.map(|(name, content)| (name.clone(), content.clone())).collect())
    }
}

/// Acknowledged values by topic and partition.
type Acknowledged = BTreeMap<(String, i32), Vec<String>>;

/// Snapshots of a node's data directory at three points in time.
struct Directory {
    /// An earlier snapshot, used as the source of stale files.
    older: Image,
    killed: Image,
    stopped: Image,
    acknowledged: Acknowledged,
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}

async fn create(node: &Arc<Node>, name: &str, partitions: usize) {
    let configs = BTreeMap::from([("internal.segment.bytes".to_owned(), SEGMENT_BYTES.to_owned())]);
    let topic = NewTopic {
        name: name.to_owned(),
        partitions: vec![vec![NodeId(1)]; partitions],
        configs,
        is_pinned: false,
        is_automatic: false,
    };
    node.create_topics(vec![topic], false).await.remove(0).expect("a topic");
}

fn partition(node: &Arc<Node>, topic: &str, index: i32) -> Result<Arc<Partition>, String> {
    let image = node.metadata();
    let topic = image.topics.get(topic).ok_or("the topic is gone")?;
    node.partition(topic.id, index).ok_or_else(|| "the partition is gone".to_owned())
}

/// Appends a batch of two values; returns its offset.
async fn append(partition: &Arc<Partition>, values: &[String]) -> Result<i64, String> {
    let mut batch = BatchBuilder::default();
    for value in values {
        batch.append(1_700_000_000_000, None, Some(value.as_bytes()), &[]);
    }
    let appended = partition.append_committed(batch.build()).await;
    appended.map(|appended| appended.base_offset).map_err(|error| error.to_string())
}

/// Appends some batches to each partition of a topic.
async fn fill(node: &Arc<Node>, topic: &str, partitions: i32, owner: &str, acknowledged: &mut Acknowledged) {
    for index in 0..partitions {
        let partition = partition(node, topic, index).expect("an online partition");
        let values = acknowledged.entry((topic.to_owned(), index)).or_default();
        for _ in 0..3 {
            let next: Vec<_> = (values.len()..values.len() + 2)
                .map(|number| {
                    format!("{owner} {topic}-{index} {number} {}", "x".repeat(40 + 31 * number % 100))
                })
                .collect();
            assert_eq!(append(&partition, &next).await, Ok(values.len() as i64));
            values.extend(next);
        }
    }
}

/// Builds a data directory by running a node with one clean restart. Topics are created before and after the restart,
/// and one is deleted.
async fn build_directory(data: &Path, owner: &str) -> Directory {
    let mut acknowledged = Acknowledged::new();
    let node = Node::start(options(data)).await.expect("a first start");
    create(&node, "early", 2).await;
    create(&node, "leaving", 1).await;
    fill(&node, "early", 2, owner, &mut acknowledged).await;
    fill(&node, "leaving", 1, owner, &mut acknowledged).await;
    node.shutdown().await;
    drop(node);
    let older = Image::read(data);

    let node = Node::start(options(data)).await.expect("a second start");
    fill(&node, "early", 2, owner, &mut acknowledged).await;
    create(&node, "late", 1).await;
    let leaving = node.metadata().topics["leaving"].id;
    node.delete_topic(leaving).await.expect("deleted");
    acknowledged.remove(&("leaving".to_owned(), 0));
    fill(&node, "late", 1, owner, &mut acknowledged).await;
    let dying = |image: &Image| image.0.keys().any(|path| path.to_string_lossy().contains("-delete"));
    let end = Instant::now() + DEADLINE;
    let killed = loop {
        let image = Image::read(data);
        if !dying(&image) {
            break image;
        }
        assert!(Instant::now() < end, "files of a deleted topic remain");
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    node.shutdown().await;
    drop(node);
    Directory { older, killed, stopped: Image::read(data), acknowledged }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    Missing,
    Empty,
    Shortened,
    Older,
    OfAnotherNode,
}

/// A test case: one kind of damage to one path in a snapshot.
struct Case<'a> {
    how: &'static str,
    image: &'a Image,
    path: &'a Path,
    damage: Damage,
    /// The replacement file contents.
    instead: Option<Vec<u8>>,
}

impl fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "after a {}, {} {:?}", self.how, self.path.display(), self.damage)
    }
}

/// Returns a test case for each path in `image` and each kind of damage. Skips damage that would change nothing.
fn cases<'a>(how: &'static str, image: &'a Image, older: &Image, other: &Image) -> Vec<Case<'a>> {
    let mut cases = Vec::new();
    for (path, content) in &image.0 {
        let mut add = |damage, instead| cases.push(Case { how, image, path, damage, instead });
        add(Damage::Missing, None);
        let Some(content) = content else { continue };
        let at = |image: &Image| image.0.get(path).cloned().flatten();
        let mut met = BTreeSet::from([content.clone()]);
        for (damage, instead) in [
            (Damage::Empty, Some(Vec::new())),
            (Damage::Shortened, Some(content[..content.len().saturating_sub(10)].to_vec())),
            (Damage::Older, at(older)),
            (Damage::OfAnotherNode, at(other)),
        ] {
            if let Some(instead) = instead.filter(|instead| met.insert(instead.clone())) {
                add(damage, Some(instead));
            }
        }
    }
    cases
}

/// Every value of a partition.
fn read(partition: &Arc<Partition>) -> Result<Vec<String>, String> {
    let mut values = Vec::new();
    loop {
        let from = values.len() as i64;
        let read = partition.read(from, 1 << 20, true, Isolation::ReadUncommitted, Waiting::ForDisk);
        let read = read.map_err(|error| error.to_string())?.ready().expect("nothing is released");
        if read.slices.is_empty() {
            return Ok(values);
        }
        for slice in read.slices {
            let mut bytes = match slice {
                LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes) => bytes,
                LogSlice::File { file, position, len } => {
                    let mut bytes = vec![0; len];
                    file.read_exact_at(&mut bytes, position).map_err(|error| format!("sending: {error}"))?;
                    bytes.into()
                }
            };
            while let Some(batch) =
                RecordBatch::take_first(&mut bytes).map_err(|error| format!("sent: {error}"))?
            {
                if !batch.is_crc_valid() {
                    return Err("sent: a batch whose checksum does not match".to_owned());
                }
                let mut decompressor = RecordDecompressor::default();
                for record in batch.records_in(&mut decompressor).expect("records") {
                    let record = record.expect("a record");
                    if record.offset == values.len() as i64 {
                        values.push(
                            String::from_utf8(record.value.unwrap_or_default().to_vec()).expect("text"),
                        );
                    }
                }
            }
        }
    }
}

/// Checks that every online partition contains the values that `acknowledged` lists for it. Then appends a new value to
/// the partition, and adds that value to `acknowledged`. Returns the offline partitions.
async fn verify(node: &Arc<Node>, acknowledged: &mut Acknowledged) -> Result<Vec<String>, String> {
    let mut rejected = Vec::new();
    for ((topic, index), values) in acknowledged {
        let name = format!("{topic}-{index}");
        let partition = partition(node, topic, *index).map_err(|error| format!("{name}: {error}"))?;
        let new = [format!("new {}", values.len())];
        let (found, appended) = (read(&partition), append(&partition, &new).await);
        match (found, appended) {
            (Ok(found), Ok(offset)) if found == *values && offset == values.len() as i64 => {
                values.extend(new);
            }
            (Err(reason), Err(_)) if !reason.starts_with("sen") => rejected.push(format!("{name}: {reason}")),
            (found, appended) => {
                let found = found.map(|found| found.len());
                return Err(format!("{name}: read {found:?} of {}, appended {appended:?}", values.len()));
            }
        }
    }
    Ok(rejected)
}

/// Runs a case. Returns its outcome, or a description of the violation.
async fn run(case: &Case<'_>, acknowledged: &Acknowledged) -> Result<&'static str, String> {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    fs::create_dir(&data).expect("a directory");
    case.image.write(&data);
    let path = data.join(case.path);
    match &case.instead {
        Some(bytes) => fs::write(&path, bytes).expect("writing"),
        None if path.is_dir() => fs::remove_dir_all(&path).expect("removing"),
        None => fs::remove_file(&path).expect("removing"),
    }
    let before = Image::read(&data);
    let mut acknowledged = acknowledged.clone();
    let (outcome, reasons) = match start(&data).await {
        Err(error) => {
            let after = Image::read(&data);
            // Recovery can append to the WAL beyond its last group commit, so even a failed start may change these
            // files. The test later restores the damaged file and checks that no data was lost.
            let may_change = |path: &Path| {
                ["wal", "checkpoint", "checkpoint.copy", "last-round"]
                    .iter()
                    .any(|name| path.starts_with(name))
            };
            let lost = before.0.iter().find(|(path, content)| {
                after.0.get(*path) != Some(content) && *path != case.path && !may_change(path)
            });
            if let Some((path, _)) = lost {
                return Err(format!("startup failed, and {} has changed: {error}", path.display()));
            }
            ("start refused", vec![error.to_string()])
        }
        Ok(node) => {
            let rejected = verify(&node, &mut acknowledged).await?;
            node.shutdown().await;
            ("partition refused", rejected)
        }
    };
    if reasons.is_empty() {
        let unclaimed = data.join("unclaimed").exists();
        return if unclaimed {
            Err("all is served, and something is unclaimed".to_owned())
        } else {
            Ok("served")
        };
    }
    if let Some(reason) = reasons.iter().find(|reason| !reason.contains(&*data.to_string_lossy())) {
        return Err(format!("{outcome} without naming a file: {reason}"));
    }
    // Restore the original file.
    case.image.part(case.path).write(&data);
    let node =
        start(&data).await.map_err(|error| format!("{outcome}, even after restoring the file: {error}"))?;
    let rejected =
        verify(&node, &mut acknowledged).await.map_err(|error| format!("{outcome}, then {error}"))?;
    node.shutdown().await;
    if rejected.is_empty() {
        Ok(outcome)
    } else {
        Err(format!("{outcome}, even after restoring the file: {rejected:?}"))
    }
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn no_file_that_is_missing_or_wrong_loses_records() {
    let folder = tempfile::tempdir().expect("a directory");
    let [ours, other] =
        ["ours", "another's"].map(|owner| block_on(build_directory(&folder.path().join(owner), owner)));
    let mut all = cases("clean stop", &ours.stopped, &ours.older, &other.stopped);
    all.extend(cases("kill -9", &ours.killed, &ours.older, &other.killed));
    let next = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        while let Some(case) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
            results.push((case, block_on(run(case, &ours.acknowledged))));
        }
        results
    };
    let results: Vec<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a worker")).collect()
    });
    let mut outcomes = BTreeMap::<_, usize>::new();
    let mut wrong = Vec::new();
    for (case, result) in &results {
        match result {
            Ok(outcome) => *outcomes.entry(outcome).or_default() += 1,
            Err(what) => wrong.push(format!("{case}: {what}")),
        }
    }
    assert!(wrong.is_empty(), "{} of {} cases:\n{}", wrong.len(), results.len(), wrong.join("\n"));
    assert_eq!(outcomes.len(), 3, "each outcome occurs: {outcomes:?}");
}
