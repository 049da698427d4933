//! The log cleaner: compacts logs with `cleanup.policy=compact` one at a time, under the pacer.
//!
//! Every `log.cleaner.backoff.ms` the cleaner picks the log with the highest dirty ratio. It compacts the closed
//! segments that are below the last stable offset and covered by a checkpoint, so that WAL replay no longer touches
//! them. Replicas compact independently: their files differ, but the latest record for each key is the same. Before
//! removing tombstones, a replica checks how far the other replicas have compacted. A log whose compaction fails is
//! skipped for a while so that it does not starve the others.
//!
//! The cleaner skips internal topics. Their state machines compact them instead, by appending the live state again and
//! deleting the older records.

use std::{
    collections::HashMap,
    ops::Range,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use log_store::{
    BatchHeader, LogStoreError, ReplicaId, Threshold,
    compaction::{Rules, roll_marker},
    log::{CompactionJob, CompactionResult, DirtyRange, Waiting},
    producer_state::EndedTransaction,
};

use crate::{
    Acks, Completion, Partition, ReplicationError,
    context::{NodeContext, selection::Subset},
    lock,
    membership::Membership,
    partition::Health,
    storage::pacer::{PacedThread, Pacer},
    tasks,
};

/// Compaction statistics since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionStats {
    /// Completed compactions.
    pub runs: u64,
    /// Total size of the input segments.
    pub read_bytes: u64,
    pub removed_bytes: u64,
    /// Logs whose last compaction failed.
    pub failing_logs: u64,
}

/// Resource limits for a compaction.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Size of the key-to-offset map, in bytes.
    memory: usize,
    /// Maximum read rate, in bytes per second.
    rate: u64,
}

/// Compactions smaller than this are logged at debug level.
const LOGGED_BYTES: u64 = 16 << 20;
/// A compaction may be ahead of its rate by this much before it sleeps.
const MAX_LEAD: Duration = Duration::from_millis(20);

/// Maximum delay before a reduced `log.cleaner.backoff.ms` takes effect.
const CONFIG_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long the cleaner waits for a checkpoint, and its first pause between two looks. The pauses grow with the wait.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a log is skipped after its compaction failed.
const FAILURE_BACKOFF: Duration = Duration::from_secs(600);

/// `log.cleaner.io.max.bytes.per.second`, for one compaction.
struct RateLimit {
    begun: Instant,
    bytes: u64,
    rate: u64,
}

impl RateLimit {
    /// How far the compaction is ahead of its rate.
    fn lead(&self) -> Duration {
        Duration::from_secs_f64(self.bytes as f64 / self.rate as f64).saturating_sub(self.begun.elapsed())
    }
}

/// Runs the log cleaner until the node is dropped.
pub(crate) async fn compact_logs(cleaner: Weak<Cleaner>) {
    // The cleaner is upgraded only for short steps, so that neither a sleep nor a compaction keeps the node alive.
    let mut idle_since = tokio::time::Instant::now();
    loop {
        let Some(backoff) = cleaner.upgrade().map(|cleaner| cleaner.backoff()) else { return };
        if idle_since.elapsed() < backoff {
            let remaining = backoff.saturating_sub(idle_since.elapsed());
            tokio::time::sleep(remaining.min(CONFIG_POLL_INTERVAL)).await;
            continue;
        }

        while let Some(Candidate { partition, dirty_range }) = next_log(&cleaner).await {
            let Ok(_no_upload) = partition.remote.try_lock_cleaning() else { break };
            let job = {
                let Some(cleaner) = cleaner.upgrade() else { return };
                let limits = cleaner.limits();
                let peers_compacted_upto = cleaner.compacted_by_others(&partition).await;
                let expiry_ms = (cleaner.context.options.expiry_now)();
                let partition = Arc::clone(&partition);
                *lock(&cleaner.map_bytes) = dirty_range.map_bytes(limits.memory);
                let pacer = Arc::clone(&cleaner.context.flusher.files().pacer);
                move || compact(&partition, dirty_range, limits, &pacer, peers_compacted_upto, expiry_ms)
            };
            let joined = tasks::spawn_blocking(job).await;
            let result = joined.unwrap_or_else(|panic| Err(ReplicationError::Storage(panic.to_string())));

            let Some(cleaner) = cleaner.upgrade() else { return };
            *lock(&cleaner.map_bytes) = 0;
            match result {
                Ok(Some(cleaned)) => cleaner.record_success(&partition, cleaned),
                // The node is shutting down or the partition was deleted.
                Ok(None) => break,
                Err(error) => {
                    tracing::warn!(?partition, %error, "log compaction failed");
                    lock(&cleaner.failed).insert(partition.replica(), (cleaner.context.options.monotonic)());
                }
            }
        }
        idle_since = tokio::time::Instant::now();
    }
}

/// Picks the next log to compact. A log that is due for compaction may first need a checkpoint to cover its segments.
/// If no other log is ready, waits briefly for that checkpoint, so that compaction is not delayed by a whole backoff
/// interval.
async fn next_log(cleaner: &Weak<Cleaner>) -> Option<Candidate> {
    cleaner.upgrade()?.roll_overdue_segments();

    let begun = tokio::time::Instant::now();
    while begun.elapsed() < CHECKPOINT_TIMEOUT {
        let choice = cleaner.upgrade()?.dirtiest();
        match choice {
            Choice::Ready(candidate) => return Some(candidate),
            Choice::NothingDue => return None,
            Choice::AwaitsCheckpoint => {}
        }

        // This waits for the flusher's sync.
        let flusher = Arc::clone(&cleaner.upgrade()?.context.flusher);
        tasks::spawn_blocking(move || flusher.cover()).await.ok()?;
        tokio::time::sleep(MIN_CHECKPOINT_POLL_INTERVAL.max(begun.elapsed() / 4)).await;
    }
    None
}

/// A log that is due for compaction, with the part of it that a checkpoint covers.
struct Candidate {
    partition: Arc<Partition>,
    dirty_range: DirtyRange,
}

enum Choice {
    Ready(Candidate),
    /// A log is due, but no checkpoint covers enough of it.
    AwaitsCheckpoint,
    NothingDue,
}

/// The log cleaner. Its counters reset when the node restarts.
pub(crate) struct Cleaner {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    /// The size of the running compaction's key map.
    map_bytes: Mutex<usize>,
    runs: AtomicU64,
    read: AtomicU64,
    removed: AtomicU64,
    /// The replicas whose last compaction failed, with the time of the failure.
    failed: Mutex<HashMap<ReplicaId, Duration>>,
    /// The replicas of compacted topics.
    compacted: Mutex<Subset>,
}

impl Cleaner {
    pub(crate) fn new(context: &Arc<NodeContext>, membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            runs: Default::default(),
            read: Default::default(),
            removed: Default::default(),
            map_bytes: Mutex::default(),
            failed: Default::default(),
            compacted: Mutex::new(Subset::new(|_, partition| {
                partition.open_log().is_some_and(|log| log.config().cleanup_policy.compact)
            })),
        })
    }

    pub(crate) fn map_bytes(&self) -> usize {
        *lock(&self.map_bytes)
    }

    fn backoff(&self) -> Duration {
        self.context.metadata().cleaner_backoff(self.context.node_id())
    }

    fn limits(&self) -> Limits {
        let image = self.context.metadata();
        let node = self.context.node_id();
        let memory = Threshold::new("offset map", 2048..=image.cleaner_memory(node)).get();
        Limits { memory, rate: image.cleaner_rate(node) }
    }

    /// Closes the active segments whose records would otherwise miss `max.compaction.lag.ms`.
    fn roll_overdue_segments(&self) {
        let now_ms = (self.context.options.expiry_now)();
        for partition in self.eligible_partitions() {
            let is_overdue = partition.open_log().is_some_and(|log| log.is_roll_overdue(now_ms));
            if is_overdue && stable_upto(&partition).is_some() && partition.is_leader() {
                // If this fails, as on a mirrored partition, the next round finds the same.
                partition.append(roll_marker(), Acks::All, Completion::Discard);
            }
        }
    }

    /// Chooses the log with the highest dirty ratio among those due for compaction.
    fn dirtiest(&self) -> Choice {
        let now_ms = (self.context.options.expiry_now)();
        let mut candidates = Vec::new();
        let mut lacks_checkpoint = false;
        for partition in self.eligible_partitions() {
            let Some(log) = partition.open_log() else { continue };
            let config = log.config();
            let Some(stable) = stable_upto(&partition) else { continue };

            let is_due = |dirty_range: &DirtyRange| {
                dirty_ratio(dirty_range) > config.min_cleanable_dirty_ratio
                    || now_ms.saturating_sub(dirty_range.since_ms) > config.max_compaction_lag_ms
            };
            let Some(all) = log.dirty_range(stable, now_ms).filter(is_due) else { continue };
            let covered = log.dirty_range(stable.min(partition.covered_upto()), now_ms).filter(is_due);
            lacks_checkpoint |= covered.is_none_or(|covered| covered.upto < all.upto);
            if let Some(dirty_range) = covered {
                candidates.push(Candidate { partition, dirty_range });
            }
        }

        let dirtiest = candidates
            .into_iter()
            .max_by(|one, other| dirty_ratio(&one.dirty_range).total_cmp(&dirty_ratio(&other.dirty_range)));
        match dirtiest {
            Some(candidate) => Choice::Ready(candidate),
            None if lacks_checkpoint => Choice::AwaitsCheckpoint,
            None => Choice::NothingDue,
        }
    }

    /// The replicas of compacted topics, except those that have failed recently, have released records, or are being
    /// uploaded.
    fn eligible_partitions(&self) -> Vec<Arc<Partition>> {
        let mut failed = lock(&self.failed);
        let now = (self.context.options.monotonic)();
        failed.retain(|replica, _| self.context.replicas.by_replica(*replica).is_some());

        let mut partitions = lock(&self.compacted).members(&self.context);
        partitions.retain(|partition| {
            failed.get(&partition.replica()).is_none_or(|failed_at| now >= *failed_at + FAILURE_BACKOFF)
        });
        drop(failed);

        partitions.retain(|partition| {
            let is_compacted = partition.open_log().is_some_and(|log| log.config().cleanup_policy.compact);
            let is_exempt = partition.is_internal() || partition.holds_records();
            // Compaction would remove the tombstones of released records.
            is_compacted
                && !is_exempt
                && !partition.has_released()
                && partition.remote.try_lock_cleaning().is_ok()
        });
        partitions
    }

    /// The offset up to which all other replicas of a partition have compacted their logs. Tombstones above it are kept.
    /// It is 0 if one of them does not respond, so that all are kept, and `i64::MAX` if there is no other replica.
    async fn compacted_by_others(&self, partition: &Partition) -> i64 {
        let Some(topic) = self.context.metadata().topics_by_id.get(&partition.topic_id()).cloned() else {
            return 0;
        };
        let index = partition.index();
        let others = || topic.replicas_of(index).iter().filter(|replica| **replica != partition.replica());

        let requested =
            others().filter_map(|replica| Some((topic.node_of(index, *replica)?, vec![*replica])));
        let survey = self.membership.survey(requested.collect()).await;

        let compacted_upto = |replica| survey.replicas.get(replica).map_or(0, |state| state.compacted_upto);
        others().map(compacted_upto).min().unwrap_or(i64::MAX)
    }

    fn record_success(&self, partition: &Partition, cleaned: CompactionResult) {
        let CompactionResult { upto, before, after } = cleaned;
        // A topic with small segments is compacted every few seconds, so log small runs at debug level. The metrics
        // count every run.
        if before >= LOGGED_BYTES {
            tracing::info!(?partition, upto, before, after, "compacted");
        } else {
            tracing::debug!(?partition, upto, before, after, "compacted");
        }

        lock(&self.failed).remove(&partition.replica());
        self.runs.fetch_add(1, Ordering::Relaxed);
        self.read.fetch_add(before, Ordering::Relaxed);
        self.removed.fetch_add(before.saturating_sub(after), Ordering::Relaxed);
    }

    /// Compaction statistics since startup.
    pub(crate) fn compaction_stats(&self) -> CompactionStats {
        let failing_logs = lock(&self.failed).len() as u64;
        CompactionStats {
            runs: self.runs.load(Ordering::Relaxed),
            read_bytes: self.read.load(Ordering::Relaxed),
            removed_bytes: self.removed.load(Ordering::Relaxed),
            failing_logs,
        }
    }
}

fn dirty_ratio(range: &DirtyRange) -> f64 {
    range.dirty as f64 / (range.clean + range.dirty) as f64
}

/// The offsets of each producer's aborted transactions.
type Aborted = HashMap<i64, Vec<Range<i64>>>;

fn load_aborted(partition: &Partition, offsets: Range<i64>) -> Result<Aborted, ReplicationError> {
    let ended = partition.ended_in(offsets, Waiting::ForDisk)?.unwrap_or_default();
    let mut aborted = Aborted::new();
    for EndedTransaction { producer_id, first_offset, last_offset } in ended {
        aborted.entry(producer_id).or_default().push(first_offset..last_offset);
    }
    Ok(aborted)
}

/// Compacts one log, blocking the thread. Returns `None` if the compaction was aborted.
fn compact(
    partition: &Partition,
    dirty_range: DirtyRange,
    limits: Limits,
    pacer: &Arc<Pacer>,
    peers_compacted_upto: i64,
    expiry_ms: i64,
) -> Result<Option<CompactionResult>, ReplicationError> {
    let log = partition.log();

    // Most logs have no transactions, so load the list of aborted transactions only when the first transactional
    // batch is found.
    let aborted: OnceLock<Result<Aborted, ReplicationError>> = OnceLock::new();
    let is_aborted = |header: &BatchHeader| {
        let loaded = aborted.get_or_init(|| load_aborted(partition, dirty_range.from..dirty_range.upto));
        // After a failure the answer does not matter, because `should_continue` stops the compaction.
        let Ok(by_producer) = loaded else { return false };
        let Some(transactions) = by_producer.get(&header.producer_id) else { return false };
        transactions.iter().any(|offsets| offsets.contains(&header.base_offset))
    };

    let last_offsets: HashMap<i64, i64> = partition
        .producers()
        .iter()
        .map(|(id, producer)| (*id, producer.batches().last().map_or(-1, |batch| batch.last_offset)))
        .collect();
    let is_last_of_active_producer = |header: &BatchHeader| match last_offsets.get(&header.producer_id) {
        Some(last_offset) if header.is_control() => *last_offset < header.base_offset,
        Some(last_offset) => *last_offset == header.last_offset(),
        None => false,
    };

    let mut thread = PacedThread::new(pacer);
    let mut rate_limit = RateLimit { begun: Instant::now(), bytes: 0, rate: limits.rate };
    let mut should_continue = |bytes: usize| {
        rate_limit.bytes += bytes as u64;
        let lead = rate_limit.lead();
        if lead > MAX_LEAD {
            thread.sleep(lead);
        }
        thread.give_way();
        partition.health() != Health::Inactive
            && !partition.holds_records()
            && aborted.get().is_none_or(Result::is_ok)
    };

    // New delete horizons count from the later of the clock and the time of expiry.
    let expiry_lag_ms = (partition.now_ms() - expiry_ms).max(0);
    let rules = Rules {
        now_ms: expiry_ms,
        delete_retention_ms: log.config().delete_retention_ms.saturating_add(expiry_lag_ms),
        open_in_snapshots: &partition.open_in_snapshots(dirty_range.upto),
        peers_compacted_upto,
        is_aborted: &is_aborted,
        is_last_of_active_producer: &is_last_of_active_producer,
    };

    let cleaned = log.compact(&mut CompactionJob {
        dirty_range,
        rules,
        memory: limits.memory,
        owns_directory: partition.directory_owner(),
        should_continue: &mut should_continue,
    });
    // Other errors may concern the new segment, and so say nothing about the replica's data.
    let cleaned = cleaned.map_err(|error| match error {
        LogStoreError::Corrupt { .. } => partition.read_failed(error),
        other => other.into(),
    })?;

    match aborted.into_inner() {
        Some(Err(error)) => Err(error),
        _ => Ok(cleaned),
    }
}

/// The last stable offset, on a leader or a follower, but no further than a checkpoint can cover.
fn stable_upto(partition: &Partition) -> Option<i64> {
    let offsets = partition.offsets().or_else(|_| partition.follower_offsets()).ok()?;
    // The last stable offset is never below the log start offset, even if an open transaction is.
    let stable = partition.synced_stable(offsets);
    (stable > offsets.log_start).then(|| stable.min(offsets.high_watermark - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compaction_waits_only_for_a_rate_that_is_set() {
        let lead = |rate| RateLimit { begun: Instant::now(), bytes: 1 << 30, rate }.lead();
        assert!((1000..=1024).contains(&lead(1 << 20).as_secs()));
        assert_eq!(lead(u64::MAX), Duration::ZERO);
    }
}
