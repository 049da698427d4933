//! What every request handler gets: the [`Broker`], and the [`Context`] of its request.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use alluvium_protocol::Str;
use alluvium_security::{Principal, StoredUser};
use replication::{Node, metadata::BrokerInfo};

use crate::{
    access::quotas::Quotas, budget::Budget, clock::Clock, config::Config, coordinators::memory::StateMemory,
    groups::Groups, limits::Limits, metrics::Metrics, partitions::Partitions, queues::Queues,
    stopping::Stopping, transactions::Transactions,
};

/// The state that all handlers share; a server makes one.
pub struct Broker {
    /// The settings.
    pub config: Config,
    /// Wall and monotonic time.
    pub clock: Clock,
    /// Topics and partitions.
    pub node: Arc<Node>,
    /// Partitions by name and id.
    pub partitions: Partitions,
    /// Metrics.
    pub metrics: Metrics,
    /// Limits the bytes of requests in memory.
    pub budget: Budget,
    /// Limits the state of the coordinators.
    pub state_memory: StateMemory,
    /// Limits the producer state of the replicas.
    pub producer_memory: StateMemory,
    /// Connections of each authenticated user.
    pub user_connections: crate::access::connections::ByUser,
    /// Locked from the check of the system's limits until the new topics exist, so that concurrent creations cannot exceed the limits
    /// together.
    pub creations: tokio::sync::Mutex<()>,
    /// What the operating system allows.
    pub limits: Limits,
    /// The address that each listener advertises to its clients, in the order of the settings' listeners.
    pub endpoints: Vec<Endpoint>,
    /// Signals that the server stops.
    pub stopping: Arc<Stopping>,
    /// The consumer groups that this node coordinates.
    pub groups: Groups,
    /// The queues of the partitions that this node leads.
    pub queues: Queues,
    /// The transactions that this node coordinates.
    pub transactions: Transactions,
    /// The runtime of handlers and coordinators.
    pub runtime: tokio::runtime::Handle,
    /// How much of their quotas clients have used.
    pub quotas: Quotas,
    /// Handles an encoded request on this node. Startup installs it.
    pub local: std::sync::OnceLock<LocalHandler>,
}

impl Broker {
    /// Everything that handlers share, over a node that has started.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn new(
        config: Config,
        clock: Clock,
        node: Arc<Node>,
        endpoints: Vec<Endpoint>,
        limits: Limits,
        stopping: Arc<Stopping>,
        metrics: Metrics,
    ) -> Self {
        Self {
            partitions: Partitions::new(Arc::clone(&node), config.node_id, config.log_defaults.clone()),
            metrics,
            budget: Budget::new(crate::limits::memory_budget(&config)),
            state_memory: StateMemory::new(crate::limits::coordinator_memory(&config)),
            producer_memory: StateMemory::new(crate::limits::coordinator_memory(&config) / 2),
            user_connections: Default::default(),
            creations: tokio::sync::Mutex::default(),
            groups: Groups::new(&config, &clock, &node),
            queues: Queues::default(),
            transactions: Transactions::new(&config),
            runtime: tokio::runtime::Handle::current(),
            quotas: Quotas::new(config.security.quota_burst),
            local: Default::default(),
            config,
            clock,
            node,
            limits,
            endpoints,
            stopping,
        }
    }

    /// The address that `broker` advertises for its listener with the same name as ours at position `listener`. None if it has no such
    /// listener; this broker has each of them.
    pub fn reached(&self, broker: &BrokerInfo, listener: usize) -> Option<(Str, i32)> {
        let own = &self.endpoints[listener];
        if broker.id == self.config.node_id {
            return Some((Str::from(own.host.as_str()), i32::from(own.port)));
        }
        let (_, host, port) = broker.endpoints.iter().find(|(name, ..)| *name == own.listener)?;
        Some((Str::from(host.as_str()), i32::from(*port)))
    }
}

/// The address that a listener advertises to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The listener's name.
    pub listener: String,
    /// Host.
    pub host: String,
    /// Port.
    pub port: u16,
}

/// What a handler knows of the request besides its body.
#[derive(Clone, Debug)]
pub struct Context {
    /// Who the client is.
    pub principal: Principal,
    /// The same, if it signed in with a stored credential.
    pub stored_user: Option<StoredUser>,
    /// Name of the API.
    pub api: &'static str,
    /// Version of the API that the client used.
    pub version: i16,
    /// The client's own name; empty if it gave none.
    pub client_id: Str,
    /// Software name and version, if the client sent them on this connection (ApiVersions v3).
    pub software: Str,
    /// Position of the listener in [`Broker::endpoints`].
    pub listener: usize,
    /// The client's address.
    pub peer: SocketAddr,
    /// Bytes of the request.
    pub frame_bytes: usize,
    /// Whether another broker passed the request on.
    pub is_passed_on: bool,
    /// Whether that broker asks on its own behalf, so that no ACL counts.
    pub is_of_a_broker: bool,
    /// How long the broker has worked for the connection since the last request; none once it is known to have no quota `request_percentage`.
    pub worked: Option<Duration>,
    /// How long the client has to wait after this request because of that quota.
    pub delay: Duration,
}

impl Context {
    /// Whose limits count. A client without authentication is known by its IP address.
    pub fn user_or_address(&self) -> String {
        match self.principal.is_anonymous() {
            true => self.peer.ip().to_string(),
            false => self.principal.as_str().to_owned(),
        }
    }

    /// Whether the client's user was deleted after the sign-in.
    pub fn is_deleted(&self, broker: &Broker) -> bool {
        self.stored_user.as_ref().is_some_and(|user| user.is_deleted(&broker.node.metadata().access))
    }

    /// The context of a connection that has sent nothing yet.
    pub fn new(peer: SocketAddr, listener: usize) -> Self {
        let (client_id, software) = (Str::default(), Str::default());
        Self {
            principal: Principal::anonymous(),
            api: "",
            version: 0,
            client_id,
            software,
            listener,
            peer,
            frame_bytes: 0,
            is_passed_on: false,
            is_of_a_broker: false,
            stored_user: None,
            worked: Some(Duration::ZERO),
            delay: Duration::ZERO,
        }
    }
}

pub type LocalHandler = Box<
    dyn Fn(Context, bytes::Bytes) -> futures_util::future::BoxFuture<'static, bytes::Bytes> + Send + Sync,
>;
