//! Limits the memory used by idempotent and transactional producer state, which has one entry per producer and
//! partition.
//!
//! Only a partition's leader can reject a new producer, but the followers must store the producer's entry too. A leader
//! therefore goes by the fullest of the nodes that have replicas of its partitions (see `followers`).
//!
//! Under memory pressure, idle producers expire early, starting with the partitions that have the most producers. If
//! that is not enough, new producers are rejected by the same rules as coordinator state (see `StateMemory`).
//!
//! A transaction marker cannot be rejected. It creates a producer entry even if the producer wrote nothing to the
//! partition. Such marker-only entries never count against the limit, because one user could then lock out the others.
//! They have an allowance of their own, a quarter of the limit, and are removed regardless of age when they exceed it.

mod followers;

use std::{
    cmp::Reverse,
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_security::log_limit::LineLimit;
use log_store::config::{MIRROR_STATE, MirrorState};
use replication::Partition;

use self::followers::{Followers, quota};
use crate::{
    broker::{Broker, BrokerInternals},
    context::Context,
    memory::{pools::Pool, state::StateMemory},
};

/// Estimated memory per producer entry. It includes the overhead of a half-full hash table, and the copy of the entry
/// in a snapshot.
const ENTRY_BYTES: usize = 512;
/// How long a producer must be idle to be expired early, in minutes. The thresholds are tried in order until enough
/// memory is freed. The last threshold is twice the longest delivery timeout that clients use by default.
const IDLE_MINUTES: [i64; 3] = [360, 60, 10];
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) const EXHAUSTED: &str = "the broker's memory for producer state, or this user's share of it, is exhausted: reuse producers, or try again later";

struct ProducerMemory(StateMemory);

pub(super) fn register(broker: &mut Broker) {
    // The last fifth is for the entries of transaction markers.
    let limit = broker.pools.limit(Pool::Producers) / 5 * 4;
    broker.set_state(ProducerMemory(StateMemory::new(limit)));
    broker.add_meter(Pool::Producers, used);
    broker.add_task("producer memory", watch);
    followers::register(broker);
}

fn max_entries(broker: &Broker) -> usize {
    broker.state::<ProducerMemory>().0.limit() / ENTRY_BYTES
}

/// The local replicas whose entries count against the limit.
fn counted_replicas(broker: &Broker) -> Vec<Arc<Partition>> {
    let replicas = broker.node.partitions().into_iter().map(|(.., replica)| replica);
    replicas.filter(|replica| is_counted(replica)).collect()
}

/// A mirrored partition does not count, because `expire_mirrored` removes its producers.
fn is_counted(replica: &Partition) -> bool {
    replica.producer_count() > 0 && replica.mirroring().state().is_none()
}

fn entries(broker: &Broker) -> usize {
    counted_replicas(broker).iter().map(|replica| replica.producer_count()).sum()
}

/// Returns how full this node is, or a node that follows it if that is fuller. 1.0 means full.
pub fn usage(broker: &Broker) -> f64 {
    let own = entries(broker) as f64 / max_entries(broker).max(1) as f64;
    own.max(broker.state::<Followers>().usage(broker))
}

fn used(broker: &Broker) -> usize {
    let replicas = broker.node.partitions().into_iter();
    replicas
        .map(|(.., replica)| ENTRY_BYTES * (replica.producer_count() + replica.marker_only_producers()))
        .sum()
}

/// Whether the memory limit lets this producer write to the partition. Producers that the partition already knows are
/// always allowed.
pub(crate) fn admits(broker: &Broker, context: &Context, partition: &Partition, producer: i64) -> bool {
    static LINES: LineLimit = LineLimit::new(5);
    if producer < 0 || partition.knows_producer(producer) {
        return true;
    }

    let limit = broker.state::<ProducerMemory>().0.limit();
    let nodes = broker.node.metadata().brokers.len();
    // Conservatively charge the new producer's entry as if it counted against the smallest quota. The next measurement
    // of memory usage replaces this estimate.
    // A quota is the part of a node's limit that one leader may fill between two reports.
    let weight = limit / quota(limit / ENTRY_BYTES, nodes, nodes == 1).max(1);
    let count = || (usage(broker) * limit as f64) as usize;
    if broker.state::<ProducerMemory>().0.try_add(&context.user_or_address(), weight, count) {
        return true;
    }

    broker.rejections.count(Pool::Producers);
    if let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
        let replicas = broker.node.partitions().into_iter().map(|(.., replica)| replica);
        let fullest = replicas.max_by_key(|replica| replica.producer_count());
        tracing::warn!(
            user = ?context.user_or_address(),
            ?partition,
            fullest = ?fullest.as_deref().unwrap_or(partition),
            suppressed,
            "rejected a new producer: {EXHAUSTED}. To allow more, raise node.memory.bytes, or queued.max.request.bytes if that is set"
        );
    }
    false
}

/// Expires producers until at most `limit` are left, or none is idle. Returns how many expired.
fn expire_idle<P>(
    mut partitions: Vec<P>,
    limit: usize,
    count: impl Fn(&P) -> usize,
    expire: impl Fn(&P, i64),
) -> usize {
    let excess = partitions.iter().map(&count).sum::<usize>().saturating_sub(limit);
    if excess > 0 {
        partitions.sort_by_cached_key(|partition| Reverse(count(partition)));
    }

    let mut expired = 0;
    for (partition, minutes) in
        partitions.iter().flat_map(|partition| IDLE_MINUTES.map(|minutes| (partition, minutes)))
    {
        if expired >= excess {
            break;
        }
        let before = count(partition);
        // Expire producers only in partitions that exceed their equal share of the limit. A flood of producers in one
        // partition then does not affect the other partitions.
        if before > limit / partitions.len() {
            expire(partition, minutes);
            expired += before.saturating_sub(count(partition));
        }
    }
    expired
}

fn expire_marker_only(broker: &Broker) {
    let replicas = broker.node.partitions().into_iter().map(|(.., replica)| replica);
    expire_idle(
        replicas.filter(|replica| replica.marker_only_producers() > 0).collect(),
        max_entries(broker) / 4,
        |replica| replica.marker_only_producers(),
        |replica, _| replica.expire_marker_only_producers(),
    );
}

/// Expires the producers of mirrored partitions, which a mirror copies without any limit. Only their open transactions
/// are needed.
async fn expire_mirrored(broker: &Broker) {
    let is_copying = |replica: &Partition| replica.mirroring().state().is_some_and(MirrorState::is_copying);
    let mut replicas = broker.node.partitions();
    replicas.retain(|(.., replica)| {
        is_copying(replica) && replica.producer_count() + replica.marker_only_producers() > 0
    });
    // If this node's metadata is stale, the topic may be promoted already, and have producers of its own. Those that
    // wrote before this time are the mirror's if the controller then confirms that the topic is still mirrored.
    let before_ms = broker.clock.now_ms();
    if replicas.is_empty() {
        return;
    }

    let Ok(image) = broker.node.confirmed_metadata().await else { return };
    for (topic, _, replica) in replicas {
        if image.topics_by_id.get(&topic.id).is_some_and(|info| info.configs.contains_key(MIRROR_STATE)) {
            replica.expire_producers(before_ms);
        }
    }
}

/// Asks the followers for their usage. If this node holds more than half its limit of producer entries, idle producers
/// are expired before `producer.id.expiration.ms`.
async fn watch(broker: Weak<Broker>) {
    // The number of consecutive checks with no write and no node above half its limit.
    let mut quiet_checks = 0_u32;
    let mut written = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let written_before = written.replace(broker.node.flusher_stats());
        let is_idle = written_before == written;
        quiet_checks = if is_idle { quiet_checks.saturating_add(1) } else { 0 };
        // A check visits all replicas, so skip it on an idle node. Entries are added when a write is applied, which can
        // be a little later than the write.
        if quiet_checks > 2 {
            continue;
        }

        expire_marker_only(&broker);
        expire_mirrored(&broker).await;
        let now_ms = broker.clock.expiry_ms();
        let expire =
            |replica: &Arc<Partition>, minutes: i64| replica.expire_producers(now_ms - minutes * 60_000);
        let expired = expire_idle(
            counted_replicas(&broker),
            max_entries(&broker) / 2,
            |replica| replica.producer_count(),
            expire,
        );
        if expired > 0 {
            tracing::warn!(
                expired,
                "idle producers expired before producer.id.expiration.ms, because memory is short"
            );
        }

        broker.state::<Followers>().refresh(&broker).await;
        if usage(&broker) > 0.5 {
            quiet_checks = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Each producer is represented by its idle time in minutes.
    #[test]
    fn the_fullest_partition_loses_its_idlest_producers_first() {
        for (limit, left) in [(7, 6), (6, 5), (5, 4), (2, 3)] {
            let partitions = [RefCell::new(vec![900]), RefCell::new(vec![0, 1, 9, 30, 100, 900])];
            let expired = expire_idle(
                partitions.iter().collect(),
                limit,
                |producers| producers.borrow().len(),
                |producers, minutes| producers.borrow_mut().retain(|idle| *idle < minutes),
            );
            assert_eq!(
                (partitions.map(|producers| producers.borrow().len()), expired),
                ([1, left], 6 - left),
                "limit {limit}"
            );
        }
    }
}
