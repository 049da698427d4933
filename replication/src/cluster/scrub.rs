//! Periodically reads all closed segments at a limited rate, to find corruption in data that no consumer reads.
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::ReplicaId;
use tokio::time::Instant;

use super::repair::LOOK;
use crate::{Partition, context::NodeContext};

/// A node that runs for less is not read through yet.
const FIRST: Duration = Duration::from_secs(3600);

/// Bytes of segments that are read in a second.
const PACE: u64 = 20 << 20;

/// Reads closed segments that nobody may have read for long, as long as the node exists.
pub(crate) async fn read_through(context: Weak<NodeContext>) {
    let mut begun = Instant::now();
    let mut is_first = true;
    loop {
        let Some(every) =
            context.upgrade().map(|context| context.metadata().check_interval(context.node_id()))
        else {
            return;
        };
        let wait = if is_first { every.min(FIRST) } else { every };
        if begun.elapsed() < wait {
            tokio::time::sleep((wait - begun.elapsed()).min(LOOK)).await;
            continue;
        }
        (begun, is_first) = (Instant::now(), false);
        let Some(partitions) = context.upgrade().map(|context| context.replicas.partitions()) else { return };
        let partitions: BTreeMap<ReplicaId, Weak<Partition>> =
            partitions.iter().map(|it| (it.replica(), Arc::downgrade(it))).collect();
        for partition in partitions.into_values() {
            let segments = partition.upgrade().map(|it| it.closed_segments()).unwrap_or_default();
            for (segment, bytes) in segments {
                let Some(partition) = partition.upgrade() else { break };
                partition.check_at_rest(segment);
                drop(partition);
                tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / PACE as f64)).await;
                if context.strong_count() == 0 {
                    return;
                }
            }
        }
    }
}
