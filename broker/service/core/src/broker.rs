//! The state that all modules share.

mod internals;
pub mod lending;
pub(crate) mod live_config;
pub(crate) mod options;

use std::sync::{Arc, atomic::AtomicUsize};

use alluvium_clock::Clock;
use alluvium_config::{Config, ConfigError};
use alluvium_protocol::Str;
use alluvium_tracing::Exporter;
use replication::{Node, NodeId};

pub use self::{internals::BrokerInternals, live_config::CurrentConfig};
use self::{internals::Registry, lending::Lending, live_config::LiveConfig};
pub use crate::context::Context;
use crate::{
    accounting::Accounting,
    limits::Limits,
    memory::{
        Budget,
        pools::{Pool, Pools},
        rejections::Rejections,
    },
    metrics::Metrics,
    partitions::Partitions,
    stopping::Stopping,
};
pub use options::node_options;

/// There is one per server. The state of a single module is found with [`BrokerInternals::state`].
pub struct Broker {
    pub node_id: NodeId,
    pub(crate) live_config: Arc<LiveConfig>,
    /// Wall and monotonic time.
    pub clock: Clock,
    /// The replication node, which owns the cluster metadata and the local replicas.
    pub(crate) node: Arc<Node>,
    /// Looks up partitions by topic name or topic ID.
    pub(crate) partitions: Partitions,
    pub metrics: Metrics,
    pub(crate) accounting: Accounting,
    pub pools: Pools,
    pub(crate) rejections: Arc<Rejections>,
    /// Limits the memory used by client requests and responses.
    pub budget: Budget,
    pub fetch_session_budget: Budget,
    /// Operating system resource limits.
    pub limits: Limits,
    /// The advertised address of each listener, in configuration order.
    pub endpoints: Vec<Endpoint>,
    /// The shutdown signal.
    pub stopping: Arc<Stopping>,
    /// Counts the calls of [`BrokerInternals::worker`].
    next_worker: AtomicUsize,
    registry: Registry,
    lending: Lending,
    /// Set with `otlp.endpoint`.
    pub(crate) exporter: Option<Exporter>,
}

impl Broker {
    /// Creates the shared state. `node` must already be running. `startup::start` completes it.
    ///
    /// # Errors
    /// The node cannot run with the cluster's settings.
    pub fn new(
        own: &Config,
        clock: Clock,
        node: Arc<Node>,
        endpoints: Vec<Endpoint>,
        limits: Limits,
        stopping: Arc<Stopping>,
        metrics: Metrics,
    ) -> Result<Self, ConfigError> {
        let live_config = Arc::new(LiveConfig::new(own, &node)?);
        let config = Arc::clone(&live_config.current(&node));
        let pools = Pools::new(&config, &limits);
        let rejections = Arc::new(Rejections::new());
        Ok(Self {
            partitions: Partitions::new(Arc::clone(&node), config.node(), config.log_defaults.clone()),
            exporter: self::options::exporter(&config, &metrics),
            metrics,
            accounting: Accounting::new(node.metadata().rack(config.node()).map(str::to_owned)),
            budget: Budget::for_requests(pools.limit(Pool::Requests), &rejections),
            fetch_session_budget: Budget::new(pools.limit(Pool::FetchSessions)),
            pools,
            rejections,
            next_worker: AtomicUsize::new(0),
            registry: Registry::default(),
            lending: Lending::default(),
            node_id: config.node(),
            live_config,
            clock,
            node,
            limits,
            endpoints,
            stopping,
        })
    }

    /// The configuration in effect. It changes at run time, so do not keep what it says.
    pub fn config(&self) -> CurrentConfig {
        self.live_config.current(&self.node)
    }

    /// For the settings that shape stored data, which do not change while the node runs.
    pub fn config_at_start(&self) -> &Config {
        &self.live_config.at_start
    }

    /// Whether the client's user or access key has been deleted since it authenticated.
    pub fn has_deleted(&self, client: &Context) -> bool {
        let Some(user) = &client.stored_user else { return false };

        let access = &self.node.metadata().access;
        user.is_deleted(access) || client.access_key.as_ref().is_some_and(|id| !access.keys.contains_key(id))
    }

    /// Counts the time for which a quota makes a client wait.
    pub fn count_throttle(&self, context: &Context, delay: std::time::Duration) {
        self.metrics.throttle(context.api, delay);
        self.accounting.count_throttle(context, delay);
    }

    /// The lowest of the limits on client connections.
    pub(crate) fn max_connections(&self) -> usize {
        let by_descriptors = usize::try_from(self.limits.connections()).unwrap_or(usize::MAX);
        self.config().max_connections.min(by_descriptors).min(self.pools.connections())
    }

    /// Sends the spans that are still buffered, and blocks for at most half a second.
    pub fn stop_tracing(&self) {
        if let Some(exporter) = &self.exporter {
            exporter.stop();
        }
    }
}

/// A broker's advertised address for the listener that a client connected to.
#[derive(Debug)]
pub struct BrokerAddress {
    pub node_id: NodeId,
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
