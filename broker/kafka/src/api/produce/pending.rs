//! Produces that wait for the watermark that their acks ask for. (Fetches wait inside their own handler.)
//!
//! A produce is submitted as a whole, partition by partition, and keeps a place for each result. Results come through
//! the connection's completion queue under a token that names the produce and the place.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use alluvium_protocol::{
    ErrorCode, Str, encode_response,
    messages::produce::{PartitionResponse, ProduceRequest, ProduceResponse},
};
use alluvium_service::{
    broker::Broker,
    budget::Share,
    error::HasErrorCode,
    partitions::{Topic, TopicCounters},
};
use log_store::RecordBatch;
use replication::{AppendResult, Partition};
use tokio::time::Instant;

use super::{
    checks::{Check, Checked, Refusal},
    lacks_replicas, name_leaders, refuse_batch,
    transactions::Joining,
};
use crate::{connection::Close, output::Answer};

/// When a produce that waits is first looked at: the replicas that could confirm it may be gone. It takes a part of the node's memory as
/// long as it waits.
const LOOK: Duration = Duration::from_secs(2);
/// How often it is looked at after that, so that its client soon learns of a new leader.
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// Bits of a token that name the place; the others name the produce.
const PLACE_BITS: u32 = 24;

/// A produce that was submitted and is not answered.
#[derive(Debug)]
pub struct PendingProduce {
    /// Position in [`alluvium_protocol::apis::APIS`].
    pub api: usize,
    /// When it was submitted.
    pub started: Instant,
    /// When it is looked at next.
    pub deadline: Instant,
    /// `timeout_ms` of the request.
    pub timeout: Duration,
    /// The frame's share of the byte budget.
    pub share: Option<Share>,
    /// Version of the request.
    pub version: i16,
    /// Position in [`Broker::endpoints`] of the listener that it came in on.
    pub listener: usize,
    /// To be repeated in the answer.
    pub correlation_id: i32,
    /// Whether the client wants an answer at all.
    pub answered: bool,
    /// The answer, complete except for the results of `places`.
    pub response: ProduceResponse,
    /// Batches that were submitted.
    pub places: Vec<Place>,
    /// How many of them are not finished.
    pub unfinished: usize,
    /// The checks of batches that are not appended yet.
    pub(in crate::api) checks: Vec<Check>,
    /// Those among them whose transactions' coordinators were not asked yet.
    pub(in crate::api) joining: Vec<Joining>,
}

/// The place of a submitted batch in the answer.
#[derive(Debug)]
pub struct Place {
    /// Index of the topic in the answer.
    pub topic: usize,
    /// Index of the partition in the topic.
    pub partition: usize,
    /// Whether its result has come.
    pub finished: bool,
    /// The topic that counts its records.
    pub counted: Arc<Topic>,
    /// The partition, if a majority of its replicas has to confirm the batch.
    pub confirmed_by: Option<Arc<Partition>>,
    /// Bytes of the batch.
    pub bytes: u64,
    /// Records of the batch.
    pub records: u64,
}

impl Place {
    /// Notes what to count once the batch is committed.
    pub(super) fn count(&mut self, batch: &RecordBatch) {
        self.bytes = batch.size() as u64;
        self.records = u64::from(batch.record_count().unsigned_abs());
    }
}

impl PendingProduce {
    /// The token of a place.
    ///
    /// # Panics
    /// A frame of 100 MiB cannot hold 16 million batches.
    pub fn token(number: u64, place: usize) -> u64 {
        assert!(place < 1 << PLACE_BITS, "more batches than a frame can hold");
        number << PLACE_BITS | place as u64
    }

    /// The produce's number and the place of a token; numbers repeat after 2^40.
    pub fn split(token: u64) -> (u64, usize) {
        (token >> PLACE_BITS, (token & ((1 << PLACE_BITS) - 1)) as usize)
    }

    /// Whether all results have come.
    pub fn is_finished(&self) -> bool {
        self.unfinished == 0
    }

    /// Stores the result of a batch. A result that comes after the time-out changes nothing.
    pub fn finish(&mut self, place: usize, result: AppendResult) {
        let Some(place) = self.places.get_mut(place).filter(|place| !place.finished) else { return };
        place.finished = true;
        self.unfinished -= 1;
        let answer = &mut self.response.responses[place.topic].partitions[place.partition];
        let counters = &place.counted.counters;
        match result {
            Ok(appended) => {
                answer.base_offset = appended.base_offset;
                answer.log_append_time_ms = appended.log_append_time;
                answer.log_start_offset = appended.log_start;
                TopicCounters::add(&counters.messages_in, place.records);
                TopicCounters::add(&counters.bytes_in, place.bytes);
            }
            Err(error) => {
                TopicCounters::add(&counters.failed_produce_requests, 1);
                refuse(answer, error.code(), Str::from(error.to_string()));
            }
        }
    }

    /// Whether batches are still being checked: nothing may be submitted behind them.
    pub fn is_checking(&self) -> bool {
        !self.checks.is_empty()
    }

    /// Appends the batches whose check is over. True: one was refused, and the produce may be finished by that.
    pub fn poll_checks(&mut self, context: &mut Context<'_>) -> bool {
        let mut refused = false;
        for mut check in std::mem::take(&mut self.checks) {
            let Poll::Ready(verdict) = check.poll(context) else {
                self.checks.push(check);
                continue;
            };
            let place = &mut self.places[check.place];
            if let Some(Ok(Checked { batch, asked })) = verdict {
                place.count(&batch);
                check.partition.append_in_transaction(batch, check.acks, check.completion, asked);
                continue;
            }
            place.finished = true;
            self.unfinished -= 1;
            refused = true;
            TopicCounters::add(&place.counted.counters.failed_produce_requests, 1);
            let answer = &mut self.response.responses[place.topic].partitions[place.partition];
            match verdict {
                Some(Err(Refusal::Batch(error))) => refuse_batch(answer, &error),
                Some(Err(Refusal::Transaction(code, header))) => {
                    if matches!(code, ErrorCode::NotEnoughReplicas | ErrorCode::ConcurrentTransactions) {
                        check.partition.note_refusal(&header);
                    }
                    let message = Str::from_static("the partition has no part in the producer's transaction");
                    refuse(answer, code, message);
                }
                _ => {
                    let message = Str::from_static("the batch could not be checked");
                    refuse(answer, ErrorCode::UnknownServerError, message);
                }
            }
        }
        refused
    }

    /// Sets when it is looked at next.
    pub fn wait_on(&mut self, now: Instant) {
        self.deadline = (now + LOOK_AGAIN).max(self.started + LOOK).min(self.started + self.timeout);
    }

    /// Ends the wait where it is over or of no use: batches that were not committed in time get error 7, and those whose partitions have
    /// lost too many replicas error 20. They may still be committed later, except those that are still being checked.
    pub fn look(&mut self, now: Instant) {
        let is_over = now >= self.started + self.timeout;
        if is_over {
            self.checks.clear();
        } else if self.is_checking() {
            return self.wait_on(now);
        }
        for place in self.places.iter_mut().filter(|place| !place.finished) {
            let lost = place.confirmed_by.as_ref().and_then(|it| lacks_replicas(&place.counted, it));
            let (code, message) = match lost {
                _ if is_over => {
                    (ErrorCode::RequestTimedOut, Str::from_static("the batch was not committed in time"))
                }
                // a deposed leader whose disk is stalled never learns what became of the batch
                _ if place.confirmed_by.as_ref().is_some_and(|it| it.is_led_elsewhere()) => (
                    ErrorCode::NotLeaderOrFollower,
                    Str::from_static("this broker no longer leads the partition"),
                ),
                Some(message) => (ErrorCode::NotEnoughReplicasAfterAppend, Str::from(message)),
                None => continue,
            };
            place.finished = true;
            self.unfinished -= 1;
            let answer = &mut self.response.responses[place.topic].partitions[place.partition];
            TopicCounters::add(&place.counted.counters.failed_produce_requests, 1);
            refuse(answer, code, message);
        }
        self.wait_on(now);
    }

    /// Waits for the results of a produce that has its completion queue to itself.
    pub(in crate::api) async fn complete(&mut self, completions: &replication::CompletionQueue) {
        std::future::poll_fn(|context| {
            self.poll_checks(context);
            if self.is_checking() { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
        let mut finished = Vec::new();
        while !self.is_finished() {
            match tokio::time::timeout_at(self.deadline, completions.finished()).await {
                Ok(()) => completions.drain(&mut finished),
                Err(_) => self.look(Instant::now()),
            }
            finished.drain(..).for_each(|(token, result)| self.finish(Self::split(token).1, result));
        }
    }

    /// The encoded answer, if there is to be one.
    ///
    /// # Errors
    /// A batch failed, and the client wants no answer.
    pub fn into_answer(mut self, broker: &Broker) -> Result<Option<Answer>, Close> {
        if !self.answered {
            let failed = self.response.responses.iter().flat_map(|topic| &topic.partitions);
            return match failed.into_iter().find(|partition| partition.error_code != 0) {
                Some(partition) => {
                    Err(Close::Unanswered(partition.error_message.as_deref().unwrap_or("error").to_owned()))
                }
                None => Ok(None),
            };
        }
        name_leaders(broker, self.version, self.listener, &mut self.response);
        let pieces = encode_response::<ProduceRequest>(&self.response, self.version, self.correlation_id);
        Ok(Some(pieces.into()))
    }
}

/// Turns an answer into that of a failure.
pub(super) fn refuse(answer: &mut PartitionResponse, code: ErrorCode, message: Str) {
    answer.error_code = code.number();
    answer.error_message = Some(message);
    answer.base_offset = -1;
    answer.log_append_time_ms = -1;
    answer.log_start_offset = -1;
}
