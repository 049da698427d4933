//! Any one file or folder of a data directory is missing, empty, cut short, older than the others, or of another node. In every
//! case all records are served, or their partition or the whole start is refused with a message, and once the right file is back
//! nothing is missing.
//!
//! The node runs inside the test: some hundred starts take seconds. Nothing is picked by hand: each file that a small directory
//! holds has its turn, after a clean stop and after a kill -9.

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

use log_store::{
    LogSlice, RecordBatch, batch::BatchBuilder, compression::Inflater, config::LogConfig, disk::RealDisk,
};
use replication::{
    Isolation, Node, NodeOptions, Partition, ReplicationError, Waiting,
    metadata::{BrokerInfo, NewTopic},
};

/// Small, so that the rounds of a test fill several files.
const WAL_FILE_BYTES: u64 = 32 << 10;
/// Smaller than what a partition gets, so that it has several segments.
const SEGMENT_BYTES: &str = "600";

fn options(data: &Path) -> NodeOptions {
    static SEED: AtomicU64 = AtomicU64::new(0x9e37_79b9_7f4a_7c15);
    let begun = Instant::now();
    NodeOptions {
        data_dir: data.to_owned(),
        wal_dir: None,
        wal_file_bytes: WAL_FILE_BYTES,
        disk: Arc::new(RealDisk),
        runtimes: vec![tokio::runtime::Handle::current()],
        now: Arc::new(|| 1_700_000_000_000),
        monotonic: Arc::new(move || begun.elapsed()),
        entropy: Arc::new(|| {
            let seed = SEED.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
            (seed ^ (seed >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
        }),
        progress: Arc::new(|_| {}),
        synced: Arc::new(|_| {}),
        broker: BrokerInfo { id: 1, endpoints: Vec::new(), rack: None, peer: None },
        log_defaults: LogConfig::default(),
        internal_topics: &[],
        open_segments: 64,
        settings: Default::default(),
        cluster_id: None,
        cluster: None,
    }
}

/// Starts a node where another one was a moment ago. Each process that another test spawns has a copy of that one's lock until it runs its
/// program: that is no reason to refuse.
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

/// The content of a folder by relative path; a folder has none.
#[derive(Clone, Default, PartialEq, Eq)]
struct Image(BTreeMap<PathBuf, Option<Vec<u8>>>);

impl Image {
    fn read(folder: &Path) -> Self {
        let mut entries = BTreeMap::new();
        let mut folders = vec![folder.to_owned()];
        while let Some(inside) = folders.pop() {
            // files of a deleted topic, and files that are renamed, may disappear meanwhile: they are in the image then, and a caller that
            // waits for a change looks again
            let goes = |path: &Path| {
                let path = path.to_string_lossy();
                path.contains("-delete") || path.ends_with(".tmp")
            };
            let Ok(listed) = fs::read_dir(&inside) else {
                assert!(goes(&inside), "{}", inside.display());
                continue;
            };
            for entry in listed {
                let path = entry.expect("an entry").path();
                let relative = path.strip_prefix(folder).expect("below it").to_owned();
                if path.is_dir() {
                    folders.push(path);
                    entries.insert(relative, None);
                } else {
                    let content = fs::read(&path);
                    assert!(content.is_ok() || goes(&path), "{}", path.display());
                    entries.insert(relative, Some(content.unwrap_or_default()));
                }
            }
        }
        // any process that opens the directory makes this file, if only to refuse the directory
        entries.remove(Path::new(".lock"));
        Self(entries)
    }

    fn write(&self, folder: &Path) {
        for (path, content) in &self.0 {
            let path = folder.join(path);
            match content {
                None => fs::create_dir_all(path).expect("a folder"),
                Some(bytes) => fs::write(path, bytes).expect("a file"),
            }
        }
    }

    /// The entries at a path and below it.
    fn part(&self, path: &Path) -> Self {
        let inside = self.0.iter().filter(|(name, _)| name.starts_with(path));
        Self(inside.map(|(name, content)| (name.clone(), content.clone())).collect())
    }
}

/// What was acknowledged, by topic and partition.
type Promised = BTreeMap<(String, i32), Vec<String>>;

/// A node's directory at three moments.
struct Directory {
    /// Some time before.
    older: Image,
    killed: Image,
    stopped: Image,
    promised: Promised,
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}

async fn create(node: &Arc<Node>, name: &str, partitions: usize) {
    let configs = BTreeMap::from([("internal.segment.bytes".to_owned(), SEGMENT_BYTES.to_owned())]);
    let topic =
        NewTopic { name: name.to_owned(), partitions: vec![vec![1]; partitions], configs, is_pinned: false };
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
async fn fill(node: &Arc<Node>, topic: &str, partitions: i32, owner: &str, promised: &mut Promised) {
    for index in 0..partitions {
        let partition = partition(node, topic, index).expect("it serves");
        let values = promised.entry((topic.to_owned(), index)).or_default();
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

/// A node's life: a clean stop in the middle, topics that are older and newer than that, one that is deleted.
async fn live(data: &Path, owner: &str) -> Directory {
    let mut promised = Promised::new();
    let node = Node::start(options(data)).await.expect("a first start");
    create(&node, "early", 2).await;
    create(&node, "leaving", 1).await;
    fill(&node, "early", 2, owner, &mut promised).await;
    fill(&node, "leaving", 1, owner, &mut promised).await;
    node.shutdown().await;
    drop(node);
    let older = Image::read(data);

    let node = Node::start(options(data)).await.expect("a second start");
    fill(&node, "early", 2, owner, &mut promised).await;
    create(&node, "late", 1).await;
    let leaving = node.metadata().topics["leaving"].id;
    node.delete_topic(leaving).await.expect("deleted");
    promised.remove(&("leaving".to_owned(), 0));
    fill(&node, "late", 1, owner, &mut promised).await;
    let dying = |image: &Image| image.0.keys().any(|path| path.to_string_lossy().contains("-delete"));
    let end = Instant::now() + Duration::from_secs(30);
    let killed = loop {
        let image = Image::read(data);
        if !dying(&image) {
            break image;
        }
        assert!(Instant::now() < end, "files of a deleted topic stay");
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    node.shutdown().await;
    drop(node);
    Directory { older, killed, stopped: Image::read(data), promised }
}

/// What is done to a file or folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    Missing,
    Empty,
    Shortened,
    Older,
    OfAnotherNode,
}

/// One thing that happened to one directory.
struct Case<'a> {
    how: &'static str,
    image: &'a Image,
    path: &'a Path,
    damage: Damage,
    /// The bytes that are there instead.
    instead: Option<Vec<u8>>,
}

impl fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "after a {}, {} {:?}", self.how, self.path.display(), self.damage)
    }
}

/// Every file of a directory with everything that may have happened to it, where that makes a difference.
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
        let read = read.map_err(|error| error.to_string())?;
        if read.slices.is_empty() {
            return Ok(values);
        }
        for slice in read.slices {
            let mut bytes = match slice {
                LogSlice::Bytes(bytes) => bytes,
                LogSlice::File { file, position, len } => {
                    let mut bytes = vec![0; len];
                    file.read_exact_at(&mut bytes, position).map_err(|error| format!("sending: {error}"))?;
                    bytes.into()
                }
            };
            while let Some(batch) =
                RecordBatch::take_first(&mut bytes).map_err(|error| format!("sent: {error}"))?
            {
                if !batch.crc_holds() {
                    return Err("sent: a batch whose checksum does not match".to_owned());
                }
                let mut inflater = Inflater::default();
                for record in batch.records_in(&mut inflater).expect("records") {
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

/// Checks each partition after a start: one that serves must have all of `promised`, which grows by what is appended. Returns those that
/// are refused.
async fn judge(node: &Arc<Node>, promised: &mut Promised) -> Result<Vec<String>, String> {
    let mut refused = Vec::new();
    for ((topic, index), values) in promised {
        let name = format!("{topic}-{index}");
        let partition = partition(node, topic, *index).map_err(|error| format!("{name}: {error}"))?;
        let new = [format!("new {}", values.len())];
        let (found, appended) = (read(&partition), append(&partition, &new).await);
        match (found, appended) {
            (Ok(found), Ok(offset)) if found == *values && offset == values.len() as i64 => {
                values.extend(new);
            }
            (Err(reason), Err(_)) if !reason.starts_with("sen") => refused.push(format!("{name}: {reason}")),
            (found, appended) => {
                let found = found.map(|found| found.len());
                return Err(format!("{name}: read {found:?} of {}, appended {appended:?}", values.len()));
            }
        }
    }
    Ok(refused)
}

/// Runs a case; returns how it ended, or what is wrong.
async fn run(case: &Case<'_>, promised: &Promised) -> Result<&'static str, String> {
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().join("data");
    fs::create_dir(&data).expect("a folder");
    case.image.write(&data);
    let path = data.join(case.path);
    match &case.instead {
        Some(bytes) => fs::write(&path, bytes).expect("writing"),
        None if path.is_dir() => fs::remove_dir_all(&path).expect("removing"),
        None => fs::remove_file(&path).expect("removing"),
    }
    let before = Image::read(&data);
    let mut promised = promised.clone();
    let (outcome, reasons) = match start(&data).await {
        Err(error) => {
            let after = Image::read(&data);
            // recovery may have written behind the last round; that nothing of it is missing shows once the right file is back
            let goes_on = |path: &Path| {
                ["wal", "checkpoint", "checkpoint.copy", "last-round"]
                    .iter()
                    .any(|name| path.starts_with(name))
            };
            let lost = before.0.iter().find(|(path, content)| {
                after.0.get(*path) != Some(content) && *path != case.path && !goes_on(path)
            });
            if let Some((path, _)) = lost {
                return Err(format!("the start was refused, and {} is another: {error}", path.display()));
            }
            ("start refused", vec![error.to_string()])
        }
        Ok(node) => {
            let refused = judge(&node, &mut promised).await?;
            node.shutdown().await;
            ("partition refused", refused)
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
    // the right file is put back
    case.image.part(case.path).write(&data);
    let node = start(&data).await.map_err(|error| format!("{outcome}, and for good: {error}"))?;
    let refused = judge(&node, &mut promised).await.map_err(|error| format!("{outcome}, then {error}"))?;
    node.shutdown().await;
    match refused.is_empty() {
        true => Ok(outcome),
        false => Err(format!("{outcome}, and for good: {refused:?}")),
    }
}

/// Proves: fault D12, fault D13, fault D19, fault D20, fault D25 (of a whole file).
#[test]
fn no_file_that_is_missing_or_wrong_loses_records() {
    let folder = tempfile::tempdir().expect("a folder");
    let [ours, other] = ["ours", "another's"].map(|owner| block_on(live(&folder.path().join(owner), owner)));
    let mut all = cases("clean stop", &ours.stopped, &ours.older, &other.stopped);
    all.extend(cases("kill -9", &ours.killed, &ours.older, &other.killed));
    let next = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        while let Some(case) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
            results.push((case, block_on(run(case, &ours.promised))));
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
    assert_eq!(outcomes.len(), 3, "each outcome is met: {outcomes:?}");
}
