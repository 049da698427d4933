//! The parts of a `Broker` that only the service's crates may use: its replicas, and what the modules above it add at
//! startup. Those add their state, their background tasks, and their implementations of the traits that lower modules call.

use std::{
    any::{Any, TypeId, type_name},
    sync::{Arc, Weak, atomic::Ordering},
};

use alluvium_protocol::Str;
use alluvium_tracing::Exporter;
use futures_util::{FutureExt, future::BoxFuture};
use replication::{Node, NodeId, metadata::BrokerInfo, supervise};

use super::{Broker, BrokerAddress, live_config::LiveConfig};
use crate::{
    accounting::Accounting,
    memory::{pools::Pool, rejections::Rejections},
    partitions::Partitions,
    tasks,
};

/// `alluvium_service` does not export this trait, so a front end cannot call these methods.
pub trait BrokerInternals {
    /// The replication node, which owns the cluster metadata and the local replicas.
    fn node(&self) -> &Arc<Node>;

    /// Looks up partitions by topic name or topic ID.
    fn partitions(&self) -> &Partitions;

    fn live_config(&self) -> &Arc<LiveConfig>;

    fn accounting(&self) -> &Accounting;

    fn rejections(&self) -> &Arc<Rejections>;

    /// Set with `otlp.endpoint`.
    fn exporter(&self) -> Option<&Exporter>;

    /// A module's state.
    ///
    /// # Panics
    /// If the module is not registered.
    fn state<T: Any>(&self) -> &T;

    /// The implementations of a trait, in the order of their registration.
    fn extensions<T: ?Sized + 'static>(&self) -> &[&'static T];

    /// Replaces any earlier state of this type.
    fn set_state<T: Any + Send + Sync>(&mut self, state: T);

    fn extend<T: ?Sized + Sync + 'static>(&mut self, extension: &'static T);

    fn add_meter(&mut self, pool: Pool, meter: Meter);

    /// The bytes in use of each pool.
    fn memory_usage(&self) -> impl Iterator<Item = (Pool, usize)>;

    /// Adds a loop that is restarted if it panics. It must end when the broker is dropped.
    fn add_task<F>(&mut self, name: &'static str, run: fn(Weak<Broker>) -> F)
    where
        F: Future<Output = ()> + Send + 'static;

    fn spawn_tasks(self: &Arc<Self>);

    /// The other nodes that are alive.
    fn live_peers(&self) -> Vec<NodeId>;

    /// A runtime for an operation that did not arrive on a Kafka connection. The workers take turns.
    fn worker(&self) -> &replication::Worker;

    /// The address that `broker` advertises for a listener. `listener` is an index into the local broker's listeners.
    /// On another broker, the listener with the same name is used. Returns `None` if `broker` has no such listener.
    fn address_of(&self, broker: &BrokerInfo, listener: usize) -> Option<BrokerAddress>;
}

impl BrokerInternals for Broker {
    fn node(&self) -> &Arc<Node> {
        &self.node
    }

    fn partitions(&self) -> &Partitions {
        &self.partitions
    }

    fn live_config(&self) -> &Arc<LiveConfig> {
        &self.live_config
    }

    fn accounting(&self) -> &Accounting {
        &self.accounting
    }

    fn rejections(&self) -> &Arc<Rejections> {
        &self.rejections
    }

    fn exporter(&self) -> Option<&Exporter> {
        self.exporter.as_ref()
    }

    fn state<T: Any>(&self) -> &T {
        self.registry.get().unwrap_or_else(|| panic!("{} is not registered", type_name::<T>()))
    }

    fn extensions<T: ?Sized + 'static>(&self) -> &[&'static T] {
        self.registry.get::<Vec<&T>>().map_or(&[], Vec::as_slice)
    }

    fn set_state<T: Any + Send + Sync>(&mut self, state: T) {
        let id = TypeId::of::<T>();
        match self.registry.position(id) {
            Ok(at) => self.registry.values[at].1 = Box::new(state),
            Err(at) => self.registry.values.insert(at, (id, Box::new(state))),
        }
    }

    fn extend<T: ?Sized + Sync + 'static>(&mut self, extension: &'static T) {
        self.set_state([self.extensions(), &[extension]].concat());
    }

    fn add_meter(&mut self, pool: Pool, meter: Meter) {
        self.registry.meters.push((pool, meter));
    }

    fn memory_usage(&self) -> impl Iterator<Item = (Pool, usize)> {
        self.registry.meters.iter().map(|(pool, meter)| (*pool, meter(self)))
    }

    fn add_task<F>(&mut self, name: &'static str, run: fn(Weak<Self>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.registry.tasks.push((name, Arc::new(move |broker| run(broker).boxed())));
    }

    fn spawn_tasks(self: &Arc<Self>) {
        for (name, run) in self.registry.tasks.iter().cloned() {
            let broker = Arc::downgrade(self);
            tasks::spawn(supervise(name, move || run(Weak::clone(&broker))));
        }
    }

    fn live_peers(&self) -> Vec<NodeId> {
        let is_live_peer = |node: &NodeId| *node != self.node_id && self.node.is_alive(*node);
        self.node.metadata().brokers.keys().copied().filter(is_live_peer).collect()
    }

    fn worker(&self) -> &replication::Worker {
        let workers = self.node.workers();
        &workers[self.next_worker.fetch_add(1, Ordering::Relaxed) % workers.len()]
    }

    fn address_of(&self, broker: &BrokerInfo, listener: usize) -> Option<BrokerAddress> {
        let own = &self.endpoints[listener];
        let (host, port) = if broker.id == self.node_id {
            (&own.host, own.port)
        } else {
            let (_, host, port) = broker.endpoints.iter().find(|(name, ..)| *name == own.listener)?;
            (host, *port)
        };

        let rack = broker.rack.as_deref().map(Str::from);
        Some(BrokerAddress { node_id: broker.id, host: host.as_str().into(), port: port.into(), rack })
    }
}

#[cfg(test)]
impl Broker {
    pub(crate) fn keep_only_task(&mut self, name: &str) {
        self.registry.tasks.retain(|(task_name, _)| *task_name == name);
    }
}

/// Returns the bytes of a pool that are in use.
type Meter = fn(&Broker) -> usize;
type Task = Arc<dyn Fn(Weak<Broker>) -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Default)]
pub(super) struct Registry {
    /// Sorted by type.
    values: Vec<(TypeId, Box<dyn Any + Send + Sync>)>,
    tasks: Vec<(&'static str, Task)>,
    meters: Vec<(Pool, Meter)>,
}

impl Registry {
    fn position(&self, id: TypeId) -> Result<usize, usize> {
        self.values.binary_search_by_key(&id, |(id, _)| *id)
    }

    fn get<T: Any>(&self) -> Option<&T> {
        let at = self.position(TypeId::of::<T>()).ok()?;
        let (_, value) = &self.values[at];
        value.downcast_ref()
    }
}
