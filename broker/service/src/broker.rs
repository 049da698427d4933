//! The state that all modules share.

pub(crate) mod options;
mod tasks;

use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use alluvium_config::Config;
use alluvium_protocol::Str;
pub use options::node_options;
use replication::{Node, metadata::BrokerInfo};

pub use crate::context::Context;
use crate::{
    access::quotas::Quotas,
    amqp::Amqp,
    clock::Clock,
    groups::Groups,
    keys::Keys,
    limits::Limits,
    memory::{Budget, state::StateMemory},
    metrics::Metrics,
    monitoring::Monitor,
    partitions::Partitions,
    queues::Queues,
    schemas::Schemas,
    stopping::Stopping,
    transactions::Transactions,
};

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
    pub(crate) lanes: crate::append::batcher::Lanes,
    pub(crate) shared_batches: crate::append::shared_batches::SharedBatches,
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
            exporter: self::options::exporter(&config, &metrics),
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
