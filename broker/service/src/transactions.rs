//! The transactions that this node coordinates, and those that write here.
//!
//! ```text
//!  client ── InitProducerId, AddPartitionsToTxn, EndTxn ──> coordinator: leads the id's partition of `__transaction_state`
//!  client ── Produce ──> leader of a partition ── "has it this partition?" ──> coordinator        (`joining.rs`)
//!  coordinator ── decided, and committed ── markers ──> leaders of all partitions                 (`markers.rs`)
//! ```
//! The answer to EndTxn does not wait for the markers: the decision is committed, and whoever coordinates the id carries it out, again and
//! again until every partition has its marker.

mod fence;
mod joining;
pub mod markers;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use consumer_groups::{
    Outcome, Record, Token,
    transactions::{Decision, Request, Response, TransactionConfig, TransactionError},
};
pub use joining::{Joins, add, join, join_here};
use tokio::task::JoinHandle;

use crate::{
    broker::{Broker, Context},
    config::Config,
    coordinators::{Coordinators, Host, Refusal, StateMachine},
    error::HasErrorCode,
    features, topics,
    topics::TRANSACTION_STATE,
};

type Machine = consumer_groups::transactions::Transactions;

/// How long after the beginning of a load requests wait for its end.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often decisions are looked for that nobody carries out: those of an earlier coordinator, and time-outs.
const LOOK: Duration = Duration::from_millis(500);
/// Kafka's feature, and the level that programs of Kafka 4 use.
const FEATURE: (&str, i16) = ("transaction.version", 2);

/// The coordinators of transactions.
#[derive(Debug)]
pub struct Transactions {
    coordinators: Coordinators<Machine>,
    /// Transactional ids whose markers are being written, each with whether to look at it once more afterwards.
    busy: Mutex<HashMap<Arc<str>, bool>>,
    /// Whether it was logged already that there can be no transactions.
    cannot_begin: AtomicBool,
    fence: fence::Fence,
}

impl Transactions {
    /// The transactions of a broker with these settings.
    pub fn new(config: &Config) -> Self {
        let ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        let config = TransactionConfig {
            max_timeout_ms: i32::try_from(ms(config.transaction_max_timeout)).unwrap_or(i32::MAX),
            id_expiration_ms: ms(config.transactional_id_expiration),
        };
        Self {
            coordinators: Coordinators::new(TRANSACTION_STATE, move || Machine::new(config.clone())),
            busy: Mutex::default(),
            fence: fence::Fence::default(),
            cannot_begin: AtomicBool::new(false),
        }
    }

    /// Asks the coordinator of a transactional id.
    ///
    /// # Errors
    /// The id is empty; this node does not coordinate it, or is still loading it.
    pub async fn ask(
        &self,
        broker: &Broker,
        id: &str,
        request: Request,
    ) -> Result<Response, TransactionError> {
        if id.is_empty() {
            return Err(TransactionError::EmptyId);
        }
        let host = self.coordinators.of(broker, id)?;
        host.wait_until_loaded(PATIENCE).await;
        // A replaced coordinator would take the commit of a new transaction for a retry of the last one that it knows.
        let is_retriable = |response: &Response| {
            use TransactionError::Ending;
            matches!(
                response,
                Response::Begin(Err(Ending))
                    | Response::Add(Err(Ending))
                    | Response::Find(Err(Ending))
                    | Response::End(Err(Ending))
                    | Response::Decided(_)
            )
        };
        Ok(host.ask_confirmed(request, is_retriable).await?)
    }

    /// Decides whether a client may initialize a producer with this ID.
    pub fn admit(&self, broker: &Broker, context: &Context, id: &str) -> Result<(), TransactionError> {
        Ok(self.coordinators.admit(broker, context, id, |it| it.growth(id))?)
    }

    /// About how much memory all transactional IDs take.
    pub fn memory(&self) -> usize {
        self.coordinators.sum(Machine::memory)
    }

    /// Asks all coordinators of this node. An error stands for a partition that is being loaded.
    pub async fn ask_all(
        &self,
        broker: &Broker,
        request: Request,
    ) -> Vec<Result<Response, TransactionError>> {
        let mut answers = Vec::new();
        for host in self.coordinators.all(broker) {
            host.wait_until_loaded(PATIENCE).await;
            answers.push(match host.ask(request.clone()) {
                Ok(answer) => answer.await.map_err(|_| TransactionError::NotCoordinator),
                Err(refusal) => Err(refusal.into()),
            });
        }
        answers
    }

    /// Ends the coordinators of the topic with this id, which was deleted.
    pub fn topic_deleted(&self, id: uuid::Uuid) {
        self.coordinators.end_of(id);
    }

    /// Begins to load every partition of the topic that this node leads.
    pub fn load(&self, broker: &Broker) {
        drop(self.coordinators.all(broker));
    }

    /// Writes the markers of a decided transaction in the background.
    pub fn carry_out(&self, broker: &Arc<Broker>, decision: Decision) {
        let id = Arc::clone(&decision.id);
        {
            let mut busy = lock(&self.busy);
            if let Some(again) = busy.get_mut(&id) {
                *again = true;
                return;
            }
            busy.insert(Arc::clone(&id), false);
        }
        let broker = Arc::clone(broker);
        broker.runtime.clone().spawn(async move {
            let this = &broker.transactions;
            let mut next = Some(decision);
            while let Some(decision) = next.take() {
                if let Ok(host) = this.coordinators.of(&broker, &id) {
                    end(&broker, &host, decision).await;
                }
                let looks_again = {
                    let mut busy = lock(&this.busy);
                    let looks_again = busy.get(&id) == Some(&true);
                    match looks_again {
                        true => busy.insert(Arc::clone(&id), false),
                        false => busy.remove(&id),
                    };
                    looks_again
                };
                if looks_again {
                    next = this.decisions(&broker, &id).await.into_iter().find(|it| it.id == id);
                    if next.is_none() {
                        lock(&this.busy).remove(&id);
                    }
                }
            }
        });
    }

    /// The decisions of an id's coordinator that are not carried out.
    async fn decisions(&self, broker: &Broker, id: &str) -> Vec<Decision> {
        match self.ask(broker, id, Request::Decided).await {
            Ok(Response::Decided(decided)) => decided,
            _ => Vec::new(),
        }
    }

    /// Carries out what the coordinator of this id has decided by itself.
    pub async fn look_after(&self, broker: &Arc<Broker>, id: &str) {
        for decision in self.decisions(broker, id).await {
            self.carry_out(broker, decision);
        }
    }

    /// Makes the topic of transactions, and raises the feature's level: a broker whose program does not know transactions would show readers
    /// what was aborted.
    ///
    /// # Errors
    /// Why there can be no transactions now.
    pub async fn begin(&self, broker: &Broker) -> Result<(), (ErrorCode, String)> {
        if broker.partitions.topic(TRANSACTION_STATE).is_some() {
            return Ok(());
        }
        let begun = match features::raise(broker, FEATURE).await.map_err(|refused| refused.reason) {
            Ok(()) => {
                topics::create_with_defaults(broker, TRANSACTION_STATE).await.map_err(|it| it.to_string())
            }
            Err(reason) => Err(reason),
        };
        match begun {
            Ok(_) => {
                self.load(broker);
                self.cannot_begin.store(false, Ordering::Relaxed);
                Ok(())
            }
            Err(reason) => {
                // clients ask again several times a second
                if !self.cannot_begin.swap(true, Ordering::Relaxed) {
                    tracing::warn!("there can be no transactions yet: {reason}");
                }
                Err((ErrorCode::CoordinatorNotAvailable, reason))
            }
        }
    }
}

/// Writes the markers of a transaction, and notes that they are there.
async fn end(broker: &Arc<Broker>, host: &Arc<Host<Machine>>, decision: Decision) {
    let Some(epoch) = host.epoch() else { return };
    // it may have been carried out before
    let (mut is_decided, mut is_inherited) = (false, true);
    host.read(|it| (is_decided, is_inherited) = (it.is_decided(&decision), it.is_inherited(&decision.id)));
    if !is_decided
        || !markers::write_all(broker, &decision, epoch, is_inherited, || host.epoch() == Some(epoch)).await
    {
        return;
    }
    if let Ok(noted) = host.ask(Request::Complete(decision)) {
        // if it is lost, the next coordinator writes the markers once more
        let _ = noted.await;
    }
}

/// Carries out decisions that no request waits for, as long as the broker exists.
pub async fn watch(broker: Weak<Broker>) {
    // the coordinators that owe a response
    let mut waiting: Vec<(Weak<Host<Machine>>, JoinHandle<()>)> = Vec::new();
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(broker) = broker.upgrade() else { return };
        waiting.retain(|(_, task)| !task.is_finished());
        for host in broker.transactions.coordinators.all(&broker) {
            let mut has_decided = false;
            host.read(|machine| has_decided = machine.has_decided());
            if !has_decided || waiting.iter().any(|(asked, _)| asked.as_ptr() == Arc::as_ptr(&host)) {
                continue;
            }
            // The response waits until the decisions are committed. The other coordinators do not wait with it.
            let Ok(answer) = host.ask(Request::Decided) else { continue };
            let broker = Arc::clone(&broker);
            let task = tokio::spawn(async move {
                if let Ok(Response::Decided(decided)) = answer.await {
                    decided.into_iter().for_each(|decision| broker.transactions.carry_out(&broker, decision));
                }
            });
            waiting.push((Arc::downgrade(&host), task));
        }
    }
}

/// The code of an error for a client; those of before `knows_fenced` do not know that a producer is shut out for good.
pub fn old_code(error: &TransactionError, knows_fenced: bool) -> ErrorCode {
    match error.code() {
        ErrorCode::ProducerFenced if !knows_fenced => ErrorCode::InvalidProducerEpoch,
        code => code,
    }
}

impl From<Refusal> for TransactionError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Elsewhere => Self::NotCoordinator,
            Refusal::Loading => Self::Loading,
            Refusal::Unavailable => Self::NotAvailable,
        }
    }
}

impl StateMachine for Machine {
    type Request = Request;
    type Response = Response;

    fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), String> {
        self.replay(key, value).map_err(|error| error.to_string())
    }

    fn loaded(&mut self, _: i64) -> Outcome<Response> {
        self.loaded();
        Outcome::default()
    }

    fn handle(&mut self, request: Request, token: Token, now_ms: i64) -> Outcome<Response> {
        self.handle(request, token, now_ms)
    }

    fn next_deadline(&self) -> Option<i64> {
        self.next_deadline()
    }

    fn tick(&mut self, now_ms: i64) -> Outcome<Response> {
        self.tick(now_ms)
    }

    fn clock_was_set(&mut self, by_ms: i64) {
        self.clock_was_set(by_ms);
    }

    fn live_bytes(&self) -> usize {
        self.live_bytes()
    }

    fn snapshot_records(&self) -> Vec<Record> {
        self.snapshot_records().collect()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
