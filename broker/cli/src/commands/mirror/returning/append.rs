//! For `mirror return`, appends at the source the records of one partition that only this cluster has.
//!
//! The `Transfer`'s cursor has the next offset in both logs. After any surprise, such as a timeout or an unexpected offset,
//! `Transfer::compare` reads the source's log to find out what it has, and moves the cursor there. A batch of an
//! interrupted run may still arrive after that. It has the same sequence numbers as this run's, so only one is stored.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use alluvium_cli_terminal::output::Progress;
use alluvium_client::{
    BACKOFF,
    connection::{ConnectionError, Pending, kafka_failure, wait_for_throttle},
    failure::Failure,
    millis,
};
use alluvium_formats::records::json::ConsumedRecord;
use alluvium_protocol::{
    ErrorCode, Str,
    messages::produce::{PartitionData, ProduceRequest, TopicData},
};
use log_store::{RecordBatch, batch::BatchBuilder, config::LogConfig};
use tokio::time::{Instant, sleep};

use super::{
    RETRY_TIME, is_transient,
    log::{self, Records},
    state::Producer,
    transfer::{Cursor, Transfer, sequence},
};

const BATCH_BYTES: usize = 128 << 10;
/// Must stay within the five last batches of a producer, whose repetition a broker recognizes.
const MAX_IN_FLIGHT: usize = 4;
/// How long the source may wait for its replicas.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(20);
/// The most that the encoding adds to a record, and to each of its headers.
const RECORD_OVERHEAD: usize = 36;
const HEADER_OVERHEAD: usize = 10;

/// Counts the appended records of all partitions.
pub(super) struct Tally {
    progress: Progress,
    records: AtomicU64,
}

impl Tally {
    pub(super) fn new(progress: Progress) -> Self {
        Self { progress, records: AtomicU64::new(0) }
    }

    fn add(&self, records: u64) {
        self.progress.at(self.records.fetch_add(records, Ordering::Relaxed) + records);
    }
}

struct InFlight {
    response: Pending<ProduceRequest>,
    /// The cursor after the batch.
    next: Cursor,
}

/// Returns once the source's log ends with the partition's last record.
pub(super) async fn run(transfer: &mut Transfer<'_>, tally: &Tally) -> Result<(), Failure> {
    let mut reached = transfer.cursor.source;
    let mut deadline = Instant::now() + RETRY_TIME;
    loop {
        let result = match transfer.compare().await {
            Ok(()) => append(transfer, tally).await,
            Err(failure) => Err(failure),
        };
        let failure = match result {
            Ok(Appended::Nothing) => {
                transfer.planned = transfer.cursor;
                return Ok(());
            }
            Ok(Appended::All) => None,
            Err(failure) if needs_comparison(&failure) => Some(failure),
            Err(failure) => return Err(failure),
        };

        // Any progress at the source extends the deadline.
        let current = transfer.cursor.source.max(transfer.acknowledged);
        if current > reached {
            reached = current;
            deadline = Instant::now() + RETRY_TIME;
        } else if Instant::now() >= deadline {
            let reason = "the source does not show the records that it has acknowledged";
            return Err(failure.unwrap_or_else(|| transfer.refusal("SOURCE_DIFFERS", reason)));
        }

        if failure.is_some() {
            transfer.job.source.forget_leader(&transfer.partition);
            sleep(BACKOFF).await;
        }
    }
}

fn needs_comparison(failure: &Failure) -> bool {
    let is_out_of_step = matches!(
        failure.error_code(),
        Some(ErrorCode::OutOfOrderSequenceNumber | ErrorCode::DuplicateSequenceNumber)
    );
    is_out_of_step || is_transient(failure)
}

enum Appended {
    /// The source has all records already.
    Nothing,
    /// The cursor is before the last batch, so that the next comparison reads it back.
    All,
}

async fn append(transfer: &mut Transfer<'_>, tally: &Tally) -> Result<Appended, Failure> {
    let Some(producer) = transfer.producer else {
        return Err(transfer.refusal("NOT_BLOCKED", "the topic or the mirror has been deleted here"));
    };
    let connection = log::leader(&transfer.job.source, &transfer.partition).await?;

    let mut records = transfer.remaining();
    let mut sent = transfer.cursor;
    let mut before_last = None;
    let mut in_flight = VecDeque::new();
    loop {
        // The first batch is sent alone. If a broker that does not know the producer rejected it, that broker would still
        // accept the second, whatever its sequence number.
        let window = if before_last.is_some() { MAX_IN_FLIGHT } else { 1 };
        while in_flight.len() < window
            && let Some(batch) =
                next_batch(&transfer.topic.source_config, producer, &mut records, &mut sent).await?
        {
            let response =
                connection.submit(&request(transfer, &batch)).map_err(ConnectionError::into_failure)?;
            in_flight.push_back(InFlight { response, next: sent });
        }

        let Some(InFlight { response, next }) = in_flight.pop_front() else { break };
        confirm(transfer, response).await?;
        tally.add((next.records - transfer.cursor.records).unsigned_abs());
        before_last = Some(transfer.cursor);
        transfer.move_to(next);
        transfer.acknowledged = next.source;
    }

    let Some(before_last) = before_last else { return Ok(Appended::Nothing) };
    transfer.move_to(before_last);
    Ok(Appended::All)
}

fn request(transfer: &Transfer<'_>, batch: &RecordBatch) -> ProduceRequest {
    let data = PartitionData { index: transfer.partition.partition, records: Some(batch.to_bytes()) };
    let name = Str::from(&*transfer.partition.topic);
    ProduceRequest {
        acks: -1,
        transactional_id: None,
        timeout_ms: millis(REPLICATION_TIMEOUT),
        topics: vec![TopicData { name, partitions: vec![data], ..Default::default() }],
    }
}

/// Succeeds if the source has stored the batch at the cursor.
async fn confirm(transfer: &Transfer<'_>, response: Pending<ProduceRequest>) -> Result<(), Failure> {
    let limit = REPLICATION_TIMEOUT + transfer.job.source.timeout();
    let response = response.within(limit).await.map_err(ConnectionError::into_failure)?;
    wait_for_throttle(response.throttle_time_ms).await;
    let result = response.responses.into_iter().flat_map(|topic| topic.partitions).next().unwrap_or_default();

    let partition = &transfer.partition;
    let Cursor { here, source, .. } = transfer.cursor;
    let what = format!("appending the records of {partition} from offset {here} on at the source");
    if result.error_code != 0 {
        return Err(kafka_failure(
            result.error_code,
            &partition.topic,
            &what,
            result.error_message.as_deref(),
        ));
    }
    if result.base_offset != source {
        let code = ErrorCode::OutOfOrderSequenceNumber.number();
        let reason = format!("they got offset {} instead of {source}", result.base_offset);
        return Err(kafka_failure(code, &partition.topic, &what, Some(&reason)));
    }
    Ok(())
}

/// Takes the records of the next batch, and moves `cursor` past them.
async fn next_batch(
    config: &LogConfig,
    producer: Producer,
    records: &mut Records<'_>,
    cursor: &mut Cursor,
) -> Result<Option<RecordBatch>, Failure> {
    let Some(first) = records.next().await? else { return Ok(None) };
    let mut builder =
        builder(config, records).producer(producer.id, producer.epoch, sequence(cursor.records));
    add(&mut builder, &first);
    cursor.pass(&first);

    while let Some(record) = records.next().await? {
        if builder.uncompressed_size() + encoded_size(&record) > shared_batch_bytes(config) {
            records.put_back(record);
            break;
        }
        add(&mut builder, &record);
        cursor.pass(&record);
    }
    Ok(Some(builder.build()))
}

/// The size of a batch with only `record`, if that exceeds the source's `max.message.bytes`. `record` must be the last one
/// that `records` has returned, because the batch may take its codec.
pub(super) fn excess_size(
    config: &LogConfig,
    records: &Records<'_>,
    record: &ConsumedRecord,
) -> Option<usize> {
    let mut builder = builder(config, records);
    if builder.uncompressed_size() + encoded_size(record) <= shared_batch_bytes(config) {
        return None;
    }

    add(&mut builder, record);
    Some(builder.build().size()).filter(|size| *size > config.max_message_bytes as usize)
}

/// Uses the codec that the source would store, so that the size stays the same there.
fn builder(config: &LogConfig, records: &Records<'_>) -> BatchBuilder {
    BatchBuilder::new(config.compression.unwrap_or(records.codec))
}

/// The limit for a batch of several records. It leaves room for a codec that makes them larger.
fn shared_batch_bytes(config: &LogConfig) -> usize {
    BATCH_BYTES.min(config.max_message_bytes as usize / 2)
}

fn encoded_size(record: &ConsumedRecord) -> usize {
    log::size_of(record) + RECORD_OVERHEAD + record.headers.len() * HEADER_OVERHEAD
}

fn add(builder: &mut BatchBuilder, record: &ConsumedRecord) {
    let headers: Vec<_> = record.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect();
    builder.append(record.timestamp, record.key.as_deref(), record.value.as_deref(), &headers);
}
