//! Produce requests that are waiting for their batches to reach the requested acks level. (Fetch requests wait inside
//! their handler.)
//!
//! All batches of a request are submitted up front, and each gets a slot for its result. Results arrive on the
//! connection's completion queue, with a token that identifies the request and the slot.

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
    min_isr_error, refuse_batch, set_current_leaders,
    transactions::Joining,
};
use crate::{connection::Close, output::Answer};

/// Delay before first checking whether a pending request can still succeed. Its replicas may have gone offline, and it
/// holds part of the memory budget while it waits.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(2);
/// Interval between later checks of a pending request. It is short so that the client learns of a leader change
/// quickly.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Number of low bits in a completion token that hold the slot index. The remaining bits hold the request number.
const SLOT_BITS: u32 = 24;

/// A submitted Produce request that is waiting for its results.
#[derive(Debug)]
pub struct PendingProduce {
    /// Position in [`alluvium_protocol::apis::APIS`].
    pub api: usize,
    /// When the request was submitted.
    pub started: Instant,
    /// When to next check the request for a timeout or lost replicas.
    pub deadline: Instant,
    /// `timeout_ms` of the request.
    pub timeout: Duration,
    /// The request frame's share of the memory budget.
    pub share: Option<Share>,
    pub version: i16,
    /// Index into `Broker::endpoints` of the listener that received the request.
    pub listener: usize,
    pub correlation_id: i32,
    /// Whether the client expects a response. False for acks=0.
    pub expects_response: bool,
    /// The response, complete except for the results of pending batches.
    pub response: ProduceResponse,
    /// One slot per submitted batch.
    pub slots: Vec<BatchSlot>,
    /// Number of submitted batches that have no result yet.
    pub unfinished: usize,
    /// Batches that are waiting for validation or transaction verification before they are appended.
    pub(in crate::api) checks: Vec<Check>,
    /// The batches in `checks` for which the transaction coordinator has not been contacted yet.
    pub(in crate::api) joining: Vec<Joining>,
}

/// Tracks a submitted batch and its position in the response.
#[derive(Debug)]
pub struct BatchSlot {
    /// Index of the topic in the response.
    pub topic: usize,
    /// Index into that topic's partition list in the response.
    pub partition: usize,
    /// Whether the batch's result has been recorded.
    pub finished: bool,
    /// The batch's topic, whose metrics are updated with the result.
    pub counted: Arc<Topic>,
    /// The batch's partition. Set only for acks=all, where a majority of replicas must acknowledge the batch.
    pub quorum_partition: Option<Arc<Partition>>,
    /// Batch size.
    pub bytes: u64,
    /// Number of records in the batch.
    pub records: u64,
}

impl BatchSlot {
    /// Saves the batch's size and record count, which are added to the topic metrics if the append succeeds.
    pub(super) fn count(&mut self, batch: &RecordBatch) {
        self.bytes = batch.size() as u64;
        self.records = u64::from(batch.record_count().unsigned_abs());
    }
}

impl PendingProduce {
    /// Packs a request number and a slot index into a completion token.
    ///
    /// # Panics
    /// If the slot index needs more than 24 bits. This cannot happen: a 100 MiB frame holds fewer than 16 million
    /// batches.
    pub fn token(number: u64, slot: usize) -> u64 {
        assert!(slot < 1 << SLOT_BITS, "more batches than a frame can hold");
        number << SLOT_BITS | slot as u64
    }

    /// Unpacks a completion token into the request number and the slot index. Request numbers wrap at 2^40.
    pub fn split(token: u64) -> (u64, usize) {
        (token >> SLOT_BITS, (token & ((1 << SLOT_BITS) - 1)) as usize)
    }

    /// Whether every batch has a result.
    pub fn is_finished(&self) -> bool {
        self.unfinished == 0
    }

    /// Stores the result of a batch. A result that arrives after the timeout is ignored.
    pub fn finish(&mut self, slot: usize, result: AppendResult) {
        let Some(slot) = self.slots.get_mut(slot).filter(|slot| !slot.finished) else { return };
        slot.finished = true;
        self.unfinished -= 1;
        let answer = &mut self.response.responses[slot.topic].partitions[slot.partition];
        let counters = &slot.counted.counters;
        match result {
            Ok(appended) => {
                answer.base_offset = appended.base_offset;
                answer.log_append_time_ms = appended.log_append_time;
                answer.log_start_offset = appended.log_start;
                TopicCounters::add(&counters.messages_in, slot.records);
                TopicCounters::add(&counters.bytes_in, slot.bytes);
            }
            Err(error) => {
                TopicCounters::add(&counters.failed_produce_requests, 1);
                refuse(answer, error.code(), Str::from(error.to_string()));
            }
        }
    }

    /// Whether any batch is still being checked. If so, later requests must wait, to preserve ordering.
    pub fn is_checking(&self) -> bool {
        !self.checks.is_empty()
    }

    /// Appends the batches that have passed their checks. Returns true if any was rejected, which may have completed
    /// the request.
    pub fn poll_checks(&mut self, context: &mut Context<'_>) -> bool {
        let mut refused = false;
        for mut check in std::mem::take(&mut self.checks) {
            let Poll::Ready(check_result) = check.poll(context) else {
                self.checks.push(check);
                continue;
            };
            let slot = &mut self.slots[check.slot];
            if let Some(Ok(Checked { batch, asked })) = check_result {
                slot.count(&batch);
                check.partition.append_in_transaction(batch, check.acks, check.completion, asked);
                continue;
            }
            slot.finished = true;
            self.unfinished -= 1;
            refused = true;
            TopicCounters::add(&slot.counted.counters.failed_produce_requests, 1);
            let answer = &mut self.response.responses[slot.topic].partitions[slot.partition];
            match check_result {
                Some(Err(Refusal::Batch(error))) => refuse_batch(answer, &error),
                Some(Err(Refusal::Transaction(code, header))) => {
                    if matches!(code, ErrorCode::NotEnoughReplicas | ErrorCode::ConcurrentTransactions) {
                        check.partition.note_refusal(&header);
                    }
                    let message = Str::from_static("the partition is not part of the producer's transaction");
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

    /// Sets `deadline` to the time of the next check.
    pub fn schedule_next_check(&mut self, now: Instant) {
        self.deadline =
            (now + RECHECK_INTERVAL).max(self.started + FIRST_CHECK_DELAY).min(self.started + self.timeout);
    }

    /// Fails the batches that should not wait any longer: with REQUEST_TIMED_OUT after the timeout, or
    /// NOT_ENOUGH_REPLICAS_AFTER_APPEND if the ISR has become too small. Batches that were already appended may still
    /// be committed later.
    pub fn fail_expired(&mut self, now: Instant) {
        let is_over = now >= self.started + self.timeout;
        if is_over {
            self.checks.clear();
        } else if self.is_checking() {
            return self.schedule_next_check(now);
        }
        for slot in self.slots.iter_mut().filter(|slot| !slot.finished) {
            let lost = slot.quorum_partition.as_ref().and_then(|it| min_isr_error(&slot.counted, it));
            let (code, message) = match lost {
                _ if is_over => {
                    (ErrorCode::RequestTimedOut, Str::from_static("the batch was not committed in time"))
                }
                // A former leader with a stalled disk would never receive the result of the append.
                _ if slot.quorum_partition.as_ref().is_some_and(|it| it.is_led_elsewhere()) => (
                    ErrorCode::NotLeaderOrFollower,
                    Str::from_static("this broker no longer leads the partition"),
                ),
                Some(message) => (ErrorCode::NotEnoughReplicasAfterAppend, Str::from(message)),
                None => continue,
            };
            slot.finished = true;
            self.unfinished -= 1;
            let answer = &mut self.response.responses[slot.topic].partitions[slot.partition];
            TopicCounters::add(&slot.counted.counters.failed_produce_requests, 1);
            refuse(answer, code, message);
        }
        self.schedule_next_check(now);
    }

    /// Waits for all results. No other request may share `completions`.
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
                Err(_) => self.fail_expired(Instant::now()),
            }
            finished.drain(..).for_each(|(token, result)| self.finish(Self::split(token).1, result));
        }
    }

    /// Encodes the response. Returns `None` for acks=0.
    ///
    /// # Errors
    /// A batch failed with acks=0, so the connection must be closed.
    pub fn into_answer(mut self, broker: &Broker) -> Result<Option<Answer>, Close> {
        if !self.expects_response {
            let failed = self.response.responses.iter().flat_map(|topic| &topic.partitions);
            return match failed.into_iter().find(|partition| partition.error_code != 0) {
                Some(partition) => {
                    Err(Close::Unanswered(partition.error_message.as_deref().unwrap_or("error").to_owned()))
                }
                None => Ok(None),
            };
        }
        set_current_leaders(broker, self.version, self.listener, &mut self.response);
        let pieces = encode_response::<ProduceRequest>(&self.response, self.version, self.correlation_id);
        Ok(Some(pieces.into()))
    }
}

/// Marks a partition response as failed.
pub(super) fn refuse(answer: &mut PartitionResponse, code: ErrorCode, message: Str) {
    answer.error_code = code.number();
    answer.error_message = Some(message);
    answer.base_offset = -1;
    answer.log_append_time_ms = -1;
    answer.log_start_offset = -1;
}
