//! Idempotent producer state in two layers: the committed state, which only `apply` changes, and the batches in flight
//! (accepted but not yet applied).
//!
//! ```text
//!   append ── admit ──> in flight (producer -> batches, each with the waiters of its duplicates)
//!                            │ apply                         │ loss of leadership
//!                            v                               v
//!                        committed (five batches each)      dropped; the waiters get an error
//! ```
//!
//! A new batch is checked against its producer's latest state, in flight or committed. A duplicate of an in-flight
//! batch is not appended: it waits for the original and gets the same offset. Batches in flight are not committed, so
//! losing them only causes a retry, and truncating the log never requires rebuilding this state.
//!
//! A transactional batch is accepted only if its transaction is open in this partition, or the coordinator has verified
//! it since the last marker. Otherwise a delayed batch could open a hanging transaction (KIP-890).
//!
//! An unknown producer may start at any sequence, since its state may have expired. But if its first batch is rejected
//! and a pipelined later one accepted, the first can never be retried. The partition therefore remembers the rejection
//! and rejects later batches until the first is resent. A newly elected leader may not know of earlier rejections, so
//! it briefly accepts only sequence 0 from unknown producers.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    time::Duration,
};

use log_store::{
    BatchHeader, Marker,
    producer_state::{EndedTransaction, Producer, ProducerState, SequenceCheck, check_sequence},
};
use tokio::time::Instant;

use super::completion::Completion;
use crate::ReplicationError;

/// How long a new leader accepts only sequence 0 from unknown producers. During this time, a batch may still arrive
/// whose predecessor was rejected before the election.
const ELECTION_GRACE: Duration = Duration::from_secs(1);
/// How long the partition waits for the retry of a producer's rejected first batch.
const RETRY_WINDOW: Duration = Duration::from_secs(30);
/// Minimum lifetime of a pending transaction verification. Longer than a coordinator may take to respond.
const VERIFICATION_TTL: Duration = Duration::from_secs(60);
/// Maximum number of rejected first batches tracked per partition.
const MAX_REJECTED_PRODUCERS: usize = 1024;

/// The result of checking a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The batch continues the sequence and is now in flight.
    New,
    /// The batch duplicates a committed one.
    Duplicate {
        /// The base offset of the batch that this one duplicates.
        base_offset: i64,
        /// The original batch's max timestamp. Kafka returns it for duplicates regardless of the topic's timestamp
        /// type.
        timestamp: i64,
    },
    /// The batch duplicates an in-flight one and will share its result.
    Joined,
}

#[derive(Debug)]
struct InFlight {
    epoch: i16,
    first: i32,
    last: i32,
    is_transactional: bool,
    joined: Vec<Completion>,
}

/// Transaction verification state (KIP-890): which producers may start a transaction in this partition.
#[derive(Debug, Default)]
struct VerificationState {
    /// Producers with a commit or abort marker in flight. Their transactions accept no more batches.
    ending: HashSet<i64>,
    /// The number of the pending `VerificationGuard` of each (producer ID, epoch) that has no open transaction.
    verifications: BTreeMap<(i64, i16), u64>,
    /// The epoch of each producer whose open transaction began with a batch without sequence numbers, as written by
    /// coordinators.
    unsequenced: HashMap<i64, i16>,
    next: u64,
    /// Verification guards numbered up to this value may have been invalidated by expiry or loss of leadership, rather
    /// than by a transaction marker.
    forgotten: u64,
    /// When verifications were last expired, and the value of `next` at that time.
    swept: Option<(Instant, u64)>,
}

/// Whether a transaction is open under this epoch, in the log or in flight.
fn is_open(committed: Option<&Producer>, in_flight: &VecDeque<InFlight>, epoch: i16) -> bool {
    committed.is_some_and(|state| state.transaction_start.is_some() && state.epoch == epoch)
        || in_flight.iter().any(|batch| batch.is_transactional && batch.epoch == epoch)
}

/// Whether an unknown producer's batch may be overtaking an earlier, rejected batch.
fn overtakes(
    rejected: &HashMap<(i64, i16), (i32, Instant)>,
    untracked_until: Option<Instant>,
    header: &BatchHeader,
) -> bool {
    let earliest = rejected.get(&(header.producer_id, header.producer_epoch));
    earliest.is_some_and(|(sequence, at)| *sequence < header.base_sequence && at.elapsed() < RETRY_WINDOW)
        || header.base_sequence != 0 && untracked_until.is_some_and(|at| at.elapsed() < ELECTION_GRACE)
}

impl VerificationState {
    /// Checks the transaction state for a batch that has passed the sequence check.
    fn check(
        &mut self,
        header: &BatchHeader,
        verification: Option<VerificationGuard>,
        is_known: bool,
        is_open: bool,
    ) -> Result<(), ReplicationError> {
        let (producer, epoch) = (header.producer_id, header.producer_epoch);
        let is_open = is_open && !self.ending.contains(&producer);
        if header.is_transactional() == is_open {
            return Ok(());
        }
        let verified = verification
            .filter(|verification| self.verifications.get(&(producer, epoch)) == Some(&verification.number));
        let Some(verification) = verified.filter(|_| header.is_transactional()) else {
            // INVALID_TXN_STATE is fatal to a producer. If the verification only expired or was lost in a leader
            // change, return a retriable error instead, so that the retry is verified again.
            return Err(
                match verification.is_some_and(|verification| verification.number <= self.forgotten) {
                    true => ReplicationError::NotLeader,
                    false => ReplicationError::NotInTransaction { producer },
                },
            );
        };
        let sequence = header.base_sequence;
        if verification.requires_zero_sequence && !is_known && sequence != 0 {
            return Err(ReplicationError::OutOfOrderSequence { producer, sequence, expected: 0 });
        }
        self.verifications.remove(&(producer, epoch));
        self.ending.remove(&producer);
        Ok(())
    }
}

/// A token obtained before asking the coordinator to verify a transaction, like Kafka's `VerificationGuard`. Valid
/// until a marker ends the transactions of its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerificationGuard {
    number: u64,
    requires_zero_sequence: bool,
}

impl VerificationGuard {
    /// Additionally requires an unknown producer to start at sequence 0 (KIP-890).
    pub fn for_new_producer(self) -> Self {
        Self { requires_zero_sequence: true, ..self }
    }
}

/// The producers of one partition.
#[derive(Debug, Default)]
pub(crate) struct Producers {
    committed: ProducerState,
    /// Producers that have written here, but whose batches a marker with a new epoch has cleared from `committed`. They
    /// do not count as marker-only. This set is not stored, so it is empty after a restart.
    bumped_writers: HashSet<i64>,
    in_flight: HashMap<i64, VecDeque<InFlight>>,
    entries: VerificationState,
    /// The lowest rejected sequence of each unknown (producer ID, epoch), and when it was rejected.
    rejected: HashMap<(i64, i16), (i32, Instant)>,
    /// The latest time at which a batch may have been rejected without having an entry in `rejected`.
    untracked_until: Option<Instant>,
}

impl Producers {
    /// Records that this replica became leader. It may not know which batches were rejected before the election.
    pub(crate) fn elected(&mut self) {
        self.untracked_until = Some(Instant::now());
    }

    /// Records that a batch was rejected with a retriable error.
    pub(crate) fn rejected(&mut self, (producer, epoch): (i64, i16), sequence: i32) {
        // Treat a producer that is known only from a transaction marker as unknown: its state may expire at any time,
        // so it cannot be relied on to enforce the sequence.
        if producer < 0 || sequence < 0 || self.committed.get(producer).is_some_and(|it| !it.is_marker_only())
        {
            return;
        }
        let now = Instant::now();
        if self.rejected.len() >= MAX_REJECTED_PRODUCERS && !self.rejected.contains_key(&(producer, epoch)) {
            self.rejected.clear();
            self.untracked_until = Some(now);
        }
        let earliest = self.rejected.entry((producer, epoch)).or_insert((sequence, now));
        if sequence <= earliest.0 || now - earliest.1 >= RETRY_WINDOW {
            *earliest = (sequence, now);
        }
    }

    /// Starts a transaction verification. Returns `None` if the transaction is already open in this partition.
    pub(crate) fn start_verification(&mut self, producer: i64, epoch: i16) -> Option<VerificationGuard> {
        let (committed, none) = (self.committed.get(producer), VecDeque::new());
        let in_flight = self.in_flight.get(&producer).unwrap_or(&none);
        if is_open(committed, in_flight, epoch) && !self.entries.ending.contains(&producer) {
            return None;
        }
        let VerificationState { verifications, next, .. } = &mut self.entries;
        let number = *verifications.entry((producer, epoch)).or_insert_with(|| {
            *next += 1;
            *next
        });
        Some(VerificationGuard { number, requires_zero_sequence: false })
    }

    /// Validates a transaction marker before it is appended, and closes the transaction to further batches. `bumped`
    /// means that the marker has a higher epoch than the transaction's batches (KIP-890).
    ///
    /// # Errors
    /// [`ReplicationError::CoordinatorFenced`], [`ReplicationError::ProducerFenced`].
    pub(crate) fn admit_marker(
        &mut self,
        (producer, epoch): (i64, i16),
        marker: Marker,
        bumped: bool,
    ) -> Result<(), ReplicationError> {
        let (committed, none) = (self.committed.get(producer), VecDeque::new());
        if let Some(state) = committed.filter(|state| marker.coordinator_epoch < state.coordinator_epoch) {
            let current = state.coordinator_epoch;
            return Err(ReplicationError::CoordinatorFenced { epoch: marker.coordinator_epoch, current });
        }
        let in_flight = self.in_flight.get(&producer).unwrap_or(&none);
        let unsequenced = self.entries.unsequenced.get(&producer).copied();
        let epochs = in_flight.iter().map(|batch| batch.epoch).chain(unsequenced);
        if let Some(current) = epochs.chain(committed.map(|state| state.epoch)).max() {
            // A retried marker must not end the producer's next transaction, which has the same epoch as the marker.
            let has_begun_next = unsequenced == Some(epoch) || is_open(committed, in_flight, epoch);
            if epoch < current || bumped && has_begun_next {
                return Err(ReplicationError::ProducerFenced { producer, epoch, current });
            }
        }
        // The producer may have begun its next transaction already, under the marker's epoch. Keep the verification of
        // that next transaction.
        let last_ended = if bumped { epoch.saturating_sub(1) } else { epoch };
        let ended =
            self.entries.verifications.extract_if((producer, i16::MIN)..=(producer, last_ended), |_, _| true);
        ended.for_each(drop);
        self.entries.unsequenced.remove(&producer);
        self.entries.ending.insert(producer);
        Ok(())
    }

    /// Checks a batch with a producer id. If it duplicates a batch in flight, takes `completion` and leaves
    /// [`Completion::Discard`] in its place.
    ///
    /// # Errors
    /// [`ReplicationError::ProducerFenced`], [`ReplicationError::OutOfOrderSequence`],
    /// [`ReplicationError::NotInTransaction`], [`ReplicationError::NotLeader`] for a batch that may have overtaken an
    /// earlier one.
    ///
    /// Source: KIP-98; `ProducerAppendInfo.checkSequence` of Kafka.
    pub(crate) fn admit(
        &mut self,
        header: &BatchHeader,
        completion: &mut Completion,
        verification: Option<VerificationGuard>,
    ) -> Result<Admission, ReplicationError> {
        let (producer, epoch) = (header.producer_id, header.producer_epoch);
        let (first, last) = (header.base_sequence, header.last_sequence());
        let in_flight = self.in_flight.entry(producer).or_default();
        let committed = self.committed.get(producer);
        let newest = match (in_flight.back(), committed) {
            (Some(batch), _) => Some((batch.epoch, batch.last)),
            (None, state) => state.map(|state| (state.epoch, state.last_sequence())),
        };
        let pending =
            in_flight.iter_mut().find(|batch| (batch.epoch, batch.first, batch.last) == (epoch, first, last));
        let appended = committed.and_then(|state| state.find(epoch, first, last));
        let is_newest_epoch = newest.is_some_and(|(current, _)| current == epoch);
        let outcome = match (pending, appended) {
            (Some(original), _) if is_newest_epoch => {
                original.joined.push(std::mem::replace(completion, Completion::Discard));
                Ok(Admission::Joined)
            }
            (_, Some(batch)) if is_newest_epoch => {
                Ok(Admission::Duplicate { base_offset: batch.base_offset(), timestamp: batch.timestamp })
            }
            _ if newest.is_none() && overtakes(&self.rejected, self.untracked_until, header) => {
                Err(ReplicationError::NotLeader)
            }
            _ => match check_sequence(newest, epoch, first) {
                SequenceCheck::InOrder => Ok(Admission::New),
                SequenceCheck::OutOfOrder { expected } => {
                    Err(ReplicationError::OutOfOrderSequence { producer, sequence: first, expected })
                }
                SequenceCheck::Fenced { current } => {
                    Err(ReplicationError::ProducerFenced { producer, epoch, current })
                }
            },
        };
        let outcome = outcome.and_then(|admission| {
            if admission == Admission::New {
                let is_open = is_open(committed, in_flight, epoch);
                self.entries.check(header, verification, newest.is_some(), is_open)?;
            }
            Ok(admission)
        });
        if matches!(outcome, Ok(Admission::New)) {
            let is_transactional = header.is_transactional();
            in_flight.push_back(InFlight { epoch, first, last, is_transactional, joined: Vec::new() });
        } else if in_flight.is_empty() {
            self.in_flight.remove(&producer);
        }
        outcome
    }

    /// Checks a transactional batch without sequence numbers, as written by coordinators.
    pub(crate) fn admit_unsequenced(
        &mut self,
        header: &BatchHeader,
        verification: Option<VerificationGuard>,
    ) -> Result<(), ReplicationError> {
        let is_open =
            is_open(self.committed.get(header.producer_id), &VecDeque::new(), header.producer_epoch);
        self.entries.check(header, verification, true, is_open)?;
        if let Some(verification) = verification {
            // Batches without sequence numbers are not tracked in flight, so keep the verification for the
            // transaction's next batch.
            self.entries
                .verifications
                .insert((header.producer_id, header.producer_epoch), verification.number);
            self.entries.unsequenced.insert(header.producer_id, header.producer_epoch);
        }
        Ok(())
    }

    /// Applies a transaction marker.
    pub(crate) fn end_transaction(&mut self, header: &BatchHeader, marker: Marker, now_ms: i64) {
        let before = self.committed.get(header.producer_id);
        if before.is_some_and(|it| !it.batches().is_empty() && it.epoch != header.producer_epoch) {
            self.bumped_writers.insert(header.producer_id);
        }
        self.committed.end_transaction(header, marker, now_ms);
        self.entries.ending.remove(&header.producer_id);
    }

    /// See [`ProducerState::first_unstable_offset`].
    pub(crate) fn first_unstable_offset(&self) -> Option<i64> {
        self.committed.first_unstable_offset()
    }

    /// The transactions that were aborted in the active segment.
    pub(crate) fn aborted(&self) -> &[EndedTransaction] {
        self.committed.aborted()
    }

    /// The committed producer state.
    pub(crate) fn committed_mut(&mut self) -> &mut ProducerState {
        &mut self.committed
    }

    /// Moves an applied batch from the in-flight state to the committed state. Returns the completions of duplicate
    /// appends that were waiting for the batch.
    pub(crate) fn apply(&mut self, header: &BatchHeader, now_ms: i64) -> Vec<Completion> {
        self.committed.apply(header, now_ms);
        let (producer, epoch) = (header.producer_id, header.producer_epoch);
        let (first, last) = (header.base_sequence, header.last_sequence());
        let Some(in_flight) = self.in_flight.get_mut(&producer) else { return Vec::new() };
        let Some(at) = in_flight
            .iter()
            .position(|pending| (pending.epoch, pending.first, pending.last) == (epoch, first, last))
        else {
            return Vec::new();
        };
        let joined = in_flight.remove(at).map(|pending| pending.joined).unwrap_or_default();
        if in_flight.is_empty() {
            self.in_flight.remove(&producer);
        }
        joined
    }

    /// Removes the producer's in-flight batch that starts at `sequence` and will not be appended, along with all later
    /// ones, which would be out of sequence. Returns the completions of duplicate appends that were waiting for them.
    pub(crate) fn fail_from(&mut self, producer: i64, sequence: i32) -> Vec<Completion> {
        let Some(in_flight) = self.in_flight.get_mut(&producer) else { return Vec::new() };
        let Some(at) = in_flight.iter().position(|batch| batch.first == sequence) else { return Vec::new() };
        let epoch = in_flight[at].epoch;
        let joined = in_flight.drain(at..).flat_map(|batch| batch.joined).collect();
        if in_flight.is_empty() {
            self.in_flight.remove(&producer);
            self.rejected((producer, epoch), sequence);
        }
        joined
    }

    /// Removes all batches in flight, because leadership was lost. Returns the completions of duplicate appends that
    /// were waiting for them.
    pub(crate) fn lose_in_flight(&mut self) -> Vec<Completion> {
        self.entries.ending.clear();
        self.entries.verifications.clear();
        self.entries.forgotten = self.entries.next;
        self.entries.unsequenced.clear();
        self.in_flight.drain().flat_map(|(_, batches)| batches).flat_map(|batch| batch.joined).collect()
    }

    /// Removes producers that appended nothing since `before_ms` (`producer.id.expiration.ms`).
    pub(crate) fn expire(&mut self, before_ms: i64) {
        self.committed.expire(before_ms, |producer| self.in_flight.contains_key(&producer));
        self.bumped_writers.retain(|id| self.committed.get(*id).is_some());
        self.bumped_writers.shrink_to_fit();
        self.rejected.retain(|_, (_, at)| at.elapsed() < RETRY_WINDOW);
        let VerificationState { verifications, next, forgotten, swept, .. } = &mut self.entries;
        if swept.is_none_or(|(at, _)| at.elapsed() >= VERIFICATION_TTL) {
            let old = swept.replace((Instant::now(), *next)).map_or(0, |(_, number)| number);
            verifications.retain(|_, number| *number > old);
            *forgotten = old.max(*forgotten);
        }
    }

    /// The number of producers with committed state or a pending transaction verification.
    pub(crate) fn count(&self) -> usize {
        self.committed.len() + self.entries.verifications.len()
    }

    pub(crate) fn marker_only_count(&self) -> usize {
        self.committed
            .iter()
            .filter(|(id, it)| it.is_marker_only() && !self.bumped_writers.contains(id))
            .count()
    }

    pub(crate) fn expire_marker_only(&mut self) {
        self.committed.retain(|id, it| {
            !it.is_marker_only() || self.bumped_writers.contains(&id) || self.in_flight.contains_key(&id)
        });
    }

    pub(crate) fn knows(&self, producer: i64) -> bool {
        self.committed.get(producer).is_some_and(|it| !it.is_marker_only())
            || self.bumped_writers.contains(&producer)
            || self.in_flight.contains_key(&producer)
    }

    /// Starts with the committed state of a recovered log.
    pub(crate) fn from_committed(committed: ProducerState) -> Self {
        Self { committed, ..Self::default() }
    }

    /// The committed state of each producer, sorted by their ids.
    pub(crate) fn committed(&self) -> Vec<(i64, Producer)> {
        let mut producers: Vec<_> = self.committed.iter().map(|(id, producer)| (id, *producer)).collect();
        producers.sort_unstable_by_key(|(id, _)| *id);
        producers
    }

    /// Encodes the committed producer state as a `.snapshot` file.
    pub(crate) fn to_snapshot(&self) -> Vec<u8> {
        self.committed.to_snapshot()
    }
}

/// The batch's `max_timestamp` if its timestamp type is LogAppendTime, otherwise -1.
pub(crate) fn log_append_time(header: &BatchHeader) -> i64 {
    if header.is_log_append_time() { header.max_timestamp } else { -1 }
}

#[cfg(test)]
mod tests {
    use log_store::batch::BatchBuilder;

    use super::*;

    #[test]
    fn a_marker_neither_makes_a_producer_known_nor_makes_a_writer_unknown() {
        let (mut committed, mut batch) =
            (ProducerState::default(), BatchBuilder::default().producer(1, 0, 0));
        batch.append(0, None, None, &[]);
        committed.apply(&batch.build().header(), 0);
        let (mut producers, marker) =
            (Producers::from_committed(committed), Marker { commits: true, coordinator_epoch: 0 });
        for (id, epoch) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
            producers.end_transaction(&marker.into_batch(id, epoch, 0).header(), marker, 0);
        }
        assert_eq!((producers.knows(1), producers.knows(2), producers.marker_only_count()), (true, false, 1));
        producers.expire_marker_only();
        assert_eq!((producers.knows(1), producers.count()), (true, 1));
        producers.expire(1);
        assert!(!producers.knows(1));
    }

    #[test]
    fn no_batch_overtakes_a_rejected_one_when_a_marker_only_entry_expires() {
        let (mut producers, marker) = (Producers::default(), Marker { commits: false, coordinator_epoch: 0 });
        producers.end_transaction(&marker.into_batch(7, 1, 0).header(), marker, 0);
        producers.rejected((7, 1), 0);
        producers.expire_marker_only();
        assert_eq!(producers.count(), 0);
        let mut admit = |sequence| {
            let mut batch = BatchBuilder::default().producer(7, 1, sequence);
            batch.append(0, None, None, &[]);
            producers.admit(&batch.build().header(), &mut Completion::Discard, None)
        };
        assert!(matches!(admit(1), Err(ReplicationError::NotLeader)));
        assert!(admit(0).is_ok() && admit(1).is_ok());
    }
}
