//! The coordinator runtime: runs one replicated state machine for each partition of an internal topic.
//!
//! ```text
//! request -> StateMachine::handle (in memory) -> records -> Partition::append ---> committed
//!                    |                                                                 |
//!                    +--> responses, attached to the newest uncommitted append --------+--> sent
//! ```
//! Operations are pipelined. Each takes effect when its records are appended, and every response, even to a
//! read, waits until all earlier records are committed. If an append fails, the in-memory state is ahead of the
//! log, so the state is discarded, waiting requests fail with NOT_COORDINATOR (clients then rediscover the
//! coordinator), and the partition is reloaded. The same happens after a panic, which may have left the state
//! inconsistent. Requests also fail with NOT_COORDINATOR if their append is not committed within
//! `COMMIT_TIMEOUT`, but the state is kept, because the append may still commit.
//!
//! The state is valid for one leader epoch. It is discarded as soon as that epoch ends, and a new leader loads it without
//! waiting for a request (`kinds::follow_cluster`).
//!
//! The log's size is limited by *rewrites* instead of compaction. When the log grows beyond `rewrite_above`, the
//! coordinator appends a snapshot of its live state as ordinary records. Once the whole snapshot is committed, the
//! records before the snapshot are trimmed. Failover time therefore depends on the size of the state, not on the age of
//! the cluster.
//!
//! Invariants: records are appended in operation order (under the same lock); no response exposes uncommitted state;
//! only one task at a time loads a partition.
//!
//! Reading order: `state_machine`, this file (finds or starts a coordinator), `host` (takes requests), `active` (appends,
//! responses and rewrites), `task` (commits and timers), `load`.

mod active;
mod batches;
mod host;
pub mod kinds;
mod load;
pub(crate) mod memory;
mod state_machine;
mod task;

use std::{
    collections::{HashMap, hash_map::Entry},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use consumer_groups::{Idle, Outcome, assigned::PartitionId, partition_for};
use replication::Partition;
use uuid::Uuid;

pub(crate) use self::{batches::batches, host::Host, state_machine::StateMachine};
use crate::{
    broker::{Broker, BrokerInternals},
    context::Context,
    partitions::Lookup,
    tasks,
};

/// Delay before reloading after the coordinator's task panics. It is long because every panic is logged.
const PANIC_DELAY: Duration = Duration::from_secs(10);

pub fn register(broker: &mut Broker) {
    memory::register(broker);
    if broker.config().peers.is_some() {
        broker.add_task("coordinator loading", kinds::follow_cluster);
    }
}

/// Why a coordinator cannot serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// This node is not, or is no longer, the coordinator for the requested ID.
    Remote,
    /// The coordinator is still reading its partition.
    Loading,
    /// The coordinator's partition cannot be read, or there is no memory for more state.
    Unavailable,
}

/// This node's coordinators for the partitions of one internal topic.
pub(crate) struct Coordinators<M: StateMachine> {
    pub(crate) panic_delay: Duration,
    topic: &'static str,
    empty: Arc<dyn Fn() -> M + Send + Sync>,
    hosts: Arc<Mutex<Hosts<M>>>,
}

/// The running coordinators, keyed by topic ID and partition index. The topic ID is needed because a topic may be
/// deleted and recreated.
type Hosts<M> = HashMap<PartitionId, Arc<Host<M>>>;

impl<M: StateMachine> Coordinators<M> {
    /// Each coordinator starts lazily, on its first request or on a call to `Coordinators::all`. The `empty` closure
    /// creates a coordinator's initial state machine.
    pub(crate) fn new(topic: &'static str, empty: impl Fn() -> M + Send + Sync + 'static) -> Self {
        Self { panic_delay: PANIC_DELAY, topic, empty: Arc::new(empty), hosts: Arc::default() }
    }

    /// The coordinator of a group or a transactional id.
    ///
    /// # Errors
    /// [`Rejection::Remote`].
    pub(crate) fn of(&self, broker: &Broker, id: &str) -> Result<Arc<Host<M>>, Rejection> {
        let topic = broker.partitions.topic(self.topic).ok_or(Rejection::Remote)?;
        let count = i32::try_from(topic.info.partitions.len()).unwrap_or(i32::MAX);
        self.at(broker, partition_for(id, count))
    }

    /// The coordinator of a partition.
    ///
    /// # Errors
    /// [`Rejection::Remote`].
    pub(crate) fn at(&self, broker: &Broker, index: i32) -> Result<Arc<Host<M>>, Rejection> {
        let topic = broker.partitions.topic(self.topic).ok_or(Rejection::Remote)?;
        match broker.partitions.partition(&topic, index) {
            Lookup::Here(partition)
                if !partition.has_remote_leader() && !broker.node.may_be_replaced(&partition) =>
            {
                self.host(broker, topic.info.id, index, partition).ok_or(Rejection::Remote)
            }
            Lookup::Here(_) | Lookup::Remote | Lookup::Unknown => Err(Rejection::Remote),
        }
    }

    /// Returns all coordinators on this node, starting those that are not running yet.
    pub(crate) fn all(&self, broker: &Broker) -> Vec<Arc<Host<M>>> {
        let Some(topic) = broker.partitions.topic(self.topic) else { return Vec::new() };
        let count = i32::try_from(topic.info.partitions.len()).unwrap_or(i32::MAX);

        let mut hosts = Vec::new();
        for index in 0..count {
            if let Lookup::Here(partition) = broker.partitions.partition(&topic, index)
                && !partition.has_remote_leader()
                && let Some(host) = self.host(broker, topic.info.id, index, partition)
            {
                hosts.push(host);
            }
        }
        hosts
    }

    /// Sums a value over all loaded coordinators.
    pub(crate) fn sum(&self, value: fn(&M) -> usize) -> usize {
        let hosts: Vec<_> = lock(&self.hosts).values().cloned().collect();
        let mut sum = 0;
        for host in &hosts {
            host.read(|machine| sum += value(machine));
        }
        sum
    }

    /// Calls `configure` with each loaded state that `is_outdated`, and the current time.
    pub(crate) fn configure(&self, is_outdated: impl Fn(&M) -> bool, configure: impl Fn(&mut M, i64)) {
        let hosts: Vec<_> = lock(&self.hosts).values().cloned().collect();
        for host in hosts {
            let mut needs_change = false;
            host.read(|machine| needs_change = is_outdated(machine));
            if needs_change {
                host.change(|machine, now_ms| {
                    configure(machine, now_ms);
                    Outcome::default()
                });
            }
        }
    }

    /// Removes the oldest of what is `idle` in any coordinator, until that adds up to `bytes`. Returns what was removed.
    pub(crate) fn evict_oldest(
        &self,
        bytes: usize,
        idle: impl Fn(&M) -> Vec<Idle>,
        evict: impl Fn(&mut M, &Idle, i64, &mut Outcome<M::Response>) -> bool,
    ) -> Vec<Idle> {
        let hosts: Vec<_> = lock(&self.hosts).values().cloned().collect();
        let mut candidates = Vec::new();
        for (at, host) in hosts.iter().enumerate() {
            host.read(|machine| candidates.extend(idle(machine).into_iter().map(|idle| (idle, at))));
        }
        candidates.sort_unstable();

        let mut chosen = vec![Vec::new(); hosts.len()];
        let mut left = bytes;
        for (idle, at) in candidates {
            if left == 0 {
                break;
            }
            left = left.saturating_sub(idle.bytes);
            chosen[at].push(idle);
        }

        let mut evicted = Vec::new();
        for (host, chosen) in hosts.iter().zip(chosen).filter(|(_, chosen)| !chosen.is_empty()) {
            host.change(|machine, now_ms| {
                let mut outcome = Outcome::default();
                evicted.extend(chosen.into_iter().filter(|idle| evict(machine, idle, now_ms, &mut outcome)));
                outcome
            });
        }
        evicted
    }

    /// Checks the coordinator memory limit for a request on the group or transactional ID `id`. `growth` estimates how
    /// many bytes of state the request adds.
    pub(crate) fn admit(
        &self,
        broker: &Broker,
        context: &Context,
        id: &str,
        growth: impl FnOnce(&M) -> usize,
    ) -> Result<(), Rejection> {
        let mut bytes = 0;
        if let Ok(host) = self.of(broker, id) {
            host.read(|machine| bytes = growth(machine));
        }
        memory::admit(broker, context, bytes)
    }

    /// Stops the coordinators of a deleted topic.
    pub(crate) fn end_of(&self, topic: Uuid) {
        let hosts = lock(&self.hosts);
        let ending: Vec<_> =
            hosts.iter().filter(|(id, _)| id.topic_id == topic).map(|(_, host)| Arc::clone(host)).collect();
        drop(hosts);
        for host in ending {
            host.end();
        }
    }

    /// How many coordinators there are, loaded or not.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        lock(&self.hosts).len()
    }

    /// Returns or starts the coordinator of a replica. `None` if the replica has been replaced.
    fn host(
        &self,
        broker: &Broker,
        topic: Uuid,
        index: i32,
        partition: Arc<Partition>,
    ) -> Option<Arc<Host<M>>> {
        let id = PartitionId::new(topic, index);
        let mut hosts = lock(&self.hosts);

        // If the partition was reassigned away from this node and then back, the node has a new replica. The old
        // replica's coordinator can no longer serve requests, so remove that coordinator.
        if let Entry::Occupied(old) = hosts.entry(id)
            && !Arc::ptr_eq(&old.get().partition, &partition)
        {
            // The caller may be the one that holds the old replica.
            let current = broker.node.partition(topic, index)?;
            if !Arc::ptr_eq(&current, &partition) {
                return None;
            }
            old.remove().end();
        }

        let host = hosts.entry(id).or_insert_with(|| self.start_host(broker, partition));
        Some(Arc::clone(host))
    }

    /// Creates a coordinator and spawns its task. The task is restarted after a panic. When it returns, the coordinator
    /// is removed from `hosts`.
    fn start_host(&self, broker: &Broker, partition: Arc<Partition>) -> Arc<Host<M>> {
        let host = Arc::new(Host::new(broker, partition, Arc::clone(&self.empty)));

        let running = Arc::clone(&host);
        let hosts = Arc::clone(&self.hosts);
        let panic_delay = self.panic_delay;
        tasks::spawn_on(host.partition.runtime(), async move {
            while let Err(error) = tasks::spawn(Arc::clone(&running).run()).await
                && error.is_panic()
            {
                tracing::error!(partition = ?running.partition, "reloading the coordinator: {error}");
                running.end();
                tokio::time::sleep(panic_delay).await;
            }
            lock(&hosts).retain(|_, host| !Arc::ptr_eq(host, &running));
        });
        host
    }
}

impl<M: StateMachine> fmt::Debug for Coordinators<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Coordinators").field("topic", &self.topic).finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
