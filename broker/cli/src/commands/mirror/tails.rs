//! Counts the records that `mirror reverse` will truncate, and saves them to a file.
//!
//! That command makes this cluster a mirror of the one that took over from it, the *source*. A partition's two logs agree
//! up to an offset, the *fork*. What only this cluster has is its *tail*: the records from the fork on, and those of
//! transactions that were open at the fork and committed only here.
//!
//! The file is synced before anything is truncated. An existing file is accepted only if it has exactly the same
//! records.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File, OpenOptions},
    io::{self, BufRead, BufReader, BufWriter, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use alluvium_client::{
    BACKOFF, Client, TopicPartition,
    connection::{ConnectionError, is_retriable, kafka_failure},
    consumer::TIMEOUT,
    failure::{Exit, Failure},
};
use alluvium_formats::records::{
    self,
    json::{ConsumedRecord, to_json},
};
use alluvium_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use bytes::Bytes;
use log_store::{Marker, RecordBatch};
use tokio::time::{Instant, sleep};

const FETCH_BYTES: i32 = 1 << 20;
const FETCH_WAIT_MS: i32 = 500;
/// The prefix of the headers of a job's state record. Only a broker may write a record with such a header.
const JOB_STATE_HEADER: &[u8] = b"alluvium-job";

/// The offsets of one partition's tail.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Tail {
    pub(super) partition: TopicPartition,
    /// At or before the first record of the transactions that are open at `fork`.
    pub(super) from: i64,
    /// The source lacks the records from this offset on, and has aborted the transactions that are open at it.
    pub(super) fork: i64,
    pub(super) end: i64,
}

/// A tail that has been read once, so that the outcomes of its transactions are known.
pub(super) struct Scanned {
    pub(super) tail: Tail,
    /// The records that the source lacks or has aborted, and that consumers could read here.
    pub(super) committed: u64,
    /// The records from the fork on whose transactions are aborted or open.
    pub(super) uncommitted: u64,
    /// Whether each marker commits, by producer ID and offset.
    markers: BTreeMap<(i64, i64), bool>,
}

/// The records of an open transaction.
#[derive(Default)]
struct Pending {
    before_fork: u64,
    after_fork: u64,
}

/// What has become of a batch in a tail.
enum Outcome {
    /// The source has the batch, with the same outcome.
    Shared,
    Committed,
    Aborted,
    Open,
}

impl Scanned {
    /// Reads a tail, to count its records and to find its transaction markers.
    pub(super) async fn read(client: &Client, tail: Tail) -> Result<Self, Failure> {
        let mut scanned = Self { tail: tail.clone(), committed: 0, uncommitted: 0, markers: BTreeMap::new() };
        let mut open: HashMap<i64, Pending> = HashMap::new();
        let mut batches = Batches::of(client, &tail);
        while let Some(batch) = batches.next().await? {
            let header = batch.header();
            let records = u64::from(header.record_count.unsigned_abs());
            let is_after_fork = header.base_offset >= tail.fork;

            if header.is_control() {
                let Ok(marker) = Marker::read(&batch) else { continue };
                scanned.markers.insert((header.producer_id, header.base_offset), marker.commits);
                let ended = open.remove(&header.producer_id).unwrap_or_default();
                if is_after_fork && marker.commits {
                    scanned.committed += ended.before_fork + ended.after_fork;
                } else {
                    scanned.uncommitted += ended.after_fork;
                }
            } else if header.is_transactional() {
                let pending = open.entry(header.producer_id).or_default();
                if is_after_fork {
                    pending.after_fork += records;
                } else {
                    pending.before_fork += records;
                }
            } else if is_after_fork {
                scanned.committed += records;
            }
        }

        scanned.uncommitted += open.values().map(|pending| pending.after_fork).sum::<u64>();
        Ok(scanned)
    }

    pub(super) fn records(&self) -> u64 {
        self.committed + self.uncommitted
    }

    fn outcome(&self, batch: &RecordBatch) -> Outcome {
        let header = batch.header();
        let is_after_fork = header.base_offset >= self.tail.fork;
        if header.is_control() {
            return Outcome::Shared;
        }
        if !header.is_transactional() {
            return if is_after_fork { Outcome::Committed } else { Outcome::Shared };
        }

        // The producer's next marker ends the batch's transaction.
        let later = (header.producer_id, header.base_offset)..=(header.producer_id, i64::MAX);
        match self.markers.range(later).next() {
            Some(((_, offset), true)) if *offset >= self.tail.fork => Outcome::Committed,
            _ if !is_after_fork => Outcome::Shared,
            Some(_) => Outcome::Aborted,
            None => Outcome::Open,
        }
    }

    /// Reads the tail again, and writes a JSON line for each record that is not shared.
    async fn write(&self, client: &Client, out: &mut impl Write, path: &Path) -> Result<(), Failure> {
        let TopicPartition { topic, partition } = &self.tail.partition;
        let mut batches = Batches::of(client, &self.tail);
        while let Some(batch) = batches.next().await? {
            let uncommitted = match self.outcome(&batch) {
                Outcome::Shared => continue,
                Outcome::Committed => None,
                Outcome::Aborted => Some("aborted"),
                Outcome::Open => Some("open"),
            };

            let mut written = Ok(());
            let decoded = records::for_each(&batch, |record| {
                let mut headers = record.headers;
                let is_job_state = headers.any(|(name, _)| name.starts_with(JOB_STATE_HEADER));

                let mut line = to_json(&ConsumedRecord::new(topic, *partition, record));
                if let Some(outcome) = uncommitted {
                    line["uncommitted"] = outcome.into();
                }
                if is_job_state {
                    line["job_state"] = true.into();
                }
                if written.is_ok() {
                    written = writeln!(out, "{line}");
                }
            });
            decoded.map_err(|reason| unreadable(&self.tail, batch.base_offset(), &reason))?;
            written.map_err(|error| not_saved(path, &error))?;
        }
        Ok(())
    }
}

/// Writes the records durably to a new file. If the file exists, it must have exactly these records.
pub(super) async fn save(client: &Client, tails: &[Scanned], path: &Path) -> Result<(), Failure> {
    let failed = |error: io::Error| not_saved(path, &error);
    let partial = Partial::beside(path);
    let file =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial.0).map_err(failed)?;

    let mut out = BufWriter::new(file);
    for scanned in tails.iter().filter(|scanned| scanned.records() > 0) {
        scanned.write(client, &mut out, path).await?;
    }
    out.flush().map_err(failed)?;
    out.get_ref().sync_all().map_err(failed)?;

    // Unlike a rename, a link replaces no file.
    match fs::hard_link(&partial.0, path) {
        Ok(()) => {}
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(failed(error)),
        Err(_) if are_equal(&partial.0, path).map_err(failed)? => {}
        Err(_) => {
            let message = format!("{} exists, and has other contents: name a new file", path.display());
            return Err(Failure::usage("--save-to", message));
        }
    }
    drop(partial);

    File::open(path).and_then(|file| file.sync_all()).map_err(failed)?;
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)
}

/// The name of a file that is being written. It is removed on drop.
struct Partial(PathBuf);

impl Partial {
    fn beside(path: &Path) -> Self {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{}.partial", uuid::Uuid::new_v4().simple()));
        Self(name.into())
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // It may never have been created.
        let _ = fs::remove_file(&self.0);
    }
}

/// Whether two files have the same contents.
fn are_equal(one: &Path, other: &Path) -> io::Result<bool> {
    let mut one = BufReader::new(File::open(one)?);
    let mut other = BufReader::new(File::open(other)?);
    loop {
        let left = one.fill_buf()?;
        let right = other.fill_buf()?;
        let length = left.len().min(right.len());
        if length == 0 || left[..length] != right[..length] {
            return Ok(left.is_empty() && right.is_empty());
        }
        one.consume(length);
        other.consume(length);
    }
}

fn not_saved(path: &Path, error: &io::Error) -> Failure {
    Failure::local(
        Exit::Failed,
        "NOT_SAVED",
        "--save-to",
        format!("cannot write {}: {error}", path.display()),
    )
}

fn unreadable(tail: &Tail, offset: i64, reason: &str) -> Failure {
    let message = format!("cannot read {} at offset {offset}: {reason}", tail.partition);
    Failure::local(Exit::Failed, "NOT_SAVED", &*tail.partition.topic, message)
}

/// Reads all batches of a tail. The client's fetcher would hide the markers.
struct Batches<'a> {
    client: &'a Client,
    tail: &'a Tail,
    next_offset: i64,
    fetched: Bytes,
}

impl<'a> Batches<'a> {
    fn of(client: &'a Client, tail: &'a Tail) -> Self {
        Self { client, tail, next_offset: tail.from, fetched: Bytes::new() }
    }

    async fn next(&mut self) -> Result<Option<RecordBatch>, Failure> {
        let deadline = Instant::now() + TIMEOUT;
        while self.next_offset < self.tail.end {
            let batch = RecordBatch::take_first(&mut self.fetched);
            if let Some(batch) = batch.map_err(|error| self.unreadable(&error.to_string()))? {
                if !batch.is_crc_valid() {
                    return Err(self.unreadable("checksum mismatch"));
                }
                self.next_offset = batch.next_offset();
                return Ok(Some(batch));
            }

            let is_late = Instant::now() > deadline;
            match self.fetch().await {
                Ok(fetched) if fetched.is_empty() && is_late => {
                    return Err(self.unreadable("the log ends there"));
                }
                Ok(fetched) => self.fetched = fetched,
                Err(failure) => {
                    let may_pass = failure.code.map_or(failure.exit() == Exit::Unreachable, is_retriable);
                    if is_late || !may_pass {
                        let message = self.unreadable(&failure.message).message;
                        return Err(failure.with_message(message));
                    }
                    self.client.forget_leader(&self.tail.partition);
                    sleep(BACKOFF).await;
                }
            }
        }
        Ok(None)
    }

    fn unreadable(&self, reason: &str) -> Failure {
        unreadable(self.tail, self.next_offset, reason)
    }

    async fn fetch(&self) -> Result<Bytes, Failure> {
        let topic_partition = &self.tail.partition;
        let leader = match self.client.known_leader(topic_partition) {
            Some(leader) => leader,
            None => self.client.leaders(std::slice::from_ref(topic_partition)).await?[topic_partition],
        };

        let partition = FetchPartition {
            partition: topic_partition.partition,
            fetch_offset: self.next_offset,
            partition_max_bytes: FETCH_BYTES,
            ..Default::default()
        };
        let topic = FetchTopic {
            name: (*topic_partition.topic).into(),
            partitions: vec![partition],
            ..Default::default()
        };
        let request = FetchRequest {
            max_wait_ms: FETCH_WAIT_MS,
            min_bytes: 1,
            topics: vec![topic],
            ..Default::default()
        };
        let connection = self.client.node(leader).await?;
        let response = connection.request(&request).await.map_err(ConnectionError::into_failure)?;

        match response.responses.into_iter().flat_map(|topic| topic.partitions).next() {
            Some(partition) if partition.error_code != 0 => {
                Err(kafka_failure(partition.error_code, &topic_partition.topic, "fetch", None))
            }
            partition => Ok(partition.map(|partition| partition.records.into_bytes()).unwrap_or_default()),
        }
    }
}
