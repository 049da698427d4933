//! Counts a queue's records by state. Only the partition leaders have this information.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{
        Call,
        routing::{RouteTarget, by_leader},
    },
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{Counts, length::Length},
};
use futures_util::future::join_all;
use log_store::log::Waiting;
use replication::metadata::TopicInfo;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    Absent, Consumer, Queues,
    calls::Count,
    hosted::{HostedQueue, will_scan},
    reading,
};

/// How long a request for record counts waits for queues to load and scan their new records.
pub(super) const LOAD_TIMEOUT: Duration = Duration::from_secs(1);
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Backlog records that the queue has not read ahead into memory must be scanned to be counted. A request for record
/// counts may spend this long on that scan.
const SCAN_TIMEOUT: Duration = Duration::from_millis(300);

/// The record counts for one partition of a queue.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Counted {
    pub counts: Counts,
    /// The age of the first record in the backlog, based on its timestamp.
    pub oldest_age_ms: Option<i64>,
}

/// Fetches the counts from the partition leaders. Partitions whose leader does not respond are omitted.
pub async fn of(
    broker: &Arc<Broker>,
    group: &str,
    topic: &TopicInfo,
    indexes: Vec<i32>,
) -> BTreeMap<i32, Counted> {
    let calls = by_leader(broker, topic, indexes).await.into_iter().map(async |(node, indexes)| {
        let partitions = indexes.into_iter().map(|index| PartitionId::new(topic.id, index)).collect();
        let count = Count { group: group.to_owned(), partitions };
        count.send(broker, RouteTarget::Node(node?)).await.ok()
    });
    join_all(calls.collect::<Vec<_>>()).await.into_iter().flatten().flatten().collect()
}

/// Counts the records of initialized queues in the partitions that this node leads.
pub(super) async fn local(
    broker: &Arc<Broker>,
    group: &str,
    mut partitions: Vec<PartitionId>,
) -> Vec<(i32, Counted)> {
    let mut counted = Vec::new();
    partitions.retain(|id| {
        let unchanged = broker.state::<Queues>().unloaded.unchanged(broker, group, *id);
        match unchanged {
            // An unloaded queue that is still empty need not be loaded.
            Some((counts, ..)) if counts.ready + counts.delayed == 0 => {
                counted.push((id.index, Counted { counts, oldest_age_ms: None }));
                false
            }
            _ => true,
        }
    });

    let open = |id: &PartitionId| broker.state::<Queues>().open(broker, group, *id, Absent::Count).ok()?;
    let queues: Vec<_> = partitions.iter().filter_map(open).collect();
    let deadline = Instant::now() + LOAD_TIMEOUT;
    for queue in &queues {
        while queue.is_behind(broker) && Instant::now() < deadline {
            sleep(LOAD_POLL_INTERVAL).await;
        }
    }

    let scans = async {
        for queue in &queues {
            while scan_backlog(broker, queue).await.is_some() {}
        }
    };
    // On timeout, the next request for counts resumes where this scan stopped.
    let _ = timeout(SCAN_TIMEOUT, scans).await;

    for queue in queues {
        if let Some(counts) = queue.count(broker).await {
            counted.push((queue.id().index, counts));
        }
    }
    counted
}

/// The records of a partition that wait for a consumer.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Depth {
    pub ready: Length,
    /// The records that are delayed, or have yet to be dead-lettered.
    pub others: u64,
}

/// Measures a partition that this node leads. Offsets beyond the read-ahead window count as ready. That none is ready is
/// confirmed with a majority, because a deposed leader would miss newer records.
pub(super) async fn depth(
    broker: &Arc<Broker>,
    group: &str,
    id: PartitionId,
    consumer: Consumer<'_>,
) -> Result<Depth, ServiceError> {
    let hosted = broker
        .state::<Queues>()
        .open(broker, group, id, Absent::Begin(consumer))?
        .ok_or(ErrorCode::NotLeaderOrFollower)?;
    hosted.loaded(broker).await?;

    let offsets = hosted.offsets()?;
    let deadline = Instant::now() + LOAD_TIMEOUT;
    loop {
        let changed = hosted.readers.notified();
        let counted = hosted.change(broker, |queue, settings, now_ms| {
            let log = offsets.log_start..offsets.visible_to(settings.isolation);
            let ready = queue.ready_length(log.clone(), |offset| hosted.partition.size_from(offset), now_ms);
            let others = queue.counts(log.clone(), now_ms).delayed + queue.dead().count() as u64;
            (will_scan(broker, (queue, settings), log.end, now_ms), Depth { ready, others })
        });
        let (is_behind, depth) = counted?.ok_or(ErrorCode::NotLeaderOrFollower)?;

        if !is_behind || timeout_at(deadline, changed).await.is_err() {
            if depth.ready.records == 0 {
                hosted.confirm_leadership().await?;
            }
            return Ok(depth);
        }
    }
}

/// Counts the records in the next chunk of the backlog, which is the part of the log that the queue has not yet read
/// into memory. Returns `None` if nothing more can be scanned now. Records in the bucket are not downloaded to
/// be counted, so a backlog that begins with them counts as ready.
async fn scan_backlog(broker: &Arc<Broker>, hosted: &Arc<HostedQueue>) -> Option<()> {
    // Wait for the mutex only if there is something to scan.
    next_backlog_scan(broker, hosted)?;
    let guard = Arc::clone(&broker.state::<Queues>().counting).lock_owned().await;
    let scan = next_backlog_scan(broker, hosted)?;

    let broker = Arc::clone(broker);
    let hosted = Arc::clone(hosted);
    // This task keeps running if the caller times out. It holds the `counting` mutex until the scan finishes, and
    // applies the scan's result itself.
    let scanned = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        let scan_settings = scan.settings.clone();
        let reading::Scanned { range, records, .. } =
            scan.run(&hosted.partition, scan.range.start, Waiting::ForDisk).ok()?;

        let counted = hosted.change(&broker, |queue, settings, now_ms| {
            if !settings.scans_like(&scan_settings) {
                return None;
            }
            queue.counted(range, &records, now_ms);
            Some(())
        });
        counted.ok()??
    });
    scanned.await.ok()?
}

fn next_backlog_scan(broker: &Broker, hosted: &HostedQueue) -> Option<reading::Scan> {
    let offsets = hosted.partition.offsets().ok()?;
    if !broker.state::<Queues>().memory.is_usage_low(broker) {
        return None;
    }

    let scan = hosted.change(broker, |queue, settings, now_ms| {
        let range = queue.uncounted(offsets.log_start..offsets.visible_to(settings.isolation), now_ms)?;
        if range.start < offsets.local_start {
            return None;
        }
        Some(reading::Scan {
            range,
            unfinished: None,
            group: hosted.group.clone(),
            settings: settings.clone(),
            // A count needs no hashes of keys.
            hash_below: 0,
        })
    });
    scan.ok()??
}
