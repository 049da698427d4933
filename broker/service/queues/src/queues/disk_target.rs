//! Keeps a node's disk below `log.disk.target.percent`, by deleting the oldest records of topics with
//! `disk.target.enable`. Each node chooses among its own replicas, and asks their leaders to trim. Like retention, it
//! spares what a queue has not finished.
//!
//! A trim for one node's disk deletes the records on all replicas. So a node above the target follows these rules:
//! 1. It spares young records, and those within their topic's dedupe window (`candidates`).
//! 2. It counts what is trimmed but not yet freed, and chooses the oldest records for the rest of the excess (`plan`).
//! 3. If they reach the target, it deletes them.
//! 4. Otherwise it reports the missed target as a fault. It then deletes only what keeps it accepting writes, and nothing
//!    if even that is out of reach.
//! 5. If a deletion has shrunk the logs but freed no space, it pauses (`is_futile_since`).
//!
//! For example, at 10 GB above the target, a node with 30 GB to choose from deletes the oldest 10 GB. One with 4 GB
//! deletes nothing until writes are about to fail.

use std::{
    collections::{BTreeMap, HashMap, HashSet, hash_map::Entry},
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    access::trail::{self, Actor, Change},
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals, START},
    error::ServiceError,
    partitions::Topic,
    read::api::leader_offsets,
    rpc::{self, Call, CallId, routing::RouteTarget},
    tasks,
};
use consumer_groups::assigned::PartitionId;
use log_store::log::Portion;
use prometheus::IntGauge;
use replication::{DiskExcess, Partition, metadata::access::acl::ResourceType};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::awaited::{Awaited, first_unfinished};

const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a deletion that freed no space.
const FUTILE_PAUSE: Duration = Duration::from_secs(60);
/// A segment that takes more than one part in this many of the disk is deleted in several steps.
const STEPS_PER_DISK: u64 = 100;

/// A segment, or a part of one, whose space could be freed.
#[derive(Clone)]
struct Candidate {
    topic: Arc<Topic>,
    replica: Arc<Partition>,
    portion: Portion,
}

/// The deletion of one partition's records below `offset`.
struct Trim {
    topic: Arc<Topic>,
    replica: Arc<Partition>,
    offset: i64,
    bytes: u64,
}

struct Plan {
    trims: BTreeMap<PartitionId, Trim>,
    /// The part of the excess that the trims do not free.
    shortfall: u64,
}

struct Shortfall(IntGauge);

pub(super) fn register(broker: &mut Broker) {
    let help = "Bytes above log.disk.target.percent that the disk target cannot free";
    let gauge =
        IntGauge::new("alluvium_disk_target_shortfall_bytes", help).expect("the metric's name is valid");
    broker.metrics.registry.register(Box::new(gauge.clone())).expect("the metric's name is unique");
    broker.set_state(Shortfall(gauge));

    broker.add_task("disk target", run);
    rpc::register::<TrimForTarget>(broker);
}

async fn run(broker: Weak<Broker>) {
    let mut before_deletion: Option<Usage> = None;
    loop {
        sleep(INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        if excess(&broker).await.above_target == 0 {
            set_shortfall(&broker, 0);
            continue;
        }

        // Measure after listing, and give deleted files time to go. Space that is freed in between then counts twice,
        // which only postpones a deletion. In the opposite order, it would be freed a second time.
        let candidates = candidates(&broker).await;
        sleep(INTERVAL).await;

        // The target or a topic's settings may have changed.
        let is_confirmed = broker.node().confirmed_metadata().await.is_ok();
        let usage = Usage::measure(&broker).await;
        if !is_confirmed {
            report_miss(&broker, usage.excess.above_target, "the controller cannot be reached");
            continue;
        }

        if before_deletion.take_if(|before| usage.is_futile_since(before)).is_some() {
            tracing::warn!(
                "the disk target pauses: deleting records freed no space; look for snapshots and hard links"
            );
            set_shortfall(&broker, usage.excess.above_target);
            drop(broker);
            sleep(FUTILE_PAUSE).await;
            continue;
        }

        let Plan { mut trims, shortfall } =
            plan(&broker, candidates.clone(), usage.excess.above_target).await;
        if shortfall > 0 {
            let reason =
                "too few records may be deleted to reach it, so none are until writes are about to fail";
            report_miss(&broker, shortfall, reason);

            // Free only what keeps the node accepting writes.
            let for_writes = plan(&broker, candidates, usage.excess.for_writes).await;
            if for_writes.shortfall > 0 || for_writes.trims.is_empty() {
                continue;
            }
            trims = for_writes.trims;
        }

        let mut undeleted = 0;
        for trim in trims.into_values() {
            if let Err(error) = delete(&broker, &trim).await {
                tracing::warn!(partition = ?trim.replica, reason = %error.reason, "failed to trim for the disk target");
                undeleted += trim.bytes;
            }
        }
        set_shortfall(&broker, shortfall + undeleted);

        if broker.metrics.disk_target_bytes.get() > usage.deleted {
            before_deletion = Some(usage);
        }
        sleep(2 * INTERVAL).await;
    }
}

fn set_shortfall(broker: &Broker, bytes: u64) {
    broker.state::<Shortfall>().0.set(bytes.cast_signed());
    broker.node().report_missed_disk_target(bytes > 0);
}

/// Warns when the target begins to be missed.
fn report_miss(broker: &Broker, shortfall_bytes: u64, reason: &str) {
    let was_met = broker.state::<Shortfall>().0.get() == 0;
    set_shortfall(broker, shortfall_bytes);

    if was_met && shortfall_bytes > 0 {
        tracing::warn!(shortfall_bytes, "the disk stays above log.disk.target.percent: {reason}");
    }
}

struct Usage {
    at: Instant,
    /// The bytes of all replicas on this node.
    logs: u64,
    /// What the target has deleted so far.
    deleted: u64,
    excess: DiskExcess,
}

impl Usage {
    async fn measure(broker: &Broker) -> Self {
        Self {
            at: Instant::now(),
            logs: broker.node().partitions().iter().map(|(_, _, replica)| replica.size()).sum(),
            deleted: broker.metrics.disk_target_bytes.get(),
            excess: excess(broker).await,
        }
    }

    /// Whether the logs have shrunk by more than half of what was just deleted, and the disk is as full as before.
    fn is_futile_since(&self, before: &Self) -> bool {
        let is_recent = self.at - before.at < FUTILE_PAUSE;
        let just_deleted = self.deleted - before.deleted;
        let have_logs_shrunk = self.logs + just_deleted / 2 < before.logs;
        is_recent && have_logs_shrunk && self.excess.above_target >= before.excess.above_target
    }
}

async fn excess(broker: &Broker) -> DiskExcess {
    let node = Arc::clone(broker.node());
    if node.metadata().disk_target(broker.node_id).is_none() && !node.is_short_of_space() {
        return DiskExcess::default();
    }
    tasks::run_blocking(move || node.disk_excess()).await.unwrap_or_default()
}

/// A tiered topic frees the disk by uploading, because a trim would also delete all its earlier records in the bucket.
/// It is trimmed only while it cannot free the disk in that way, and has no records that are only in the bucket.
fn may_trim(broker: &Broker, topic: &Topic, replica: &Partition) -> bool {
    let config = &topic.config;
    config.has_disk_target
        && config.cleanup_policy.delete
        && !config.is_protected
        && !topic.is_internal()
        && !replica.has_released()
        && (!config.releases() || broker.node().tier().cannot_release(replica))
}

/// What is trimmed but not yet freed in any topic, and then what may be deleted, oldest first.
async fn candidates(broker: &Broker) -> Vec<Candidate> {
    let node = Arc::clone(broker.node());
    let Some(Ok(disk)) = tasks::run_blocking(move || node.disk_space()).await else { return Vec::new() };
    let step = disk.free_bytes.saturating_add(disk.used_bytes) / STEPS_PER_DISK;
    let now_ms = broker.clock.expiry_ms();
    let min_age = broker.node().metadata().disk_target_min_age(broker.node_id);
    let min_age_ms = i64::try_from(min_age.as_millis()).unwrap_or(i64::MAX);

    let mut candidates = Vec::new();
    for (info, _, replica) in broker.node().partitions() {
        let Some(topic) = broker.partitions().topic_by_id(info.id) else { continue };
        if topic.is_internal() || replica.size() == 0 {
            continue;
        }

        let is_trimmable = may_trim(broker, &topic, &replica);
        for portion in replica.portions(step).await {
            let age_ms = now_ms.saturating_sub(portion.appended_by_ms).max(0);
            let is_deduplicating = topic.config.has_key_index && age_ms <= topic.config.dedupe_window_ms;
            let is_deletable = is_trimmable && age_ms >= min_age_ms && !is_deduplicating;
            if !portion.is_trimmed && !is_deletable {
                // Deleting a later portion would delete this one too.
                break;
            }
            candidates.push(Candidate { topic: Arc::clone(&topic), replica: Arc::clone(&replica), portion });
        }
    }

    candidates.sort_by_key(|candidate| (!candidate.portion.is_trimmed, candidate.portion.appended_ms));
    candidates
}

/// Chooses the oldest records that take `excess` bytes.
async fn plan(broker: &Arc<Broker>, candidates: Vec<Candidate>, mut excess: u64) -> Plan {
    let mut trims = BTreeMap::new();
    let mut progress = HashMap::new();
    // The partitions in which nothing further may be deleted.
    let mut exhausted = HashSet::new();

    for Candidate { topic, replica, portion } in candidates {
        if excess == 0 || portion.is_trimmed {
            // No trim is needed: enough is chosen, or this space is about to be freed anyway.
            excess = excess.saturating_sub(portion.bytes);
            continue;
        }

        let index = replica.index();
        let partition = PartitionId::new(topic.id(), index);
        if exhausted.contains(&partition) || broker.node().leader(&topic.info, index).is_none() {
            continue;
        }

        if let Entry::Vacant(entry) = progress.entry(topic.id()) {
            entry.insert(Awaited::by(broker, &topic).progress(broker, &topic).await);
        }
        let unfinished = first_unfinished(&progress[&topic.id()], index);
        let Some(offset) = replica.offset_after(portion).await.filter(|offset| *offset <= unfinished) else {
            exhausted.insert(partition);
            continue;
        };

        let trim = trims.entry(partition).or_insert(Trim { topic, replica, offset, bytes: 0 });
        trim.offset = offset;
        trim.bytes += portion.bytes;
        excess = excess.saturating_sub(portion.bytes);
    }

    Plan { trims, shortfall: excess }
}

/// A trim that fails may still commit, so nothing is deleted in its place.
async fn delete(broker: &Arc<Broker>, trim: &Trim) -> Result<(), ServiceError> {
    let Trim { topic, replica, offset, bytes } = trim;
    let index = replica.index();

    let starts = leader_offsets(&Caller::of(broker), &topic.info, vec![index], START, false).await;
    let records = starts.get(&index).and_then(|start| u64::try_from(offset - start).ok());

    let call = TrimForTarget { partition: PartitionId::new(topic.id(), index), offset: *offset };
    let has_deleted = call.send(broker, RouteTarget::Leader(&topic.info, index)).await?;
    if has_deleted {
        broker.metrics.disk_target_bytes.inc_by(*bytes);
        tracing::info!(partition = ?replica, bytes, log_start = offset, "the disk target deleted old records");

        let what = format!("deleted the records of {}-{index} below offset {offset}", topic.name());
        let change =
            Change::new("records_deleted", (ResourceType::Topic, topic.name()), what).records(records);
        trail::record(broker, Actor::Broker("its disk is above log.disk.target.percent"), change);
    }
    Ok(())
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
        broker.node().confirmed_metadata().await?;
        let PartitionId { topic_id: topic, index } = self.partition;
        let topic = broker.partitions().topic_by_id(topic).ok_or(ErrorCode::PolicyViolation)?;
        let partition = broker.partitions().replica(&topic, index)?;
        if !may_trim(broker, &topic, &partition) {
            return Err(ErrorCode::PolicyViolation.into());
        }

        if self.offset > first_unfinished(&Awaited::by(broker, &topic).progress(broker, &topic).await, index)
        {
            return Ok(false);
        }

        let before = partition.offsets()?.log_start;
        Ok(partition.trim(self.offset).await? > before)
    }
}
