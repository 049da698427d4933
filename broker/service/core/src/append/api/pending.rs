//! Requests that are waiting for their batches to reach the requested acks level.
//!
//! All batches of a request are submitted up front, and each gets a slot for its result. Results arrive on the
//! connection's completion queue, with a token that identifies the request and the slot.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use log_store::RecordBatch;
use replication::{AppendResult, Appended, CompletionQueue, Partition};
use tokio::time::Instant;

use super::checks::{Check, Checked, Rejection};
use crate::{
    admission::replicas::min_isr_error,
    broker::Broker,
    error::{AppendError, HasErrorCode},
    partitions::{Topic, TopicCounters},
};

/// Delay before first checking whether a pending request can still succeed. The partition's replicas may have gone
/// offline, and the request holds part of the memory budget while it waits.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(2);
/// How often a pending request is checked again after the first check. The interval is short, so that the client learns
/// of a leader change quickly.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Number of low bits in a completion token that hold the slot index. The remaining bits hold the request number.
const SLOT_BITS: u32 = 24;

/// The batch that a completion token stands for.
#[derive(Clone, Copy, Debug)]
pub struct TokenParts {
    /// The request's sequence number on its connection. It wraps at 2^40.
    pub request_number: u64,
    /// The batch's index within that request.
    pub slot: usize,
}

impl TokenParts {
    /// The inverse of `PendingAppend::token`.
    pub fn of(token: u64) -> Self {
        Self { request_number: token >> SLOT_BITS, slot: (token & ((1 << SLOT_BITS) - 1)) as usize }
    }
}

/// A submitted request. Its owner either awaits `complete`, or drives it with `poll_checks`, `finish` and
/// `fail_expired`.
#[derive(Debug)]
pub struct PendingAppend {
    /// When the request was submitted. `timeout` is measured from this instant.
    pub started: Instant,
    /// When to next call `fail_expired`.
    pub deadline: Instant,
    timeout: Duration,
    leader_hints: bool,
    slots: Vec<BatchSlot>,
    /// Number of slots that have no result yet.
    unfinished: usize,
    /// Batches that are waiting for validation or transaction verification before they are appended.
    pub(super) checks: Vec<Check>,
}

#[derive(Debug)]
struct BatchSlot {
    topic: Arc<Topic>,
    partition: i32,
    /// Set only for acks=all, where a majority of replicas must acknowledge the batch.
    quorum_partition: Option<Arc<Partition>>,
    bytes: u64,
    records: u64,
    result: Option<Result<Appended, AppendError>>,
}

impl PendingAppend {
    pub(super) fn new(timeout: Duration, leader_hints: bool) -> Self {
        let now = Instant::now();
        Self {
            started: now,
            deadline: now,
            timeout,
            leader_hints,
            slots: Vec::new(),
            unfinished: 0,
            checks: Vec::new(),
        }
    }

    /// Packs a request number and a slot index into a completion token.
    ///
    /// # Panics
    /// If the slot index needs more than 24 bits. This cannot happen: a 100 MiB frame holds fewer than 16 million
    /// batches.
    pub(super) fn token(number: u64, slot: usize) -> u64 {
        assert!(slot < 1 << SLOT_BITS, "more batches than a frame can hold");
        number << SLOT_BITS | slot as u64
    }

    /// Whether every batch has a result.
    pub fn is_finished(&self) -> bool {
        self.unfinished == 0
    }

    /// Stores the result of a batch. A result that arrives after the timeout is ignored.
    pub fn finish(&mut self, slot: usize, result: AppendResult) {
        self.set_result(slot, result.map_err(|error| AppendError::new(error.code(), error.to_string())));
    }

    /// Whether any batch is still being checked. If so, later requests must wait, to preserve ordering.
    pub fn is_checking(&self) -> bool {
        !self.checks.is_empty()
    }

    /// Appends the batches that have passed their checks. Returns true if a batch failed its check, because that
    /// rejection may have completed the request.
    pub fn poll_checks(&mut self, context: &mut Context<'_>) -> bool {
        let mut rejected = false;
        for mut check in std::mem::take(&mut self.checks) {
            let Poll::Ready(check_result) = check.poll(context) else {
                self.checks.push(check);
                continue;
            };

            let error = match check_result {
                Some(Ok(Checked { batch, verification })) => {
                    self.set_size(check.slot, &batch);
                    match check.admitted {
                        Some((broker, admitted)) => admitted.submit(&broker, batch, check.completion),
                        None => check.partition.append_in_transaction(
                            batch,
                            check.acks,
                            check.completion,
                            verification,
                        ),
                    }
                    continue;
                }
                Some(Err(rejection)) => reject(&check.partition, rejection),
                None => {
                    AppendError::from_static(ErrorCode::UnknownServerError, "the batch could not be checked")
                }
            };
            self.set_result(check.slot, Err(error));
            rejected = true;
        }
        rejected
    }

    /// Sets `deadline` to the time of the next check.
    pub fn schedule_next_check(&mut self, now: Instant) {
        let next_check = (now + RECHECK_INTERVAL).max(self.started + FIRST_CHECK_DELAY);
        self.deadline = next_check.min(self.started + self.timeout);
    }

    /// Fails the batches that should not wait any longer. The error is REQUEST_TIMED_OUT if the timeout has passed, or
    /// NOT_ENOUGH_REPLICAS_AFTER_APPEND if the ISR has become too small. A failed batch that was already appended may
    /// still be committed later.
    pub fn fail_expired(&mut self, now: Instant) {
        let has_timed_out = now >= self.started + self.timeout;
        if has_timed_out {
            self.checks.clear();
        } else if self.is_checking() {
            self.schedule_next_check(now);
            return;
        }

        for slot in 0..self.slots.len() {
            let BatchSlot { topic, quorum_partition, result: None, .. } = &self.slots[slot] else { continue };
            let error = match quorum_partition {
                _ if has_timed_out => timed_out(),
                // Leadership has moved, so fail the batch now. If this node's disk is stalled, the append would never
                // complete.
                Some(partition) if partition.has_remote_leader() => AppendError::from_static(
                    ErrorCode::NotLeaderOrFollower,
                    "this broker no longer leads the partition",
                ),
                Some(partition) if let Some(message) = min_isr_error(topic, partition) => {
                    AppendError::new(ErrorCode::NotEnoughReplicasAfterAppend, message)
                }
                _ => continue,
            };
            self.set_result(slot, Err(error));
        }

        self.schedule_next_check(now);
    }

    /// Waits for all results. No other request may share `completions`.
    pub async fn complete(&mut self, completions: &CompletionQueue) {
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
            for (token, result) in finished.drain(..) {
                let slot = TokenParts::of(token).slot;
                self.finish(slot, result);
            }
        }
    }

    /// The results in submission order. A batch that has none yet counts as timed out.
    pub fn into_results(self, broker: &Broker) -> impl Iterator<Item = Result<Appended, AppendError>> {
        let leader_hints = self.leader_hints;
        self.slots.into_iter().map(move |slot| {
            let mut result = slot.result.unwrap_or_else(|| Err(timed_out()));
            if let Err(error) = &mut result
                && leader_hints
                && error.code == ErrorCode::NotLeaderOrFollower
                && let Some(topic) = broker.partitions.topic_by_id(slot.topic.info.id)
            {
                error.leader = broker.partitions.leader(&topic, slot.partition);
            }
            result
        })
    }

    pub(super) fn add_slot(
        &mut self,
        topic: &Arc<Topic>,
        partition: i32,
        quorum_partition: Option<Arc<Partition>>,
    ) -> usize {
        let topic = Arc::clone(topic);
        self.slots.push(BatchSlot { topic, partition, quorum_partition, bytes: 0, records: 0, result: None });
        self.unfinished += 1;
        self.slots.len() - 1
    }

    /// Saves the batch's size and record count, which are added to the topic metrics if the append succeeds.
    pub(super) fn set_size(&mut self, slot: usize, batch: &RecordBatch) {
        let slot = &mut self.slots[slot];
        slot.bytes = batch.size() as u64;
        slot.records = u64::from(batch.record_count().unsigned_abs());
    }

    /// Stores a slot's first result, and counts it in the topic metrics. Later results are ignored.
    pub(super) fn set_result(&mut self, slot: usize, result: Result<Appended, AppendError>) {
        let Some(slot) = self.slots.get_mut(slot) else { return };
        if slot.result.is_some() {
            return;
        }

        let counters = &slot.topic.counters;
        if let Err(error) = &result {
            counters.add_produce_error(error.code);
        } else {
            TopicCounters::add(&counters.messages_in, slot.records);
            TopicCounters::add(&counters.bytes_in, slot.bytes);
        }

        slot.result = Some(result);
        self.unfinished -= 1;
    }
}

/// Returns the error for a batch that failed its check. If the producer will retry it, keeps that producer's
/// later batches from overtaking the retry.
fn reject(partition: &Partition, rejection: Rejection) -> AppendError {
    match rejection {
        Rejection::Batch(error) => error.into(),
        Rejection::Transaction(code, header) => {
            if matches!(code, ErrorCode::NotEnoughReplicas | ErrorCode::ConcurrentTransactions) {
                partition.note_rejection(&header);
            }
            AppendError::from_static(code, "the partition is not part of the producer's transaction")
        }
        Rejection::Schema(error, header) => {
            if error.code.is_retriable() {
                partition.note_rejection(&header);
            }
            error
        }
    }
}

fn timed_out() -> AppendError {
    AppendError::from_static(ErrorCode::RequestTimedOut, "the batch was not committed in time")
}
