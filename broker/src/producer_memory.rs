//! Bounds the state that this node's replicas keep of idempotent and transactional producers: one entry for each producer and partition.
//!
//! When memory is short, idle producers expire early, first in the partitions that have the most. One that may still retry a batch never
//! does, because the retry would be a duplicate. If that frees too little, new producers are rejected, by the rules of `coordinators::memory`.

use std::{
    cmp::Reverse,
    sync::{Arc, Weak},
    time::Duration,
};

use replication::Partition;

use crate::{
    broker::{Broker, Context},
    limits::LineLimit,
};

/// An entry, its part of a half-empty hash table, and its rows in a snapshot.
const ENTRY_BYTES: usize = 512;
/// Producers expire after the longest of these idle times that frees enough. The last is twice the longest default delivery timeout.
const IDLE_MINUTES: [i64; 3] = [360, 60, 10];
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) const EXHAUSTED: &str = "the broker's memory for producer state, or this user's part of it, is in use: reuse producers, or try again later";

fn replicas(broker: &Broker) -> Vec<Arc<Partition>> {
    broker.node.partitions().into_iter().map(|(.., partition)| partition).collect()
}

/// Decides whether a client's producer may write to a partition. One that is known there always may.
pub(crate) fn admits(broker: &Broker, context: &Context, partition: &Partition, producer: i64) -> bool {
    static LINES: LineLimit = LineLimit::new(5);
    let count = || replicas(broker).iter().map(|it| it.producer_count() * ENTRY_BYTES).sum();
    if producer < 0
        || partition.knows_producer(producer)
        || broker.producer_memory.try_add(&context.user_or_address(), ENTRY_BYTES, count)
    {
        return true;
    }
    if let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
        tracing::warn!(user = ?context.user_or_address(), ?partition, suppressed, "a new producer is rejected: {EXHAUSTED}");
    }
    false
}

/// Expires producers until at most `limit` are left, or none is idle. Returns how many expired.
fn shed<P>(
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
        // a flood of producers in some partitions takes nothing from those within their share
        if before > limit / partitions.len() {
            expire(partition, minutes);
            expired += before.saturating_sub(count(partition));
        }
    }
    expired
}

/// Expires idle producers early while they take more than half of the limit.
pub(crate) async fn watch(broker: Weak<Broker>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let now_ms = broker.clock.now_ms() - broker.clock.doubt_ms();
        let expired = shed(
            replicas(&broker),
            broker.producer_memory.limit() / ENTRY_BYTES / 2,
            |it| it.producer_count(),
            |it, minutes| it.expire_producers(now_ms - minutes * 60_000),
        );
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

    /// Each producer is the minutes for which it has been idle.
    #[test]
    fn the_fullest_partition_loses_its_idlest_producers_first() {
        for (limit, left) in [(7, 6), (6, 5), (5, 4), (2, 3)] {
            let partitions = [RefCell::new(vec![900]), RefCell::new(vec![0, 1, 9, 30, 100, 900])];
            let expired = shed(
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
