//! The shared `Broker` state and the per-request `Context` that every request handler receives.

mod options;
mod tasks;

use std::{
    collections::HashSet,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use alluvium_protocol::Str;
use alluvium_security::{Principal, StoredUser};
pub use options::node_options;
use replication::{Node, metadata::BrokerInfo};

use crate::{
    access::quotas::Quotas, amqp::Amqp, budget::Budget, clock::Clock, coordinators::memory::StateMemory,
    groups::Groups, keys::Keys, limits::Limits, metrics::Metrics, monitoring::Monitor,
    partitions::Partitions, queues::Queues, schemas::Schemas, stopping::Stopping, transactions::Transactions,
};
use alluvium_config::Config;

/// State shared by all request handlers. There is one per server.
pub struct Broker {
    pub config: Config,
    /// Wall and monotonic time.
    pub clock: Clock,
    /// The replication node, which owns the cluster metadata and the local replicas.
    pub(crate) node: Arc<Node>,
    /// Looks up partitions by topic name or topic ID.
    pub(crate) partitions: Partitions,
    pub metrics: Metrics,
    /// The history and status that the console shows.
    pub(crate) monitor: Monitor,
    /// Limits the memory used by client requests and responses.
    pub budget: Budget,
    /// Limits the memory used by coordinator state.
    pub(crate) state_memory: StateMemory,
    /// Limits the memory used by the replicas' producer state.
    pub(crate) producer_memory: StateMemory,
    /// Connections of each authenticated user.
    pub(crate) user_connections: crate::access::connections::ByUser,
    /// Allows only one topic creation at a time. The mutex is locked before the check against OS resource limits, and
    /// held until the new topics exist. Otherwise concurrent creations could together exceed the limits.
    pub(crate) creations: tokio::sync::Mutex<()>,
    /// The topics that a request to this node is creating.
    pub(crate) claimed_creations: Mutex<HashSet<String>>,
    /// Operating system resource limits.
    pub limits: Limits,
    /// The advertised address of each listener, in configuration order.
    pub endpoints: Vec<Endpoint>,
    /// The shutdown signal.
    pub stopping: Arc<Stopping>,
    /// The consumer groups that this node coordinates.
    pub(crate) groups: Groups,
    /// The share group (queue) state of the partitions that this node leads.
    pub(crate) queues: Queues,
    /// The key indexes of the partitions that this node leads.
    pub(crate) keys: Keys,
    /// The state that the AMQP connections of this node share.
    pub(crate) amqp: Amqp,
    pub(crate) mqtt: crate::mqtt::Mqtt,
    /// The appends of AMQP and MQTT that are on their way.
    pub(crate) lanes: crate::lanes::Lanes,
    pub(crate) shared_batches: crate::operations::append::shared_batches::SharedBatches,
    pub(crate) schemas: Schemas,
    /// The transactions that this node coordinates.
    pub(crate) transactions: Transactions,
    /// Counts the calls of [`Broker::worker`].
    next_worker: AtomicUsize,
    /// Tracks client quota usage.
    pub(crate) quotas: Quotas,
    /// Set with `otlp.endpoint`.
    pub(crate) exporter: Option<alluvium_tracing::Exporter>,
}

impl Broker {
    /// Creates the shared state. `node` must already be running.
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
            exporter: crate::traces::exporter(&config, &metrics),
            metrics,
            monitor: Monitor::default(),
            budget: Budget::new(crate::limits::memory_budget(&config)),
            mqtt: crate::mqtt::Mqtt::new(crate::limits::memory_budget(&config)),
            state_memory: StateMemory::new(crate::limits::coordinator_memory(&config)),
            producer_memory: StateMemory::new(crate::limits::coordinator_memory(&config) / 2),
            user_connections: Default::default(),
            creations: tokio::sync::Mutex::default(),
            claimed_creations: Mutex::default(),
            groups: Groups::new(&config, &node),
            queues: Queues::default(),
            keys: Keys::default(),
            amqp: Amqp::default(),
            lanes: Default::default(),
            shared_batches: Default::default(),
            schemas: Schemas::default(),
            transactions: Transactions::new(&config),
            next_worker: AtomicUsize::new(0),
            quotas: Quotas::new(config.security.quota_burst),
            config,
            clock,
            node,
            limits,
            endpoints,
            stopping,
        }
    }

    /// A runtime for an operation that did not arrive on a Kafka connection. The workers take turns.
    pub(crate) fn worker(&self) -> &replication::Worker {
        let workers = self.node.workers();
        &workers[self.next_worker.fetch_add(1, Ordering::Relaxed) % workers.len()]
    }

    /// The address that `broker` advertises for a listener. `listener` is an index into the local broker's listeners.
    /// On another broker, the listener with the same name is used. Returns `None` if `broker` has no such listener.
    pub(crate) fn address_of(&self, broker: &BrokerInfo, listener: usize) -> Option<BrokerAddress> {
        let own = &self.endpoints[listener];
        let (host, port) = match broker.id == self.config.node_id {
            true => (&own.host, own.port),
            false => broker.endpoints.iter().find(|it| it.0 == own.listener).map(|it| (&it.1, it.2))?,
        };
        let rack = broker.rack.as_deref().map(Str::from);
        Some(BrokerAddress { node_id: broker.id, host: host.as_str().into(), port: port.into(), rack })
    }
}

/// A broker's advertised address for the listener that a client connected to.
#[derive(Debug)]
pub struct BrokerAddress {
    pub node_id: i32,
    pub host: Str,
    pub port: i32,
    pub rack: Option<Str>,
}

/// The address that a listener advertises to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub listener: String,
    pub host: String,
    pub port: u16,
}

/// The header fields and connection details of a request.
#[derive(Clone, Debug)]
pub struct Context {
    pub principal: Principal,
    /// The client's user, if it authenticated with a stored credential.
    pub stored_user: Option<StoredUser>,
    /// The ID of the access key with which the request is signed.
    pub(crate) access_key: Option<Arc<str>>,
    /// Name of the API.
    pub api: &'static str,
    /// The Kafka API version of the request. `i16::MAX` if the request did not use the Kafka protocol; such a request
    /// is forwarded to other nodes in the latest API version.
    pub version: i16,
    /// The client ID from the request header; empty if none was sent.
    pub client_id: Str,
    /// Software name and version, if the client sent them on this connection (ApiVersions v3).
    pub software: Str,
    /// Position of the listener in [`Broker::endpoints`].
    pub listener: usize,
    /// The client's address.
    pub peer: SocketAddr,
    /// Size of the request in bytes.
    pub frame_bytes: usize,
    /// Whether another broker forwarded the request.
    pub(crate) is_forwarded: bool,
    /// Whether a broker sent the request on its own behalf. Such requests bypass ACLs.
    pub(crate) is_broker_request: bool,
    /// Processing time spent on this connection since its last request. `None` once the client is known to have no
    /// `request_percentage` quota.
    pub worked: Option<Duration>,
    /// The throttle time that the `request_percentage` quota imposes after this request.
    pub delay: Duration,
    /// The trace context for the records that this request appends.
    pub trace: Option<crate::traces::RequestTrace>,
}

impl Context {
    /// The key for per-user limits: the principal, or the IP address of an anonymous client.
    pub fn user_or_address(&self) -> String {
        match self.principal.is_anonymous() {
            true => self.peer.ip().to_string(),
            false => self.principal.as_str().to_owned(),
        }
    }

    /// Whether the client's user or access key has been deleted since it authenticated.
    pub fn is_deleted(&self, broker: &Broker) -> bool {
        self.stored_user.as_ref().is_some_and(|user| {
            let access = &broker.node.metadata().access;
            user.is_deleted(access)
                || self.access_key.as_ref().is_some_and(|id| !access.keys.contains_key(id))
        })
    }

    /// The context of a connection that has sent nothing yet.
    pub fn new(peer: SocketAddr, listener: usize) -> Self {
        let (client_id, software) = (Str::default(), Str::default());
        Self {
            principal: Principal::anonymous(),
            api: "",
            version: i16::MAX,
            client_id,
            software,
            listener,
            peer,
            frame_bytes: 0,
            is_forwarded: false,
            is_broker_request: false,
            stored_user: None,
            access_key: None,
            worked: Some(Duration::ZERO),
            delay: Duration::ZERO,
            trace: None,
        }
    }
}
