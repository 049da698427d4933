//! The MQTT connections of this node. One is listed from before it claims its session until it has released it.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use alluvium_clock::entropy;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    lock,
};
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;
use uuid::Uuid;

use super::Mqtt;

/// Why the broker ends a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    TakenOver,
    /// The coordinator has ended the connection while this node was silent, or the messages cannot be read.
    SessionLost,
    /// The session has borrowed memory from another pool, which needs it now.
    Memory,
}

#[derive(Default)]
pub(crate) struct Connection {
    pub(crate) eviction: SetOnce<Eviction>,
    /// The topic and offset of the record with which it has claimed its session.
    pub(crate) claim: OnceLock<(Uuid, i64)>,
    /// The size of its subscriptions, if they exceeded their pool when it resumed them.
    pub(super) borrowed_bytes: AtomicUsize,
    released: SetOnce<()>,
}

#[derive(Default)]
pub(crate) struct Connections {
    by_id: Mutex<HashMap<u64, Arc<Connection>>>,
    /// Whether the cluster has its maximum of sessions.
    pub(crate) is_full: AtomicBool,
}

/// The coordinator's roll call: the connections of one node that own a session, according to the records below `end` in
/// the sessions topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Roll {
    pub(crate) topic: Uuid,
    pub(crate) end: i64,
    pub(crate) connections: HashSet<u64>,
    pub(crate) is_full: bool,
}

/// Dropping it removes the connection from the list.
pub(crate) struct Registration {
    broker: Arc<Broker>,
    pub(crate) id: u64,
    pub(crate) connection: Arc<Connection>,
}

impl Registration {
    pub(crate) fn new(broker: &Arc<Broker>) -> Self {
        let id = entropy();
        let connection = Arc::default();
        lock(&broker.state::<Mqtt>().connections.by_id).insert(id, Arc::clone(&connection));
        Self { broker: Arc::clone(broker), id, connection }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.broker.state::<Mqtt>().connections.by_id).remove(&self.id);
        let _ = self.connection.released.set(());
    }
}

impl Connections {
    /// Ends a connection, and waits until it has released its session.
    pub(super) async fn take_over(&self, id: u64) {
        let Some(connection) = lock(&self.by_id).get(&id).cloned() else { return };
        let _ = connection.eviction.set(Eviction::TakenOver);
        connection.released.wait().await;
    }

    /// Ends connections that have borrowed `bytes` together, and returns their number.
    pub(super) fn evict_borrowers(&self, mut bytes: usize) -> usize {
        let mut count = 0;
        for connection in lock(&self.by_id).values() {
            let borrowed = connection.borrowed_bytes.load(Ordering::Relaxed).min(bytes);
            bytes -= borrowed;
            if borrowed > 0 && connection.eviction.set(Eviction::Memory).is_ok() {
                count += 1;
            }
        }
        count
    }

    /// Ends the connections that have lost their sessions, and returns those of the roll that do not exist.
    pub(super) fn compare(&self, Roll { topic, end, mut connections, is_full }: Roll) -> HashSet<u64> {
        self.is_full.store(is_full, Ordering::Relaxed);
        for (id, connection) in &*lock(&self.by_id) {
            let is_listed = connections.remove(id);
            // A claim from `end` on is too recent for the roll.
            if !is_listed
                && connection.claim.get().is_some_and(|(own, offset)| *own != topic || *offset < end)
            {
                let _ = connection.eviction.set(Eviction::SessionLost);
            }
        }
        connections
    }
}
