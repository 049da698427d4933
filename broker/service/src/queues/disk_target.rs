//! Keeps a node's disk below `log.disk.target.percent`, by deleting the oldest records of topics with
//! `disk.target.enable`. Each node chooses among its own replicas, and asks their leaders to trim. Like retention, it
//! spares what a queue has not finished.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use consumer_groups::assigned::PartitionId;
use log_store::log::Portion;
use replication::Partition;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::retention::{first_unfinished, progress_of_groups};
use crate::{
    broker::Broker,
    error::ServiceError,
    partitions::Topic,
    rpc::{self, Call, CallId, routing::RouteTarget},
    tasks,
};

const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a deletion that freed no space.
const FUTILE_PAUSE: Duration = Duration::from_secs(60);
/// A segment that takes more than one part in this many of the disk is deleted in several steps.
const STEPS_PER_DISK: u64 = 100;

type Candidate = (Arc<Topic>, Arc<Partition>, Portion);

pub(super) fn register(broker: &mut Broker) {
    broker.add_task("disk target", run);
    rpc::register::<TrimForTarget>(broker);
}

async fn run(broker: Weak<Broker>) {
    let mut has_warned = false;
    let mut before_deletion: Option<Usage> = None;
    loop {
        sleep(INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        if excess(&broker).await == 0 {
            has_warned = false;
            continue;
        }
        // Measure after listing, and give deleted files time to go. Space that is freed in between then counts twice,
        // which only postpones a deletion. In the opposite order, it would be freed a second time.
        let candidates = candidates(&broker).await;
        sleep(INTERVAL).await;
        // The target or a topic's settings may have changed.
        let mut reason = "the controller cannot be reached";
        if broker.node.confirmed_metadata().await.is_ok() {
            let usage = Usage::measure(&broker).await;
            if before_deletion.take_if(|before| usage.is_futile_since(before)).is_some() {
                tracing::warn!(
                    "the disk target pauses: deleting records freed no space; look for snapshots and hard links"
                );
                drop(broker);
                sleep(FUTILE_PAUSE).await;
                continue;
            }
            let remaining = delete_oldest(&broker, candidates, usage.excess).await;
            if broker.metrics.disk_target_bytes.get() > usage.deleted {
                before_deletion = Some(usage);
            }
            if remaining == 0 {
                sleep(2 * INTERVAL).await;
                continue;
            }
            reason = "no more records may be deleted";
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!("the disk stays above log.disk.target.percent: {reason}");
        }
    }
}

struct Usage {
    at: Instant,
    logs: u64,
    /// What the target has deleted so far.
    deleted: u64,
    excess: u64,
}

impl Usage {
    async fn measure(broker: &Broker) -> Self {
        Self {
            at: Instant::now(),
            logs: broker.node.partitions().iter().map(|(_, _, it)| it.size()).sum(),
            deleted: broker.metrics.disk_target_bytes.get(),
            excess: excess(broker).await,
        }
    }

    /// Whether the logs have shrunk by most of what was just deleted, and the disk is as full as before.
    fn is_futile_since(&self, before: &Self) -> bool {
        self.at - before.at < FUTILE_PAUSE
            && self.logs + (self.deleted - before.deleted) / 2 < before.logs
            && self.excess >= before.excess
    }
}

async fn excess(broker: &Broker) -> u64 {
    let node = Arc::clone(&broker.node);
    if node.metadata().disk_target(broker.config.node_id).is_none() && !node.is_short_of_space() {
        return 0;
    }
    tasks::run_blocking(move || node.disk_excess()).await.unwrap_or(0)
}

/// A trim of a tiered topic would also delete all its earlier records in the bucket. Its uploader frees the disk instead.
fn may_trim(topic: &Topic, replica: &Partition) -> bool {
    let config = &topic.config;
    config.has_disk_target
        && config.cleanup_policy.delete
        && !config.is_protected
        && !topic.is_internal()
        && !config.releases()
        && !replica.has_released()
}

/// What is trimmed but not yet freed in any topic, and then what may be deleted, oldest first.
async fn candidates(broker: &Broker) -> Vec<Candidate> {
    let node = Arc::clone(&broker.node);
    let Some(Ok(disk)) = tasks::run_blocking(move || node.disk_space()).await else { return Vec::new() };
    let step = disk.free_bytes.saturating_add(disk.used_bytes) / STEPS_PER_DISK;
    let now_ms = broker.clock.expiry_ms();
    let mut candidates = Vec::new();
    for (info, _, partition) in broker.node.partitions() {
        let Some(topic) = broker.partitions.topic_by_id(info.id) else { continue };
        if topic.is_internal() || partition.size() == 0 {
            continue;
        }
        for portion in partition.portions(step).await {
            let is_deduplicating =
                topic.config.has_key_index && now_ms - portion.appended_ms <= topic.config.dedupe_window_ms;
            if portion.is_trimmed || may_trim(&topic, &partition) && !is_deduplicating {
                candidates.push((Arc::clone(&topic), Arc::clone(&partition), portion));
            }
        }
    }
    candidates.sort_by_key(|(_, _, portion)| (!portion.is_trimmed, portion.appended_ms));
    candidates
}

/// Returns the part of `excess` that remains.
async fn delete_oldest(broker: &Arc<Broker>, candidates: Vec<Candidate>, mut excess: u64) -> u64 {
    let mut progress = HashMap::new();
    let mut exhausted = HashSet::new();
    for (topic, replica, portion) in candidates {
        let index = replica.index();
        let partition = (topic.id(), index);
        if excess == 0 || portion.is_trimmed {
            excess = excess.saturating_sub(portion.bytes);
            continue;
        }
        if exhausted.contains(&partition) || broker.node.leader(&topic.info, index).is_none() {
            continue;
        }
        if topic.config.waits_for_groups() && !progress.contains_key(&topic.id()) {
            progress.insert(topic.id(), progress_of_groups(broker, &topic).await);
        }
        let unfinished = progress.get(&topic.id()).map_or(i64::MAX, |all| first_unfinished(all, index));
        let Some(offset) = replica.offset_after(portion).await.filter(|it| *it <= unfinished) else {
            exhausted.insert(partition);
            continue;
        };
        let trim = TrimForTarget { partition, offset };
        match trim.send(broker, RouteTarget::Leader(&topic.info, index)).await {
            Ok(true) => {
                let bytes = portion.bytes;
                broker.metrics.disk_target_bytes.inc_by(bytes);
                tracing::info!(partition = ?replica, bytes, log_start = offset, "the disk target deleted old records");
            }
            Ok(false) => {}
            // The trim may still commit, so nothing is deleted in its place.
            Err(error) => {
                tracing::warn!(partition = ?replica, reason = %error.reason, "failed to trim for the disk target");
                exhausted.insert(partition);
            }
        }
        excess = excess.saturating_sub(portion.bytes);
    }
    excess
}

/// Moves the log start offset at the partition leader. Responds whether it was lower.
#[derive(Clone, Serialize, Deserialize)]
struct TrimForTarget {
    partition: PartitionId,
    offset: i64,
}

impl Call for TrimForTarget {
    type Response = bool;
    const ID: CallId = CallId::Plain(55);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(3));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<bool, ServiceError> {
        broker.node.confirmed_metadata().await?;
        let (topic, index) = self.partition;
        let topic = broker.partitions.topic_by_id(topic).ok_or(ErrorCode::PolicyViolation)?;
        let partition = broker.partitions.replica(&topic, index)?;
        if !may_trim(&topic, &partition) {
            return Err(ErrorCode::PolicyViolation.into());
        }
        if topic.config.waits_for_groups()
            && self.offset > first_unfinished(&progress_of_groups(broker, &topic).await, index)
        {
            return Ok(false);
        }
        let before = partition.offsets()?.log_start;
        Ok(partition.trim(self.offset).await? > before)
    }
}
