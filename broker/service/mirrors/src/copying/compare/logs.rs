//! Reads one partition in both clusters, for a comparison. Each record is reduced to a fingerprint: its offset and a
//! hash of its content.

use std::{
    collections::VecDeque,
    hash::{DefaultHasher, Hash, Hasher},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use alluvium_client::connection::{Connection, wait_for_throttle};
use alluvium_formats::records;
use alluvium_protocol::{
    ErrorCode,
    messages::fetch::{FetchPartition, FetchRequest, FetchTopic},
};
use alluvium_service_core::error::ServiceError;
use bytes::Bytes;
use log_store::producer_state::AbortedTransaction;
use replication::Isolation;
use tokio::time::{Instant, sleep};

use crate::copying::{
    fingerprint::Fingerprint,
    requests::{CompareRequest, unusable},
    source::{EARLIEST, LATEST, Source, Unavailable, explain, list_visible_offsets},
};

const CHUNK_BYTES: usize = 1 << 20;
/// A read that fails is repeated for long enough to outlast an election at the source.
const RETRY_TIME: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Here,
}

/// A record or a transaction marker.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub(super) fingerprint: Fingerprint,
    /// Only for a committed record with a key, in a compacted topic.
    pub(super) update: Option<Update>,
}

impl Entry {
    pub(super) fn offset(&self) -> i64 {
        self.fingerprint.offset
    }
}

/// What a record does to its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Update {
    pub(super) key_hash: u64,
    pub(super) is_tombstone: bool,
}

/// The result of one read.
#[derive(Default)]
pub(super) struct Chunk {
    pub(super) entries: VecDeque<Entry>,
    /// Where the next read begins.
    pub(super) reached: i64,
    /// The offsets that could be read at that time.
    pub(super) log: Range<i64>,
}

/// Batches as they were read.
#[derive(Default)]
struct Batches {
    bytes: Bytes,
    aborted: Vec<AbortedTransaction>,
    log: Range<i64>,
}

/// The partition's leader at the source.
struct Leader {
    connection: Arc<Connection>,
    epoch: i32,
}

pub(super) struct Logs {
    request: CompareRequest,
    source: Source,
    leader: Leader,
    /// `ReadCommitted` for a compacted topic, whose keys get their values only from committed records.
    pub(super) isolation: Isolation,
}

impl Logs {
    /// `None` if the source's topic was recreated.
    pub(super) async fn open(request: CompareRequest) -> Result<Option<Self>, ServiceError> {
        let settings = request.mirror.settings.clone().map_err(unusable)?;
        let source = Source::new(&settings, Some(request.mirror.source_cluster_id().to_owned()));
        let isolation =
            if request.is_compacted { Isolation::ReadCommitted } else { Isolation::ReadUncommitted };
        let leader = find_leader(&source, &request).await?;
        Ok(leader.map(|leader| Self { request, source, leader, isolation }))
    }

    /// The offsets that a consumer can read now.
    pub(super) async fn range(&self, side: Side, isolation: Isolation) -> Result<Range<i64>, ServiceError> {
        if side == Side::Source {
            return Ok(
                self.source_offset(EARLIEST, isolation).await?..self.source_offset(LATEST, isolation).await?
            );
        }
        let offsets = self.request.log.offsets()?;
        let is_committed = isolation == Isolation::ReadCommitted;
        Ok(offsets.log_start..if is_committed { offsets.last_stable } else { offsets.high_watermark })
    }

    /// Reads some records from `offset` on. The chunk's `reached` is above `offset`, unless the log ends there.
    pub(super) async fn read(&mut self, side: Side, offset: i64) -> Result<Chunk, ServiceError> {
        let mut first_failure = None;
        loop {
            let error = match self.try_read(side, offset).await {
                Ok(chunk) => return Ok(chunk),
                Err(error) => error,
            };
            let is_overdue = first_failure.get_or_insert_with(Instant::now).elapsed() > RETRY_TIME;
            if side == Side::Here {
                return Err(error);
            }
            if is_overdue || !error.error.is_retriable() {
                return Err(ServiceError::new(ErrorCode::InvalidConfig, error.reason));
            }

            sleep(RETRY_INTERVAL).await;
            if let Ok(Some(leader)) = find_leader(&self.source, &self.request).await {
                self.leader = leader;
            }
        }
    }

    async fn try_read(&self, side: Side, offset: i64) -> Result<Chunk, ServiceError> {
        let batches = match side {
            Side::Source => self.fetch(offset).await,
            Side::Here => self.read_here(offset).await,
        };
        let batches = match batches {
            Err(error) if error.error == ErrorCode::OffsetOutOfRange => {
                // Retention may have deleted the records meanwhile.
                let log = self.range(side, self.isolation).await?;
                if offset >= log.start && offset < log.end {
                    return Err(passing(error.reason));
                }
                Batches { log, ..Batches::default() }
            }
            batches => batches?,
        };

        // Decompresses on a blocking thread, so that the copying goes on meanwhile.
        let has_updates = self.request.is_compacted;
        let decoded = tokio::task::spawn_blocking(move || decode(batches, offset, has_updates)).await;
        let chunk = decoded.map_err(|error| error.to_string()).flatten().map_err(|reason| {
            let reason = format!("a batch after offset {offset} is unreadable: {reason}");
            match side {
                Side::Source => unusable(reason),
                Side::Here => ServiceError::new(ErrorCode::KafkaStorageError, reason),
            }
        })?;
        if chunk.reached == offset && offset < chunk.log.end {
            return Err(passing(format!("no records are returned at offset {offset}")));
        }
        Ok(chunk)
    }

    async fn read_here(&self, offset: i64) -> Result<Batches, ServiceError> {
        let log = self.range(Side::Here, self.isolation).await?;
        let (bytes, aborted) = match self.isolation {
            Isolation::ReadCommitted => self.request.log.read_stable(offset, CHUNK_BYTES).await?,
            Isolation::ReadUncommitted => (self.request.log.read(offset, CHUNK_BYTES).await?, Vec::new()),
        };
        Ok(Batches { bytes, aborted, log })
    }

    async fn fetch(&self, fetch_offset: i64) -> Result<Batches, ServiceError> {
        let Leader { connection, epoch } = &self.leader;
        let is_committed = self.isolation == Isolation::ReadCommitted;
        let partition = FetchPartition {
            partition: self.request.partition,
            current_leader_epoch: *epoch,
            fetch_offset,
            partition_max_bytes: CHUNK_BYTES as i32,
            ..Default::default()
        };
        let topic = FetchTopic {
            name: (*self.request.topic).into(),
            partitions: vec![partition],
            ..Default::default()
        };
        let request = FetchRequest {
            max_wait_ms: 100,
            min_bytes: 1,
            isolation_level: is_committed.into(),
            topics: vec![topic],
            ..Default::default()
        };

        let partition = loop {
            let response = self.source.request(connection, &request).await.map_err(passing)?;
            wait_for_throttle(response.throttle_time_ms).await;
            match response.responses.into_iter().flat_map(|topic| topic.partitions).next() {
                Some(partition) if partition.error_code != 0 => {
                    return Err(source_error(partition.error_code));
                }
                Some(partition) if !partition.records.is_empty() || response.throttle_time_ms == 0 => {
                    break partition;
                }
                None if response.throttle_time_ms == 0 => {
                    return Err(passing("it omits the partition".to_owned()));
                }
                // A throttled response is empty, whatever the source has.
                _ => {}
            }
        };

        let end = if is_committed { partition.last_stable_offset } else { partition.high_watermark };
        let aborted = partition.aborted_transactions.iter().flatten().map(|aborted| AbortedTransaction {
            producer_id: aborted.producer_id,
            first_offset: aborted.first_offset,
        });
        let aborted = aborted.collect();
        Ok(Batches { bytes: partition.records.into_bytes(), aborted, log: partition.log_start_offset..end })
    }

    async fn source_offset(&self, timestamp: i64, isolation: Isolation) -> Result<i64, ServiceError> {
        let Leader { connection, epoch } = &self.leader;
        let key = (Arc::clone(&self.request.topic), self.request.partition);
        let offsets = list_visible_offsets(connection, &[(key.clone(), *epoch)], timestamp, isolation).await;
        let offset = offsets.map_err(|error| passing(self.source.failed(connection, error)))?.remove(&key);
        offset.unwrap_or(Err(ErrorCode::OffsetNotAvailable.number())).map_err(source_error)
    }
}

/// `None` if the topic was recreated.
async fn find_leader(source: &Source, request: &CompareRequest) -> Result<Option<Leader>, ServiceError> {
    let cluster = source.metadata(Some(vec![&request.topic]), false).await.map_err(unusable)?;
    match cluster.leader(&request.topic, request.source_id, request.partition) {
        Ok(leader) => {
            let connection = source.connection(leader.address).await.map_err(unusable)?;
            Ok(Some(Leader { connection, epoch: leader.epoch }))
        }
        Err(Unavailable::Error(code)) => Err(unusable(explain(code))),
        Err(Unavailable::Recreated) => Ok(None),
    }
}

fn decode(batches: Batches, from: i64, has_updates: bool) -> Result<Chunk, String> {
    let mut chunk =
        Chunk { entries: VecDeque::new(), reached: from.max(batches.log.start), log: batches.log };
    for (batch, is_committed) in records::batches(batches.bytes, batches.aborted)? {
        records::for_each(&batch, |record| {
            if record.offset < from {
                return;
            }
            let key = if has_updates && is_committed { record.key } else { None };
            let update =
                key.map(|key| Update { key_hash: hash_of(key), is_tombstone: record.value.is_none() });
            chunk.entries.push_back(Entry { fingerprint: Fingerprint::of(record), update });
        })?;
        chunk.reached = chunk.reached.max(batch.next_offset());
    }
    Ok(chunk)
}

fn hash_of(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

/// An error of the source that a retry may resolve.
pub(super) fn passing(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::LeaderNotAvailable, unusable(reason).reason)
}

fn source_error(code: i16) -> ServiceError {
    match ErrorCode::from_number(code) {
        Some(ErrorCode::OffsetOutOfRange) => ServiceError::new(ErrorCode::OffsetOutOfRange, explain(code)),
        Some(error) if error.is_retriable() => passing(explain(code)),
        _ => unusable(explain(code)),
    }
}
