//! Reads one partition for `mirror return`, in this cluster or at the source. Unlike the client's `Fetcher`, it shows the
//! transaction markers, and does not read ahead.

use std::{collections::VecDeque, sync::Arc};

use alluvium_client::{
    BACKOFF, Client, TopicPartition,
    connection::{Connection, ConnectionError, kafka_failure, wait_for_throttle},
    failure::{Exit, Failure},
};
use alluvium_formats::records::{self, json::ConsumedRecord};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::fetch::{FetchPartition, FetchRequest, FetchTopic},
};
use log_store::{Marker, RecordBatch, batch::compression::Codec, producer_state::AbortedTransaction};
use tokio::time::{Instant, sleep};

use super::{RETRY_TIME, is_transient};

const FETCH_BYTES: i32 = 256 << 10;
/// A fetch of records that are known to exist waits this long, for example for a bucket.
const FETCH_WAIT_MS: i32 = 500;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Read {
    /// Committed batches. The caller knows that there are some.
    Committed,
    /// All batches below the high watermark.
    All,
    /// The batch at the offset.
    One,
}

/// The result of one fetch.
pub(super) struct Page {
    /// Each with a flag that is true if consumers see its records, and false for a marker or a batch known to be aborted.
    pub(super) batches: Vec<(RecordBatch, bool)>,
    pub(super) last_stable: i64,
    /// The high watermark.
    pub(super) end: i64,
}

pub(super) async fn leader(client: &Client, partition: &TopicPartition) -> Result<Arc<Connection>, Failure> {
    let node = match client.known_leader(partition) {
        Some(node) => node,
        None => client.leaders(std::slice::from_ref(partition)).await?[partition],
    };
    client.node(node).await
}

/// Fetches the batches from `offset` on, and retries transient errors.
pub(super) async fn fetch(
    client: &Client,
    partition: &TopicPartition,
    offset: i64,
    read: Read,
) -> Result<Page, Failure> {
    let deadline = Instant::now() + RETRY_TIME;
    loop {
        match fetch_once(client, partition, offset, read).await {
            Err(failure) if is_transient(&failure) && Instant::now() < deadline => {
                client.forget_leader(partition);
                sleep(BACKOFF).await;
            }
            result => return result,
        }
    }
}

async fn fetch_once(
    client: &Client,
    partition: &TopicPartition,
    offset: i64,
    read: Read,
) -> Result<Page, Failure> {
    let wanted = FetchPartition {
        partition: partition.partition,
        fetch_offset: offset,
        // A broker returns the first batch even if it exceeds the limit.
        partition_max_bytes: if read == Read::One { 1 } else { FETCH_BYTES },
        ..Default::default()
    };
    let topic =
        FetchTopic { name: Str::from(&*partition.topic), partitions: vec![wanted], ..Default::default() };
    let request = FetchRequest {
        max_wait_ms: if read == Read::Committed { FETCH_WAIT_MS } else { 0 },
        min_bytes: 1,
        isolation_level: i8::from(read == Read::Committed),
        topics: vec![topic],
        ..Default::default()
    };
    let connection = leader(client, partition).await?;
    let response = connection.request(&request).await.map_err(ConnectionError::into_failure)?;
    wait_for_throttle(response.throttle_time_ms).await;

    let item = partition.to_string();
    let what = format!("reading {item} at offset {offset} from {}", connection.address());
    let failed = |code| kafka_failure(code, &item, &what, None);
    // A throttled response has no partitions, and a new leader's high watermark may lag.
    let not_yet = || failed(ErrorCode::OffsetNotAvailable.number());
    let data =
        response.responses.into_iter().flat_map(|topic| topic.partitions).next().ok_or_else(not_yet)?;
    if data.error_code != 0 {
        return Err(failed(data.error_code));
    }

    let mut aborted = Vec::new();
    for transaction in data.aborted_transactions.iter().flatten() {
        aborted.push(AbortedTransaction {
            producer_id: transaction.producer_id,
            first_offset: transaction.first_offset,
        });
    }
    let mut batches =
        records::batches(data.records.into_bytes(), aborted).map_err(|reason| damaged(partition, &reason))?;
    batches.retain(|(batch, _)| batch.next_offset() > offset);

    // An empty response below the high watermark is retried if batches are known to exist, or a quota held them back.
    let expects_batches = read == Read::Committed || response.throttle_time_ms > 0;
    let is_withheld = batches.is_empty() && expects_batches && offset < data.high_watermark;
    if is_withheld || data.high_watermark < offset {
        return Err(not_yet());
    }
    Ok(Page { batches, last_stable: data.last_stable_offset, end: data.high_watermark })
}

fn damaged(partition: &TopicPartition, reason: &str) -> Failure {
    let message = format!("records of {partition} are corrupt: {reason}");
    Failure::local(Exit::Failed, "DAMAGED_RECORDS", partition.to_string(), message)
}

pub(super) fn decode(
    partition: &TopicPartition,
    batch: &RecordBatch,
) -> Result<Vec<ConsumedRecord>, Failure> {
    let mut decoded = Vec::new();
    records::for_each(batch, |record| {
        decoded.push(ConsumedRecord::new(&partition.topic, partition.partition, record));
    })
    .map_err(|reason| damaged(partition, &reason))?;
    Ok(decoded)
}

pub(super) fn is_abort_marker(batch: &RecordBatch) -> bool {
    batch.header().is_control() && Marker::read(batch).is_ok_and(|marker| !marker.commits)
}

/// The size of a record's key, value and headers.
pub(super) fn size_of(record: &ConsumedRecord) -> usize {
    let length = |bytes: &Option<bytes::Bytes>| bytes.as_ref().map_or(0, bytes::Bytes::len);
    let headers: usize = record.headers.iter().map(|(name, value)| name.len() + length(value)).sum();
    length(&record.key) + length(&record.value) + headers
}

/// The committed records in a range of offsets, which must end at or below the last stable offset.
pub(super) struct Records<'a> {
    client: &'a Client,
    partition: TopicPartition,
    /// The offsets of the batches that are not decoded yet.
    unread: std::ops::Range<i64>,
    batches: VecDeque<(RecordBatch, bool)>,
    decoded: VecDeque<ConsumedRecord>,
    /// The codec of the last record's batch.
    pub(super) codec: Codec,
    /// Whether compaction has removed something from the batches so far.
    pub(super) has_holes: bool,
}

impl<'a> Records<'a> {
    pub(super) fn new(client: &'a Client, partition: &TopicPartition, offsets: std::ops::Range<i64>) -> Self {
        Self {
            client,
            partition: partition.clone(),
            unread: offsets,
            batches: VecDeque::new(),
            decoded: VecDeque::new(),
            codec: Codec::None,
            has_holes: false,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<ConsumedRecord>, Failure> {
        while self.decoded.is_empty() && !self.unread.is_empty() {
            let Some((batch, is_visible)) = self.batches.pop_front() else {
                let page = fetch(self.client, &self.partition, self.unread.start, Read::Committed).await?;
                if page.batches.is_empty() {
                    let partition = &self.partition;
                    let end = self.unread.end;
                    let message =
                        format!("{partition} has lost records: it ends at {}, not at {end}", page.end);
                    return Err(Failure::local(Exit::Failed, "TRUNCATED", partition.to_string(), message));
                }
                self.batches = page.batches.into();
                continue;
            };

            // Offsets are missing before the batch, or within it.
            self.has_holes |=
                batch.base_offset() > self.unread.start || batch.record_count() <= batch.last_offset_delta();
            if is_visible {
                self.codec = batch.header().codec().unwrap_or_default();
                self.decoded = decode(&self.partition, &batch)?.into();
                self.decoded.retain(|record| self.unread.contains(&record.offset));
            }
            self.unread.start = batch.next_offset();
        }
        Ok(self.decoded.pop_front())
    }

    /// Makes the last result of `next` the next one.
    pub(super) fn put_back(&mut self, record: ConsumedRecord) {
        self.decoded.push_front(record);
    }
}
