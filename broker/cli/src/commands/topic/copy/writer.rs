//! Writes the batches of `topic copy` to the target topic, a *round* at a time: at most one batch for each partition.
//!
//! Each batch has an `Intent`, with its producer ID, its sequence number and the lowest offset that it can get. The copy
//! stores the intents in its checkpoint before it writes, so that a later run can search the target for those batches.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_cli_terminal::notice::warn;
use alluvium_client::{
    BACKOFF,
    connection::{ConnectionError, kafka_failure, wait_for_throttle},
    consumer::{FetchOptions, Fetcher},
    failure::Failure,
    millis,
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::produce::{PartitionData, PartitionResponse, ProduceRequest, TopicData},
};
use futures_util::future::join_all;
use log_store::{
    RecordBatch,
    batch::{BatchBuilder, ProduceRules},
    producer_state::{FIRST_SINGLE_USE, SYNCED_EPOCH},
};
use tokio::time::Instant;

use super::{CONTINUE, Job, RETRY_TIME, Tally, checkpoint::Intent, is_transient, reader::Selected};

/// How many skipped records a run names.
const MAX_WARNINGS: u64 = 10;

/// The records of a round, by target partition.
pub(super) type Batches = BTreeMap<i32, Vec<Selected>>;

pub(super) struct Writer<'a> {
    job: &'a Job<'a>,
    /// What identifies this run's next batch in each partition.
    next: BTreeMap<i32, Intent>,
    /// How many records `--skip-rejected` has left out.
    skipped: u64,
}

impl<'a> Writer<'a> {
    pub(super) async fn new(job: &'a Job<'a>) -> Result<Self, Failure> {
        // Brokers never allocate IDs from `FIRST_SINGLE_USE` up. They sync a batch with such an ID and `SYNCED_EPOCH` even in
        // a topic with `write.caching`, so a batch that the checkpoint counts as written cannot be lost.
        let (_, random) = uuid::Uuid::new_v4().as_u64_pair();
        let producer_id = random.cast_signed() & i64::MAX | FIRST_SINGLE_USE;

        let mut next = BTreeMap::new();
        for (partition, held) in job.topics.watermarks(&job.topics.target).await? {
            next.insert(partition, Intent { producer_id, sequence: 0, min_offset: held.end });
        }
        Ok(Self { job, next, skipped: 0 })
    }

    pub(super) fn intents_for(&self, batches: &Batches) -> BTreeMap<i32, Intent> {
        batches.keys().map(|partition| (*partition, self.next[partition])).collect()
    }

    /// Writes each batch as its intent says. After an error, any of them may have been written.
    pub(super) async fn write(
        &mut self,
        mut batches: Batches,
        intents: &BTreeMap<i32, Intent>,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        let mut deadline = Instant::now() + RETRY_TIME;
        while !batches.is_empty() {
            let mut failures = Vec::new();
            for result in self.send(&batches, intents).await {
                let responses = match result {
                    Ok(responses) => responses,
                    Err(failure) => {
                        failures.push(failure);
                        continue;
                    }
                };
                for response in responses {
                    let Some(records) = batches.get_mut(&response.index) else { continue };
                    match self.settle(&response, intents[&response.index], records, tally) {
                        Ok(()) => deadline = Instant::now() + RETRY_TIME,
                        Err(failure) => failures.push(failure),
                    }
                }
            }
            batches.retain(|_, records| !records.is_empty());

            // A permanent failure comes first.
            let Some(failure) = failures.into_iter().min_by_key(is_transient) else { continue };
            if !is_transient(&failure) || Instant::now() >= deadline {
                return Err(failure);
            }
            tokio::time::sleep(BACKOFF).await;
        }
        Ok(())
    }

    /// Sends one request to each leader.
    async fn send(
        &self,
        batches: &Batches,
        intents: &BTreeMap<i32, Intent>,
    ) -> Vec<Result<Vec<PartitionResponse>, Failure>> {
        let topics = &self.job.topics;
        let partitions: Vec<_> = batches.keys().map(|index| topics.target.partition(*index)).collect();
        let leaders = match topics.target.client.leaders(&partitions).await {
            Ok(leaders) => leaders,
            Err(failure) => return vec![Err(failure)],
        };

        let mut by_leader: BTreeMap<i32, Vec<PartitionData>> = BTreeMap::new();
        for (partition, leader) in leaders {
            let index = partition.partition;
            let records = encode(&batches[&index], intents[&index]).to_bytes();
            by_leader.entry(leader).or_default().push(PartitionData { index, records: Some(records) });
        }
        join_all(by_leader.into_iter().map(|(leader, partitions)| self.send_to(leader, partitions))).await
    }

    async fn send_to(
        &self,
        leader: i32,
        partitions: Vec<PartitionData>,
    ) -> Result<Vec<PartitionResponse>, Failure> {
        let name = Str::from(&*self.job.topics.target.name);
        let wait = RETRY_TIME / 3;
        let request = ProduceRequest {
            acks: -1,
            transactional_id: None,
            timeout_ms: millis(wait),
            topics: vec![TopicData { name, partitions, ..Default::default() }],
        };

        let connection = self.job.topics.target.client.node(leader).await?;
        let response =
            connection.request_with_wait(&request, wait).await.map_err(ConnectionError::into_failure)?;
        wait_for_throttle(response.throttle_time_ms).await;
        Ok(response.responses.into_iter().flat_map(|topic| topic.partitions).collect())
    }

    /// Removes the records that need not be sent again: all if they are written, or else those to skip.
    fn settle(
        &mut self,
        response: &PartitionResponse,
        intent: Intent,
        records: &mut Vec<Selected>,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        let code = response.error_code;
        if code == 0 || code == ErrorCode::DuplicateSequenceNumber.number() {
            self.advance(response, intent, records.len());
            for selected in records.drain(..) {
                tally.entry(selected.partition).or_default().copied += 1;
            }
            return Ok(());
        }

        let reasons = rejected_records(response, records.len());
        if reasons.is_empty() {
            let item = self.job.topics.target.partition(response.index).to_string();
            let what = format!("{item} rejected a batch");
            let failure = kafka_failure(code, &item, &what, response.error_message.as_deref());
            // Another run may have written this batch with fewer records. Repeating the command finds that batch.
            let is_out_of_order = code == ErrorCode::OutOfOrderSequenceNumber.number();
            return Err(if is_out_of_order { failure.hint(CONTINUE) } else { failure });
        }

        for (index, reason) in &reasons {
            let selected = &records[*index];
            tally.entry(selected.partition).or_default().rejected += 1;
            let failure = rejection(self.job, selected, code, *reason);
            if !self.job.arguments.skip_rejected {
                return Err(failure);
            }

            self.skipped += 1;
            if self.skipped <= MAX_WARNINGS {
                warn(format!("skipped: {}", failure.message));
            }
        }

        let all = std::mem::take(records).into_iter().enumerate();
        records.extend(all.filter(|(index, _)| !reasons.contains_key(index)).map(|(_, selected)| selected));
        Ok(())
    }

    /// Moves a partition's next intent past a batch of `count` records, unless that batch was an earlier run's.
    fn advance(&mut self, response: &PartitionResponse, intent: Intent, count: usize) {
        let count = i32::try_from(count).expect("a batch counts its records in an i32");
        if let Some(next) = self.next.get_mut(&response.index)
            && next.producer_id == intent.producer_id
        {
            next.sequence = next.sequence.wrapping_add(count) & i32::MAX;
            if response.base_offset >= 0 {
                next.min_offset = response.base_offset + i64::from(count);
            }
        }
    }
}

/// The records that a response rejects in a batch of `count`, by index, each with the broker's reason. It is empty if
/// the error concerns the whole batch.
fn rejected_records(response: &PartitionResponse, count: usize) -> BTreeMap<usize, Option<&str>> {
    let mut reasons = BTreeMap::new();
    for error in &response.record_errors {
        if let Ok(index) = usize::try_from(error.batch_index)
            && index < count
        {
            reasons.insert(index, error.message.as_deref());
        }
    }

    if response.error_code == ErrorCode::MessageTooLarge.number() && count == 1 {
        reasons.insert(0, response.error_message.as_deref());
    }
    reasons
}

fn encode(records: &[Selected], intent: Intent) -> RecordBatch {
    let codec = records.first().map(|first| first.codec).unwrap_or_default();
    let bytes = records.iter().map(|selected| selected.record.batch_bytes()).sum();
    let mut builder =
        BatchBuilder::new(codec).capacity(bytes).producer(intent.producer_id, SYNCED_EPOCH, intent.sequence);
    for Selected { record, .. } in records {
        let headers: Vec<_> =
            record.headers.iter().map(|(name, value)| (&name[..], value.as_deref())).collect();
        builder.append(
            record.timestamp.unwrap_or(-1),
            record.key.as_deref(),
            record.value.as_deref(),
            &headers,
        );
    }
    builder.build()
}

/// The error that the target's settings would give a record.
pub(super) fn predict_rejection(job: &Job<'_>, selected: &Selected, now_ms: i64) -> Option<Failure> {
    let config = &job.topics.target_config;
    let record = &selected.record;

    let max_bytes = config.max_message_bytes as usize;
    // The batch is only measured, so any intent will do.
    let intent = Intent { producer_id: 0, sequence: 0, min_offset: 0 };
    if record.batch_bytes() > max_bytes && encode(std::slice::from_ref(selected), intent).size() > max_bytes {
        return Some(rejection(job, selected, ErrorCode::MessageTooLarge.number(), None));
    }

    let allows_zstd = true;
    let rules = ProduceRules::new(config, allows_zstd);
    let reason = rules.check_record(record.timestamp.unwrap_or(-1), record.key.is_none(), now_ms).err()?;
    let code = if reason.is_timestamp() { ErrorCode::InvalidTimestamp } else { ErrorCode::InvalidRecord };
    Some(rejection(job, selected, code.number(), Some(&reason.to_string())))
}

/// Names a rejected record by its place in the source, and says how to go on.
fn rejection(job: &Job<'_>, selected: &Selected, code: i16, reason: Option<&str>) -> Failure {
    let target = &job.topics.target.name;
    let item = job.topics.source.partition(selected.partition).to_string();
    let what = format!("topic '{target}' rejects the record at offset {} of {item}", selected.offset);

    let is_old = selected.record.timestamp < Some(job.context.clock.now_ms());
    let setting = match ErrorCode::from_number(code) {
        Some(ErrorCode::MessageTooLarge) => {
            Some(format!("max.message.bytes={}", selected.record.batch_bytes()))
        }
        Some(ErrorCode::InvalidTimestamp) if is_old => {
            Some(format!("message.timestamp.before.max.ms={}", i64::MAX))
        }
        Some(ErrorCode::InvalidTimestamp) => Some(format!("message.timestamp.after.max.ms={}", i64::MAX)),
        _ => None,
    };
    let skip = "add --skip-rejected to leave out such records";
    kafka_failure(code, &item, &what, reason).hint(match setting {
        Some(setting) => {
            format!("alluvium topic config set {target} {setting}, and repeat the command; or {skip}")
        }
        None => skip.to_owned(),
    })
}

/// Returns the intents whose batches are not in the target. This reads the log, because a partition forgets an idle
/// producer's sequence numbers much sooner than a group forgets the checkpoint.
pub(super) async fn find_unwritten(
    job: &Job<'_>,
    intents: &BTreeMap<i32, Intent>,
) -> Result<BTreeMap<i32, Intent>, Failure> {
    let target = &job.topics.target;
    let held = job.topics.watermarks(target).await?;

    let mut unwritten = BTreeMap::new();
    for (&partition, &intent) in intents {
        let offsets = intent.min_offset.max(held[&partition].start)..held[&partition].end;
        if is_written(job, partition, intent, offsets).await? {
            continue;
        }

        if held[&partition].start > intent.min_offset {
            warn(format!(
                "{}-{partition} has deleted the offsets where the copy stopped. If that was more than \
                 producer.id.expiration.ms ago, one batch may be written again",
                target.name
            ));
        }
        unwritten.insert(partition, intent);
    }
    Ok(unwritten)
}

/// Whether the intent's batch is among these offsets of the target partition.
async fn is_written(
    job: &Job<'_>,
    partition: i32,
    intent: Intent,
    offsets: std::ops::Range<i64>,
) -> Result<bool, Failure> {
    if offsets.is_empty() {
        return Ok(false);
    }

    let positions = BTreeMap::from([(job.topics.target.partition(partition), offsets.start)]);
    let options = FetchOptions { decode: false, ..Default::default() };
    let mut fetcher = Fetcher::start(Arc::clone(&job.topics.target.client), positions, options);
    while let Some(fetched) = fetcher.next().await {
        let fetched = fetched?;
        for batch in &fetched.batches {
            let header = batch.header();
            if header.producer_id == intent.producer_id && header.base_sequence == intent.sequence {
                return Ok(true);
            }
        }
        if fetched.next_offset >= offsets.end {
            break;
        }
    }
    Ok(false)
}
