//! Limits the number of open connections.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
};

use alluvium_security::{Principal, log_limit::WarningLimiter};
use tokio::time::Instant;

use super::idle;
use crate::{
    broker::{Broker, BrokerInternals},
    lock,
    memory::pools::{CONNECTION_BYTES, Pool},
};

/// Connection counts per client IP address, across all listeners.
pub type ByAddress = Arc<Mutex<HashMap<IpAddr, usize>>>;

/// A guard that counts one open connection toward the per-IP and broker-wide limits until dropped.
pub struct ConnectionSlot {
    broker: Arc<Broker>,
    by_address: ByAddress,
    address: IpAddr,
}

/// Enforces the connection limits for one listener.
pub struct Admission {
    broker: Arc<Broker>,
    by_address: ByAddress,
    begun: Instant,
    rejections: WarningLimiter,
}

impl Admission {
    pub fn new(broker: &Arc<Broker>, by_address: ByAddress) -> Self {
        Self {
            broker: Arc::clone(broker),
            by_address,
            begun: broker.clock.instant(),
            rejections: WarningLimiter::default(),
        }
    }

    /// Counts an accepted connection and returns the client's canonical address. Returns `None` if a limit is reached;
    /// the caller must then close the connection.
    pub fn admit(&self, peer: SocketAddr) -> Option<(SocketAddr, ConnectionSlot)> {
        let broker = &self.broker;
        // A socket bound to `::` reports IPv4 clients as mapped addresses, such as ::ffff:127.0.0.1.
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        broker.metrics.connections_accepted.inc();

        match ConnectionSlot::take(broker, &self.by_address, peer.ip()) {
            Ok(slot) => Some((peer, slot)),
            Err(limit) => {
                broker.metrics.connections_closed.with_label_values(&["limit"]).inc();
                if let Some(more) = self.rejections.try_log(broker.clock.instant() - self.begun) {
                    tracing::warn!(target: "alluvium::connection", %peer, more, "connection rejected: {limit}");
                }
                None
            }
        }
    }
}

impl ConnectionSlot {
    /// Acquires a connection slot. The error names the limit that was reached and the setting to change.
    fn take(broker: &Arc<Broker>, by_address: &ByAddress, address: IpAddr) -> Result<Self, String> {
        // Ports accept on different threads, and share this lock. It also covers the broker-wide count, from its check
        // to its increment, so that two ports cannot both take the last slot.
        let mut counts = by_address.lock().unwrap_or_else(PoisonError::into_inner);
        check_broker_limits(broker).inspect_err(|_| count_rejection(broker, "broker"))?;

        let count = counts.entry(address).or_default();
        let max = broker.config().max_connections_per_ip;
        if *count >= max {
            count_rejection(broker, "address");
            return Err(format!("max.connections.per.ip={max} reached for this address"));
        }
        *count += 1;
        broker.metrics.connections.inc();
        Ok(Self { broker: Arc::clone(broker), by_address: Arc::clone(by_address), address })
    }
}

/// `limit` is the value of the metric's label.
pub(super) fn count_rejection(broker: &Broker, limit: &str) {
    broker.metrics.connections_rejected.with_label_values(&[limit]).inc();
}

fn check_broker_limits(broker: &Broker) -> Result<(), String> {
    let open = usize::try_from(broker.metrics.connections.get()).unwrap_or(0);
    let max = broker.config().max_connections;
    if open >= max {
        return Err(format!("max.connections={max} reached"));
    }
    let by_descriptors = broker.limits.connections();
    if open as u64 >= by_descriptors {
        return Err(format!(
            "{by_descriptors} connections are open, the maximum for a limit of {} file descriptors; raise `ulimit \
                 -n` (LimitNOFILE in a systemd unit)",
            broker.limits.descriptors
        ));
    }
    if open + idle::channel_bytes(broker) / CONNECTION_BYTES >= broker.pools.connections() {
        broker.rejections.count(Pool::Connections);
        return Err(format!(
            "{open} connections are open, which with their channels is the maximum for node.memory.bytes; raise it, or set max.connections"
        ));
    }
    Ok(())
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        // This also runs if the connection's task panics, so the slot is always released.
        if std::thread::panicking() {
            self.broker.metrics.connections_closed.with_label_values(&["panic"]).inc();
        }
        self.broker.metrics.connections.dec();
        let mut counts = self.by_address.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// Connection counts per authenticated user.
#[derive(Default)]
pub(super) struct ByUser(Mutex<HashMap<String, usize>>);

pub(super) fn count_of_user(broker: &Broker, user: &str) -> usize {
    lock(&broker.state::<ByUser>().0).get(user).copied().unwrap_or(0)
}

/// The share of a broker-wide limit that a single user may use: 90%.
pub fn per_user_limit(max: usize) -> usize {
    max - max / 10
}

/// A guard that counts as one connection of an authenticated user. Dropping the guard frees the slot.
pub struct UserConnectionSlot {
    broker: Arc<Broker>,
    pub user: String,
}

impl UserConnectionSlot {
    /// Acquires a slot for `user`, or returns `None` for an anonymous client. The error names the limit that was
    /// reached.
    pub fn take(broker: &Arc<Broker>, user: &Principal) -> Result<Option<Self>, String> {
        if user.is_anonymous() {
            return Ok(None);
        }
        let all = broker.max_connections();
        let for_channels = idle::channel_bytes_of_user(broker, user.as_str()) / CONNECTION_BYTES;
        let mut counts = lock(&broker.state::<ByUser>().0);
        let count = counts.entry(user.as_str().to_owned()).or_default();
        if *count >= per_user_limit(all) {
            count_rejection(broker, "user");
            return Err(format!(
                "the user {:?} has {count} of the broker's {all} connections (max.connections)",
                user.name()
            ));
        }
        if *count + for_channels >= per_user_limit(broker.pools.connections()) {
            count_rejection(broker, "user");
            broker.rejections.count(Pool::Connections);
            return Err(format!(
                "the connections and channels of the user {:?} have its share of their memory (node.memory.bytes)",
                user.name()
            ));
        }
        *count += 1;
        Ok(Some(Self { broker: Arc::clone(broker), user: user.as_str().to_owned() }))
    }
}

impl Drop for UserConnectionSlot {
    fn drop(&mut self) {
        let mut counts = lock(&self.broker.state::<ByUser>().0);
        let Some(count) = counts.get_mut(&self.user) else { return };
        *count -= 1;
        if *count == 0 {
            counts.remove(&self.user);
        }
    }
}
