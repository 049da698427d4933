//! Limits the number of open connections.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
};

use alluvium_security::{Principal, log_limit::Seldom};
use tokio::time::Instant;

use crate::{broker::Broker, queues::lock};

/// Connections of each client address, over all listeners.
pub type ByAddress = Arc<Mutex<HashMap<IpAddr, usize>>>;

/// Counts one open connection, for its client's address and for the whole server, until it is dropped.
pub struct Place {
    broker: Arc<Broker>,
    by_address: ByAddress,
    address: IpAddr,
}

/// Admits the connections of one listener.
pub struct Admission {
    broker: Arc<Broker>,
    by_address: ByAddress,
    begun: Instant,
    rejections: Seldom,
}

impl Admission {
    pub fn new(broker: &Arc<Broker>, by_address: ByAddress) -> Self {
        let (broker, begun) = (Arc::clone(broker), broker.clock.instant());
        Self { broker, by_address, begun, rejections: Seldom::default() }
    }

    /// Counts an accepted connection, and returns the client's canonical address. `None`: it is over a limit, and has to be closed.
    pub fn admit(&self, peer: SocketAddr) -> Option<(SocketAddr, Place)> {
        let broker = &self.broker;
        // A socket on :: takes IPv4 as well, and calls it ::ffff:127.0.0.1.
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        broker.metrics.connections_accepted.inc();
        let place = Place::take(broker, &self.by_address, peer.ip()).inspect_err(|limit| {
            broker.metrics.connections_closed.with_label_values(&["limit"]).inc();
            if let Some(more) = self.rejections.pass(broker.clock.instant() - self.begun) {
                tracing::warn!(%peer, more, "connection closed at once: {limit}");
            }
        });
        Some((peer, place.ok()?))
    }
}

impl Place {
    /// Counts a connection in. The error names the limit that is reached, and the setting to change.
    fn take(broker: &Arc<Broker>, by_address: &ByAddress, address: IpAddr) -> Result<Self, String> {
        let open = usize::try_from(broker.metrics.connections.get()).unwrap_or(0);
        let most = broker.config.max_connections;
        if open >= most {
            return Err(format!("max.connections={most} are open"));
        }
        let by_descriptors = broker.limits.connections();
        if open as u64 >= by_descriptors {
            return Err(format!(
                "{by_descriptors} are open, which is the part of clients of this process's {} descriptors; raise `ulimit -n` \
                 (LimitNOFILE of a systemd unit)",
                broker.limits.descriptors
            ));
        }
        let mut counts = by_address.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(address).or_default();
        let most = broker.config.max_connections_per_ip;
        if *count >= most {
            return Err(format!("max.connections.per.ip={most} of this address are open"));
        }
        *count += 1;
        broker.metrics.connections.inc();
        Ok(Self { broker: Arc::clone(broker), by_address: Arc::clone(by_address), address })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        // This also runs after a panic of the connection's task, so that its place is free again.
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

/// Connections of each authenticated user.
pub type ByUser = Mutex<HashMap<String, usize>>;

/// How much of a pool of `most` one user may have.
pub fn part_of_one_user(most: usize) -> usize {
    most - most / 10
}

/// Counts one connection of an authenticated user until it is dropped.
pub struct UserPlace {
    broker: Arc<Broker>,
    pub user: String,
}

impl UserPlace {
    /// `None` for a client that has not authenticated. The error names the limit.
    pub fn take(broker: &Arc<Broker>, user: &Principal) -> Result<Option<Self>, String> {
        if user.is_anonymous() {
            return Ok(None);
        }
        let all = broker
            .config
            .max_connections
            .min(usize::try_from(broker.limits.connections()).unwrap_or(usize::MAX));
        let mut counts = lock(&broker.user_connections);
        let count = counts.entry(user.as_str().to_owned()).or_default();
        if *count >= part_of_one_user(all) {
            return Err(format!(
                "the user {:?} has {count} of the broker's {all} connections (max.connections)",
                user.name()
            ));
        }
        *count += 1;
        Ok(Some(Self { broker: Arc::clone(broker), user: user.as_str().to_owned() }))
    }
}

impl Drop for UserPlace {
    fn drop(&mut self) {
        let mut counts = lock(&self.broker.user_connections);
        if counts.get_mut(&self.user).is_some_and(|count| {
            *count -= 1;
            *count == 0
        }) {
            counts.remove(&self.user);
        }
    }
}
