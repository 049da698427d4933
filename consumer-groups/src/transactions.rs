//! The state machine of one partition of `__transaction_state`: which producer has a transactional id, and how far its transaction is.
//!
//! ```text
//!                 first partition                decided                     every partition has its marker
//!  Empty ─────────────────────────> Ongoing ───────────────> PrepareCommit ───────────────────────────────> CompleteCommit
//!    ^                                 │ ^                    PrepareAbort                                   CompleteAbort
//!    │                                 │ └─────────────────────── first partition of the next one ─────────────────┘ │
//!    │            time-out, or another producer takes the id: abort under the next epoch                             │
//!    └──────────────────────────────────── a producer takes the id, under the next epoch ────────────────────────────┘
//! ```
//! A decision counts from the moment its record is committed; the caller then writes the markers and says so ([`Request::Complete`]). After a
//! failover [`Request::Decided`] names what is left to do.
//!
//! Producers of Kafka 4 get a new epoch with the end of each transaction (`bumps`, KIP-890): a batch that comes late has an old one.
//!
//! Source: KIP-98, KIP-360, KIP-890; `TransactionCoordinator` and `TransactionMetadata` of Kafka.

mod stored;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{Outcome, Record, RecordError, Token, deadlines::Deadlines};

pub use stored::Transaction;

/// A producer's id and epoch.
pub type Producer = (i64, i16);

/// Topics and partitions.
pub type Partitions = BTreeMap<Arc<str>, BTreeSet<i32>>;

/// The highest epoch is kept for fencing: producers get a new id instead.
const LAST_EPOCH: i16 = i16::MAX - 1;

/// The settings of transactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionConfig {
    /// `transaction.max.timeout.ms`
    pub max_timeout_ms: i32,
    /// `transactional.id.expiration.ms`
    pub id_expiration_ms: i64,
}

/// How far a transaction is; the numbers are those of Kafka's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransactionState {
    /// None since a producer took the id.
    Empty = 0,
    /// It has partitions.
    Ongoing = 1,
    /// It is to be committed: markers are being written.
    PrepareCommit = 2,
    /// It is to be aborted: markers are being written.
    PrepareAbort = 3,
    /// The last one was committed.
    CompleteCommit = 4,
    /// The last one was aborted.
    CompleteAbort = 5,
}

impl TransactionState {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::Empty,
        Self::Ongoing,
        Self::PrepareCommit,
        Self::PrepareAbort,
        Self::CompleteCommit,
        Self::CompleteAbort,
    ];

    /// Kafka's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Ongoing => "Ongoing",
            Self::PrepareCommit => "PrepareCommit",
            Self::PrepareAbort => "PrepareAbort",
            Self::CompleteCommit => "CompleteCommit",
            Self::CompleteAbort => "CompleteAbort",
        }
    }

    fn prepares(self) -> bool {
        matches!(self, Self::PrepareCommit | Self::PrepareAbort)
    }

    /// How the transaction was ended, or is to be.
    fn commits(self) -> Option<bool> {
        match self {
            Self::PrepareCommit | Self::CompleteCommit => Some(true),
            Self::PrepareAbort | Self::CompleteAbort => Some(false),
            Self::Empty | Self::Ongoing => None,
        }
    }
}

/// A request to the coordinator of a transactional id.
#[derive(Clone, Debug)]
pub enum Request {
    /// A producer takes the id. Ends the transaction of the one before.
    Begin {
        /// The transactional id.
        id: Arc<str>,
        /// How long its transactions may take.
        timeout_ms: i32,
        /// What the producer has, if it goes on after an error (KIP-360).
        producer: Option<Producer>,
        /// A producer id that nobody has.
        new_id: i64,
    },
    /// Adds partitions to the transaction, which begins if there is none.
    Add {
        /// The transactional id.
        id: Arc<str>,
        /// The producer.
        producer: Producer,
        /// What to add.
        partitions: Partitions,
        /// Whether the end of the transaction gives the producer a new epoch.
        bumps: bool,
    },
    /// Asks whether partitions belong to the transaction.
    Find {
        /// The transactional id.
        id: Arc<str>,
        /// The producer.
        producer: Producer,
        /// Which.
        partitions: Partitions,
    },
    /// Commits or aborts the transaction.
    End {
        /// The transactional id.
        id: Arc<str>,
        /// The producer.
        producer: Producer,
        /// Whether to commit.
        commits: bool,
        /// Whether the producer gets a new epoch.
        bumps: bool,
        /// A producer id that nobody has, for when the epochs are used up.
        new_id: i64,
    },
    /// The transactions that are decided, and whose markers may be missing.
    Decided,
    /// The markers of a decided transaction are written.
    Complete(Decision),
    /// Shows one transactional id.
    Describe(Arc<str>),
    /// Shows all.
    List,
}

/// The answer to the [`Request`] of the same name.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// Begin: what the producer has from now on.
    Begin(Result<Producer, TransactionError>),
    /// Add.
    Add(Result<(), TransactionError>),
    /// Find: those that do not belong to it.
    Find(Result<Partitions, TransactionError>),
    /// End: what the producer has from now on, and what is left to do.
    End(Result<(Producer, Option<Decision>), TransactionError>),
    /// Decided.
    Decided(Vec<Decision>),
    /// Complete.
    Complete,
    /// Describe; `None` if nobody took the id.
    Describe(Option<Transaction>),
    /// List.
    List(Vec<(Arc<str>, Transaction)>),
}

/// A transaction that is decided: each partition needs a marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The transactional id.
    pub id: Arc<str>,
    /// The producer id, and the epoch of the markers.
    pub producer: Producer,
    /// Whether it was committed.
    pub commits: bool,
    /// Whether the markers have a later epoch than the batches.
    pub bumps: bool,
    /// Where markers go.
    pub partitions: Partitions,
    /// When it was decided: a later transaction of the same producer may look the same.
    pub decided_ms: i64,
}

/// Why the coordinator of a transactional id refuses; `broker` maps each to Kafka's code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// The transactional id is the empty string (42).
    #[error("the transactional id is empty")]
    EmptyId,
    /// The timeout is not above 0, or longer than allowed (50).
    #[error("a transaction may take 1 to {max_ms} ms")]
    InvalidTimeout {
        /// `transaction.max.timeout.ms`.
        max_ms: i32,
    },
    /// The transactional id is not this producer's (49).
    #[error("the transactional id belongs to another producer id")]
    OtherProducer,
    /// Another producer took the transactional id (90, before that 47).
    #[error("another producer has this transactional id")]
    Fenced,
    /// The last transaction is still being ended: try again (51).
    #[error("the last transaction is still being ended")]
    Ending,
    /// There is no transaction that could end like this (48).
    #[error("there is no transaction that could end like this")]
    InvalidState,
    /// The coordinator is still reading its partition (14).
    #[error("the coordinator is loading")]
    Loading,
    /// This node does not coordinate the transactional id (16).
    #[error("this node is not the coordinator of this transactional id")]
    NotCoordinator,
    /// There is no coordinator at present (15).
    #[error("the coordinator is not available")]
    NotAvailable,
}

/// The transactional ids of one partition.
///
/// As with groups, a change takes effect at once, in memory. The caller appends the records in order, sends an answer once everything before
/// it is committed, and drops the state if an append fails.
#[derive(Debug)]
pub struct Transactions {
    config: TransactionConfig,
    ids: BTreeMap<Arc<str>, Transaction>,
    /// The ids whose transactions are being ended.
    ending: BTreeSet<Arc<str>>,
    /// The IDs whose transactions were being ended when the coordinator was loaded.
    inherited: BTreeSet<Arc<str>>,
    deadlines: Deadlines<Arc<str>>,
    live_bytes: usize,
}

impl Transactions {
    /// Without any id, to be filled by [`Transactions::replay`].
    pub fn new(config: TransactionConfig) -> Self {
        let (ids, ending) = (BTreeMap::new(), BTreeSet::new());
        Self {
            config,
            ids,
            ending,
            inherited: BTreeSet::new(),
            deadlines: Deadlines::default(),
            live_bytes: 0,
        }
    }

    /// About how much memory the IDs take.
    pub fn memory(&self) -> usize {
        crate::MEMORY_PER_BYTE * (self.live_bytes + self.ids.len() * size_of::<Transaction>())
    }

    /// About how much memory it adds to initialize a producer with this ID.
    pub fn growth(&self, id: &str) -> usize {
        if self.ids.contains_key(id) {
            0
        } else {
            crate::MEMORY_PER_BYTE * (id.len() + 2 * size_of::<Transaction>())
        }
    }

    /// Applies one record of the partition; called in order of offset.
    ///
    /// # Errors
    /// [`RecordError`] if it cannot be read; it has no effect then.
    pub fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordError> {
        let Some(id) = stored::decode_key(key)? else { return Ok(()) };
        self.put(&id, value.map(Transaction::decode).transpose()?);
        Ok(())
    }

    /// Starts the timeouts once the whole partition was replayed.
    pub fn loaded(&mut self) {
        let ids: Vec<_> = self.ids.keys().cloned().collect();
        ids.iter().for_each(|id| self.schedule(id));
        self.inherited = self.ending.clone();
    }

    /// Whether a previous coordinator may have sent markers for this ID that are still in flight.
    pub fn is_inherited(&self, id: &str) -> bool {
        self.inherited.contains(id)
    }

    /// When [`Transactions::tick`] is due next; may change with every call of the other methods.
    pub fn next_deadline(&self) -> Option<i64> {
        self.deadlines.next()
    }

    /// The clock was set: moves all deadlines by `by_ms`, so that timeouts keep their length.
    pub fn clock_was_set(&mut self, by_ms: i64) {
        self.deadlines.shift(by_ms);
    }

    /// Aborts transactions that took too long, and forgets ids that nobody used for long. [`Request::Decided`] names the aborted ones.
    pub fn tick(&mut self, now_ms: i64) -> Outcome<Response> {
        let mut outcome = Outcome::default();
        while let Some(id) = self.deadlines.pop(now_ms) {
            let Some(transaction) = self.ids.get(&id).cloned() else { continue };
            match transaction.state {
                TransactionState::Ongoing => {
                    self.store(&id, transaction.fenced(true, now_ms), &mut outcome);
                }
                _ => {
                    self.put(&id, None);
                    outcome.records.push(Record::new(stored::encode_key(&id), None));
                }
            }
        }
        outcome
    }

    /// Handles a request; the answer is in the outcome.
    pub fn handle(&mut self, request: Request, token: Token, now_ms: i64) -> Outcome<Response> {
        let mut outcome = Outcome::default();
        let response = match request {
            Request::Begin { id, timeout_ms, producer, new_id } => {
                let begun = self.begin(&id, timeout_ms, producer, new_id, now_ms, &mut outcome);
                Response::Begin(begun)
            }
            Request::Add { id, producer, partitions, bumps } => {
                Response::Add(self.add(&id, producer, partitions, bumps, now_ms, &mut outcome))
            }
            Request::Find { id, producer, partitions } => {
                Response::Find(self.of(&id, producer).map(|transaction| transaction.lacks(partitions)))
            }
            Request::End { id, producer, commits, bumps, new_id } => {
                let wish = End { producer, commits, bumps, new_id };
                Response::End(self.end(&id, &wish, now_ms, &mut outcome))
            }
            Request::Decided => {
                let decided = self.ending.iter().filter_map(|id| self.ids.get(id)?.decision(id));
                Response::Decided(decided.collect())
            }
            Request::Complete(decision) => {
                if self.is_decided(&decision)
                    && let Some(transaction) = self.ids.get(&decision.id)
                {
                    self.store(&decision.id, transaction.clone().completed(now_ms), &mut outcome);
                }
                Response::Complete
            }
            Request::Describe(id) => Response::Describe(self.ids.get(&id).cloned()),
            Request::List => {
                Response::List(self.ids.iter().map(|(id, it)| (Arc::clone(id), it.clone())).collect())
            }
        };
        outcome.replies.push((token, response));
        outcome
    }

    /// Whether there are decisions to carry out.
    pub fn has_decided(&self) -> bool {
        !self.ending.is_empty()
    }

    /// Whether a decision is still to be carried out.
    pub fn is_decided(&self, decision: &Decision) -> bool {
        let decided = self.ids.get(&decision.id).and_then(|transaction| transaction.decision(&decision.id));
        decided.as_ref() == Some(decision)
    }

    /// Bytes of [`Transactions::snapshot_records`].
    pub fn live_bytes(&self) -> usize {
        self.live_bytes
    }

    /// The whole state as records.
    pub fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        self.ids
            .iter()
            .map(|(id, transaction)| Record::new(stored::encode_key(id), Some(transaction.encode())))
    }

    /// The transaction of a producer, if it still has the transactional id, and none is being ended.
    fn of(&self, id: &str, (producer_id, epoch): Producer) -> Result<&Transaction, TransactionError> {
        let transaction = self.ids.get(id).ok_or(TransactionError::OtherProducer)?;
        if transaction.is_next_id(producer_id) {
            return Err(TransactionError::Ending);
        }
        if transaction.producer_id != producer_id {
            return Err(TransactionError::OtherProducer);
        }
        if transaction.epoch != epoch {
            return Err(TransactionError::Fenced);
        }
        if transaction.state.prepares() { Err(TransactionError::Ending) } else { Ok(transaction) }
    }

    fn begin(
        &mut self,
        id: &Arc<str>,
        timeout_ms: i32,
        producer: Option<Producer>,
        new_id: i64,
        now_ms: i64,
        outcome: &mut Outcome<Response>,
    ) -> Result<Producer, TransactionError> {
        let max_ms = self.config.max_timeout_ms;
        if !(1..=max_ms).contains(&timeout_ms) {
            return Err(TransactionError::InvalidTimeout { max_ms });
        }
        let Some(known) = self.ids.get(id) else {
            let begun = Transaction::new((new_id, 0), timeout_ms, now_ms);
            self.store(id, begun, outcome);
            return Ok((new_id, 0));
        };
        // the answer to a producer that used up its epochs may have been lost
        let had = |(id, epoch): Producer| id == known.previous_id && epoch >= LAST_EPOCH;
        let has = |id: i64| id == known.producer_id || known.is_next_id(id);
        if producer.is_some_and(|producer| !has(producer.0) && !had(producer)) {
            return Err(TransactionError::Fenced);
        }
        match known.state {
            TransactionState::PrepareCommit | TransactionState::PrepareAbort => Err(TransactionError::Ending),
            TransactionState::Ongoing => {
                self.store(id, known.clone().fenced(producer.is_some(), now_ms), outcome);
                // the producer asks again once the markers are written
                Err(TransactionError::Ending)
            }
            _ => {
                let mut begun = known.clone();
                match producer {
                    // the epoch was raised already, and the producer does not know it yet
                    Some((_, epoch)) if epoch == known.last_epoch && epoch != known.epoch => {}
                    Some((_, epoch)) if epoch != known.epoch => return Err(TransactionError::Fenced),
                    _ if known.epoch >= LAST_EPOCH => begun.renew(new_id),
                    _ => begun.epoch += 1,
                }
                begun.last_epoch = producer.map_or(-1, |(_, epoch)| epoch);
                begun.state = TransactionState::Empty;
                begun.timeout_ms = timeout_ms;
                (begun.started_ms, begun.updated_ms) = (-1, now_ms);
                let producer = (begun.producer_id, begun.epoch);
                self.store(id, begun, outcome);
                Ok(producer)
            }
        }
    }

    fn add(
        &mut self,
        id: &Arc<str>,
        producer: Producer,
        partitions: Partitions,
        bumps: bool,
        now_ms: i64,
        outcome: &mut Outcome<Response>,
    ) -> Result<(), TransactionError> {
        let known = self.of(id, producer)?;
        let is_ongoing = known.state == TransactionState::Ongoing;
        if is_ongoing && known.lacks(partitions.clone()).is_empty() {
            return Ok(());
        }
        let mut larger = known.clone();
        for (topic, indexes) in partitions {
            larger.partitions.entry(topic).or_default().extend(indexes);
        }
        larger.state = TransactionState::Ongoing;
        larger.bumps = bumps;
        larger.updated_ms = now_ms;
        if !is_ongoing {
            larger.started_ms = now_ms;
        }
        self.store(id, larger, outcome);
        Ok(())
    }

    fn end(
        &mut self,
        id: &Arc<str>,
        wish: &End,
        now_ms: i64,
        outcome: &mut Outcome<Response>,
    ) -> Result<(Producer, Option<Decision>), TransactionError> {
        let known = self.ids.get(id).ok_or(TransactionError::OtherProducer)?;
        if !wish.check(known)? {
            let mut known = known.clone();
            // A time-out has used the epoch that is kept for markers, so the producer's next transaction could not end.
            if wish.bumps && known.epoch > LAST_EPOCH {
                known.renew(wish.new_id);
                self.store(id, known.clone(), outcome);
            }
            return Ok(((known.producer_id, known.epoch), None));
        }
        let mut decided = known.clone().decided(wish, now_ms);
        let producer = match decided.next_id {
            -1 => (decided.producer_id, decided.epoch),
            next_id => (next_id, 0),
        };
        let decision = decided.decision(id).filter(|decision| !decision.partitions.is_empty());
        if decision.is_none() {
            decided = decided.completed(now_ms);
        }
        self.store(id, decided, outcome);
        Ok((producer, decision))
    }

    fn store(&mut self, id: &Arc<str>, transaction: Transaction, outcome: &mut Outcome<Response>) {
        outcome.records.push(Record::new(stored::encode_key(id), Some(transaction.encode())));
        self.put(id, Some(transaction));
        self.schedule(id);
    }

    fn put(&mut self, id: &Arc<str>, transaction: Option<Transaction>) {
        let bytes = |transaction: &Transaction| stored::encode_key(id).len() + transaction.encode().len();
        self.live_bytes += transaction.as_ref().map_or(0, bytes);
        match transaction.as_ref().is_some_and(|transaction| transaction.state.prepares()) {
            true => self.ending.insert(Arc::clone(id)),
            false => self.ending.remove(id),
        };
        let before = match transaction {
            Some(transaction) => self.ids.insert(Arc::clone(id), transaction),
            None => self.ids.remove(id),
        };
        self.live_bytes -= before.as_ref().map_or(0, bytes);
    }

    fn schedule(&mut self, id: &Arc<str>) {
        let due_ms = self.ids.get(id).and_then(|transaction| match transaction.state {
            TransactionState::Ongoing => {
                Some(transaction.started_ms.saturating_add(transaction.timeout_ms.into()))
            }
            state if state.prepares() => None,
            _ => Some(transaction.updated_ms.saturating_add(self.config.id_expiration_ms)),
        });
        match due_ms {
            Some(due_ms) => self.deadlines.set(Arc::clone(id), due_ms),
            None => self.deadlines.cancel(id),
        }
    }
}

/// What a producer wants at the end of its transaction.
struct End {
    producer: Producer,
    commits: bool,
    bumps: bool,
    new_id: i64,
}

impl End {
    /// Whether there is something to decide; `false`: it was done before, and the answer may have been lost.
    fn check(&self, known: &Transaction) -> Result<bool, TransactionError> {
        let (producer_id, epoch) = self.producer;
        let is_current = self.producer == (known.producer_id, known.epoch);
        // the producer is in its next transaction already, and the markers of the last one are still being written
        if known.is_next_id(producer_id) || self.bumps && is_current && known.state.prepares() {
            return Err(TransactionError::Ending);
        }
        let is_repeated = self.bumps
            && (producer_id == known.producer_id && epoch == known.epoch - 1
                || producer_id == known.previous_id && epoch == LAST_EPOCH && known.epoch == 0);
        if producer_id != known.producer_id && !is_repeated {
            return Err(TransactionError::OtherProducer);
        }
        let is_same = known.state.commits().map(|commits| commits == self.commits);
        match (known.state, self.bumps) {
            _ if !is_current && !is_repeated => Err(TransactionError::Fenced),
            (TransactionState::Ongoing, _) if is_current => Ok(true),
            (state, false) if state.prepares() && is_same == Some(true) => Err(TransactionError::Ending),
            (TransactionState::CompleteCommit | TransactionState::CompleteAbort, false)
                if is_same == Some(true) =>
            {
                Ok(false)
            }
            (_, false) => Err(TransactionError::InvalidState),
            (state, true) if state.prepares() && is_repeated && is_same == Some(true) => {
                Err(TransactionError::Ending)
            }
            (TransactionState::Ongoing | TransactionState::Empty, true) if is_repeated => {
                Err(TransactionError::Fenced)
            }
            (_, true) if is_repeated && is_same == Some(true) => Ok(false),
            // Java aborts after any failure, and counts on the new epoch
            (_, true) if is_current && !self.commits => Ok(true),
            (_, true) => Err(TransactionError::InvalidState),
        }
    }
}

impl Transaction {
    /// Those of these partitions that do not belong to it.
    fn lacks(&self, mut partitions: Partitions) -> Partitions {
        partitions.retain(|topic, indexes| {
            if let Some(known) = self.partitions.get(topic) {
                indexes.retain(|index| !known.contains(index));
            }
            !indexes.is_empty()
        });
        partitions
    }

    /// Whether EndTxn gave the producer this id, which counts only once the markers are written.
    fn is_next_id(&self, producer_id: i64) -> bool {
        self.next_id != -1 && self.next_id == producer_id
    }

    /// The producer gets another id, because its epochs are used up.
    fn renew(&mut self, new_id: i64) {
        self.previous_id = self.producer_id;
        (self.producer_id, self.epoch) = (new_id, 0);
    }

    /// To be aborted because it took too long or another producer came: under the next epoch, which shuts its own producer out.
    /// With `may_resume` no new producer took the id, so the old one gets that epoch if it asks (KIP-360).
    fn fenced(mut self, may_resume: bool, now_ms: i64) -> Self {
        self.last_epoch = if may_resume && self.epoch < LAST_EPOCH { self.epoch } else { -1 };
        self.epoch = self.epoch.saturating_add(1);
        self.state = TransactionState::PrepareAbort;
        self.updated_ms = now_ms;
        self
    }

    fn decided(mut self, wish: &End, now_ms: i64) -> Self {
        if self.state != TransactionState::Ongoing {
            // a transaction without partitions begins with its abort
            self.started_ms = now_ms;
        }
        self.state =
            if wish.commits { TransactionState::PrepareCommit } else { TransactionState::PrepareAbort };
        self.bumps = wish.bumps;
        self.updated_ms = now_ms;
        if wish.bumps {
            self.last_epoch = self.epoch;
            self.epoch = self.epoch.saturating_add(1);
            if self.epoch > LAST_EPOCH {
                self.next_id = wish.new_id;
            }
        }
        self
    }

    fn completed(mut self, now_ms: i64) -> Self {
        self.state = match self.state.commits() {
            Some(true) => TransactionState::CompleteCommit,
            _ => TransactionState::CompleteAbort,
        };
        self.partitions.clear();
        self.updated_ms = now_ms;
        if self.next_id != -1 {
            let next_id = std::mem::replace(&mut self.next_id, -1);
            self.renew(next_id);
        }
        self
    }

    fn decision(&self, id: &Arc<str>) -> Option<Decision> {
        let commits = self.state.commits().filter(|_| self.state.prepares())?;
        Some(Decision {
            id: Arc::clone(id),
            producer: (self.producer_id, self.epoch),
            commits,
            bumps: self.bumps,
            partitions: self.partitions.clone(),
            decided_ms: self.updated_ms,
        })
    }
}

#[cfg(test)]
mod tests;
