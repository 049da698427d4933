//! Asks the partition leaders how many records and bytes a range of offsets has.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::{Topic, downloads::DownloadWait},
    rpc::{
        Call, CallId,
        routing::{RouteTarget, by_leader},
    },
    tasks::blocking::run_cancellable,
};
use futures_util::future::join_all;
use log_store::log::share_of;
use replication::{Isolation, Partition, Readiness};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::settings::Proposal;

/// For this long, a partition whose leader does not respond is asked again. That outlasts an election.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// How long a leader waits for the bucket.
const BUCKET_WAIT: Duration = Duration::from_secs(2);
/// What expires within this time counts as lost at once, because a lowered limit is enforced repeatedly in its first
/// seconds.
pub(super) const LOOK_AHEAD_MS: i64 = 5_000;

pub(super) const ALL_OFFSETS: Range<i64> = 0..i64::MAX;

/// Which of the records in a range are measured.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Selection {
    All,
    /// Those that only the bucket has.
    Released,
    /// Those before the first one with this timestamp.
    Before {
        timestamp_ms: i64,
    },
    /// Those that retention would delete under these settings. The caller ends the range at the first offset that
    /// retention must keep for a group.
    Expired(Proposal),
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Measured {
    pub(super) offsets: Range<i64>,
    pub(super) records: u64,
    /// The records from `offsets.end` to here exceed a retention limit, but stay until their segment does.
    pub(super) overdue_end: i64,
    pub(super) high_watermark: i64,
    pub(super) local_bytes: u64,
    /// `None` if the bucket cannot be read.
    pub(super) remote_bytes: Option<u64>,
}

impl Measured {
    /// For a range of which only `records` are affected. The sizes shrink in proportion.
    pub(super) fn limit_to(&mut self, records: u64) {
        if records >= self.records {
            return;
        }
        let affected = self.offsets.start..self.offsets.start.saturating_add_unsigned(records);
        self.local_bytes = share_of(self.local_bytes, self.offsets.clone(), &affected);
        self.remote_bytes = self.remote_bytes.map(|bytes| share_of(bytes, self.offsets.clone(), &affected));
        self.records = records;
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct MeasureRecords {
    topic: Uuid,
    selection: Selection,
    ranges: BTreeMap<i32, Range<i64>>,
}

impl Call for MeasureRecords {
    /// It omits the partitions that the node does not lead.
    type Response = BTreeMap<i32, Measured>;
    const ID: CallId = CallId::Plain(110);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(6));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let topic = broker.partitions().topic_by_id(self.topic).ok_or(ErrorCode::UnknownTopicId)?;

        let mut measurements = Vec::new();
        for (index, range) in self.ranges {
            let Ok(partition) = broker.partitions().replica(&topic, index) else { continue };
            let measurement = measure(broker, &topic, partition, &self.selection, range);
            measurements.push(async move { Some((index, measurement.await?)) });
        }
        Ok(join_all(measurements).await.into_iter().flatten().collect())
    }
}

/// Measures a range in each of a topic's partitions. A result is `None` if the leader does not respond.
pub(super) async fn at_leaders(
    broker: &Arc<Broker>,
    topic: &Topic,
    selection: Selection,
    mut ranges: BTreeMap<i32, Range<i64>>,
) -> BTreeMap<i32, Option<Measured>> {
    let mut results: BTreeMap<i32, Option<Measured>> = ranges.keys().map(|index| (*index, None)).collect();
    let deadline = Instant::now() + ELECTION_WAIT;
    loop {
        let indexes: Vec<i32> = ranges.keys().copied().collect();
        let mut calls = Vec::new();
        for (leader, indexes) in by_leader(broker, &topic.info, indexes).await {
            let Some(node) = leader else { continue };
            let ranges = indexes.into_iter().map(|index| (index, ranges[&index].clone())).collect();
            let call = MeasureRecords { topic: topic.id(), selection: selection.clone(), ranges };
            calls.push(call.send(broker, RouteTarget::Node(node)));
        }

        for response in join_all(calls).await {
            for (index, measured) in response.unwrap_or_default() {
                ranges.remove(&index);
                results.insert(index, Some(measured));
            }
        }

        if ranges.is_empty() || Instant::now() >= deadline {
            return results;
        }
        sleep(RETRY_BACKOFF).await;
    }
}

/// All offsets of all of a topic's partitions.
pub(super) fn all_offsets_of(topic: &Topic) -> BTreeMap<i32, Range<i64>> {
    (0..topic.partition_count() as i32).map(|index| (index, ALL_OFFSETS)).collect()
}

async fn measure(
    broker: &Broker,
    topic: &Topic,
    partition: Arc<Partition>,
    selection: &Selection,
    range: Range<i64>,
) -> Option<Measured> {
    let has_manifest = load_manifest(&partition).await;
    let log = partition.offsets().ok()?;

    let mut overdue_end = 0;
    let selected_end = match selection {
        Selection::All => log.high_watermark,
        Selection::Released => log.local_start,
        Selection::Before { timestamp_ms } => {
            offset_for_time(&partition, *timestamp_ms).await.unwrap_or(log.high_watermark)
        }
        // Without the manifest, the age and size of the released records are unknown.
        Selection::Expired(_) if !has_manifest && partition.has_released() => return None,
        Selection::Expired(proposal) => {
            let config = proposal.config_of(broker, topic, broker.node_id)?;
            let now_ms = broker.clock.now_ms() + LOOK_AHEAD_MS;
            let overdue = partition.predict_retention(&config, range.end, now_ms).await.ok()?;
            overdue_end = overdue.end;
            overdue.start
        }
    };

    // A clone, which is a cluster that reads another's archive, deletes nothing in the bucket.
    let owns_bucket = broker.node().metadata().owns_archive();
    let start = range.start.min(log.high_watermark).max(log.log_start);
    let offsets = start..selected_end.min(range.end).max(start);
    Some(Measured {
        records: offsets.end.abs_diff(start),
        overdue_end: overdue_end.max(offsets.end),
        high_watermark: log.high_watermark,
        local_bytes: partition.local_bytes_in(&offsets).await?,
        remote_bytes: if owns_bucket {
            has_manifest.then(|| partition.remote_bytes_in(&offsets))
        } else {
            Some(0)
        },
        offsets,
    })
}

/// Returns whether the partition's objects in the bucket are known. Without a bucket they are: it has none.
async fn load_manifest(partition: &Arc<Partition>) -> bool {
    let mut wait = DownloadWait::new(BUCKET_WAIT);
    loop {
        match partition.uploaded_end() {
            Ok(Readiness::Ready(_)) => return true,
            Ok(Readiness::Pending) => {}
            Err(_) => return false,
        }

        let has_time_left = wait.next(std::slice::from_ref(partition)).await;
        if !has_time_left {
            return false;
        }
    }
}

/// `None` if all records are older, or if the search would have to wait for the bucket.
async fn offset_for_time(partition: &Arc<Partition>, timestamp_ms: i64) -> Option<i64> {
    let partition = Arc::clone(partition);
    let found = run_cancellable(move || partition.offset_for_time(timestamp_ms, Isolation::ReadUncommitted));
    let record = found.await?.ok()?.ready()??;
    Some(record.offset)
}
