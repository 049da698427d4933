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
//! in-flight batch is not appended: it waits for the original and gets the same offset. If an in-flight batch is lost,
//! its producer simply retries. Log truncation removes only uncommitted batches, so it never requires rebuilding the
//! committed producer state.
//!
//! A delayed transactional batch could open a hanging transaction (KIP-890). A transactional batch is therefore
//! accepted in only two cases: its transaction is already open in this partition, or the coordinator has verified the
//! transaction since the last marker.

use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    time::Duration,
};

use log_store::{
    BatchHeader, Marker,
    producer_state::{EndedTransaction, Producer, ProducerState, SequenceCheck, check_sequence},
};
use tokio::time::Instant;

use super::{completion::Completion, rejections::Rejections};
use crate::ReplicationError;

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
    /// Pending verifications, for producers that have no open transaction. Maps (producer ID, epoch) to the serial
    /// number of its `VerificationGuard`.
    verifications: BTreeMap<(i64, i16), u64>,
    /// Coordinators write batches without sequence numbers. If a producer's open transaction began with such a batch,
    /// this maps the producer's ID to its epoch.
    unsequenced: HashMap<i64, i16>,
    next: u64,
    /// The highest verification guard number that may have been discarded on expiry or on loss of leadership. If a
    /// guard up to this number is invalid, the cause need not be a transaction marker.
    forgotten: u64,
    /// The time of the last sweep for expired transaction verifications, and the value of `next` at that time.
    swept: Option<(Instant, u64)>,
}

/// Whether a transaction is open under this epoch, in the log or in flight.
fn is_open(committed: Option<&Producer>, in_flight: &VecDeque<InFlight>, epoch: i16) -> bool {
    committed.is_some_and(|state| state.transaction_start.is_some() && state.epoch == epoch)
        || in_flight.iter().any(|batch| batch.is_transactional && batch.epoch == epoch)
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
            // The verification may only have expired or been lost in a leader change. INVALID_TXN_STATE is fatal to a
            // producer, so return a retriable error in those cases. The producer's retry is then verified again.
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
    entries: VerificationState,
    rejections: Rejections,
}

/// How far a producer has written, committed or not. Each of its batches and markers changes this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerPosition {
    committed: Option<Producer>,
    /// The epoch and the last sequence number of the newest batch in flight.
    in_flight: Option<(i16, i32)>,
    unsequenced: Option<i16>,
}

impl Producers {
    /// Records that this replica became leader.
    pub(crate) fn elected(&mut self) {
        self.rejections.elected();
    }

    /// Records that a batch was rejected with a retriable error.
    pub(crate) fn rejected(&mut self, producer: (i64, i16), sequence: i32) {
        if sequence == 0 {
            self.committed.note_restart(producer.0, producer.1);
        }
        self.rejections.insert(producer, sequence);
    }

    pub(crate) fn position(&self, producer: i64) -> ProducerPosition {
        ProducerPosition {
            committed: self.committed.get(producer).copied(),
            in_flight: self.in_flight.get(&producer).and_then(VecDeque::back).map(|it| (it.epoch, it.last)),
            unsequenced: self.entries.unsequenced.get(&producer).copied(),
        }
    }

    pub(crate) fn is_duplicate(&self, header: &BatchHeader) -> bool {
        let (epoch, first, last) = (header.producer_epoch, header.base_sequence, header.last_sequence());
        self.committed
            .get(header.producer_id)
            .is_some_and(|state| state.find(epoch, first, last).is_some() || state.has_older(header))
    }

    /// Starts a transaction verification. Returns `None` if the transaction is already open in this partition.
    pub(crate) fn start_verification(&mut self, producer: i64, epoch: i16) -> Option<VerificationGuard> {
        let (committed, none) = (self.committed.get(producer), VecDeque::new());
        let in_flight = self.in_flight.get(&producer).unwrap_or(&none);
        if is_open(committed, in_flight, epoch) && !self.entries.ending.contains(&producer) {
            return None;
        }
        let VerificationState { verifications, next, forgotten, .. } = &mut self.entries;
        let pending = || verifications.range((producer, i16::MIN)..=(producer, i16::MAX));
        if !verifications.contains_key(&(producer, epoch))
            && pending().count() >= MAX_PENDING_EPOCHS
            && let Some((&oldest, &number)) = pending().min_by_key(|(_, number)| **number)
        {
            verifications.remove(&oldest);
            *forgotten = number.max(*forgotten);
        }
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
            // A marker with a bumped epoch has the same epoch as the producer's next transaction. If the marker is
            // retried, it must not end that next transaction.
            let has_begun_next = unsequenced == Some(epoch) || is_open(committed, in_flight, epoch);
            if epoch < current || bumped && has_begun_next {
                return Err(ReplicationError::ProducerFenced { producer, epoch, current });
            }
        }
        // If the marker bumped the epoch, the producer may already have begun its next transaction in the new epoch.
        // Keep the verification of that next transaction.
        let last_ended = if bumped { epoch.saturating_sub(1) } else { epoch };
        let ended =
            self.entries.verifications.extract_if((producer, i16::MIN)..=(producer, last_ended), |_, _| true);
        ended.for_each(drop);
        self.entries.unsequenced.remove(&producer);
        self.entries.ending.insert(producer);
        Ok(())
    }

    /// Checks a batch that has a producer ID. If the batch duplicates one that is in flight, this method takes
    /// ownership of `completion` and replaces it with [`Completion::Discard`].
    ///
    /// # Errors
    /// [`ReplicationError::ProducerFenced`], [`ReplicationError::OutOfOrderSequence`],
    /// [`ReplicationError::DuplicateSequence`] or [`ReplicationError::NotInTransaction`]. A batch that may have
    /// overtaken an earlier batch gets [`ReplicationError::NotLeader`].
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
        if first == 0 {
            self.committed.note_restart(producer, epoch);
        }
        let in_flight = self.in_flight.entry(producer).or_default();
        let committed = self.committed.get(producer);
        let newest = match (in_flight.back(), committed) {
            (Some(batch), _) => Some((batch.epoch, batch.last)),
            (None, state) => state.map(|state| (state.epoch, state.last_sequence())),
        };
        let pending =
            in_flight.iter_mut().find(|batch| (batch.epoch, batch.first, batch.last) == (epoch, first, last));
        // A transaction with an epoch of its own cannot repeat a batch of one that has ended. Its coordinator has then lost
        // records, and bumped the epoch to one that was used before. The sequence check makes the producer abort.
        let has_own_epoch = verification.is_some_and(|it| it.requires_zero_sequence);
        let appended = committed.filter(|state| !has_own_epoch || state.transaction_start.is_some());
        let appended = appended.and_then(|state| state.find(epoch, first, last));
        let is_newest_epoch = newest.is_some_and(|(current, _)| current == epoch);
        let outcome = match (pending, appended) {
            (Some(original), _) if is_newest_epoch => {
                original.joined.push(std::mem::replace(completion, Completion::Discard));
                Ok(Admission::Joined)
            }
            (_, Some(batch)) if is_newest_epoch => {
                Ok(Admission::Duplicate { base_offset: batch.base_offset(), timestamp: batch.timestamp })
            }
            _ if is_newest_epoch && committed.is_some_and(|state| state.has_older(header)) => {
                Err(ReplicationError::DuplicateSequence { producer, sequence: first })
            }
            _ if newest.is_none() && self.rejections.overtakes(header, None) => {
                Err(ReplicationError::NotLeader)
            }
            _ => match check_sequence(newest, epoch, first) {
                SequenceCheck::InOrder => Ok(Admission::New),
                SequenceCheck::OutOfOrder { expected }
                    if self.rejections.overtakes(header, Some(expected)) =>
                {
                    Err(ReplicationError::NotLeader)
                }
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
                let checked = self.entries.check(header, verification, newest.is_some(), is_open);
                if matches!(checked, Err(ReplicationError::NotLeader)) {
                    self.rejections.insert((producer, epoch), first);
                }
                checked?;
            }
            Ok(admission)
        });
        if matches!(outcome, Ok(Admission::New)) {
            let is_transactional = header.is_transactional();
            in_flight.push_back(InFlight { epoch, first, last, is_transactional, joined: Vec::new() });
            self.rejections.accepted(header);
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
            // A batch without sequence numbers is not tracked while it is in flight, so it cannot show that the
            // transaction is open. Keep the verification, which the transaction's next batch may still need.
            self.entries
                .verifications
                .insert((header.producer_id, header.producer_epoch), verification.number);
            self.entries.unsequenced.insert(header.producer_id, header.producer_epoch);
        }
        Ok(())
    }

    /// Applies a transaction marker.
    pub(crate) fn end_transaction(&mut self, header: &BatchHeader, marker: Marker, now_ms: i64) {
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

    /// Called when the producer's in-flight batch that starts at `sequence` will not be appended. Removes that batch.
    /// The producer's later batches would be out of sequence, so removes them too. Returns the completions of the
    /// retried appends that were waiting for the removed batches.
    pub(crate) fn fail_from(&mut self, producer: i64, sequence: i32) -> Vec<Completion> {
        let Some(in_flight) = self.in_flight.get_mut(&producer) else { return Vec::new() };
        let Some(at) = in_flight.iter().position(|batch| batch.first == sequence) else { return Vec::new() };
        in_flight.range(at..).for_each(|batch| self.rejections.insert((producer, batch.epoch), batch.first));
        let joined = in_flight.drain(at..).flat_map(|batch| batch.joined).collect();
        if in_flight.is_empty() {
            self.in_flight.remove(&producer);
        }
        joined
    }

    /// Removes all in-flight batches after leadership is lost. Retried appends may be waiting for those batches, so
    /// returns the completions of those appends.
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
        self.rejections.expire();
        let VerificationState { verifications, next, forgotten, swept, .. } = &mut self.entries;
        if swept.is_none_or(|(at, _)| at.elapsed() >= VERIFICATION_TTL) {
            let old = swept.replace((Instant::now(), *next)).map_or(0, |(_, number)| number);
            verifications.retain(|_, number| *number > old);
            *forgotten = old.max(*forgotten);
        }
    }

    /// The number of producers that have written here, plus the entries of new producers whose first batch is being
    /// verified or is in flight. Only a producer that `knows` does not know can raise this number.
    pub(crate) fn count(&self) -> usize {
        let pending =
            self.entries.verifications.keys().map(|(producer, _)| producer).chain(self.in_flight.keys());
        self.committed.writers() + pending.filter(|producer| !self.has_written(**producer)).count()
    }

    fn has_written(&self, producer: i64) -> bool {
        self.committed.get(producer).is_some_and(|it| !it.is_marker_only())
    }

    pub(crate) fn marker_only_count(&self) -> usize {
        self.committed.len() - self.committed.writers()
    }

    pub(crate) fn expire_marker_only(&mut self) {
        self.committed.retain(|id, it| !it.is_marker_only() || self.in_flight.contains_key(&id));
    }

    pub(crate) fn knows(&self, producer: i64) -> bool {
        self.has_written(producer) || self.in_flight.contains_key(&producer)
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
    fn a_new_transaction_in_a_used_epoch_is_no_duplicate() {
        let mut producers = Producers::default();
        let mut batch =
            BatchBuilder::default().producer(7, 1, 0).attributes(log_store::batch::TRANSACTIONAL_BIT);
        batch.append(0, None, None, &[]);
        let header = batch.build().header();
        producers.apply(&header, 0);
        let marker = Marker { commits: true, coordinator_epoch: 0 };
        producers.end_transaction(&marker.into_batch(7, 1, 0).header(), marker, 0);
        let guard = producers.start_verification(7, 1).map(VerificationGuard::for_new_producer);
        let admitted = producers.admit(&header, &mut Completion::Discard, guard);
        assert!(matches!(admitted, Err(ReplicationError::OutOfOrderSequence { .. })), "{admitted:?}");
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
        assert!(matches!(admitted, Err(ReplicationError::OutOfOrderSequence { .. })), "{admitted:?}");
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
        producers.rejected((7, 0), 0);
        assert!(producers.is_duplicate(&header(1)));
        producers.rejected((7, 1), 0);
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
        let guards = Vec::from_iter((1..1000).map(|epoch| producers.start_verification(1, epoch)));
        assert_eq!((producers.count(), producers.entries.verifications.len()), (1, MAX_PENDING_EPOCHS));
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
        producers.rejected((7, 1), 0);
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
