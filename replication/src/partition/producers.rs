//! Producer state in two layers: the committed state, which only `apply` changes, and the batches in flight.
//!
//! ```text
//!   append ── admit ──> in flight (producer -> batches, each with the waiters of its duplicates)
//!                            │ apply                         │ loss of leadership
//!                            v                               v
//!                        committed (five batches each)      dropped; the waiters get an error
//! ```
//!
//! A batch is checked against the newer of both layers. If it duplicates a batch in flight, its completion joins that
//! batch's waiters: it is not appended, and gets the offset of the original. Batches in flight are not promised, so losing
//! them only causes a retry, and truncating the log never requires rebuilding this state.
//!
//! A batch of a transaction is taken only if the producer has one here: it is open in the log, or its coordinator was asked after the last
//! marker ([`Question`]). A batch that was under way for long would else open a transaction that nobody ends (KIP-890).
//!
//! A producer that is not known may begin anywhere: it may have been idle for long. But if its first batch was refused and one sent
//! behind it were taken, the first could never follow. So the partition remembers such a refusal, and refuses later batches until the
//! producer has sent the first again. A replica that was just elected may not have seen the refusal; for a moment it takes only sequence 0
//! from unknown producers.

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

/// How long batches may still arrive that were sent before their leader was elected, behind others that it refused.
const SENT_BEFORE: Duration = Duration::from_secs(1);
/// How long the partition waits for a refused first batch to come again.
const SENT_AGAIN: Duration = Duration::from_secs(30);
/// A question is kept for at least this long, which is longer than a coordinator may take to respond.
const QUESTION_KEPT: Duration = Duration::from_secs(60);
/// Most producers of a partition whose refused first batches are remembered.
const MOST_REFUSED: usize = 1024;

/// The result of checking a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// It continues the sequence, and is now in flight.
    New,
    /// It was appended before.
    Duplicate {
        /// Offset of the original.
        base_offset: i64,
        /// Its largest timestamp. Kafka returns it here whatever the topic's timestamp type is.
        timestamp: i64,
    },
    /// The original is in flight, and its result will also answer this batch.
    Joined,
}

/// A batch in flight.
#[derive(Debug)]
struct InFlight {
    epoch: i16,
    first: i32,
    last: i32,
    is_transactional: bool,
    joined: Vec<Completion>,
}

/// Which producers may begin a transaction here.
#[derive(Debug, Default)]
struct Entries {
    /// Producers with a marker on its way into the log: their transactions take no more batches.
    ending: HashSet<i64>,
    /// The last question about each producer and epoch without a transaction here.
    questions: BTreeMap<(i64, i16), u64>,
    /// The epoch of each producer that has begun a transaction with a batch without sequences, until its marker.
    unnumbered: HashMap<i64, i16>,
    next: u64,
    /// Questions up to this number may have been dropped without a marker: leadership was lost, or they were old.
    forgotten: u64,
    /// When old questions were last dropped, and what `next` was then.
    swept: Option<(Instant, u64)>,
}

/// Whether a transaction is open under this epoch, in the log or in flight.
fn is_open(committed: Option<&Producer>, in_flight: &VecDeque<InFlight>, epoch: i16) -> bool {
    committed.is_some_and(|state| state.transaction_start.is_some() && state.epoch == epoch)
        || in_flight.iter().any(|batch| batch.is_transactional && batch.epoch == epoch)
}

/// Whether the batch of an unknown producer may have been sent behind one that was refused.
fn overtakes(
    refused: &HashMap<(i64, i16), (i32, Instant)>,
    unnoted: Option<Instant>,
    header: &BatchHeader,
) -> bool {
    let earliest = refused.get(&(header.producer_id, header.producer_epoch));
    earliest.is_some_and(|(sequence, at)| *sequence < header.base_sequence && at.elapsed() < SENT_AGAIN)
        || header.base_sequence != 0 && unnoted.is_some_and(|at| at.elapsed() < SENT_BEFORE)
}

impl Entries {
    /// Checks whether a batch may be appended that continues its producer's sequence.
    fn check(
        &mut self,
        header: &BatchHeader,
        asked: Option<Question>,
        is_known: bool,
        is_open: bool,
    ) -> Result<(), ReplicationError> {
        let (producer, epoch) = (header.producer_id, header.producer_epoch);
        let is_open = is_open && !self.ending.contains(&producer);
        if header.is_transactional() == is_open {
            return Ok(());
        }
        let answered = asked.filter(|asked| self.questions.get(&(producer, epoch)) == Some(&asked.number));
        let Some(asked) = answered.filter(|_| header.is_transactional()) else {
            // INVALID_TXN_STATE is fatal to a producer. If only the verification is lost, its retry is verified anew.
            return Err(match asked.is_some_and(|asked| asked.number <= self.forgotten) {
                true => ReplicationError::NotLeader,
                false => ReplicationError::NotInTransaction { producer },
            });
        };
        let sequence = header.base_sequence;
        if asked.begins_anew && !is_known && sequence != 0 {
            return Err(ReplicationError::OutOfOrderSequence { producer, sequence, expected: 0 });
        }
        self.questions.remove(&(producer, epoch));
        self.ending.remove(&producer);
        Ok(())
    }
}

/// Stands for a question to the coordinator of a producer's transaction, from before it was asked. Its answer counts until a marker
/// ends the transactions of its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Question {
    number: u64,
    begins_anew: bool,
}

impl Question {
    /// The same, but a producer that is not known here has to begin with sequence 0 (KIP-890).
    pub fn for_new_producer(self) -> Self {
        Self { begins_anew: true, ..self }
    }
}

/// The producers of one partition.
#[derive(Debug, Default)]
pub(crate) struct Producers {
    committed: ProducerState,
    in_flight: HashMap<i64, VecDeque<InFlight>>,
    entries: Entries,
    /// The earliest refused sequence of each unknown producer and epoch, and when it was refused.
    refused: HashMap<(i64, i16), (i32, Instant)>,
    /// When batches may last have been refused that are not in `refused`.
    unnoted: Option<Instant>,
}

impl Producers {
    /// Notes that this replica leads from now on, and may have refused batches until now.
    pub(crate) fn elected(&mut self) {
        self.unnoted = Some(Instant::now());
    }

    /// Notes that a batch was refused for a reason that passes, so that its producer will send it again.
    pub(crate) fn refused(&mut self, (producer, epoch): (i64, i16), sequence: i32) {
        if producer < 0 || sequence < 0 || self.committed.get(producer).is_some() {
            return;
        }
        let now = Instant::now();
        if self.refused.len() >= MOST_REFUSED && !self.refused.contains_key(&(producer, epoch)) {
            self.refused.clear();
            self.unnoted = Some(now);
        }
        let earliest = self.refused.entry((producer, epoch)).or_insert((sequence, now));
        if sequence <= earliest.0 || now - earliest.1 >= SENT_AGAIN {
            *earliest = (sequence, now);
        }
    }

    /// What to ask the producer's coordinator before a batch of a transaction is appended; `None` if the transaction is open here.
    pub(crate) fn question(&mut self, producer: i64, epoch: i16) -> Option<Question> {
        let (committed, none) = (self.committed.get(producer), VecDeque::new());
        let in_flight = self.in_flight.get(&producer).unwrap_or(&none);
        if is_open(committed, in_flight, epoch) && !self.entries.ending.contains(&producer) {
            return None;
        }
        let Entries { questions, next, .. } = &mut self.entries;
        let number = *questions.entry((producer, epoch)).or_insert_with(|| {
            *next += 1;
            *next
        });
        Some(Question { number, begins_anew: false })
    }

    /// Checks a marker that is about to be appended; from then on the transaction takes no more batches. With `bumped` the marker has a later
    /// epoch than the transaction's batches (KIP-890).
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
        let unnumbered = self.entries.unnumbered.get(&producer).copied();
        let epochs = in_flight.iter().map(|batch| batch.epoch).chain(unnumbered);
        if let Some(current) = epochs.chain(committed.map(|state| state.epoch)).max() {
            // a marker that comes again must not end the next transaction, which has its epoch
            let has_begun_next = unnumbered == Some(epoch) || is_open(committed, in_flight, epoch);
            if epoch < current || bumped && has_begun_next {
                return Err(ReplicationError::ProducerFenced { producer, epoch, current });
            }
        }
        // The producer may have begun its next transaction already, under the marker's epoch. That verification stays valid.
        let last_ended = if bumped { epoch.saturating_sub(1) } else { epoch };
        let ended =
            self.entries.questions.extract_if((producer, i16::MIN)..=(producer, last_ended), |_, _| true);
        ended.for_each(drop);
        self.entries.unnumbered.remove(&producer);
        self.entries.ending.insert(producer);
        Ok(())
    }

    /// Checks a batch with a producer id. If it duplicates a batch in flight, takes `completion` and leaves
    /// [`Completion::Nowhere`] in its place.
    ///
    /// # Errors
    /// [`ReplicationError::ProducerFenced`], [`ReplicationError::OutOfOrderSequence`], [`ReplicationError::NotInTransaction`],
    /// [`ReplicationError::NotLeader`] for a batch that may have come before an earlier one.
    ///
    /// Source: KIP-98; `ProducerAppendInfo.checkSequence` of Kafka.
    pub(crate) fn admit(
        &mut self,
        header: &BatchHeader,
        completion: &mut Completion,
        asked: Option<Question>,
    ) -> Result<Admission, ReplicationError> {
        let (producer, epoch) = (header.producer_id, header.producer_epoch);
        let (first, last) = (header.base_sequence, header.last_sequence());
        let in_flight = self.in_flight.entry(producer).or_default();
        let committed = self.committed.get(producer);
        let newest = match (in_flight.back(), committed) {
            (Some(batch), _) => Some((batch.epoch, batch.last)),
            (None, state) => state.map(|state| (state.epoch, state.last_sequence())),
        };
        let flying =
            in_flight.iter_mut().find(|batch| (batch.epoch, batch.first, batch.last) == (epoch, first, last));
        let appended = committed.and_then(|state| state.find(epoch, first, last));
        let is_newest_epoch = newest.is_some_and(|(current, _)| current == epoch);
        let outcome = match (flying, appended) {
            (Some(original), _) if is_newest_epoch => {
                original.joined.push(std::mem::replace(completion, Completion::Nowhere));
                Ok(Admission::Joined)
            }
            (_, Some(batch)) if is_newest_epoch => {
                Ok(Admission::Duplicate { base_offset: batch.base_offset(), timestamp: batch.timestamp })
            }
            _ if newest.is_none() && overtakes(&self.refused, self.unnoted, header) => {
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
                self.entries.check(header, asked, newest.is_some(), is_open)?;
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

    /// Checks a batch of a transaction without sequences, as coordinators write them.
    pub(crate) fn admit_unnumbered(
        &mut self,
        header: &BatchHeader,
        asked: Option<Question>,
    ) -> Result<(), ReplicationError> {
        let is_open =
            is_open(self.committed.get(header.producer_id), &VecDeque::new(), header.producer_epoch);
        self.entries.check(header, asked, true, is_open)?;
        if let Some(asked) = asked {
            // such batches are not noted as in flight, so the next one of the transaction needs the answer once more
            self.entries.questions.insert((header.producer_id, header.producer_epoch), asked.number);
            self.entries.unnumbered.insert(header.producer_id, header.producer_epoch);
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

    /// The state that only applied batches change.
    pub(crate) fn committed_mut(&mut self) -> &mut ProducerState {
        &mut self.committed
    }

    /// Moves a batch from in flight to committed, because it was applied. Returns the waiters of its duplicates.
    pub(crate) fn apply(&mut self, header: &BatchHeader, now_ms: i64) -> Vec<Completion> {
        self.committed.apply(header, now_ms);
        let (producer, epoch) = (header.producer_id, header.producer_epoch);
        let (first, last) = (header.base_sequence, header.last_sequence());
        let Some(in_flight) = self.in_flight.get_mut(&producer) else { return Vec::new() };
        let Some(at) = in_flight
            .iter()
            .position(|flying| (flying.epoch, flying.first, flying.last) == (epoch, first, last))
        else {
            return Vec::new();
        };
        let joined = in_flight.remove(at).map(|flying| flying.joined).unwrap_or_default();
        if in_flight.is_empty() {
            self.in_flight.remove(&producer);
        }
        joined
    }

    /// Removes the batch that begins with `sequence`, because it will not be appended, and all later ones of its producer,
    /// which then cannot be appended either. Returns the waiters of their duplicates.
    pub(crate) fn fail_from(&mut self, producer: i64, sequence: i32) -> Vec<Completion> {
        let Some(in_flight) = self.in_flight.get_mut(&producer) else { return Vec::new() };
        let Some(at) = in_flight.iter().position(|batch| batch.first == sequence) else { return Vec::new() };
        let epoch = in_flight[at].epoch;
        let joined = in_flight.drain(at..).flat_map(|batch| batch.joined).collect();
        if in_flight.is_empty() {
            self.in_flight.remove(&producer);
            self.refused((producer, epoch), sequence);
        }
        joined
    }

    /// Removes all batches in flight, because leadership was lost. Returns the waiters of duplicates.
    pub(crate) fn lose_in_flight(&mut self) -> Vec<Completion> {
        self.entries.ending.clear();
        self.entries.questions.clear();
        self.entries.forgotten = self.entries.next;
        self.entries.unnumbered.clear();
        self.in_flight.drain().flat_map(|(_, batches)| batches).flat_map(|batch| batch.joined).collect()
    }

    /// Removes producers that appended nothing since `before_ms` (`producer.id.expiration.ms`).
    pub(crate) fn expire(&mut self, before_ms: i64) {
        self.committed.expire(before_ms, |producer| self.in_flight.contains_key(&producer));
        self.refused.retain(|_, (_, at)| at.elapsed() < SENT_AGAIN);
        let Entries { questions, next, forgotten, swept, .. } = &mut self.entries;
        if swept.is_none_or(|(at, _)| at.elapsed() >= QUESTION_KEPT) {
            let old = swept.replace((Instant::now(), *next)).map_or(0, |(_, number)| number);
            questions.retain(|_, number| *number > old);
            *forgotten = old.max(*forgotten);
        }
    }

    /// How many producers are committed or being verified.
    pub(crate) fn count(&self) -> usize {
        self.committed.len() + self.entries.questions.len()
    }

    pub(crate) fn marker_only_count(&self) -> usize {
        self.committed.iter().filter(|(_, it)| it.is_marker_only()).count()
    }

    pub(crate) fn expire_marker_only(&mut self) {
        self.committed.retain(|id, it| !it.is_marker_only() || self.in_flight.contains_key(&id));
    }

    pub(crate) fn knows(&self, producer: i64) -> bool {
        self.committed.get(producer).is_some() || self.in_flight.contains_key(&producer)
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

    /// The bytes of a `.snapshot` file.
    pub(crate) fn to_snapshot(&self) -> Vec<u8> {
        self.committed.to_snapshot()
    }
}

/// `max_timestamp` if the broker set it, else -1.
pub(crate) fn log_append_time(header: &BatchHeader) -> i64 {
    if header.is_log_append_time() { header.max_timestamp } else { -1 }
}
