//! The batches that a replica has rejected with a retriable error, until their producers send them again.
//!
//! A producer has up to five batches in flight, so later batches arrive before the retry. They get a retriable error too:
//! - An unknown producer may start at any sequence number. If its second batch were accepted, the first could never be.
//! - For a known producer, OUT_OF_ORDER_SEQUENCE_NUMBER would be correct. But librdkafka then takes a new epoch and resends
//!   what is unacknowledged in all partitions, which duplicates records.

use std::{collections::HashMap, time::Duration};

use log_store::{BatchHeader, Threshold, coverage};
use tokio::time::Instant;

use super::ProducerKey;

/// For this long after its election, a leader assumes that any batch may have been rejected before.
const ELECTION_GRACE: Duration = Duration::from_secs(1);
/// How long the partition waits for the retry of a rejected batch.
const RETRY_WINDOW: Duration = Duration::from_secs(30);
const MAX_PRODUCERS: Threshold<usize> = Threshold::new("rejected producers", 1..=1024);
/// A sequence number counts as later than another if it is ahead by less than this, half of all numbers.
const MAX_SEQUENCE_DISTANCE: i32 = 1 << 30;

/// The base sequences of one producer's first and last rejected batch.
#[derive(Debug)]
struct Rejected {
    first: i32,
    last: i32,
    at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Rejections {
    rejected: HashMap<ProducerKey, Rejected>,
    /// Batches that were rejected up to this time may be missing from `rejected`.
    untracked_until: Option<Instant>,
}

/// Compares sequence numbers, which wrap around after `i32::MAX`.
fn precedes(sequence: i32, other: i32) -> bool {
    let distance = other.wrapping_sub(sequence) & i32::MAX;
    (1..MAX_SEQUENCE_DISTANCE).contains(&distance)
}

impl Rejected {
    fn include(&mut self, sequence: i32) {
        if precedes(sequence, self.first) {
            self.first = sequence;
        } else if precedes(self.last, sequence) {
            self.last = sequence;
        }
    }

    fn contains(&self, sequence: i32) -> bool {
        !precedes(sequence, self.first) && !precedes(self.last, sequence)
    }

    fn is_recent(&self) -> bool {
        self.at.elapsed() < RETRY_WINDOW
    }
}

impl Rejections {
    pub(super) fn elected(&mut self) {
        coverage::mark_if("the same replica leads again", || self.untracked_until.is_some());
        self.untracked_until = Some(Instant::now());
    }

    pub(super) fn insert(&mut self, producer: ProducerKey, sequence: i32) {
        if producer.id < 0 || sequence < 0 {
            return;
        }

        let at = Instant::now();
        if let Some(rejected) = self.rejected.get_mut(&producer)
            && rejected.is_recent()
        {
            rejected.at = at;
            rejected.include(sequence);
            return;
        }

        if self.rejected.len() >= MAX_PRODUCERS.get() {
            coverage::mark("too many producers are rejected to track");
            self.rejected.clear();
            self.untracked_until = Some(at);
        }
        self.rejected.insert(producer, Rejected { first: sequence, last: sequence, at });
    }

    /// Whether this batch may be ahead of a retry, and so has to be rejected too. `expected` is the producer's next
    /// sequence number, if the producer is known. A batch that is ahead of a tracked rejection is recorded as rejected.
    pub(super) fn check_overtaking(&mut self, header: &BatchHeader, expected: Option<i32>) -> bool {
        let sequence = header.base_sequence;
        let leaves_a_gap = match expected {
            Some(expected) => precedes(expected, sequence),
            None => sequence != 0,
        };

        if let Some(rejected) = self.rejected.get_mut(&ProducerKey::of(header))
            && rejected.is_recent()
        {
            let is_ahead = match expected {
                Some(expected) => leaves_a_gap && rejected.contains(expected),
                None => precedes(rejected.first, sequence),
            };
            if is_ahead {
                coverage::mark("a batch is ahead of a rejected one");
                // This does not extend the wait, because the producer may have given up on the earlier batch.
                rejected.include(sequence);
                return true;
            }
        }

        // The missing batch may have been rejected by the previous leader, or when there were too many to track.
        leaves_a_gap && self.untracked_until.is_some_and(|at| at.elapsed() < ELECTION_GRACE)
    }

    /// Forgets a producer once its retries have reached its last rejected batch.
    pub(super) fn accepted(&mut self, header: &BatchHeader) {
        let producer = ProducerKey::of(header);
        if let Some(rejected) = self.rejected.get(&producer)
            && !precedes(header.last_sequence(), rejected.last)
        {
            self.rejected.remove(&producer);
        }
    }

    pub(super) fn expire(&mut self) {
        self.rejected.retain(|_, rejected| rejected.is_recent());
    }
}
