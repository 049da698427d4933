//! The transaction coordinator, and the partition leader's side of the transaction protocol.
//!
//! ```text
//!  client ── InitProducerId, AddPartitionsToTxn, EndTxn ──> coordinator (leader in `__transaction_state`)
//!  client ── Produce ──> partition leader ── verify or add the partition ──> coordinator
//!  coordinator ── markers, once the commit or abort decision is durable ──> all partition leaders
//! ```
//! The EndTxn response does not wait for the markers. The decision is already durable, and whichever node is the
//! coordinator retries until every partition has its marker.

pub mod api;
mod fence;
mod hanging;
pub(crate) mod markers;
mod verification;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use alluvium_config::{Config, topic_names::TRANSACTION_STATE};
use alluvium_protocol::ErrorCode;
use consumer_groups::{
    Outcome, Record, Token,
    transactions::{Decision, Request, Response, TransactionConfig, TransactionError},
};
use futures_util::future::try_join_all;
use log_store::coverage;
use replication::{
    NodeFault,
    metadata::{TopicInfo, access::acl::ResourceType},
};
use tokio::{sync::Notify, task::JoinHandle};

use crate::{
    access::{
        CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    context::Context,
    coordinators::{Coordinators, Host, Rejection, StateMachine, kinds::CoordinatorKind},
    lock, tasks, topics,
};
pub use verification::VerificationMode;
pub(crate) use verification::{add, verify_or_add, verify_or_add_locally};

pub fn register(broker: &mut Broker) {
    broker.set_state(Transactions::new(broker));
    broker.extend::<dyn CoordinatorKind>(&TransactionCoordinators);
    broker.add_task("transaction markers", watch);
}

struct TransactionCoordinators;

impl CoordinatorKind for TransactionCoordinators {
    fn memory(&self, broker: &Broker) -> usize {
        broker.state::<Transactions>().coordinators.sum(Machine::memory)
    }

    fn content(&self) -> (&'static str, NodeFault) {
        ("transactional_ids", NodeFault::TooManyTransactions)
    }

    fn evict(&self, broker: &Broker, bytes: usize) -> usize {
        let coordinators = &broker.state::<Transactions>().coordinators;
        let evicted = coordinators
            .evict_oldest(bytes, Machine::idle, |machine, id, _, outcome| machine.evict(id, outcome));

        if let Some(newest) = evicted.iter().max() {
            let idle_seconds = (broker.clock.now_ms() - newest.since_ms) / 1000;
            let what = format!(
                "expired {} transactional IDs that were unused for at least {idle_seconds} s",
                evicted.len()
            );
            let change = Change::new("transactional_ids_expired", CLUSTER, what);
            trail::record(broker, Actor::Broker("the coordinators need their memory"), change);
        }
        evicted.len()
    }

    fn load(&self, broker: &Broker) {
        broker.state::<Transactions>().load(broker);
    }

    fn configure(&self, broker: &Broker) {
        let config = transaction_config(&broker.config());
        let coordinators = &broker.state::<Transactions>().coordinators;
        coordinators
            .configure(|machine| *machine.config() != config, |machine, _| machine.configure(config.clone()));
    }

    /// Stops the coordinators if the deleted topic is `__transaction_state`.
    fn topic_deleted(&self, broker: &Broker, topic: &TopicInfo) {
        broker.state::<Transactions>().coordinators.end_of(topic.id);
    }
}

type Machine = consumer_groups::transactions::Transactions;

/// How long requests wait for a coordinator to load, measured from the start of loading.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check for transactions that still need markers: those that timed out or were inherited from a previous
/// coordinator.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// This node's transaction coordinators.
#[derive(Debug)]
pub struct Transactions {
    coordinators: Coordinators<Machine>,
    /// The transactional IDs whose markers a task is writing.
    busy: Mutex<HashMap<Arc<str>, Claim>>,
    /// Whether the failure to enable transactions has already been logged.
    creation_failed: AtomicBool,
    fence: fence::Fence,
}

/// A task writes the markers of a transactional ID.
#[derive(Debug)]
struct Claim {
    /// Whether a newer commit or abort decision may have been made meanwhile.
    must_check_again: bool,
    /// Wakes the requests of the producer's next transaction. `None` once the last one is complete.
    completed: Option<Arc<Notify>>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.complete();
    }
}

impl Claim {
    fn complete(&mut self) {
        if let Some(completed) = self.completed.take() {
            completed.notify_waiters();
        }
    }
}

fn transaction_config(config: &Config) -> TransactionConfig {
    let ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    TransactionConfig {
        max_timeout_ms: i32::try_from(ms(config.transaction_max_timeout)).unwrap_or(i32::MAX),
        id_expiration_ms: ms(config.transactional_id_expiration),
    }
}

impl Transactions {
    pub fn new(broker: &Broker) -> Self {
        let config = Arc::clone(&broker.live_config);
        let new_state = move || Machine::new(transaction_config(&config.last_known()));
        Self {
            coordinators: Coordinators::new(TRANSACTION_STATE, new_state),
            busy: Mutex::default(),
            fence: fence::Fence::default(),
            creation_failed: AtomicBool::new(false),
        }
    }

    /// Submits a request to the transactional ID's coordinator on this node.
    ///
    /// # Errors
    /// The id is empty; this node does not coordinate it, or is still loading it.
    pub async fn submit(
        &self,
        broker: &Broker,
        id: &str,
        request: Request,
    ) -> Result<Response, TransactionError> {
        if id.is_empty() {
            return Err(TransactionError::EmptyId);
        }

        let host = self.coordinators.of(broker, id)?;
        host.wait_until_loaded(LOAD_TIMEOUT).await;

        // Confirm leadership before responding. A deposed coordinator does not know of newer transactions. It would
        // mistake the commit of a newer transaction for a retried commit of the last one it knows.
        Ok(host.submit_linearizable(request, may_be_stale).await?)
    }

    /// Like `submit`, for a request that needs the producer's previous transaction to be complete. Its markers are usually
    /// still being written, and after CONCURRENT_TRANSACTIONS a client would back off for much longer than that takes.
    async fn submit_after_markers(
        &self,
        broker: &Broker,
        id: &str,
        request: Request,
    ) -> Result<Response, TransactionError> {
        let completed =
            lock(&self.busy).get(id).and_then(|claim| Some(claim.completed.clone()?.notified_owned()));
        if let Some(completed) = completed {
            _ = tokio::time::timeout(verification::CONCURRENT_TXN_TIMEOUT, completed).await;
        }
        self.submit(broker, id, request).await
    }

    /// Whether this node coordinates an open transaction with this ID.
    pub(crate) async fn is_ongoing(&self, broker: &Broker, id: &str) -> bool {
        let Ok(host) = self.coordinators.of(broker, id) else { return false };
        host.wait_until_loaded(LOAD_TIMEOUT).await;

        let mut is_ongoing = false;
        host.read(|machine| is_ongoing = machine.is_ongoing(id));
        is_ongoing
    }

    /// Checks the coordinator memory limit before initializing a producer with this transactional ID.
    pub fn admit(&self, broker: &Broker, context: &Context, id: &str) -> Result<(), TransactionError> {
        Ok(self.coordinators.admit(broker, context, id, |machine| machine.growth(id))?)
    }

    /// Submits a request to every coordinator on this node. Partitions that are still loading yield an error.
    pub async fn submit_to_all(
        &self,
        broker: &Broker,
        request: Request,
    ) -> Vec<Result<Response, TransactionError>> {
        let mut responses = Vec::new();
        for host in self.coordinators.all(broker) {
            host.wait_until_loaded(LOAD_TIMEOUT).await;
            responses.push(match host.submit(request.clone()) {
                Ok(response) => response.await.map_err(|_| TransactionError::NotCoordinator),
                Err(error) => Err(error.into()),
            });
        }
        responses
    }

    /// Aborts the ongoing transactions of this node's coordinators that include a topic. `watch` writes their markers.
    pub async fn abort_in(&self, broker: &Broker, topic: &str) -> Result<(), TransactionError> {
        let hosts = self.coordinators.all(broker);
        let aborts: Vec<_> = hosts
            .iter()
            .map(|host| host.execute(|machine, now_ms, outcome| machine.abort_in(topic, now_ms, outcome)))
            .collect();
        try_join_all(aborts).await?;
        Ok(())
    }

    /// Confirms with the other replicas that none of this node's coordinators has been deposed.
    pub(crate) async fn confirm_all(&self, broker: &Broker) -> Result<(), TransactionError> {
        try_join_all(self.coordinators.all(broker).iter().map(|host| host.confirm())).await?;
        Ok(())
    }

    /// Starts loading the `__transaction_state` partitions that this node leads.
    pub fn load(&self, broker: &Broker) {
        drop(self.coordinators.all(broker));
    }

    /// Writes the markers for a commit or abort decision in the background.
    pub(crate) fn spawn_marker_writes(&self, broker: &Arc<Broker>, decision: Decision) {
        let id = Arc::clone(&decision.id);
        if !self.try_claim(&id) {
            return;
        }

        let broker = Arc::clone(broker);
        tasks::spawn_on(&broker.worker().clone(), async move {
            let transactions = broker.state::<Transactions>();
            let mut next = Some(decision);
            loop {
                if let Some(decision) = next
                    && let Ok(host) = transactions.coordinators.of(&broker, &id)
                {
                    end(&broker, &host, decision).await;
                }

                if transactions.try_release(&id) {
                    return;
                }
                next =
                    transactions.decisions(&broker, &id).await.into_iter().find(|decision| decision.id == id);
            }
        });
    }

    /// Makes the caller the one that writes the markers of `id`. If another task already is, tells that task to check
    /// for a newer decision, and returns false.
    fn try_claim(&self, id: &Arc<str>) -> bool {
        let mut busy = lock(&self.busy);
        if let Some(claim) = busy.get_mut(id) {
            claim.must_check_again = true;
            claim.completed.get_or_insert_default();
            return false;
        }
        busy.insert(Arc::clone(id), Claim { must_check_again: false, completed: Some(Arc::default()) });
        true
    }

    /// Gives up the claim on `id`. If a newer decision may have been made meanwhile, keeps the claim and returns false.
    fn try_release(&self, id: &Arc<str>) -> bool {
        let mut busy = lock(&self.busy);
        if let Some(claim) = busy.get_mut(id)
            && std::mem::take(&mut claim.must_check_again)
        {
            return false;
        }
        busy.remove(id);
        true
    }

    /// Asks the coordinator of the transactional ID `id` for all its commit and abort decisions whose markers still
    /// have to be written.
    async fn decisions(&self, broker: &Broker, id: &str) -> Vec<Decision> {
        match self.submit(broker, id, Request::Decided).await {
            Ok(Response::Decided(decided)) => decided,
            _ => Vec::new(),
        }
    }

    /// A coordinator can decide to end a transaction on its own, without an EndTxn request. This method gets such
    /// decisions from the coordinator of transactional ID `id`, and starts writing their markers.
    pub(crate) async fn complete_pending(&self, broker: &Arc<Broker>, id: &str) {
        for decision in self.decisions(broker, id).await {
            self.spawn_marker_writes(broker, decision);
        }
    }

    /// Creates `__transaction_state`, if it is missing.
    ///
    /// # Errors
    /// COORDINATOR_NOT_AVAILABLE, with the reason that the topic cannot be created yet.
    pub async fn begin(&self, broker: &Broker) -> Result<(), (ErrorCode, String)> {
        if broker.partitions.topic(TRANSACTION_STATE).is_some() {
            return Ok(());
        }

        match topics::create_with_defaults(broker, TRANSACTION_STATE).await {
            Ok(_) => {
                self.load(broker);
                self.creation_failed.store(false, Ordering::Relaxed);
                Ok(())
            }
            Err(error) => {
                let reason = error.to_string();
                // Log only once, because clients retry several times per second.
                if !self.creation_failed.swap(true, Ordering::Relaxed) {
                    tracing::warn!("transactions are not available yet: {reason}");
                }
                Err((ErrorCode::CoordinatorNotAvailable, reason))
            }
        }
    }
}

/// Whether the response may be returned without confirming leadership.
fn may_be_stale(response: &Response) -> bool {
    use TransactionError::Ending;
    matches!(
        response,
        Response::Begin(Err(Ending))
            | Response::Add(Err(Ending))
            | Response::Find(Err(Ending))
            | Response::End(Err(Ending))
            | Response::Decided(_)
    )
}

/// Writes a transaction's markers, then records it as complete.
async fn end(broker: &Arc<Broker>, host: &Arc<Host<Machine>>, decision: Decision) {
    let Some(epoch) = host.epoch() else { return };

    // The transaction may have been completed already.
    let mut is_decided = false;
    let mut is_inherited = true;
    host.read(|machine| {
        is_decided = machine.is_decided(&decision);
        is_inherited = machine.is_inherited(&decision.id);
    });
    if !is_decided {
        return;
    }

    let still_coordinates = || host.epoch() == Some(epoch);
    let written = markers::write_all(broker, &decision, epoch.get(), is_inherited, still_coordinates).await;
    if written == markers::Written::Deposed {
        return;
    }

    let id = Arc::clone(&decision.id);
    if let Ok(completed) = host.submit(Request::Complete(decision)) {
        // The next transaction's first record can share a sync with this one.
        if let Some(claim) = lock(&broker.state::<Transactions>().busy).get_mut(&id) {
            claim.complete();
        }
        // If the completion record is lost, the next coordinator writes the markers again.
        let _ = completed.await;
    }
}

/// Background loop that writes commit and abort markers when no client request is going to write them, for example
/// after a transaction timeout.
pub(crate) async fn watch(broker: Weak<Broker>) {
    // The coordinators that have not yet answered a `Request::Decided`.
    let mut waiting: Vec<(Weak<Host<Machine>>, JoinHandle<()>)> = Vec::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };

        waiting.retain(|(_, task)| !task.is_finished());
        for host in broker.state::<Transactions>().coordinators.all(&broker) {
            record_timeouts(&broker, &host);

            let mut has_decided = false;
            host.read(|machine| has_decided = machine.has_decided());
            if !has_decided {
                continue;
            }
            let is_waiting = waiting.iter().any(|(queried, _)| queried.as_ptr() == Arc::as_ptr(&host));
            if is_waiting {
                continue;
            }

            // The coordinator responds only after its decisions to commit or abort are committed to its log. Await the
            // response in a separate task, so that this loop can go on to the other coordinators.
            let Ok(response) = host.submit(Request::Decided) else { continue };
            let broker = Arc::clone(&broker);
            let task = tasks::spawn(async move {
                if let Ok(Response::Decided(decided)) = response.await {
                    for decision in decided {
                        broker.state::<Transactions>().spawn_marker_writes(&broker, decision);
                    }
                }
            });
            waiting.push((Arc::downgrade(&host), task));
        }
    }
}

fn record_timeouts(broker: &Broker, host: &Host<Machine>) {
    let mut has_timed_out = false;
    host.read(|machine| has_timed_out = machine.has_timed_out());
    if !has_timed_out {
        return;
    }

    let mut ids = Vec::new();
    host.change(|machine, _| {
        ids = machine.take_timed_out();
        Outcome::default()
    });
    for id in ids {
        let what = format!("aborted the transaction of '{id}'");
        let change = Change::new("transaction_aborted", (ResourceType::TransactionalId, &id), what);
        trail::record(broker, Actor::Broker("it has timed out (transaction.timeout.ms)"), change);
    }
}

impl From<Rejection> for TransactionError {
    fn from(error: Rejection) -> Self {
        match error {
            Rejection::Remote => Self::NotCoordinator,
            Rejection::Loading => Self::Loading,
            Rejection::Unavailable => Self::NotAvailable,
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
        coverage::mark_if("a coordinator inherits markers to write", || self.has_decided());
        Outcome::default()
    }

    fn handle(&mut self, request: Request, token: Token, now_ms: i64) -> Outcome<Response> {
        self.handle(request, token, now_ms)
    }

    fn next_deadline(&self) -> Option<i64> {
        self.next_deadline()
    }

    fn delay_expiry(&mut self, ms: i64) {
        self.delay_expiry(ms);
    }

    fn tick(&mut self, now_ms: i64) -> Outcome<Response> {
        self.tick(now_ms)
    }

    fn on_clock_jump(&mut self, by_ms: i64) {
        self.on_clock_jump(by_ms);
    }

    fn live_bytes(&self) -> usize {
        self.live_bytes()
    }

    fn snapshot_records(&self) -> Vec<Record> {
        self.snapshot_records().collect()
    }
}
