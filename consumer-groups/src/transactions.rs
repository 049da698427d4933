//! The transaction coordinator's state machine for one partition of `__transaction_state`. Tracks the producer and
//! transaction state of each transactional ID.
//!
//! ```text
//!         partition added          EndTxn                 all markers written
//!  Empty ────────────────> Ongoing ──────> PrepareCommit ────────────────────> CompleteCommit
//!    ^                        ^            PrepareAbort                        CompleteAbort
//!    │                        └────── partition added to the next transaction ────┘ │
//!    └─────────────────────────────── InitProducerId bumps the epoch ───────────────┘
//! ```
//! In `Ongoing`, a timeout or InitProducerId bumps the epoch and aborts the transaction. The decision to
//! commit or abort is final once its record is committed. The caller then writes the markers and sends
//! `Request::Complete`. After a failover, `Request::Decided` lists the transactions that still need markers.
//!
//! Kafka 4 producers get an epoch bump at the end of each transaction (`bumps`, KIP-890), so a late batch carries a
//! stale epoch.
//!
//! After a restore or an unclean election, the log may lack epochs that producers and partitions have seen. A coordinator
//! cannot tell that, so the first InitProducerId for an ID that it has loaded from the log also changes the producer ID.
//! The epoch keeps counting, because Flink takes epoch 0 for a transactional ID that was never used.
//!
//! Source: KIP-98, KIP-360, KIP-890; `TransactionCoordinator` and `TransactionMetadata` of Kafka.

mod stored;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{Idle, Outcome, Producer, ProducerId, Record, RecordError, Token, deadlines::Deadlines};

pub use stored::Transaction;

/// Topics and partitions.
pub type Partitions = BTreeMap<Arc<str>, BTreeSet<i32>>;

/// The highest epoch that a producer is given. A producer that exhausts its epochs gets a new producer ID. `i16::MAX`
/// is reserved for fencing.
const LAST_EPOCH: i16 = i16::MAX - 1;
const NO_EPOCH: i16 = -1;
/// `Transaction::started_ms` before the first transaction of an epoch that InitProducerId has granted.
const NOT_STARTED: i64 = -1;
/// How often a delayed expiration is checked again.
const EXPIRY_RECHECK_MS: i64 = 600_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionConfig {
    /// `transaction.max.timeout.ms`
    pub max_timeout_ms: i32,
    /// `transactional.id.expiration.ms`
    pub id_expiration_ms: i64,
}

/// The state of a transaction. The discriminants match Kafka's record format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransactionState {
    /// No transaction has started since InitProducerId.
    Empty = 0,
    /// Partitions have been added to the transaction.
    Ongoing = 1,
    /// Commit markers are being written.
    PrepareCommit = 2,
    /// Abort markers are being written.
    PrepareAbort = 3,
    /// The last transaction was committed.
    CompleteCommit = 4,
    /// The last transaction was aborted.
    CompleteAbort = 5,
}

impl TransactionState {
    pub const ALL: [Self; 6] = [
        Self::Empty,
        Self::Ongoing,
        Self::PrepareCommit,
        Self::PrepareAbort,
        Self::CompleteCommit,
        Self::CompleteAbort,
    ];

    /// The state's name in the Kafka protocol.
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

    fn is_preparing(self) -> bool {
        matches!(self, Self::PrepareCommit | Self::PrepareAbort)
    }

    /// `Some(true)` if committing or committed, `Some(false)` if aborting or aborted.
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
    /// InitProducerId. Aborts any ongoing transaction of the previous producer.
    Begin {
        id: Arc<str>,
        /// The producer's `transaction.timeout.ms`.
        timeout_ms: i32,
        /// The producer's current ID and epoch, if it is recovering from an error (KIP-360).
        producer: Option<Producer>,
        /// An unused producer ID, in case a new one is needed.
        new_id: ProducerId,
    },
    /// Adds partitions to the transaction, starting one if none is ongoing.
    Add {
        id: Arc<str>,
        producer: Producer,
        partitions: Partitions,
        /// Whether ending the transaction bumps the producer epoch (KIP-890).
        bumps: bool,
    },
    /// Verifies that partitions have been added to the transaction.
    Find { id: Arc<str>, producer: Producer, partitions: Partitions },
    /// Commits or aborts the transaction.
    End {
        id: Arc<str>,
        producer: Producer,
        /// `true` to commit, `false` to abort.
        commits: bool,
        /// Whether to bump the producer epoch (KIP-890).
        bumps: bool,
        /// An unused producer ID, in case the epoch is exhausted.
        new_id: ProducerId,
    },
    /// Lists the transactions in PrepareCommit or PrepareAbort, whose markers may still need to be written.
    Decided,
    /// Reports that all markers of a transaction have been written.
    Complete(Decision),
    /// Describes one transactional ID.
    Describe(Arc<str>),
    /// Lists all transactional IDs.
    List,
}

/// The response to the [`Request`] of the same name.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The producer ID and epoch to use from now on.
    Begin(Result<Producer, TransactionError>),
    Add(Result<(), TransactionError>),
    /// The requested partitions that are not in the transaction.
    Find(Result<Partitions, TransactionError>),
    /// The producer ID and epoch to use from now on, and the markers to write, if any.
    End(Result<(Producer, Option<Decision>), TransactionError>),
    Decided(Vec<Decision>),
    Complete,
    /// `None` if the transactional ID is unknown.
    Describe(Option<Transaction>),
    List(Vec<(Arc<str>, Transaction)>),
}

/// A transaction in PrepareCommit or PrepareAbort. Each of its partitions needs a marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub id: Arc<str>,
    /// The producer ID and epoch to write in the markers.
    pub producer: Producer,
    /// `true` for commit, `false` for abort.
    pub commits: bool,
    /// Whether the markers have a higher producer epoch than the transaction's batches (KIP-890).
    pub bumps: bool,
    /// The partitions that need a marker.
    pub partitions: Partitions,
    /// When the commit or abort was decided. Distinguishes this transaction from an otherwise identical later one.
    pub decided_ms: i64,
}

/// Transaction coordinator errors. The broker maps each to a Kafka error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// Maps to INVALID_REQUEST.
    #[error("the transactional id is empty")]
    EmptyId,
    /// INVALID_TRANSACTION_TIMEOUT: the timeout is not positive, or exceeds the maximum.
    #[error("the transaction timeout must be between 1 and {max_ms} ms")]
    InvalidTimeout {
        /// `transaction.max.timeout.ms`.
        max_ms: i32,
    },
    /// Maps to INVALID_PRODUCER_ID_MAPPING.
    #[error("the transactional id belongs to another producer id")]
    OtherProducer,
    /// PRODUCER_FENCED (INVALID_PRODUCER_EPOCH in older versions): another producer took over the transactional ID.
    #[error("another producer has this transactional id")]
    Fenced,
    /// CONCURRENT_TRANSACTIONS: the client should retry.
    #[error("the previous transaction is still completing")]
    Ending,
    /// Maps to INVALID_TXN_STATE.
    #[error("the transaction's state does not allow this commit or abort")]
    InvalidState,
    /// COORDINATOR_LOAD_IN_PROGRESS: the coordinator is still replaying its partition.
    #[error("the coordinator is loading")]
    Loading,
    /// Maps to NOT_COORDINATOR.
    #[error("this node is not the coordinator of this transactional id")]
    NotCoordinator,
    /// Maps to COORDINATOR_NOT_AVAILABLE.
    #[error("the coordinator is not available")]
    NotAvailable,
}

/// The transaction coordinator for one partition of `__transaction_state`.
///
/// As in the group coordinator, changes apply in memory immediately. The caller appends the records in order, sends a
/// response once all preceding records are committed, and drops the state if an append fails.
#[derive(Debug)]
pub struct Transactions {
    config: TransactionConfig,
    ids: BTreeMap<Arc<str>, Transaction>,
    /// The transactional IDs in PrepareCommit or PrepareAbort.
    ending: BTreeSet<Arc<str>>,
    /// The transactional IDs that were in PrepareCommit or PrepareAbort when the coordinator was loaded.
    inherited: BTreeSet<Arc<str>>,
    /// The transactional IDs whose producer ID was loaded from the log.
    loaded: BTreeSet<Arc<str>>,
    /// When each ongoing transaction times out, and when each idle transactional ID expires.
    deadlines: Deadlines<Arc<str>>,
    live_bytes: usize,
    expiry_delay_ms: i64,
    timed_out: Vec<Arc<str>>,
}

impl Transactions {
    pub fn config(&self) -> &TransactionConfig {
        &self.config
    }

    pub fn configure(&mut self, config: TransactionConfig) {
        self.config = config;
        for id in self.ids.keys().cloned().collect::<Vec<_>>() {
            self.schedule(&id);
        }
    }

    /// Creates an empty coordinator, to be filled by `replay`.
    pub fn new(config: TransactionConfig) -> Self {
        Self {
            config,
            ids: BTreeMap::new(),
            ending: BTreeSet::new(),
            inherited: BTreeSet::new(),
            loaded: BTreeSet::new(),
            deadlines: Deadlines::default(),
            live_bytes: 0,
            expiry_delay_ms: 0,
            timed_out: Vec::new(),
        }
    }

    /// Estimated memory use of all transactional IDs.
    pub fn memory(&self) -> usize {
        crate::MEMORY_PER_BYTE * (self.live_bytes + self.ids.len() * size_of::<Transaction>())
    }

    /// Estimated memory that InitProducerId would add for this transactional ID.
    pub fn growth(&self, id: &str) -> usize {
        if self.ids.contains_key(id) {
            0
        } else {
            crate::MEMORY_PER_BYTE * (id.len() + 2 * size_of::<Transaction>())
        }
    }

    /// Replays one record of the partition. Must be called in offset order.
    ///
    /// # Errors
    /// [`RecordError`] if the record cannot be decoded; the state is then unchanged.
    pub fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordError> {
        let Some(id) = stored::decode_key(key)? else { return Ok(()) };
        let transaction = value.map(Transaction::decode).transpose()?;
        self.put(&id, transaction);
        Ok(())
    }

    /// Starts the timeouts once the whole partition was replayed.
    pub fn loaded(&mut self) {
        let ids: Vec<_> = self.ids.keys().cloned().collect();
        for id in &ids {
            self.schedule(id);
        }

        self.inherited = self.ending.clone();
        self.loaded = ids.into_iter().collect();
    }

    /// Whether markers that a previous coordinator sent for this transactional ID may still be in flight.
    pub fn is_inherited(&self, id: &str) -> bool {
        self.inherited.contains(id)
    }

    /// When `tick` should next be called. Calling any other coordinator method may change the result.
    pub fn next_deadline(&self) -> Option<i64> {
        self.deadlines.next()
    }

    /// Shifts all deadlines by `by_ms` after a wall-clock jump, so that timeouts keep their duration.
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        self.deadlines.shift(by_ms);
    }

    /// Delays the expiration of transactional IDs by `ms`, because the clock may be that far ahead.
    pub fn delay_expiry(&mut self, ms: i64) {
        self.expiry_delay_ms = ms;
    }

    pub fn is_ongoing(&self, id: &str) -> bool {
        self.ids.get(id).is_some_and(|transaction| transaction.state == TransactionState::Ongoing)
    }

    pub fn has_timed_out(&self) -> bool {
        !self.timed_out.is_empty()
    }

    /// The transactional IDs whose transaction has timed out since the last call.
    pub fn take_timed_out(&mut self) -> Vec<Arc<str>> {
        std::mem::take(&mut self.timed_out)
    }

    /// Aborts timed-out transactions and removes expired transactional IDs. `Request::Decided` then lists the aborted
    /// transactions.
    pub fn tick(&mut self, now_ms: i64) -> Outcome<Response> {
        let mut outcome = Outcome::default();
        while let Some(id) = self.deadlines.pop(now_ms) {
            let Some(transaction) = self.ids.get(&id).cloned() else { continue };

            if transaction.state == TransactionState::Ongoing {
                let may_resume = true;
                self.store(&id, transaction.fenced(may_resume, now_ms), &mut outcome);
                self.timed_out.push(id);
                continue;
            }

            // The deadline does not prove the ID's age, because clock jumps shift it.
            let expires_ms = transaction.updated_ms.saturating_add(self.config.id_expiration_ms);
            let left_ms = expires_ms.saturating_add(self.expiry_delay_ms).saturating_sub(now_ms);
            if left_ms > 0 {
                self.deadlines.set(id, now_ms + left_ms.min(EXPIRY_RECHECK_MS));
            } else {
                self.remove(&id, &mut outcome);
            }
        }
        outcome
    }

    /// The transactional IDs without an open transaction.
    pub fn idle(&self) -> Vec<Idle> {
        let idle = self.ids.iter().filter(|(_, transaction)| transaction.is_idle());
        let describe = |(id, transaction): (&Arc<str>, &Transaction)| Idle {
            since_ms: transaction.updated_ms,
            id: Arc::clone(id),
            bytes: crate::MEMORY_PER_BYTE * (id.len() + size_of::<Transaction>()),
        };
        idle.map(describe).collect()
    }

    /// Expires an ID early, unless it has been used since it was found idle. Returns whether it has expired.
    pub fn evict(&mut self, Idle { since_ms, id, .. }: &Idle, outcome: &mut Outcome<Response>) -> bool {
        let is_unused =
            self.ids.get(id).is_some_and(|found| found.is_idle() && found.updated_ms == *since_ms);
        if is_unused {
            self.deadlines.cancel(id);
            self.remove(id, outcome);
        }
        is_unused
    }

    fn remove(&mut self, id: &Arc<str>, outcome: &mut Outcome<Response>) {
        self.put(id, None);
        self.loaded.remove(id);
        outcome.records.push(Record::new(stored::encode_key(id), None));
    }

    /// Aborts the ongoing transactions that include a topic, as their timeouts would.
    pub fn abort_in(&mut self, topic: &str, now_ms: i64, outcome: &mut Outcome<Response>) {
        let mut ongoing = Vec::new();
        for (id, transaction) in &self.ids {
            if transaction.state == TransactionState::Ongoing && transaction.partitions.contains_key(topic) {
                ongoing.push((Arc::clone(id), transaction.clone()));
            }
        }

        for (id, transaction) in ongoing {
            let may_resume = true;
            self.store(&id, transaction.fenced(may_resume, now_ms), outcome);
        }
    }

    /// Handles a request. The returned outcome contains the response.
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
                let transaction = self.checked_transaction(&id, producer);
                Response::Find(transaction.map(|transaction| transaction.missing_partitions(partitions)))
            }
            Request::End { id, producer, commits, bumps, new_id } => {
                let end_request = End { producer, commits, bumps, new_id };
                Response::End(self.end(&id, &end_request, now_ms, &mut outcome))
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
                let all = self.ids.iter().map(|(id, transaction)| (Arc::clone(id), transaction.clone()));
                Response::List(all.collect())
            }
        };

        outcome.replies.push((token, response));
        outcome
    }

    /// Whether any transaction is waiting for its markers to be written.
    pub fn has_decided(&self) -> bool {
        !self.ending.is_empty()
    }

    /// Whether this transaction is still waiting for its markers to be written.
    pub fn is_decided(&self, decision: &Decision) -> bool {
        let decided = self.ids.get(&decision.id).and_then(|transaction| transaction.decision(&decision.id));
        decided.as_ref() == Some(decision)
    }

    /// Total size of the records in `snapshot_records`.
    pub fn live_bytes(&self) -> usize {
        self.live_bytes
    }

    /// Records that restore the coordinator's entire state when replayed.
    pub fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        self.ids
            .iter()
            .map(|(id, transaction)| Record::new(stored::encode_key(id), Some(transaction.encode())))
    }

    /// Looks up a producer's transaction. Fails if the producer no longer owns the transactional ID, or a commit or
    /// abort is in progress.
    fn checked_transaction(
        &self,
        id: &str,
        Producer { id: producer_id, epoch }: Producer,
    ) -> Result<&Transaction, TransactionError> {
        let transaction = self.ids.get(id).ok_or(TransactionError::OtherProducer)?;

        if transaction.is_next_id(producer_id) {
            return Err(TransactionError::Ending);
        }
        if transaction.producer_id != producer_id {
            return Err(transaction.error_for_other_id(epoch));
        }
        if transaction.epoch != epoch {
            return Err(TransactionError::Fenced);
        }
        if transaction.state.is_preparing() {
            return Err(TransactionError::Ending);
        }
        Ok(transaction)
    }

    /// Handles InitProducerId; see [`Request::Begin`].
    fn begin(
        &mut self,
        id: &Arc<str>,
        timeout_ms: i32,
        producer: Option<Producer>,
        new_id: ProducerId,
        now_ms: i64,
        outcome: &mut Outcome<Response>,
    ) -> Result<Producer, TransactionError> {
        let max_ms = self.config.max_timeout_ms;
        if !(1..=max_ms).contains(&timeout_ms) {
            return Err(TransactionError::InvalidTimeout { max_ms });
        }

        let Some(known) = self.ids.get(id) else {
            let granted = Producer { id: new_id, epoch: 0 };
            let begun = Transaction::new(granted, timeout_ms, now_ms);
            self.store(id, begun, outcome);
            return Ok(granted);
        };

        if producer.is_some_and(|producer| !known.recognizes(producer)) {
            return Err(TransactionError::Fenced);
        }
        if known.state.is_preparing() {
            return Err(TransactionError::Ending);
        }
        if known.state == TransactionState::Ongoing {
            let may_resume = producer.is_some();
            self.store(id, known.clone().fenced(may_resume, now_ms), outcome);
            // The producer retries until the abort markers are written.
            return Err(TransactionError::Ending);
        }

        // A producer at `last_epoch` has not learned yet that its epoch was bumped, so it gets no further bump.
        let other_epoch = producer.map(|producer| producer.epoch).filter(|epoch| *epoch != known.epoch);
        let mut begun = known.clone();
        match other_epoch {
            Some(epoch) if epoch == known.last_epoch => {}
            Some(_) => return Err(TransactionError::Fenced),
            None if known.epoch >= LAST_EPOCH => begun.renew(new_id),
            None => begun.epoch += 1,
        }

        // The log may lack epochs of a loaded producer ID; see the module documentation.
        let was_loaded = self.loaded.remove(id);
        if was_loaded && begun.producer_id != new_id {
            begun.previous_id = begun.producer_id;
            begun.producer_id = new_id;
        }

        begun.last_id = producer.map_or(ProducerId::NONE, |producer| producer.id);
        begun.last_epoch = producer.map_or(NO_EPOCH, |producer| producer.epoch);
        begun.state = TransactionState::Empty;
        begun.timeout_ms = timeout_ms;
        begun.started_ms = NOT_STARTED;
        begun.updated_ms = now_ms;

        let granted = begun.producer();
        self.store(id, begun, outcome);
        Ok(granted)
    }

    /// Handles [`Request::Add`].
    fn add(
        &mut self,
        id: &Arc<str>,
        producer: Producer,
        partitions: Partitions,
        bumps: bool,
        now_ms: i64,
        outcome: &mut Outcome<Response>,
    ) -> Result<(), TransactionError> {
        let known = self.checked_transaction(id, producer)?;
        let is_ongoing = known.state == TransactionState::Ongoing;
        if is_ongoing && known.missing_partitions(partitions.clone()).is_empty() {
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

    /// Handles EndTxn; see [`Request::End`].
    fn end(
        &mut self,
        id: &Arc<str>,
        end_request: &End,
        now_ms: i64,
        outcome: &mut Outcome<Response>,
    ) -> Result<(Producer, Option<Decision>), TransactionError> {
        let known = self.ids.get(id).ok_or(TransactionError::OtherProducer)?;

        if end_request.check(known)? == EndAction::AlreadyEnded {
            let mut known = known.clone();
            // The transaction timed out, and aborting it raised the epoch to `i16::MAX`. Switch to a new producer ID,
            // because ending the next transaction needs another epoch bump.
            if end_request.bumps && known.epoch > LAST_EPOCH {
                known.renew(end_request.new_id);
                self.store(id, known.clone(), outcome);
            }
            return Ok((known.producer(), None));
        }

        let mut decided = known.clone().decided(end_request, now_ms);
        let producer = match decided.next_id {
            ProducerId::NONE => decided.producer(),
            next_id => Producer { id: next_id, epoch: 0 },
        };

        // A transaction without partitions needs no markers, so it completes at once.
        let decision = decided.decision(id).filter(|decision| !decision.partitions.is_empty());
        if decision.is_none() {
            decided = decided.completed(now_ms);
        }

        self.store(id, decided, outcome);
        Ok((producer, decision))
    }

    /// Applies a change in memory, and adds its record to `outcome`.
    fn store(&mut self, id: &Arc<str>, transaction: Transaction, outcome: &mut Outcome<Response>) {
        outcome.records.push(Record::new(stored::encode_key(id), Some(transaction.encode())));
        self.put(id, Some(transaction));
        self.schedule(id);
    }

    /// Sets or removes a transactional ID in memory, and keeps `ending` and `live_bytes` in step.
    fn put(&mut self, id: &Arc<str>, transaction: Option<Transaction>) {
        let record_bytes =
            |transaction: &Transaction| stored::encode_key(id).len() + transaction.encode().len();
        self.live_bytes += transaction.as_ref().map_or(0, record_bytes);

        if transaction.as_ref().is_some_and(|transaction| transaction.state.is_preparing()) {
            self.ending.insert(Arc::clone(id));
        } else {
            self.ending.remove(id);
        }

        let replaced = match transaction {
            Some(transaction) => self.ids.insert(Arc::clone(id), transaction),
            None => self.ids.remove(id),
        };
        self.live_bytes -= replaced.as_ref().map_or(0, record_bytes);
    }

    /// Sets or cancels the deadline of a transactional ID, according to its state.
    fn schedule(&mut self, id: &Arc<str>) {
        let due_ms = self.ids.get(id).and_then(|transaction| transaction.deadline(&self.config));
        match due_ms {
            Some(due_ms) => self.deadlines.set(Arc::clone(id), due_ms),
            None => self.deadlines.cancel(id),
        }
    }
}

/// The parameters of an EndTxn request.
struct End {
    producer: Producer,
    commits: bool,
    bumps: bool,
    new_id: ProducerId,
}

/// What a valid EndTxn request amounts to.
#[derive(PartialEq, Eq)]
enum EndAction {
    EndNow,
    /// The request is a retry, and the transaction is complete.
    AlreadyEnded,
}

impl End {
    /// Validates the request against the state of its transactional ID.
    fn check(&self, known: &Transaction) -> Result<EndAction, TransactionError> {
        let Producer { id: producer_id, epoch } = self.producer;
        let is_current = self.producer == known.producer();
        let is_preparing = known.state.is_preparing();

        // The producer is already in its next transaction, but the previous one's markers are still being written.
        if known.is_next_id(producer_id) || (self.bumps && is_current && is_preparing) {
            return Err(TransactionError::Ending);
        }

        // If EndTxn bumps the epoch, its retry names the producer as it was before the bump.
        let is_retry = self.bumps && known.was_bumped_from(self.producer);
        if producer_id != known.producer_id && !is_retry {
            return Err(known.error_for_other_id(epoch));
        }
        if !is_current && !is_retry {
            return Err(TransactionError::Fenced);
        }

        if is_current && known.state == TransactionState::Ongoing {
            return Ok(EndAction::EndNow);
        }

        // Without bumps, a retry has the current epoch, and shows only in asking for the same decision again.
        let is_same_decision = known.state.commits() == Some(self.commits);
        if is_same_decision && (is_retry || !self.bumps) {
            return if is_preparing { Err(TransactionError::Ending) } else { Ok(EndAction::AlreadyEnded) };
        }
        if is_retry && matches!(known.state, TransactionState::Ongoing | TransactionState::Empty) {
            return Err(TransactionError::Fenced);
        }

        // After any failure, the Java client sends an abort even if no transaction is ongoing. It relies on that
        // abort to bump the producer epoch, so accept the abort.
        if self.bumps && is_current && !self.commits {
            return Ok(EndAction::EndNow);
        }
        Err(TransactionError::InvalidState)
    }
}

impl Transaction {
    fn producer(&self) -> Producer {
        Producer { id: self.producer_id, epoch: self.epoch }
    }

    /// Whether an InitProducerId request that names this producer may come from the owner of the transactional ID.
    fn recognizes(&self, Producer { id: producer_id, epoch }: Producer) -> bool {
        if producer_id == self.producer_id || self.is_next_id(producer_id) {
            return true;
        }

        // A producer may have missed the response with its new producer ID, so accept its previous ID too.
        let is_retry =
            self.state == TransactionState::Empty && producer_id == self.last_id && epoch == self.last_epoch;
        let ran_out_of_epochs = producer_id == self.previous_id && epoch >= LAST_EPOCH;
        is_retry || ran_out_of_epochs
    }

    /// Whether one epoch bump leads from this producer to the current one. A bump from `LAST_EPOCH` changes the ID.
    fn was_bumped_from(&self, Producer { id: producer_id, epoch }: Producer) -> bool {
        let has_previous_epoch = producer_id == self.producer_id && epoch == self.epoch - 1;
        let has_previous_id = producer_id == self.previous_id && epoch == LAST_EPOCH && self.epoch == 0;
        has_previous_epoch || has_previous_id
    }

    fn is_idle(&self) -> bool {
        use TransactionState::{CompleteAbort, CompleteCommit, Empty};
        matches!(self.state, Empty | CompleteCommit | CompleteAbort)
    }

    /// When the ongoing transaction times out, or the idle transactional ID expires. `None` while markers are written.
    fn deadline(&self, config: &TransactionConfig) -> Option<i64> {
        match self.state {
            TransactionState::Ongoing => Some(self.started_ms.saturating_add(self.timeout_ms.into())),
            TransactionState::PrepareCommit | TransactionState::PrepareAbort => None,
            TransactionState::Empty | TransactionState::CompleteCommit | TransactionState::CompleteAbort => {
                Some(self.updated_ms.saturating_add(config.id_expiration_ms))
            }
        }
    }

    /// Returns the given partitions that are not in the transaction.
    fn missing_partitions(&self, mut partitions: Partitions) -> Partitions {
        partitions.retain(|topic, indexes| {
            if let Some(known) = self.partitions.get(topic) {
                indexes.retain(|index| !known.contains(index));
            }
            !indexes.is_empty()
        });
        partitions
    }

    /// Whether `producer_id` is the new ID that EndTxn returned. The new ID takes effect only after the transaction
    /// markers are written.
    fn is_next_id(&self, producer_id: ProducerId) -> bool {
        self.next_id != ProducerId::NONE && self.next_id == producer_id
    }

    /// The error for a request with another producer ID. If the ID has ever changed, the request is from an earlier instance
    /// of the producer, unless that ran out of epochs.
    fn error_for_other_id(&self, epoch: i16) -> TransactionError {
        if self.previous_id != ProducerId::NONE && epoch < LAST_EPOCH {
            TransactionError::Fenced
        } else {
            TransactionError::OtherProducer
        }
    }

    /// Switches to a new producer ID because the epoch is exhausted.
    fn renew(&mut self, new_id: ProducerId) {
        self.previous_id = self.producer_id;
        self.producer_id = new_id;
        self.epoch = 0;
    }

    /// Starts aborting the transaction because of a timeout or an InitProducerId request. The epoch is bumped to fence
    /// the current producer. `may_resume` means that no new producer took over. The fenced producer can then obtain the
    /// new epoch with InitProducerId (KIP-360).
    fn fenced(mut self, may_resume: bool, now_ms: i64) -> Self {
        self.last_epoch = if may_resume && self.epoch < LAST_EPOCH { self.epoch } else { NO_EPOCH };
        self.epoch = self.epoch.saturating_add(1);
        self.state = TransactionState::PrepareAbort;
        self.updated_ms = now_ms;
        self
    }

    /// Moves to PrepareCommit or PrepareAbort, as EndTxn asks.
    fn decided(mut self, end_request: &End, now_ms: i64) -> Self {
        if self.state != TransactionState::Ongoing {
            // An empty transaction has no start time yet, so use the time of the abort.
            self.started_ms = now_ms;
        }

        self.state = if end_request.commits {
            TransactionState::PrepareCommit
        } else {
            TransactionState::PrepareAbort
        };
        self.bumps = end_request.bumps;
        self.updated_ms = now_ms;

        if end_request.bumps {
            self.last_epoch = self.epoch;
            self.epoch = self.epoch.saturating_add(1);
            if self.epoch > LAST_EPOCH {
                self.next_id = end_request.new_id;
            }
        }
        self
    }

    /// Moves to CompleteCommit or CompleteAbort, once no marker is left to write.
    fn completed(mut self, now_ms: i64) -> Self {
        self.state = match self.state.commits() {
            Some(true) => TransactionState::CompleteCommit,
            _ => TransactionState::CompleteAbort,
        };
        self.partitions.clear();
        self.updated_ms = now_ms;

        if self.next_id != ProducerId::NONE {
            let next_id = std::mem::replace(&mut self.next_id, ProducerId::NONE);
            self.renew(next_id);
        }
        self
    }

    /// The markers to write, if the transaction is in PrepareCommit or PrepareAbort.
    fn decision(&self, id: &Arc<str>) -> Option<Decision> {
        if !self.state.is_preparing() {
            return None;
        }

        Some(Decision {
            id: Arc::clone(id),
            producer: self.producer(),
            commits: self.state == TransactionState::PrepareCommit,
            bumps: self.bumps,
            partitions: self.partitions.clone(),
            decided_ms: self.updated_ms,
        })
    }
}

#[cfg(test)]
mod tests;
