//! One node or three with a bucket in a temporary directory. Methods without a partition use partition 0.

use std::{
    fs,
    ops::{Deref, Range},
    path::{Path, PathBuf},
};

use log_store::RecordBatch;
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    mirrors::site::Site,
    support::{
        broker::Broker,
        cluster::{Cluster, StopMode},
        peer,
        ports::free_addresses,
        wait::{eventually, poll, wait_for},
        wire::Wire,
    },
};

/// The flags of `topic create` for a topic that retains all records, and releases them soon after their upload.
pub(super) const RELEASING: &str = "-c retention.ms=-1 -c local.retention.ms=100";

/// ListOffsets timestamps.
pub(super) const LATEST: i64 = -1;
pub(super) const EARLIEST: i64 = -2;
pub(super) const MAX_TIMESTAMP: i64 = -3;
pub(super) const EARLIEST_LOCAL: i64 = -4;
pub(super) const LATEST_TIERED: i64 = -5;
pub(super) const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// `Tiered::append` gives each record this timestamp plus its offset.
pub(super) const FIRST_TIMESTAMP: i64 = 1_700_000_000_000;

const DEFAULTS: [&str; 4] = [
    "remote.log.upload.interval.ms=100",
    "log.retention.check.interval.ms=200",
    "offsets.topic.num.partitions=1",
    "transaction.state.log.num.partitions=1",
];

pub(super) struct Tiered {
    pub(super) cluster: Cluster,
    /// The bucket's directory.
    pub(super) bucket: PathBuf,
    /// The arguments for later starts of a node.
    pub(super) arguments: Vec<String>,
    site: Site,
    /// Contains the bucket, and has room for a test's other files.
    pub(super) folder: TempDir,
}

impl Deref for Tiered {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

/// The nodes.
impl Tiered {
    /// `settings` are `NAME=VALUE`. They override the defaults and the bucket's URL.
    pub(super) fn one_node(settings: &[&str]) -> Self {
        Self::start(Cluster::alone, settings)
    }

    pub(super) fn three_nodes(settings: &[&str]) -> Self {
        let tiered = Self::start(Cluster::start, settings);
        tiered.ok("cluster health --wait");
        tiered.cluster.ignore_disk_use();
        tiered
    }

    /// Three nodes of an older version. They get the bucket when they start again.
    pub(super) fn before_upgrade(program: PathBuf) -> Self {
        Self::start(|_| Cluster::start_as(program), &[])
    }

    fn start(start: impl FnOnce(&mut dyn FnMut() -> Vec<String>) -> Cluster, settings: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let bucket = folder.path().join("bucket");
        fs::create_dir(&bucket).expect("the bucket's directory");
        let arguments = arguments(&bucket, settings);
        let cluster = start(&mut || arguments.clone());
        let site = running_nodes(&cluster);
        Self { cluster, bucket, arguments, site, folder }
    }

    pub(super) fn node(&self, at: usize) -> &Broker {
        self.cluster.nodes[at].as_ref().expect("a running node")
    }

    /// The data directory of the node at this index.
    pub(super) fn data(&self, at: usize) -> PathBuf {
        self.cluster.folder.path().join((at + 1).to_string())
    }

    /// A node's segment files of the partition.
    pub(super) fn segments(&self, at: usize, topic: &str) -> Vec<PathBuf> {
        let files = entries(&self.data(at).join(format!("{topic}-0")));
        files.into_iter().filter(|it| it.extension().is_some_and(|it| it == "log")).collect()
    }

    pub(super) fn stop(&mut self, at: usize, mode: StopMode) {
        self.cluster.end(at, mode);
        self.site = running_nodes(&self.cluster);
    }

    /// Stops a node cleanly while the bucket is away, so that it uploads nothing more.
    pub(super) fn stop_without_flush(&mut self, at: usize) {
        self.begin_outage();
        self.stop(at, StopMode::Stopped);
        self.end_outage();
    }

    /// Starts the nodes that do not run. Their HTTP ports change.
    pub(super) fn start_all(&mut self) {
        self.cluster.start_all(&mut || self.arguments.clone());
        self.site = running_nodes(&self.cluster);
    }

    /// Kills and starts all nodes, which empties their caches.
    pub(super) fn restart(&mut self) {
        for at in 0..self.cluster.nodes.len() {
            self.stop(at, StopMode::Killed);
        }
        self.start_all();
    }

    /// Adds a node to a cluster that began with one.
    pub(super) fn add_node(&mut self) {
        self.cluster.add(&free_addresses(1), &mut || self.arguments.clone());
        self.site = running_nodes(&self.cluster);
    }

    /// The index of the node that leads.
    pub(super) fn leader_at(&self, topic: &str) -> usize {
        wait_for(|| {
            let leader = self.leader(topic, 0).filter(|it| self.brokers.contains(it))?;
            self.cluster.bootstrap.iter().position(|it| *it == leader)
        })
    }

    /// Runs a command with `-O json`.
    #[track_caller]
    pub(super) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -O json"))).expect("JSON")
    }
}

/// The bucket.
impl Tiered {
    pub(super) fn url(&self) -> String {
        format!("file://{}", self.bucket.display())
    }

    pub(super) fn wait_until_first_segment_is_deleted(&self, at: usize, topic: &str) {
        let first = self.data(at).join(format!("{topic}-0/{:020}.log", 0));
        eventually("the first segment is deleted", || !first.exists());
    }

    pub(super) fn begin_outage(&self) {
        fs::rename(&self.bucket, self.bucket.with_extension("away")).expect("moving the bucket away");
    }

    pub(super) fn end_outage(&self) {
        fs::rename(self.bucket.with_extension("away"), &self.bucket).expect("moving the bucket back");
    }

    /// The directory of the partition's objects. It may not exist.
    pub(super) fn prefix(&self, topic: &str) -> PathBuf {
        let described = crate::conformance::requests::describe(&mut Wire::open(&self.brokers[0]), topic);
        let archive = wait_for(|| entries(&self.bucket).into_iter().find(|it| it.join("archive").exists()));
        archive.join(described.topic_id.hyphenated().to_string()).join("0")
    }

    /// The partition's data objects, in no particular order.
    pub(super) fn objects(&self, topic: &str) -> Vec<PathBuf> {
        let is_data =
            |path: &PathBuf| path.file_name().is_some_and(|it| it.as_encoded_bytes()[0].is_ascii_digit());
        entries(&self.prefix(topic)).into_iter().filter(is_data).collect()
    }
}

/// The records.
impl Tiered {
    /// Creates a topic with one partition and `RELEASING`, appends records, and waits for their release.
    #[track_caller]
    pub(super) fn create_released(&self, topic: &str, records: i64, value_bytes: usize) {
        self.ok(&format!("topic create {topic} -p 1 {RELEASING}"));
        self.append(topic, 0..records, value_bytes);
        self.wait_until_released(topic, records);
    }

    /// Appends records whose values are their offsets, padded with spaces, in batches of ten.
    #[track_caller]
    pub(super) fn append(&self, topic: &str, offsets: Range<i64>, value_bytes: usize) {
        const NOT_ENOUGH_REPLICAS: i16 = 19;
        for first in offsets.clone().step_by(10) {
            let batch = numbered(first..offsets.end.min(first + 10), value_bytes);
            // A new leader rejects writes until a follower is in sync, and appends nothing then.
            let is_accepted = |(error, _): &(i16, i64)| *error != NOT_ENOUGH_REPLICAS;
            let produced = wait_for(|| Some(self.produce(topic, 0, &batch)).filter(is_accepted));
            assert_eq!(produced, (0, first), "{topic}");
        }
    }

    /// Asserts that the log consists of these records of `append`.
    #[track_caller]
    pub(super) fn assert_log(&self, topic: &str, offsets: Range<i64>) {
        let log = self.read(topic);
        assert_eq!(log.start..log.end, offsets, "{topic}");
        let records = log.records();
        assert_eq!(records.len(), offsets.clone().count(), "{topic}");
        for ((offset, value), expected) in records.iter().zip(offsets) {
            assert_eq!((*offset, value.trim_end()), (expected, expected.to_string().as_str()), "{topic}");
        }
    }

    /// Sends ListOffsets to the leader. Returns the offset and its leader epoch, or the error code.
    pub(super) fn look_up(&self, topic: &str, timestamp: i64) -> Result<(i64, i32), i16> {
        let partitions = vec![make!(list_offsets::ListOffsetsPartition { timestamp })];
        let topics = vec![make!(list_offsets::ListOffsetsTopic { name: topic.into(), partitions })];
        let request = make!(list_offsets::ListOffsetsRequest { replica_id: -1, topics });
        // Earlier releases lack version 11.
        let version = if timestamp == EARLIEST_PENDING_UPLOAD { 11 } else { 9 };
        let response = wait_for(|| Wire::try_open(&self.leader(topic, 0)?)?.try_call(&request, version));
        let found = &response.topics[0].partitions[0];
        if found.error_code == 0 { Ok((found.offset, found.leader_epoch)) } else { Err(found.error_code) }
    }

    /// Like `look_up`, but retries after an error.
    #[track_caller]
    pub(super) fn offset(&self, topic: &str, timestamp: i64) -> i64 {
        wait_for(|| self.look_up(topic, timestamp).ok()).0
    }

    /// Waits until the bucket has the records below `end`.
    #[track_caller]
    pub(super) fn wait_until_uploaded(&self, topic: &str, end: i64) {
        self.wait_until_reached(topic, LATEST_TIERED, end - 1);
    }

    /// Waits until the leader has released the records below `end`.
    #[track_caller]
    pub(super) fn wait_until_released(&self, topic: &str, end: i64) {
        self.wait_until_reached(topic, EARLIEST_LOCAL, end);
    }

    #[track_caller]
    pub(super) fn wait_until_reached(&self, topic: &str, timestamp: i64, offset: i64) {
        let look_up = || self.look_up(topic, timestamp);
        let reached = poll(|| look_up().ok().filter(|it| it.0 >= offset));
        assert!(
            reached.is_some(),
            "{topic}: ListOffsets {timestamp} stays at {:?}, below {offset}",
            look_up()
        );
    }
}

/// The arguments of a node that uses this bucket.
pub(super) fn arguments(bucket: &Path, settings: &[&str]) -> Vec<String> {
    let url = format!("remote.log.storage.url=file://{}", bucket.display());
    let is_kept =
        |default: &&str| settings.iter().all(|it| it.split('=').next() != default.split('=').next());
    let defaults = DEFAULTS.into_iter().chain([url.as_str()]).filter(is_kept);
    defaults.chain(settings.iter().copied()).map(|it| format!("--set={it}")).collect()
}

/// One batch of `Tiered::append`.
pub(super) fn numbered(offsets: Range<i64>, value_bytes: usize) -> RecordBatch {
    let values = Vec::from_iter(offsets.clone().map(|offset| format!("{offset:<value_bytes$}")));
    let mut bytes = peer::batch_at(&values, FIRST_TIMESTAMP + offsets.start);
    RecordBatch::take_first(&mut bytes).expect("a valid batch").expect("a whole batch")
}

/// The entries of a directory; none if it does not exist.
pub(super) fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path()).collect()
}

fn running_nodes(cluster: &Cluster) -> Site {
    let (brokers, urls) =
        cluster.nodes.iter().flatten().map(|it| (it.bootstrap.clone(), it.http.clone())).unzip();
    Site { brokers, urls }
}
