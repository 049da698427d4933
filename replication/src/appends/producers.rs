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
//! A new batch is checked against its producer's latest state, whether in flight or committed. A duplicate of an
//! in-flight batch is not appended: it waits for the original and gets the same offset, or in a transaction gets a
//! retriable error. If an in-flight batch is lost,
//! its producer simply retries. Log truncation removes only uncommitted batches, so it never requires rebuilding the
//! committed producer state.
//!
//! A delayed transactional batch could open a hanging transaction (KIP-890). A transactional batch is therefore
//! accepted in only two cases: its transaction is already open in this partition, or the coordinator has verified the
//! transaction since the last marker.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    ops::RangeInclusive,
    time::Duration,
};

use log_store::{
    BatchHeader, Marker,
    producer_state::{
        EndedTransaction, NewestSequence, Producer, ProducerState, SequenceCheck, check_sequence, is_behind,
    },
};
use tokio::time::Instant;

use super::{ProducerKey, completion::Completion, rejections::Rejections};
use crate::ReplicationError;
#[cfg(test)]
use crate::tests::planted;

/// Minimum lifetime of a pending transaction verification. Longer than a coordinator may take to respond.
const VERIFICATION_TTL: Duration = Duration::from_secs(60);
/// The number of epochs in which one producer may have a pending verification: its current one, and that of a delayed
/// batch. A client chooses the epoch, so without a limit it could add 32,767 entries for each producer.
const MAX_PENDING_EPOCHS: usize = 2;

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

/// What a retry has in common with its original batch, besides the producer ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sequences {
    epoch: i16,
    first: i32,
    last: i32,
}

impl Sequences {
    fn of(header: &BatchHeader) -> Self {
        Self { epoch: header.producer_epoch, first: header.base_sequence, last: header.last_sequence() }
    }

    fn as_newest(self) -> NewestSequence {
        NewestSequence { epoch: self.epoch, last_sequence: self.last }
    }
}

/// A batch that is accepted, but not yet applied.
#[derive(Debug)]
struct InFlight {
    sequences: Sequences,
    is_transactional: bool,
    /// The appends that duplicate this batch, and wait for its result.
    joined: Vec<Completion>,
}

/// Whether a transaction is open under this epoch, in the log or in flight.
fn is_open(committed: Option<&Producer>, in_flight: &VecDeque<InFlight>, epoch: i16) -> bool {
    committed.is_some_and(|state| state.transaction_start.is_some() && state.epoch == epoch)
        || in_flight.iter().any(|batch| batch.is_transactional && batch.sequences.epoch == epoch)
}

/// Transaction verification state (KIP-890): which producers may start a transaction in this partition.
#[derive(Debug, Default)]
struct VerificationState {
    /// Producers with a commit or abort marker in flight. Their transactions accept no more batches.
    ending: HashSet<i64>,
    /// The number of the `VerificationGuard` of each producer that is about to open a transaction.
    pending: BTreeMap<ProducerKey, u64>,
    /// Coordinators write batches without sequence numbers. If a producer's open transaction began with such a batch,
    /// this maps the producer's ID to its epoch.
    unsequenced: HashMap<i64, i16>,
    /// The number of the newest guard. The first has number 1.
    last_number: u64,
    /// The highest guard number that may have been discarded: on expiry, for lack of room, or on loss of leadership. If
    /// a guard up to this number is invalid, the cause need not be a transaction marker.
    forgotten: u64,
    last_sweep: Option<Sweep>,
}

/// A sweep for expired verifications.
#[derive(Clone, Copy, Debug)]
struct Sweep {
    at: Instant,
    /// The next sweep discards the guards up to this number.
    last_number: u64,
}

/// The keys of a producer in all epochs up to `last_epoch`.
fn epochs_up_to(id: i64, last_epoch: i16) -> RangeInclusive<ProducerKey> {
    ProducerKey { id, epoch: i16::MIN }..=ProducerKey { id, epoch: last_epoch }
}

impl VerificationState {
    /// Returns the guard of the producer's pending verification, which it adds if there is none.
    fn start(&mut self, producer: ProducerKey) -> VerificationGuard {
        if !self.pending.contains_key(&producer) {
            self.make_room(producer.id);
        }

        let number = *self.pending.entry(producer).or_insert_with(|| {
            self.last_number += 1;
            self.last_number
        });
        VerificationGuard { number, requires_zero_sequence: false }
    }

    /// Discards the producer's oldest pending verification if it has [`MAX_PENDING_EPOCHS`] of them.
    fn make_room(&mut self, producer_id: i64) {
        let pending = self.pending.range(epochs_up_to(producer_id, i16::MAX));
        if pending.clone().count() >= MAX_PENDING_EPOCHS
            && let Some((&oldest, &number)) = pending.min_by_key(|(_, number)| **number)
        {
            self.pending.remove(&oldest);
            self.forgotten = self.forgotten.max(number);
        }
    }

    /// Checks the transaction state for a batch that has passed the sequence check. A batch that opens a transaction
    /// uses up its verification.
    fn check(
        &mut self,
        header: &BatchHeader,
        verification: Option<VerificationGuard>,
        is_known: bool,
        is_open: bool,
    ) -> Result<(), ReplicationError> {
        let key = ProducerKey::of(header);
        let producer = key.id;

        // A transactional batch continues an open transaction, and any other batch must be outside of one.
        let is_open = is_open && !self.ending.contains(&producer);
        if header.is_transactional() == is_open {
            return Ok(());
        }

        // All that remains valid is a transactional batch that opens a verified transaction.
        let Some(guard) = verification else { return Err(ReplicationError::NotInTransaction { producer }) };
        let is_verified = self.pending.get(&key) == Some(&guard.number);
        if !is_verified || !header.is_transactional() {
            // The verification may only have expired or been lost in a leader change. INVALID_TXN_STATE is fatal to a
            // producer, so return a retriable error in those cases. The producer's retry is then verified again.
            if guard.number <= self.forgotten {
                return Err(ReplicationError::NotLeader);
            }
            return Err(ReplicationError::NotInTransaction { producer });
        }

        let sequence = header.base_sequence;
        if guard.requires_zero_sequence && !is_known && sequence != 0 {
            return Err(ReplicationError::OutOfOrderSequence { producer, sequence, expected: 0 });
        }

        self.pending.remove(&key);
        self.ending.remove(&producer);
        Ok(())
    }

    /// Closes the producer's transactions up to `last_epoch` to further batches, because their marker is in flight.
    fn close(&mut self, producer_id: i64, last_epoch: i16) {
        while let Some((&key, _)) = self.pending.range(epochs_up_to(producer_id, last_epoch)).next() {
            self.pending.remove(&key);
        }
        self.unsequenced.remove(&producer_id);
        self.ending.insert(producer_id);
    }

    /// Discards everything, after leadership is lost.
    fn forget_all(&mut self) {
        self.ending.clear();
        self.pending.clear();
        self.forgotten = self.last_number;
        self.unsequenced.clear();
    }

    /// Once in each [`VERIFICATION_TTL`], discards the verifications that were already pending the time before.
    fn expire(&mut self) {
        if self.last_sweep.is_some_and(|sweep| sweep.at.elapsed() < VERIFICATION_TTL) {
            return;
        }

        let last_expired = self.last_sweep.map_or(0, |sweep| sweep.last_number);
        self.last_sweep = Some(Sweep { at: Instant::now(), last_number: self.last_number });
        self.pending.retain(|_, number| *number > last_expired);
        self.forgotten = self.forgotten.max(last_expired);
    }
}

/// A token obtained before asking the coordinator to verify a transaction, like Kafka's `VerificationGuard`. The token
/// is valid until a transaction marker ends the producer's transactions in that producer epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerificationGuard {
    number: u64,
    requires_zero_sequence: bool,
}

impl VerificationGuard {
    /// Returns a guard that also requires an unknown producer to start at sequence 0 (KIP-890).
    pub fn for_new_producer(self) -> Self {
        Self { requires_zero_sequence: true, ..self }
    }
}

/// The producers of one partition.
#[derive(Debug, Default)]
pub(crate) struct Producers {
    committed: ProducerState,
    in_flight: HashMap<i64, VecDeque<InFlight>>,
    verifications: VerificationState,
    rejections: Rejections,
    /// Whether this state has seen every batch since the log was empty, and none was a transaction marker.
    never_had_markers: bool,
}

/// How far a producer has written, committed or not. Each of its batches and markers changes this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerPosition {
    committed: Option<Producer>,
    /// Where the newest batch in flight ends.
    in_flight: Option<NewestSequence>,
    unsequenced: Option<i16>,
}

impl Producers {
    /// Records that this replica became leader.
    pub(crate) fn elected(&mut self) {
        self.rejections.elected();
    }

    /// Records that a batch was rejected with a retriable error.
    pub(crate) fn rejected(&mut self, producer: ProducerKey, sequence: i32) {
        if sequence == 0 {
            self.committed.note_restart(producer.id, producer.epoch);
        }
        self.rejections.insert(producer, sequence);
    }

    pub(crate) fn position(&self, producer: i64) -> ProducerPosition {
        let newest = self.in_flight.get(&producer).and_then(VecDeque::back);
        ProducerPosition {
            committed: self.committed.get(producer).copied(),
            in_flight: newest.map(|batch| batch.sequences.as_newest()),
            unsequenced: self.verifications.unsequenced.get(&producer).copied(),
        }
    }

    /// Whether the batch repeats a committed one.
    pub(crate) fn is_duplicate(&self, header: &BatchHeader) -> bool {
        self.committed
            .get(header.producer_id)
            .is_some_and(|state| state.find_original(header).is_some() || state.has_older(header))
    }

    /// Starts a transaction verification. Returns `None` if the transaction is already open in this partition.
    pub(crate) fn start_verification(&mut self, producer: i64, epoch: i16) -> Option<VerificationGuard> {
        let no_batches = VecDeque::new();
        let in_flight = self.in_flight.get(&producer).unwrap_or(&no_batches);
        if is_open(self.committed.get(producer), in_flight, epoch)
            && !self.verifications.ending.contains(&producer)
        {
            return None;
        }

        Some(self.verifications.start(ProducerKey { id: producer, epoch }))
    }

    /// Validates a transaction marker before it is appended, and closes the transaction to further batches. `bumped`
    /// means that the marker has a higher epoch than the transaction's batches (KIP-890).
    ///
    /// # Errors
    /// [`ReplicationError::CoordinatorFenced`], [`ReplicationError::ProducerFenced`].
    pub(crate) fn admit_marker(
        &mut self,
        ProducerKey { id: producer, epoch }: ProducerKey,
        marker: Marker,
        bumped: bool,
    ) -> Result<(), ReplicationError> {
        let committed = self.committed.get(producer);
        if let Some(state) = committed
            && marker.coordinator_epoch < state.coordinator_epoch
        {
            let current = state.coordinator_epoch;
            return Err(ReplicationError::CoordinatorFenced { epoch: marker.coordinator_epoch, current });
        }

        let no_batches = VecDeque::new();
        let in_flight = self.in_flight.get(&producer).unwrap_or(&no_batches);
        let in_flight_epoch = in_flight.iter().map(|batch| batch.sequences.epoch).max();
        let unsequenced_epoch = self.verifications.unsequenced.get(&producer).copied();
        let committed_epoch = committed.map(|state| state.epoch);
        if let Some(current) = in_flight_epoch.max(unsequenced_epoch).max(committed_epoch) {
            // A marker with a bumped epoch has the same epoch as the producer's next transaction. If the marker is
            // retried, it must not end that next transaction.
            let has_begun_next = unsequenced_epoch == Some(epoch) || is_open(committed, in_flight, epoch);
            if epoch < current || (bumped && has_begun_next) {
                return Err(ReplicationError::ProducerFenced { producer, epoch, current });
            }
        }

        // If the marker bumped the epoch, the producer may already have begun its next transaction in the new epoch.
        // Keep the verification of that next transaction.
        let last_ended_epoch = if bumped { epoch.saturating_sub(1) } else { epoch };
        self.verifications.close(producer, last_ended_epoch);
        Ok(())
    }

    /// Checks a batch that has a producer ID. If the batch duplicates one that is in flight, this method takes
    /// ownership of `completion` and replaces it with [`Completion::Discard`].
    ///
    /// # Errors
    /// [`ReplicationError::ProducerFenced`], [`ReplicationError::OutOfOrderSequence`],
    /// [`ReplicationError::SequenceReused`], [`ReplicationError::DuplicateSequence`] or [`ReplicationError::NotInTransaction`]. A batch that may have
    /// overtaken an earlier batch gets [`ReplicationError::NotLeader`].
    ///
    /// Source: KIP-98; `ProducerAppendInfo.checkSequence` of Kafka.
    pub(crate) fn admit(
        &mut self,
        header: &BatchHeader,
        completion: &mut Completion,
        verification: Option<VerificationGuard>,
    ) -> Result<Admission, ReplicationError> {
        let producer = header.producer_id;
        let sequences = Sequences::of(header);
        if sequences.first == 0 {
            self.committed.note_restart(producer, sequences.epoch);
        }

        let in_flight = self.in_flight.entry(producer).or_default();
        let check = BatchCheck {
            header,
            sequences,
            verification,
            committed: self.committed.get(producer),
            in_flight: &mut *in_flight,
            verifications: &mut self.verifications,
            rejections: &mut self.rejections,
        };
        let outcome = check.admit(completion);

        // An entry without batches would make the producer count as known.
        if in_flight.is_empty() {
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
        let producer = ProducerKey::of(header);
        let is_open = is_open(self.committed.get(producer.id), &VecDeque::new(), producer.epoch);
        // Without sequence numbers, even an unknown producer need not start at 0.
        let is_known = true;
        self.verifications.check(header, verification, is_known, is_open)?;

        if let Some(guard) = verification {
            // A batch without sequence numbers is not tracked while it is in flight, so it cannot show that the
            // transaction is open. Keep the verification, which the transaction's next batch may still need.
            self.verifications.pending.insert(producer, guard.number);
            self.verifications.unsequenced.insert(producer.id, producer.epoch);
        }
        Ok(())
    }

    /// Applies a transaction marker.
    pub(crate) fn end_transaction(&mut self, header: &BatchHeader, marker: Marker, now_ms: i64) {
        self.never_had_markers = false;
        self.committed.end_transaction(header, marker, now_ms);
        self.verifications.ending.remove(&header.producer_id);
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

        let sequences = Sequences::of(header);
        let Some(in_flight) = self.in_flight.get_mut(&header.producer_id) else { return Vec::new() };
        let Some(index) = in_flight.iter().position(|batch| batch.sequences == sequences) else {
            return Vec::new();
        };

        let joined = in_flight.remove(index).map(|batch| batch.joined).unwrap_or_default();
        if in_flight.is_empty() {
            self.in_flight.remove(&header.producer_id);
        }
        joined
    }

    /// Called when the producer's in-flight batch that starts at `sequence` will not be appended. Removes that batch.
    /// The producer's later batches would be out of sequence, so removes them too. Returns the completions of the
    /// retried appends that were waiting for the removed batches.
    pub(crate) fn fail_from(&mut self, producer: i64, sequence: i32) -> Vec<Completion> {
        let Some(in_flight) = self.in_flight.get_mut(&producer) else { return Vec::new() };
        let Some(index) = in_flight.iter().position(|batch| batch.sequences.first == sequence) else {
            return Vec::new();
        };

        let mut joined = Vec::new();
        for batch in in_flight.drain(index..) {
            let Sequences { epoch, first, .. } = batch.sequences;
            self.rejections.insert(ProducerKey { id: producer, epoch }, first);
            joined.extend(batch.joined);
        }

        if in_flight.is_empty() {
            self.in_flight.remove(&producer);
        }
        joined
    }

    /// Removes all in-flight batches after leadership is lost. Retried appends may be waiting for those batches, so
    /// returns the completions of those appends.
    pub(crate) fn lose_in_flight(&mut self) -> Vec<Completion> {
        self.verifications.forget_all();
        self.in_flight.drain().flat_map(|(_, batches)| batches).flat_map(|batch| batch.joined).collect()
    }

    /// Removes producers that appended nothing since `before_ms` (`producer.id.expiration.ms`).
    pub(crate) fn expire(&mut self, before_ms: i64) {
        self.committed.expire(before_ms, |producer| self.in_flight.contains_key(&producer));
        self.rejections.expire();
        self.verifications.expire();
    }

    /// The number of producers that have written here, plus the entries of new producers whose first batch is being
    /// verified or is in flight. Only a producer that `knows` does not know can raise this number.
    pub(crate) fn count(&self) -> usize {
        let being_verified = self.verifications.pending.keys().map(|producer| producer.id);
        let in_flight = self.in_flight.keys().copied();
        let new_entries = being_verified.chain(in_flight).filter(|id| !self.has_written(*id)).count();
        self.committed.writers() + new_entries
    }

    fn has_written(&self, producer: i64) -> bool {
        self.committed.get(producer).is_some_and(|state| !state.is_marker_only())
    }

    /// The number of producers of which this partition has seen only transaction markers.
    pub(crate) fn marker_only_count(&self) -> usize {
        self.committed.len() - self.committed.writers()
    }

    pub(crate) fn expire_marker_only(&mut self) {
        self.committed.retain(|id, state| !state.is_marker_only() || self.in_flight.contains_key(&id));
    }

    /// Whether the producer has a batch here, committed or in flight.
    pub(crate) fn knows(&self, producer: i64) -> bool {
        self.has_written(producer) || self.in_flight.contains_key(&producer)
    }

    pub(crate) fn of_empty_log() -> Self {
        Self { never_had_markers: true, ..Self::default() }
    }

    pub(crate) fn never_had_markers(&self) -> bool {
        self.never_had_markers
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

/// A batch that asks to be appended, and the parts of [`Producers`] that decide on it.
struct BatchCheck<'a> {
    header: &'a BatchHeader,
    sequences: Sequences,
    verification: Option<VerificationGuard>,
    committed: Option<&'a Producer>,
    /// The batches of this producer, oldest first.
    in_flight: &'a mut VecDeque<InFlight>,
    verifications: &'a mut VerificationState,
    rejections: &'a mut Rejections,
}

impl BatchCheck<'_> {
    /// Whether the batch begins a transaction that shares its producer epoch with no other (KIP-890).
    fn has_own_epoch(&self) -> bool {
        self.verification.is_some_and(|guard| guard.requires_zero_sequence)
    }

    /// See [`Producers::admit`].
    fn admit(mut self, completion: &mut Completion) -> Result<Admission, ReplicationError> {
        let newest = self.newest();

        // A batch of an older epoch is fenced, even if it is a duplicate.
        let is_newest_epoch = newest.is_some_and(|newest| newest.epoch == self.sequences.epoch);
        if is_newest_epoch && let Some(duplicate) = self.check_duplicate(completion)? {
            return Ok(duplicate);
        }

        self.check_order(newest)?;
        self.check_transaction(newest.is_some())?;

        let is_transactional = self.header.is_transactional();
        self.in_flight.push_back(InFlight {
            sequences: self.sequences,
            is_transactional,
            joined: Vec::new(),
        });
        self.rejections.accepted(self.header);
        Ok(Admission::New)
    }

    /// Where the producer's newest batch ends. `None` for an unknown producer.
    fn newest(&self) -> Option<NewestSequence> {
        match self.in_flight.back() {
            Some(batch) => Some(batch.sequences.as_newest()),
            None => self.committed.map(Producer::newest_sequence),
        }
    }

    /// Returns `None` if the batch is no duplicate, and an error if the offset of its original is no longer known.
    fn check_duplicate(
        &mut self,
        completion: &mut Completion,
    ) -> Result<Option<Admission>, ReplicationError> {
        // A deposed leader may still commit the original, although its transaction has ended on the new leader.
        let may_have_ended = self.header.is_transactional() && !self.has_own_epoch();
        if let Some(original) = self.in_flight.iter_mut().find(|batch| batch.sequences == self.sequences) {
            if may_have_ended {
                return Err(ReplicationError::NotLeader);
            }
            original.joined.push(std::mem::replace(completion, Completion::Discard));
            return Ok(Some(Admission::Joined));
        }

        let Some(committed) = self.committed else { return Ok(None) };
        if self.verifications.ending.contains(&self.header.producer_id) {
            return Ok(None);
        }

        let original = committed.find_original(self.header);
        test_hook! {
            let original = original.or_else(|| planted::original_in_any_transaction(committed, self.header));
        }
        if let Some(original) = original {
            return Ok(Some(Admission::Duplicate {
                base_offset: original.base_offset(),
                timestamp: original.timestamp,
            }));
        }

        if committed.has_older(self.header) {
            return Err(ReplicationError::DuplicateSequence {
                producer: self.header.producer_id,
                sequence: self.sequences.first,
            });
        }
        Ok(None)
    }

    /// Checks that the batch follows `newest`. One that is only ahead of a retry gets a retriable error.
    fn check_order(&mut self, newest: Option<NewestSequence>) -> Result<(), ReplicationError> {
        let producer = self.header.producer_id;
        let Sequences { epoch, first, .. } = self.sequences;
        if newest.is_none() && self.rejections.check_overtaking(self.header, None) {
            return Err(ReplicationError::NotLeader);
        }

        match check_sequence(newest, epoch, first) {
            SequenceCheck::InOrder => Ok(()),
            SequenceCheck::OutOfOrder { expected } => {
                if self.rejections.check_overtaking(self.header, Some(expected)) {
                    return Err(ReplicationError::NotLeader);
                }

                // A transaction with an epoch of its own has met a coordinator that lost records, and bumped the epoch to
                // one that was used before. Its producer aborts after a sequence error.
                if self.header.is_transactional() && !self.has_own_epoch() && is_behind(first, expected) {
                    return Err(ReplicationError::SequenceReused { producer, sequence: first });
                }
                Err(ReplicationError::OutOfOrderSequence { producer, sequence: first, expected })
            }
            SequenceCheck::Fenced { current } => {
                Err(ReplicationError::ProducerFenced { producer, epoch, current })
            }
        }
    }

    fn check_transaction(&mut self, is_known: bool) -> Result<(), ReplicationError> {
        let is_open = is_open(self.committed, self.in_flight, self.sequences.epoch);
        let checked = self.verifications.check(self.header, self.verification, is_known, is_open);
        if matches!(checked, Err(ReplicationError::NotLeader)) {
            // The producer will retry, and its later batches must not overtake that.
            self.rejections.insert(ProducerKey::of(self.header), self.sequences.first);
        }
        checked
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

    fn transactional(sequence: i32, offset: i64) -> BatchHeader {
        let mut batch =
            BatchBuilder::default().producer(7, 1, sequence).attributes(log_store::batch::TRANSACTIONAL_BIT);
        batch.append(0, None, None, &[]);
        BatchHeader { base_offset: offset, ..batch.build().header() }
    }

    #[test]
    fn a_batch_of_an_ended_transaction_is_never_the_original() {
        for (has_own_epoch, has_written, is_restarted) in
            (0..8).map(|case| (case & 1 != 0, case & 2 != 0, case & 4 != 0))
        {
            let mut producers = Producers::default();
            producers.apply(&transactional(0, 0), 0);
            let marker = Marker { commits: false, coordinator_epoch: 0 };
            producers.end_transaction(&marker.into_batch(7, 1, 0).header(), marker, 0);
            if has_written {
                producers.apply(&transactional(1, 2), 0);
            }
            if is_restarted {
                let state = ProducerState::from_snapshot(&producers.to_snapshot(), 0).expect("a snapshot");
                producers = Producers::from_committed(state);
            }

            let mut guard = producers.start_verification(7, 1);
            if has_own_epoch {
                guard = guard.map(VerificationGuard::for_new_producer);
            }
            assert!(!producers.is_duplicate(&transactional(0, 0)));
            let admitted = producers.admit(&transactional(0, 0), &mut Completion::Discard, guard);
            match admitted {
                Err(ReplicationError::OutOfOrderSequence { .. }) => assert!(has_own_epoch),
                Err(ReplicationError::SequenceReused { .. }) => {}
                other => panic!("{other:?}"),
            }
            assert_eq!(producers.is_duplicate(&transactional(1, 0)), has_written);
        }
    }

    #[test]
    fn an_old_batch_is_a_duplicate_until_its_transaction_ends() {
        let header = |sequence| {
            let mut batch = BatchBuilder::default()
                .producer(7, 1, sequence)
                .attributes(log_store::batch::TRANSACTIONAL_BIT);
            batch.append(0, None, None, &[]);
            batch.build().header()
        };
        let mut producers = Producers::default();
        for sequence in 0..7 {
            producers.apply(&header(sequence), 0);
        }
        assert!(producers.is_duplicate(&header(1)));
        let admitted = producers.admit(&header(1), &mut Completion::Discard, None);
        assert!(matches!(admitted, Err(ReplicationError::DuplicateSequence { .. })), "{admitted:?}");
        let marker = Marker { commits: false, coordinator_epoch: 0 };
        producers.end_transaction(&marker.into_batch(7, 1, 0).header(), marker, 0);
        let guard = producers.start_verification(7, 1);
        let admitted = producers.admit(&header(1), &mut Completion::Discard, guard);
        assert!(matches!(admitted, Err(ReplicationError::SequenceReused { .. })), "{admitted:?}");
    }

    #[test]
    fn nothing_behind_a_rejected_sequence_zero_is_an_old_duplicate() {
        let header = |sequence| {
            let mut batch = BatchBuilder::default().producer(7, 1, sequence);
            batch.append(0, None, None, &[]);
            batch.build().header()
        };
        let mut producers = Producers::default();
        for sequence in 0..7 {
            producers.apply(&header(sequence), 0);
        }
        producers.rejected(ProducerKey { id: 7, epoch: 0 }, 0);
        assert!(producers.is_duplicate(&header(1)));
        producers.rejected(ProducerKey { id: 7, epoch: 1 }, 0);
        assert!(!producers.is_duplicate(&header(1)));
    }

    #[test]
    fn a_marker_neither_makes_a_producer_known_nor_makes_a_writer_unknown() {
        let mut producers = Producers::default();
        // Producer 1 writes records. Producer 2 commits offsets, which have no sequence numbers.
        for (id, sequence) in [(1, 0), (2, -1)] {
            let mut batch = BatchBuilder::default().producer(id, 0, sequence);
            batch.append(0, None, None, &[]);
            producers.apply(&batch.build().header(), 0);
        }
        let marker = Marker { commits: true, coordinator_epoch: 0 };
        for (id, epoch) in [(1, 1), (1, 2), (2, 0), (3, 1), (3, 2)] {
            producers.end_transaction(&marker.into_batch(id, epoch, 0).header(), marker, 0);
        }
        let restarted = ProducerState::from_snapshot(&producers.to_snapshot(), 0).expect("a snapshot");
        for mut producers in [producers, Producers::from_committed(restarted)] {
            assert_eq!([1, 2, 3].map(|id| producers.knows(id)), [true, true, false]);
            assert_eq!((producers.count(), producers.marker_only_count()), (2, 1));
            producers.expire_marker_only();
            assert_eq!((producers.count(), producers.marker_only_count()), (2, 0));
            producers.expire(1);
            assert_eq!((producers.knows(1), producers.count()), (false, 0));
        }
    }

    #[test]
    fn verifications_in_ever_new_epochs_add_no_state_and_leave_a_retriable_error() {
        let (mut producers, mut batch) = (Producers::default(), BatchBuilder::default().producer(1, 0, 0));
        batch.append(0, None, None, &[]);
        producers.apply(&batch.build().header(), 0);
        let guards = (1..1000).map(|epoch| producers.start_verification(1, epoch)).collect::<Vec<_>>();
        assert_eq!((producers.count(), producers.verifications.pending.len()), (1, MAX_PENDING_EPOCHS));
        let mut admit = |epoch: i16| {
            let mut batch =
                BatchBuilder::default().producer(1, epoch, 0).attributes(log_store::batch::TRANSACTIONAL_BIT);
            batch.append(0, None, None, &[]);
            producers.admit(&batch.build().header(), &mut Completion::Discard, guards[epoch as usize - 1])
        };
        assert!(matches!(admit(1), Err(ReplicationError::NotLeader)));
        assert!(matches!(admit(999), Ok(Admission::New)));
    }

    #[test]
    fn no_batch_overtakes_a_rejected_one_when_a_marker_only_entry_expires() {
        let (mut producers, marker) = (Producers::default(), Marker { commits: false, coordinator_epoch: 0 });
        producers.end_transaction(&marker.into_batch(7, 1, 0).header(), marker, 0);
        producers.rejected(ProducerKey { id: 7, epoch: 1 }, 0);
        producers.expire_marker_only();
        assert_eq!(producers.marker_only_count(), 0);
        let mut admit = |sequence| {
            let mut batch = BatchBuilder::default().producer(7, 1, sequence);
            batch.append(0, None, None, &[]);
            producers.admit(&batch.build().header(), &mut Completion::Discard, None)
        };
        assert!(matches!(admit(1), Err(ReplicationError::NotLeader)));
        assert!(admit(0).is_ok() && admit(1).is_ok());
    }
}
