//! Unloads idle queues when memory is short, so that they do not keep a busy one from being loaded.
//!
//! The node remembers enough about such a queue to leave it unloaded while its log does not grow, even if consumers wait for
//! it or its records have a time to live.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use alluvium_clock::entropy;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    lock,
};
use consumer_groups::{assigned::PartitionId, share::queue::Counts};
use imbl::ordmap::DiffItem;
use log_store::LeaderEpoch;
use replication::{FetchWaiter, Partition};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Queues, drops, memory::Level};

const INTERVAL: Duration = Duration::from_millis(500);
/// The sums of dropped records are logged once in this many intervals.
const FLUSH_ROUNDS: u64 = 4;
/// Expired entries of `Unloaded` are removed once in this many intervals.
const PRUNE_ROUNDS: u64 = 120;
/// How long a queue has to be idle, when half and when three quarters of the memory is used.
const MIN_IDLE: Duration = Duration::from_secs(10);
const MIN_IDLE_WHEN_FULL: Duration = Duration::from_secs(1);
/// An unloaded queue is remembered for between one and two times this long, because its declaration in AMQP or SQS may
/// change. An empty one is remembered ten times as long.
const RECHECK_MS: u64 = 60_000;
const MAX_REMEMBERED: usize = 200_000;

/// A queue at the time when it was unloaded.
#[derive(Clone, Copy)]
pub(super) struct Idle {
    pub(super) epoch: LeaderEpoch,
    pub(super) high_watermark: i64,
    pub(super) counts: Counts,
    /// The time until a record expires or becomes due.
    pub(super) next_event: Duration,
}

/// The queues that were unloaded as idle, by group.
#[derive(Default)]
pub(super) struct Unloaded(Mutex<HashMap<String, ByPartition>>);

/// With the time at which each entry ends.
type ByPartition = HashMap<PartitionId, (Idle, Instant)>;

impl Unloaded {
    pub(super) fn remember(&self, group: &str, id: PartitionId, idle: Idle) {
        let factor = if idle.counts.ready + idle.counts.delayed == 0 { 10 } else { 1 };
        let recheck = Duration::from_millis(factor * (RECHECK_MS + entropy() % RECHECK_MS));

        let mut all = lock(&self.0);
        if all.len() < MAX_REMEMBERED {
            all.entry(group.to_owned())
                .or_default()
                .insert(id, (idle, Instant::now() + idle.next_event.min(recheck)));
        }
    }

    /// Forgets a group's unloaded queue. `None` stands for all partitions.
    pub(super) fn forget(&self, group: &str, id: Option<PartitionId>) {
        let mut all = lock(&self.0);
        match id {
            Some(id) => {
                if let Some(partitions) = all.get_mut(group) {
                    partitions.remove(&id);
                }
            }
            None => _ = all.remove(group),
        }
    }

    /// The counts of an unloaded queue that cannot have changed, until when that holds, and its partition.
    pub(super) fn unchanged(
        &self,
        broker: &Broker,
        group: &str,
        id: PartitionId,
    ) -> Option<(Counts, Instant, Arc<Partition>)> {
        let (idle, until) = *lock(&self.0).get(group)?.get(&id)?;
        let partition =
            broker.partitions().replica(&*broker.partitions().topic_by_id(id.topic_id)?, id.index).ok()?;
        let offsets = partition.offsets().ok()?;

        let is_same = (offsets.epoch, offsets.high_watermark) == (idle.epoch, idle.high_watermark);
        (is_same && Instant::now() < until).then_some((idle.counts, until, partition))
    }

    pub(super) fn has_nothing_ready(&self, broker: &Broker, group: &str, id: PartitionId) -> bool {
        self.unchanged(broker, group, id).is_some_and(|(counts, ..)| counts.ready == 0)
    }

    /// Waits while all these queues are unloaded and have nothing to deliver. Returns whether that lasted until `deadline`.
    pub(super) async fn wait(
        &self,
        broker: &Broker,
        group: &str,
        partitions: &[PartitionId],
        mut deadline: Instant,
    ) -> bool {
        let is_idle = || {
            !partitions.is_empty() && partitions.iter().all(|id| self.has_nothing_ready(broker, group, *id))
        };
        if !is_idle() {
            return false;
        }

        let waiter = Arc::<FetchWaiter>::default();
        for (_, until, partition) in partitions.iter().filter_map(|id| self.unchanged(broker, group, *id)) {
            partition.wait(&waiter);
            deadline = deadline.min(until);
        }
        while is_idle() && timeout_at(deadline, waiter.wake.notified()).await.is_ok() {}
        is_idle()
    }
}

/// The background task that unloads idle queues. It also logs the sums of dropped records.
pub(super) async fn unload(broker: Weak<Broker>) {
    let mut settings = imbl::OrdMap::new();
    for round in 1_u64.. {
        sleep(INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let queues = broker.state::<Queues>();

        let before = std::mem::replace(&mut settings, broker.node().metadata().group_configs.clone());
        for DiffItem::Add(group, _) | DiffItem::Update { new: (group, _), .. } | DiffItem::Remove(group, _) in
            before.diff(&settings)
        {
            queues.unloaded.forget(group, None);
        }

        if round.is_multiple_of(FLUSH_ROUNDS) {
            drops::flush(&broker);
        }
        if round.is_multiple_of(PRUNE_ROUNDS) {
            let now = Instant::now();
            lock(&queues.unloaded.0).retain(|_, all| all.values().any(|(_, until)| *until > now));
        }

        if !queues.memory.is_below(&broker, Level::Half) {
            unload_least_active(&broker);
        }
    }
}

/// Unloads up to a quarter of the loaded queues, beginning with the one that has been idle for longest.
fn unload_least_active(broker: &Broker) {
    let queues = broker.state::<Queues>();
    let min_idle =
        if queues.memory.is_below(broker, Level::ThreeQuarters) { MIN_IDLE } else { MIN_IDLE_WHEN_FULL };
    let mut loaded: Vec<_> = lock(&queues.by_group).values().flat_map(HashMap::values).cloned().collect();
    loaded.sort_by_cached_key(|queue| queue.last_active());

    let quarter = loaded.len().div_ceil(4);
    let mut unloaded = 0;
    for queue in &loaded {
        if unloaded == quarter {
            break;
        }
        if queue.unload_if_idle(broker, min_idle) {
            unloaded += 1;
        }
    }
}
