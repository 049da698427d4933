//! Measures the memory pools that belong to no module of this crate, and warns of settings that exceed the node's memory.

use std::{sync::Weak, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    memory::pools::Pool,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn register(broker: &mut Broker) {
    broker.add_meter(Pool::Requests, |broker| broker.budget.used());
    broker.add_meter(Pool::FetchSessions, |broker| broker.fetch_session_budget.used());
    broker.add_meter(Pool::Compaction, |broker| broker.node().compaction_bytes());
    broker.add_meter(Pool::SegmentIndexes, |broker| broker.node().cached_bytes().segment_indexes);
    broker.add_meter(Pool::WriteBehind, |broker| broker.node().cached_bytes().write_behind);
    broker.add_meter(Pool::Replication, |broker| broker.node().cached_bytes().replication);
    if broker.config().has_bucket() {
        broker.add_meter(Pool::RemoteCache, |broker| broker.node().tier().cache_bytes());
        broker.add_meter(Pool::RemoteUploads, |broker| broker.node().tier().upload_bytes());
    }
    broker.add_task("memory limits", warn_of_excess);
}

/// The limit in effect. Only that of compaction can change at run time.
pub(super) fn limit(broker: &Broker, pool: Pool) -> usize {
    match pool {
        Pool::Compaction => broker.node().max_compaction_bytes(),
        _ => broker.pools.limit(pool),
    }
}

async fn warn_of_excess(broker: Weak<Broker>) {
    let mut last_sum = 0;
    while let Some(broker) = broker.upgrade() {
        let sum = Pool::all().map(|pool| limit(&broker, pool)).fold(0, usize::saturating_add);
        if sum != last_sum && sum > broker.pools.total() {
            tracing::warn!(
                "the memory pools add up to {} MiB, but the node has {} MiB (node.memory.bytes), so clients can exhaust \
                 its memory. Add memory, or lower or unset queued.max.request.bytes, max.connections, \
                 mqtt.max.state.bytes, remote.log.cache.bytes and log.cleaner.dedupe.buffer.size",
                sum >> 20,
                broker.pools.total() >> 20
            );
        }
        last_sum = sum;

        drop(broker);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
