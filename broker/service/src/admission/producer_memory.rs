//! Limits the memory used by idempotent and transactional producer state, which has one entry per producer and
//! partition.
//!
//! Only a partition's leader can reject a new producer, but the followers must store the producer's entry too. Each
//! node therefore splits its limit into shares by preferred leader: a third for the partitions that prefer this node,
//! and the rest equally among the other nodes. Failovers do not change these shares.
//!
//! Under memory pressure, idle producers expire early, starting with the partitions that have the most producers. If
//! that is not enough, new producers are rejected by the same rules as coordinator state (see `StateMemory`).
//!
//! A transaction marker cannot be rejected. It creates a producer entry even if the producer wrote nothing to the
//! partition. Such marker-only entries never count against the limit, because one user could then lock out the others.
//! They have an allowance of their own, a quarter of the limit, and are removed regardless of age when they exceed it.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_security::log_limit::LineLimit;
use log_store::config::{MIRROR_STATE, MirrorState};
use replication::Partition;

use crate::{
    broker::Broker,
    context::Context,
    memory::{pools, state::StateMemory},
};

/// Estimated memory per producer entry. It includes the overhead of a half-full hash table, and the copy of the entry
/// in a snapshot.
const ENTRY_BYTES: usize = 512;
/// How long a producer must be idle to be expired early, in minutes. The thresholds are tried in order until enough
/// memory is freed. The last threshold is twice the longest delivery timeout that clients use by default.
const IDLE_MINUTES: [i64; 3] = [360, 60, 10];
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) const EXHAUSTED: &str = "the broker's memory for producer state, or this user's share of it, is exhausted: reuse producers, or try again later";

pub(super) struct ProducerMemory(pub(super) StateMemory);

/// A set of local replicas that share a producer state limit.
struct Pool {
    replicas: Vec<Arc<Partition>>,
    /// Maximum number of producer entries.
    limit: usize,
}

impl Pool {
    fn entries(&self) -> usize {
        self.replicas.iter().map(|it| it.producer_count()).sum()
    }
}

/// Returns how many producer entries a node may hold for one set of partitions. A set consists of all partitions with
/// the same preferred leader. `is_own` is true if that preferred leader is the node itself.
fn quota(limit: usize, nodes: usize, is_own: bool) -> usize {
    let own = limit / nodes.clamp(1, 3);
    if is_own { own } else { (limit - own) / (nodes.max(2) - 1) }
}

/// Groups the local replicas into pools. The replicas in a pool share one limit on producer state entries. One pool
/// contains all local replicas. There is also a pool for each limit that this node enforces as a partition leader (see
/// `quota`).
fn pools(broker: &Broker) -> Vec<Pool> {
    let (limit, nodes) =
        (broker.state::<ProducerMemory>().0.limit() / ENTRY_BYTES, broker.node.metadata().brokers.len());
    let mut partitions = broker.node.partitions();
    partitions.retain(|(.., it)| it.producer_count() > 0 && it.mirroring().state().is_none());
    let mut placed: BTreeMap<(i32, i32), Vec<Arc<Partition>>> = BTreeMap::new();
    if nodes > 1 {
        for (topic, index, partition) in &partitions {
            let assigned = topic.partitions.get(*index as usize).map_or(&[][..], Vec::as_slice);
            for node in assigned {
                placed.entry((assigned[0], *node)).or_default().push(Arc::clone(partition));
            }
        }
    }
    placed.retain(|_, replicas| replicas.iter().any(|it| !it.has_remote_leader()));
    let quotas = placed
        .into_iter()
        .map(|((leader, node), replicas)| Pool { replicas, limit: quota(limit, nodes, leader == node) });
    quotas.chain([Pool { replicas: partitions.into_iter().map(|(.., it)| it).collect(), limit }]).collect()
}

/// Returns how full the fullest `Pool` of replicas is: its number of producer entries divided by its limit. 1.0 means
/// full.
pub(crate) fn usage(broker: &Broker) -> f64 {
    pools(broker).iter().map(|pool| pool.entries() as f64 / pool.limit.max(1) as f64).fold(0.0, f64::max)
}

pub(super) fn used(broker: &Broker) -> usize {
    let replicas = broker.node.partitions().into_iter();
    replicas.map(|(.., it)| ENTRY_BYTES * (it.producer_count() + it.marker_only_producers())).sum()
}

/// Whether the memory limit lets this producer write to the partition. Producers that the partition already knows are
/// always allowed.
pub(crate) fn admits(broker: &Broker, context: &Context, partition: &Partition, producer: i64) -> bool {
    static LINES: LineLimit = LineLimit::new(5);
    if producer < 0 || partition.knows_producer(producer) {
        return true;
    }
    let (limit, nodes) = (broker.state::<ProducerMemory>().0.limit(), broker.node.metadata().brokers.len());
    // Conservatively charge the new producer's entry as if it counted against the smallest quota. The next measurement
    // of memory usage replaces this estimate.
    let weight = limit / quota(limit / ENTRY_BYTES, nodes, nodes == 1).max(1);
    let count = || (usage(broker) * limit as f64) as usize;
    if broker.state::<ProducerMemory>().0.try_add(&context.user_or_address(), weight, count) {
        return true;
    }
    broker.rejections.count(pools::Pool::Producers);
    if let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
        let fullest =
            broker.node.partitions().into_iter().map(|(.., it)| it).max_by_key(|it| it.producer_count());
        tracing::warn!(
            user = ?context.user_or_address(),
            ?partition,
            fullest = ?fullest.as_deref().unwrap_or(partition),
            suppressed,
            "rejected a new producer: {EXHAUSTED}. To allow more, raise node.memory.bytes and queued.max.request.bytes"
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
        partitions.sort_by_cached_key(|it| Reverse(count(it)));
    }
    let mut expired = 0;
    for (partition, minutes) in partitions.iter().flat_map(|it| IDLE_MINUTES.map(|minutes| (it, minutes))) {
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
    let replicas = broker.node.partitions().into_iter().map(|(.., it)| it);
    expire_idle(
        replicas.filter(|it| it.marker_only_producers() > 0).collect(),
        broker.state::<ProducerMemory>().0.limit() / ENTRY_BYTES / 4,
        |it| it.marker_only_producers(),
        |it, _| it.expire_marker_only_producers(),
    );
}

/// A mirror copies producers without admission, and only their open transactions matter here.
async fn expire_mirrored(broker: &Broker) {
    let is_copying = |it: &Partition| it.mirroring().state().is_some_and(MirrorState::is_copying);
    let mut replicas = broker.node.partitions();
    replicas.retain(|(.., it)| is_copying(it) && it.producer_count() + it.marker_only_producers() > 0);
    // A follower with stale metadata may already have the batches of clients. It had none before a confirmed image in which
    // the topic is still mirrored.
    let before_ms = broker.clock.now_ms();
    if replicas.is_empty() {
        return;
    }
    let Ok(image) = broker.node.confirmed_metadata().await else { return };
    for (topic, _, replica) in replicas {
        if image.topics_by_id.get(&topic.id).is_some_and(|it| it.configs.contains_key(MIRROR_STATE)) {
            replica.expire_producers(before_ms);
        }
    }
}

/// Periodically checks each `Pool` of replicas. If a pool holds more than half its limit of producer entries, idle
/// producers are expired before `producer.id.expiration.ms`.
pub(crate) async fn watch(broker: Weak<Broker>) {
    // The number of consecutive checks with no write and no pool above half its limit.
    let (mut quiet_checks, mut written) = (0_u32, None);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let is_idle = written.replace(broker.node.flusher_stats()) == written;
        quiet_checks = if is_idle { quiet_checks.saturating_add(1) } else { 0 };
        // A check visits all replicas, so skip it on an idle node. Entries are added when a write is applied, which can
        // be a little later than the write.
        if quiet_checks > 2 {
            continue;
        }
        expire_marker_only(&broker);
        expire_mirrored(&broker).await;
        let now_ms = broker.clock.expiry_ms();
        let expire = |it: &Arc<Partition>, minutes: i64| it.expire_producers(now_ms - minutes * 60_000);
        let pools = pools(&broker);
        if pools.iter().any(|pool| pool.entries() > pool.limit / 2) {
            quiet_checks = 0;
        }
        let expired: usize = pools
            .into_iter()
            .map(|pool| expire_idle(pool.replicas, pool.limit / 2, |it| it.producer_count(), expire))
            .sum();
        if expired > 0 {
            tracing::warn!(
                expired,
                "idle producers expired before producer.id.expiration.ms, because memory is short"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn the_quotas_on_a_node_add_up_to_its_limit() {
        for nodes in 1..=7 {
            assert_eq!(quota(900, nodes, true) + (nodes - 1) * quota(900, nodes, false), 900);
        }
    }

    /// Each producer is represented by its idle time in minutes.
    #[test]
    fn the_fullest_partition_loses_its_idlest_producers_first() {
        for (limit, left) in [(7, 6), (6, 5), (5, 4), (2, 3)] {
            let partitions = [RefCell::new(vec![900]), RefCell::new(vec![0, 1, 9, 30, 100, 900])];
            let expired = expire_idle(
                partitions.iter().collect(),
                limit,
                |it| it.borrow().len(),
                |it, minutes| it.borrow_mut().retain(|idle| *idle < minutes),
            );
            assert_eq!(
                (partitions.map(|it| it.borrow().len()), expired),
                ([1, left], 6 - left),
                "limit {limit}"
            );
        }
    }
}
