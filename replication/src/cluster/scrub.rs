//! Periodically reads all closed segments at a limited rate, to find corruption in data that no consumer reads.
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::ReplicaId;
use tokio::time::Instant;

use super::repair::REPAIR_CHECK_INTERVAL;
use crate::{Partition, context::NodeContext, partition::ClosedSegment};

/// Maximum delay between startup and the first scrub.
const FIRST_SCRUB_DELAY: Duration = Duration::from_secs(3600);

/// Scrub rate, in bytes per second.
const SCRUB_RATE: u64 = 20 << 20;

/// Periodically scrubs closed segments until the node is dropped.
pub(crate) async fn scrub_segments(context: Weak<NodeContext>) {
    let mut begun = Instant::now();
    let mut is_first = true;
    loop {
        let Some(interval) =
            context.upgrade().map(|context| context.metadata().check_interval(context.node_id()))
        else {
            return;
        };
        let wait = if is_first { interval.min(FIRST_SCRUB_DELAY) } else { interval };
        if begun.elapsed() < wait {
            // Sleep in short steps, because the interval is a dynamic setting.
            tokio::time::sleep((wait - begun.elapsed()).min(REPAIR_CHECK_INTERVAL)).await;
            continue;
        }
        begun = Instant::now();
        is_first = false;

        let Some(partitions) = context.upgrade().map(|context| context.replicas.partitions()) else { return };
        let partitions: BTreeMap<ReplicaId, Weak<Partition>> =
            partitions.iter().map(|partition| (partition.replica(), Arc::downgrade(partition))).collect();
        for partition in partitions.into_values() {
            let segments =
                partition.upgrade().map(|partition| partition.closed_segments()).unwrap_or_default();
            for ClosedSegment { base_offset, bytes } in segments {
                let Some(partition) = partition.upgrade() else { break };
                partition.schedule_segment_check(base_offset);
                drop(partition);

                tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / SCRUB_RATE as f64)).await;
                if context.strong_count() == 0 {
                    return;
                }
            }
        }
    }
}
