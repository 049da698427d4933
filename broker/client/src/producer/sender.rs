//! Sends one partition's batches in order, and retries them.
//!
//! Each partition has its own producer ID, so that a permanently rejected
//! batch does not disturb the sequence numbers of other partitions. If the leader is lost, all in-flight
//! batches are resent in order, and the broker drops duplicates by sequence number.
//!
//! No record is written twice, and a record that may have been written is never reported as not written:
//! - A broker accepts any initial sequence number from an unknown producer ID. So an ID's first batch is sent alone;
//!   otherwise the broker could reject it and accept the batches after it.
//! - A batch is "in doubt" once an attempt ends without showing whether it was written. It must then keep its producer
//!   ID and sequence number; if they become unusable, it fails with `NOT_CONFIRMED`.
//! - A batch that is too large is split in two, keeping the records' sequence numbers.
//! - If a batch is rejected because of individual records, the remaining records are resent.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        init_producer_id::InitProducerIdRequest,
        produce::{PartitionData, ProduceRequest, ProduceResponse, RecordError, TopicData},
    },
};
use log_store::{
    batch::RecordBatch,
    producer_state::{FIRST_SINGLE_USE, SYNCED_EPOCH},
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::Instant,
};

use super::{
    Delivery, NOT_CONFIRMED, ProducerOptions,
    accumulator::{Accumulator, OpenBatch, Sequenced, Tokens},
};
use crate::{
    BACKOFF, Client, TopicPartition,
    connection::{Connection, ConnectionError, Pending, is_retriable, kafka_failure},
    failure::{Exit, Failure},
};

/// Maximum in-flight batches per partition.
const MAX_IN_FLIGHT: usize = 5;

/// A batch that is not acknowledged yet.
struct Batch {
    batch: RecordBatch,
    records: Tokens,
    deadline: Instant,
    response: Option<Pending<ProduceRequest>>,
    /// Whether the broker may have written the batch in an earlier attempt for which no acknowledgement arrived.
    in_doubt: bool,
}

/// The outcome of an attempt to write a batch.
enum Attempt {
    /// Written at this base offset; -1 for a duplicate whose offset the broker no longer knows.
    Written(i64),
    /// Rejected with a non-retriable error.
    Rejected(Failure),
    /// The batch was rejected because some of its records are invalid. Maps each such record's index in the batch to
    /// its error.
    Invalid(BTreeMap<usize, Failure>),
    /// Rejected with MESSAGE_TOO_LARGE.
    TooLarge(Failure),
    /// Failed with a retriable error.
    Failed {
        failure: Failure,
        /// Whether the batch may have been written despite the error.
        in_doubt: bool,
    },
}

/// The task that sends one partition's records.
pub(super) struct PartitionSender {
    client: Arc<Client>,
    partition: TopicPartition,
    options: ProducerOptions,
    accumulator: Arc<Accumulator>,
    deliveries: mpsc::UnboundedSender<Delivery>,
    buffer_space: Arc<Semaphore>,
    /// Producer ID and epoch. Used only with `acks=all`, which enables idempotence.
    identity: Option<(i64, i16)>,
    /// Sequence number of the next record.
    sequence: i32,
    /// Whether the broker has accepted a batch with the current producer ID.
    is_known: bool,
    /// The error from the last attempt to connect to the leader, if it failed.
    no_leader: Option<Failure>,
    /// The error of the last delivery that timed out. Cleared by a successful write.
    last_timeout: Option<Failure>,
}

impl PartitionSender {
    pub(super) fn new(
        client: Arc<Client>,
        partition: TopicPartition,
        options: ProducerOptions,
        accumulator: Arc<Accumulator>,
        deliveries: mpsc::UnboundedSender<Delivery>,
        buffer_space: Arc<Semaphore>,
    ) -> Self {
        Self {
            client,
            partition,
            identity: options.transaction.as_ref().map(|transaction| transaction.producer),
            options,
            accumulator,
            deliveries,
            buffer_space,
            sequence: 0,
            is_known: false,
            no_leader: None,
            last_timeout: None,
        }
    }

    /// Runs until the producer is dropped, and all its records have their deliveries.
    pub(super) async fn run(mut self) {
        let mut in_flight: VecDeque<Batch> = VecDeque::new();
        loop {
            if in_flight.is_empty() {
                self.accumulator.wait_for_records().await;
            }

            let has_room = in_flight.len() < MAX_IN_FLIGHT;
            let next = if has_room { self.accumulator.take(self.options.linger).await } else { None };
            match next {
                Some(open) => {
                    if let Some(batch) = self.build(open).await {
                        self.push_in_parts(batch, &mut in_flight);
                        self.submit(&mut in_flight).await;
                    }
                }
                None if in_flight.is_empty() => return,
                None => self.complete_oldest(&mut in_flight).await,
            }
        }
    }

    /// Adds a batch, and splits it first if the broker has rejected one of its size.
    fn push_in_parts(&self, batch: Batch, in_flight: &mut VecDeque<Batch>) {
        if batch.records.tokens.len() == 1 || batch.records.buffer_space <= self.accumulator.batch_bytes() {
            return in_flight.push_back(batch);
        }
        for half in self.split_batch(&batch) {
            self.push_in_parts(half, in_flight);
        }
    }

    /// Whether to fail the remaining records immediately: a delivery has timed out and the `Producer` has been dropped.
    fn gives_up(&self) -> bool {
        self.last_timeout.is_some() && self.accumulator.is_closed()
    }

    /// Builds a batch with the next sequence numbers. Fails the records if no producer ID can be obtained.
    async fn build(&mut self, open: OpenBatch) -> Option<Batch> {
        if self.gives_up()
            && let Some(failure) = self.last_timeout.clone()
        {
            self.fail(open.records, &failure);
            return None;
        }

        let deadline = Instant::now() + self.options.delivery_timeout;
        let mut producer = None;
        if self.options.acks == -1 {
            match self.identity(deadline).await {
                Ok(identity) => producer = Some(Sequenced { identity, sequence: self.sequence }),
                Err(failure) => {
                    self.fail(open.records, &failure);
                    return None;
                }
            }
            self.sequence = advance(self.sequence, open.records.tokens.len());
        }

        let (batch, records) = open.close(&self.options, producer);
        Some(Batch { batch, records, deadline, response: None, in_doubt: false })
    }

    /// A batch of the `wanted` records of `whole`, whose sequence numbers begin `skipped` later.
    fn part_of(&self, whole: &Batch, skipped: usize, wanted: impl Fn(usize) -> bool) -> Batch {
        let header = whole.batch.header();
        let producer = (header.producer_id >= 0).then(|| Sequenced {
            identity: (header.producer_id, header.producer_epoch),
            sequence: advance(header.base_sequence, skipped),
        });

        let open = OpenBatch::select(&whole.batch, &whole.records.tokens, self.options.codec, wanted);
        let (batch, records) = open.close(&self.options, producer);
        Batch { batch, records, deadline: whole.deadline, response: None, in_doubt: whole.in_doubt }
    }

    async fn identity(&mut self, deadline: Instant) -> Result<(i64, i16), Failure> {
        if let Some(identity) = self.identity {
            return Ok(identity);
        }
        if self.options.transaction.is_some() {
            let message = format!("{} has lost a record of the transaction", self.partition);
            let item = self.partition.to_string();
            return Err(Failure::local(Exit::Failed, "TRANSACTION_ABORTED", item, message));
        }
        if self.options.needs_sync {
            let (_, random) = uuid::Uuid::new_v4().as_u64_pair();
            let identity = (random.cast_signed() & i64::MAX | FIRST_SINGLE_USE, SYNCED_EPOCH);
            (self.sequence, self.is_known) = (0, false);
            self.identity = Some(identity);
            return Ok(identity);
        }
        let request = InitProducerIdRequest { transaction_timeout_ms: 60_000, ..Default::default() };
        loop {
            let failure = match self.client.request(&request).await {
                Ok(response) if response.error_code == 0 => {
                    (self.sequence, self.is_known) = (0, false);
                    let identity = (response.producer_id, response.producer_epoch);
                    self.identity = Some(identity);
                    return Ok(identity);
                }
                Ok(response) => {
                    let failure = kafka_failure(
                        response.error_code,
                        &self.partition.to_string(),
                        "cannot obtain a producer ID",
                        None,
                    );
                    if !is_retriable(response.error_code) {
                        return Err(failure);
                    }
                    failure
                }
                Err(failure) => failure,
            };
            if Instant::now() >= deadline || self.gives_up() {
                self.last_timeout = Some(failure.clone());
                return Err(failure);
            }
            tokio::time::sleep(BACKOFF).await;
        }
    }

    /// How many batches may be in flight.
    fn in_flight_limit(&self) -> usize {
        if self.options.acks == -1 && !self.is_known { 1 } else { MAX_IN_FLIGHT }
    }

    /// Sends the unsent batches. Any that cannot be sent stay queued for `complete_oldest` to retry.
    async fn submit(&mut self, in_flight: &mut VecDeque<Batch>) {
        let connection = match self.leader().await {
            Ok(connection) => {
                self.no_leader = None;
                connection
            }
            Err(failure) => return self.no_leader = Some(failure),
        };
        if self.options.acks == 0 {
            while let Some(batch) = in_flight.front() {
                // With `acks=0` there is no response, so a batch is complete once it is sent.
                let send_result = tokio::time::timeout_at(
                    batch.deadline,
                    connection.send_without_response(&self.request(batch)),
                )
                .await;
                if !matches!(send_result, Ok(Ok(()))) {
                    return;
                }
                let Some(batch) = in_flight.pop_front() else { return };
                self.written(batch.records, -1);
            }
            return;
        }
        let in_flight_limit = self.in_flight_limit();
        for batch in in_flight.iter_mut().take(in_flight_limit).filter(|batch| batch.response.is_none()) {
            match connection.submit(&self.request(batch)) {
                Ok(pending) => batch.response = Some(pending),
                Err(_) => return,
            }
        }
    }

    fn request(&self, batch: &Batch) -> ProduceRequest {
        ProduceRequest {
            acks: self.options.acks,
            transactional_id: self.options.transaction.as_ref().map(|transaction| transaction.id.clone()),
            timeout_ms: 30_000,
            topics: vec![TopicData {
                name: Str::from(&*self.partition.topic),
                partitions: vec![PartitionData {
                    index: self.partition.partition,
                    records: Some(batch.batch.to_bytes()),
                }],
                ..Default::default()
            }],
        }
    }

    async fn leader(&self) -> Result<Arc<Connection>, Failure> {
        let leader = match self.client.known_leader(&self.partition) {
            Some(leader) => leader,
            None => {
                let leaders = self.client.leaders(std::slice::from_ref(&self.partition)).await?;
                leaders.get(&self.partition).copied().unwrap_or(-1)
            }
        };
        let connection = self.client.node(leader).await;
        if connection.is_err() {
            self.client.forget_leader(&self.partition);
        }
        connection
    }

    /// Classifies a Produce response or connection error.
    fn attempt(&self, reply: Result<ProduceResponse, ConnectionError>) -> Attempt {
        let reply = match reply {
            Ok(response) => {
                response.responses.into_iter().flat_map(|topic| topic.partitions).next().unwrap_or_default()
            }
            Err(error) => return Attempt::Failed { failure: error.into_failure(), in_doubt: true },
        };
        let reason = reply.record_errors.iter().find_map(|error| error.message.as_deref());
        let failure = || {
            let what = format!("{} rejected the records", self.partition);
            let reason = reason.or(reply.error_message.as_deref());
            kafka_failure(reply.error_code, &self.partition.to_string(), &what, reason)
        };
        match ErrorCode::from_number(reply.error_code) {
            Some(ErrorCode::None) => Attempt::Written(reply.base_offset),
            // The batch was already written, but so long ago that its offset is forgotten.
            Some(ErrorCode::DuplicateSequenceNumber) => Attempt::Written(-1),
            Some(ErrorCode::MessageTooLarge) => Attempt::TooLarge(failure()),
            // The batch may still have been appended.
            Some(
                ErrorCode::NotLeaderOrFollower
                | ErrorCode::RequestTimedOut
                | ErrorCode::NotEnoughReplicasAfterAppend
                | ErrorCode::KafkaStorageError,
            ) => Attempt::Failed { failure: failure(), in_doubt: true },
            _ if is_retriable(reply.error_code) => Attempt::Failed { failure: failure(), in_doubt: false },
            _ if !reply.record_errors.is_empty() => {
                let what = format!("{} rejected the record", self.partition);
                let rejection = |error: &RecordError| {
                    let reason = error.message.as_deref();
                    kafka_failure(reply.error_code, &self.partition.to_string(), &what, reason)
                };
                let record_index = |error: &RecordError| usize::try_from(error.batch_index).unwrap_or(0);
                Attempt::Invalid(
                    reply.record_errors.iter().map(|error| (record_index(error), rejection(error))).collect(),
                )
            }
            _ => Attempt::Rejected(failure()),
        }
    }

    /// Waits for the oldest batch's response, then completes, retries or fails the batch.
    async fn complete_oldest(&mut self, in_flight: &mut VecDeque<Batch>) {
        let Some(mut first) = in_flight.pop_front() else { return };
        let attempt = match first.response.take() {
            None => self.without_leader(),
            Some(response) => {
                let left = first.deadline.saturating_duration_since(Instant::now());
                self.attempt(response.within(left.min(Duration::from_secs(35))).await)
            }
        };
        if let Attempt::Written(offset) = attempt {
            self.written(first.records, offset);
            self.is_known = true;
            self.last_timeout = None;
            // Send any batches that are still unsent. Such batches either come from a split, or were held back until
            // the broker accepted the first batch with this producer ID.
            let waits = in_flight.iter().take(self.in_flight_limit()).any(|batch| batch.response.is_none());
            if waits {
                self.submit(in_flight).await;
            }
            return;
        }
        // Later batches must not overtake the failed one, so collect their responses before resending anything.
        for mut batch in std::mem::take(in_flight) {
            match batch.response.take() {
                None => in_flight.push_back(batch),
                Some(response) => match self.attempt(response.within(Duration::from_secs(5)).await) {
                    Attempt::Written(offset) => self.written(batch.records, offset),
                    Attempt::Failed { in_doubt: true, .. } => {
                        batch.in_doubt = true;
                        in_flight.push_back(batch);
                    }
                    _ => in_flight.push_back(batch),
                },
            }
        }
        match attempt {
            Attempt::TooLarge(_) if first.records.tokens.len() > 1 => {
                let [head, tail] = self.split_batch(&first);
                let larger_half = head.records.buffer_space.max(tail.records.buffer_space);
                self.accumulator.limit_batches(larger_half);
                in_flight.push_front(tail);
                in_flight.push_front(head);
            }
            Attempt::Failed { failure, in_doubt } => {
                first.in_doubt |= in_doubt;
                // An attempt without time for its response would replace the cause with a timeout.
                let has_time_to_retry = Instant::now() + 2 * BACKOFF < first.deadline;
                if !has_time_to_retry || self.gives_up() {
                    self.last_timeout = Some(failure.clone());
                    self.give_up(first, &failure);
                    self.renew_producer_id(in_flight).await;
                } else {
                    in_flight.push_front(first);
                    self.client.forget_leader(&self.partition);
                    tokio::time::sleep(BACKOFF).await;
                }
            }
            Attempt::Rejected(failure) | Attempt::TooLarge(failure) => {
                self.give_up(first, &failure);
                self.renew_producer_id(in_flight).await;
            }
            Attempt::Invalid(rejected) => {
                if let Some(others) = self.remove_invalid_records(first, rejected) {
                    in_flight.push_front(others);
                }
                self.renew_producer_id(in_flight).await;
            }
            Attempt::Written(_) => {}
        }
        self.submit(in_flight).await;
    }

    /// The outcome for a batch that could not be sent to the leader.
    fn without_leader(&mut self) -> Attempt {
        match self.no_leader.take() {
            // The topic is not found, although it existed when the producer started. It must have been deleted, so do
            // not retry.
            Some(failure) if failure.exit() == Exit::NotFound => Attempt::Rejected(failure),
            Some(failure) => Attempt::Failed { failure, in_doubt: false },
            None => {
                let message = format!("no leader of {} can be reached", self.partition);
                let item = self.partition.to_string();
                let failure = Failure::local(Exit::Unreachable, "NO_LEADER", item, message);
                Attempt::Failed { failure, in_doubt: false }
            }
        }
    }

    /// Fails a batch's rejected records, and returns a new batch with the remaining ones, if any.
    fn remove_invalid_records(&self, whole: Batch, mut rejected: BTreeMap<usize, Failure>) -> Option<Batch> {
        let first = rejected.first_entry().map(|first| first.get().clone())?;
        rejected.retain(|position, _| *position < whole.records.tokens.len());
        if whole.in_doubt || rejected.is_empty() {
            self.give_up(whole, &first);
            return None;
        }

        let others = self.part_of(&whole, 0, |position| !rejected.contains_key(&position));
        self.buffer_space.add_permits(whole.records.buffer_space - others.records.buffer_space);
        for (position, failure) in rejected {
            self.deliver(vec![whole.records.tokens[position]], Err(failure));
        }
        (!others.records.tokens.is_empty()).then_some(others)
    }

    /// Splits a batch in half, preserving sequence numbers.
    fn split_batch(&self, whole: &Batch) -> [Batch; 2] {
        let middle = whole.records.tokens.len() / 2;
        let head = self.part_of(whole, 0, |position| position < middle);
        let tail = self.part_of(whole, middle, |position| position >= middle);
        [head, tail]
    }

    /// Moves the pending batches to a new producer ID, because a failed batch left a gap in the sequence numbers.
    /// Moving a batch is safe only if it is known to be unwritten. A batch that may have been written is reported as
    /// failed instead.
    async fn renew_producer_id(&mut self, in_flight: &mut VecDeque<Batch>) {
        if self.options.acks != -1 {
            return;
        }
        self.identity = None;
        for mut batch in std::mem::take(in_flight) {
            if batch.in_doubt {
                self.leave_in_doubt(batch, "an earlier batch failed");
                continue;
            }
            match self.identity(batch.deadline).await {
                Ok((id, epoch)) => {
                    let mut header = batch.batch.header();
                    (header.producer_id, header.producer_epoch, header.base_sequence) =
                        (id, epoch, self.sequence);
                    self.sequence = advance(self.sequence, batch.records.tokens.len());
                    batch.batch.head = header.encode();
                    header.crc = batch.batch.computed_crc();
                    batch.batch.head = header.encode();
                    in_flight.push_back(batch);
                }
                Err(failure) => self.fail(batch.records, &failure),
            }
        }
    }

    /// Fails a batch permanently.
    fn give_up(&self, batch: Batch, failure: &Failure) {
        if batch.in_doubt {
            self.leave_in_doubt(batch, &failure.to_string());
        } else {
            self.fail(batch.records, failure);
        }
    }

    fn leave_in_doubt(&self, batch: Batch, reason: &str) {
        let item = self.partition.to_string();
        let message = format!("{item}: the records may or may not have been written: {reason}");
        self.fail(batch.records, &Failure::local(Exit::Unreachable, NOT_CONFIRMED, item, message));
    }

    fn written(&self, records: Tokens, base_offset: i64) {
        self.buffer_space.add_permits(records.buffer_space);
        self.deliver(records.tokens, Ok(base_offset.max(-1)));
    }

    fn fail(&self, records: Tokens, failure: &Failure) {
        self.buffer_space.add_permits(records.buffer_space);
        self.deliver(records.tokens, Err(failure.clone()));
    }

    fn deliver(&self, tokens: Vec<u64>, result: Result<i64, Failure>) {
        // The receiver may have been dropped.
        let _ = self.deliveries.send(Delivery { tokens, partition: self.partition.partition, result });
    }
}

/// Advances a sequence number by `records`, wrapping from `i32::MAX` to 0.
fn advance(sequence: i32, records: usize) -> i32 {
    let next = (i64::from(sequence) + i64::try_from(records).unwrap_or(0)) % (i64::from(i32::MAX) + 1);
    i32::try_from(next).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_wrap() {
        assert_eq!(advance(0, 5), 5);
        assert_eq!(advance(i32::MAX, 1), 0);
        assert_eq!(advance(i32::MAX - 1, 3), 1);
    }
}
