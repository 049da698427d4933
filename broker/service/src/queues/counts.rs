//! How many records of a queue are in which state. Only the partitions' leaders know that.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use consumer_groups::{assigned::PartitionId, share::queue::Counts};
use futures_util::future::join_all;
use replication::metadata::TopicInfo;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::{Absent, calls::Call, hosted::Hosted, reading};
use crate::{broker::Broker, caller::by_leader};

/// How long a leader waits for a queue to load, and to look at its new records.
const LOADING: Duration = Duration::from_secs(1);
/// How long it then reads beyond the lookahead.
const SCANNING: Duration = Duration::from_millis(300);

/// One partition of a queue.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Counted {
    pub counts: Counts,
    /// The age of the first unfinished record, by its timestamp.
    pub oldest_age_ms: Option<i64>,
}

/// Asks the leaders. Partitions without a response are left out.
pub async fn of(
    broker: &Arc<Broker>,
    group: &str,
    topic: &TopicInfo,
    indexes: Vec<i32>,
) -> BTreeMap<i32, Counted> {
    let asked = by_leader(broker, topic, indexes).await.into_iter().map(async |(node, indexes)| {
        let partitions = indexes.into_iter().map(|index| (topic.id, index)).collect();
        let count = Call::Count { group: group.to_owned(), partitions };
        timeout(2 * LOADING, count.ask::<Vec<(i32, Counted)>>(broker, node?)).await.ok()?.ok()
    });
    join_all(asked.collect::<Vec<_>>()).await.into_iter().flatten().flatten().collect()
}

/// Counts queues that have begun, in partitions that are led here.
pub(super) async fn here(
    broker: &Arc<Broker>,
    group: &str,
    partitions: Vec<PartitionId>,
) -> Vec<(i32, Counted)> {
    let open = |id: &PartitionId| broker.queues.open(broker, group, *id, Absent::Load).ok()?;
    let (queues, end) = (Vec::from_iter(partitions.iter().filter_map(open)), Instant::now() + LOADING);
    for queue in &queues {
        while queue.is_behind(broker) && Instant::now() < end {
            sleep(Duration::from_millis(5)).await;
        }
    }
    let scans = async {
        for queue in &queues {
            while scan_backlog(broker, queue).await.is_some() {}
        }
    };
    // the next count goes on from there
    let _ = timeout(SCANNING, scans).await;
    let mut counted = Vec::new();
    for queue in queues {
        counted.extend(queue.count(broker).await.map(|it| (queue.id().1, it)));
    }
    counted
}

/// Reads a further part of the records beyond a queue's lookahead. `None` if there is nothing more to read now.
async fn scan_backlog(broker: &Arc<Broker>, hosted: &Arc<Hosted>) -> Option<()> {
    let next = || {
        let offsets =
            hosted.partition.offsets().ok().filter(|_| broker.queues.memory.is_plentiful(broker))?;
        let scan = hosted.change(broker, |queue, settings, now_ms| {
            let range = queue.uncounted(offsets.log_start..offsets.visible_to(settings.isolation), now_ms)?;
            Some(reading::Scan {
                range,
                unfinished: None,
                group: hosted.group.clone(),
                settings: settings.clone(),
            })
        });
        scan.ok()??
    };
    next()?;
    let turn = Arc::clone(&broker.queues.counting).lock_owned().await;
    let scan = next()?;
    let (broker, hosted) = (Arc::clone(broker), Arc::clone(hosted));
    // a scan that outlasts its count keeps the turn, and its result is used
    let scanned = tokio::task::spawn_blocking(move || {
        let (_turn, before) = (turn, scan.settings.clone());
        let (range, records) = scan.run(&hosted.partition).ok()?;
        hosted
            .change(&broker, |queue, settings, now_ms| {
                (*settings == before).then(|| queue.counted(range, &records, now_ms))
            })
            .ok()??
    });
    scanned.await.ok()?
}
