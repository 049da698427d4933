//! Keeps this node's view of the topology (the exchanges, queues, bindings and consumers) current, and knows which of
//! its connections and consumers are alive.
//!
//! A node uses its topology only within `LEASE` of confirming it with the controller. The node that makes a change waits
//! until each other node has applied it, or has been silent for that long.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use alluvium_clock::entropy;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::author::Author,
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{
        Call,
        routing::{RetryBackoff, RouteTarget},
    },
};
use futures_util::future::join_all;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    Amqp,
    calls::{Apply, AuthoredChange, Committed},
    changes::{Change, Plan},
    error::{AmqpError, ReplyCode},
    known_topology,
    topology::{Owner, Topology},
};

const LEASE: Duration = Duration::from_secs(2);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// A node that cannot confirm its topology for this long closes its connections.
pub(crate) const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that has been silent for this long has closed its connections.
pub(super) const NODE_TIMEOUT: Duration = CUT_OFF_TIMEOUT.saturating_add(Duration::from_secs(5));

#[derive(Default)]
pub struct Sessions {
    /// The IDs of the `Token`s that exist.
    alive: Mutex<HashSet<u64>>,
    /// When the last successful confirmation began.
    confirmed: Mutex<Option<Instant>>,
    confirming: tokio::sync::Mutex<()>,
    /// Signalled when the topology, the users or the ACLs have changed. An addition to the topology is signalled only
    /// in the next round of `watch`.
    pub(crate) changes: watch::Sender<()>,
}

/// Marks a connection or a consumer as alive. After it is dropped, `watch` removes what it owned.
pub(crate) struct Token {
    broker: Arc<Broker>,
    pub(crate) owner: Owner,
}

impl Token {
    pub(crate) fn new(broker: &Arc<Broker>) -> Self {
        let id = entropy();
        lock(&broker.state::<Amqp>().sessions.alive).insert(id);
        Self { broker: Arc::clone(broker), owner: Owner { node: broker.node_id, id } }
    }
}

impl Drop for Token {
    fn drop(&mut self) {
        lock(&self.broker.state::<Amqp>().sessions.alive).remove(&self.owner.id);
    }
}

/// Whether a connection or a consumer has ended, or its node has exited or been silent for a while. For another node,
/// only the controller's opinion counts: this node may itself be cut off, or have been paused.
pub(crate) fn is_gone(broker: &Broker, Owner { node, id }: Owner) -> bool {
    if node == broker.node_id {
        !lock(&broker.state::<Amqp>().sessions.alive).contains(&id)
    } else {
        broker.node().ended_ago(node).is_some()
            || broker.node().last_heard_ago(node).is_some_and(|silence| silence > NODE_TIMEOUT)
    }
}

impl Sessions {
    pub(crate) fn is_confirmed_within(&self, time: Duration) -> bool {
        lock(&self.confirmed).is_some_and(|at| at.elapsed() < time)
    }

    /// Confirms the metadata with the controller, unless that was done within `time`.
    async fn confirm(&self, broker: &Broker, time: Duration) -> Result<(), ServiceError> {
        let _one_at_a_time = self.confirming.lock().await;
        if !self.is_confirmed_within(time) {
            let begun = Instant::now();
            broker.node().confirmed_metadata().await?;
            *lock(&self.confirmed) = Some(begun);
        }
        Ok(())
    }
}

pub(crate) fn cut_off() -> AmqpError {
    ReplyCode::ConnectionForced.because("this node cannot reach the controller")
}

/// The topology, including every change that has been answered on any node.
pub(crate) async fn current_topology(broker: &Broker) -> Result<Arc<Topology>, AmqpError> {
    let sessions = &broker.state::<Amqp>().sessions;
    if !sessions.is_confirmed_within(LEASE) {
        let confirmed = async {
            while sessions.confirm(broker, LEASE).await.is_err() {
                sleep(RENEW_INTERVAL / 10).await;
            }
        };
        Box::pin(timeout(CUT_OFF_TIMEOUT, confirmed)).await.map_err(|_| cut_off())?;
    }
    Ok(known_topology(broker))
}

/// Makes a change. One that fails or changes nothing needs no request to the controller.
pub(crate) async fn change(broker: &Arc<Broker>, change: Change) -> Result<(), AmqpError> {
    change_as(broker, change, None).await
}

/// Like `change`, with the user on whose behalf the new binding or alternate exchange forwards messages.
pub(super) async fn change_as(
    broker: &Arc<Broker>,
    change: Change,
    author: Option<Author>,
) -> Result<(), AmqpError> {
    if !has_effect(broker, &change).await? {
        return Ok(());
    }
    match author {
        Some(author) => request(broker, AuthoredChange { change, author }).await,
        None => request(broker, change).await,
    }
}

pub(super) async fn has_effect(broker: &Broker, change: &Change) -> Result<bool, AmqpError> {
    let mut plan = Plan::new(&*current_topology(broker).await?, 0);
    plan.apply(change.clone()).map(|()| !plan.edits.is_empty())
}

/// Sends a change to the controller, and waits until all nodes use it.
pub(super) async fn request(
    broker: &Arc<Broker>,
    call: impl Call<Response = Committed>,
) -> Result<(), AmqpError> {
    let (changed, offset) = call.send_with_retries(broker, RouteTarget::Controller).await?;
    let image = broker.node().metadata();
    let deadline = Instant::now() + LEASE;
    let others = image.brokers.keys().filter(|node| **node != broker.node_id).map(async |node| {
        let may_have_lease = || {
            broker.node().ended_ago(*node).is_none()
                && broker.node().last_heard_ago(*node).is_some_and(|silence| silence < LEASE)
        };
        while may_have_lease() && (Apply { offset }).send(broker, RouteTarget::Node(*node)).await.is_err() {
            sleep(RENEW_INTERVAL / 10).await;
        }
    });
    let _ = timeout_at(deadline, join_all(others.collect::<Vec<_>>())).await;
    apply(broker, offset).await?;
    changed
}

/// Waits until this node's metadata has reached `offset`.
pub(super) async fn apply(broker: &Broker, offset: i64) -> Result<(), ServiceError> {
    let retries = RetryBackoff::new();
    for attempt in 0.. {
        match attempt {
            _ if broker.node().metadata().next_offset >= offset => break,
            0..100 => sleep(Duration::from_millis(1)).await,
            _ => retries.back_off(ErrorCode::RequestTimedOut.into()).await?,
        }
    }
    // Decoding the new topology signals `changes`, if existing consumers may be affected.
    known_topology(broker);
    Ok(())
}

/// Renews the lease while this node has connections, and releases what its ended connections and consumers still own.
pub(crate) async fn watch(broker: Weak<Broker>) {
    let mut known = Arc::default();
    let mut releasing = tokio::task::JoinSet::new();
    let mut known_access = Arc::default();
    loop {
        sleep(RENEW_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let sessions = &broker.state::<Amqp>().sessions;
        if !lock(&sessions.alive).is_empty() {
            let _ = timeout(LEASE, sessions.confirm(&broker, RENEW_INTERVAL / 2)).await;
        }
        let topology = known_topology(&broker);
        let node = broker.node_id;
        let access = Arc::clone(&broker.node().metadata().access);
        if !Arc::ptr_eq(&known, &topology) || !Arc::ptr_eq(&known_access, &access) {
            known = Arc::clone(&topology);
            known_access = access;
            sessions.changes.send_replace(());
        }
        let own = topology.owned.range(Owner { node, id: 0 }..=Owner { node, id: u64::MAX });
        let ended: Vec<_> = own.map(|(owner, _)| *owner).filter(|owner| is_gone(&broker, *owner)).collect();
        releasing.try_join_next();
        if !ended.is_empty() && releasing.is_empty() {
            // After a failure, the next round finds them again.
            releasing.spawn(async move { _ = change(&broker, Change::Release(ended)).await });
        }
    }
}
