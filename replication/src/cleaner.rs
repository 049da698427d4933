//! Compacts logs of topics with `cleanup.policy=compact`, one at a time, at a pace that leaves the disk to others.
//!
//! ```text
//!  every log.cleaner.backoff.ms     which log has most that was not compacted, in relation to its size?
//!  its closed segments              compacted as far as they are committed, of no open transaction, and in no round of the
//!                                   write-ahead log any more: a checkpoint says so
//! ```
//! Each replica does this by itself, so the files of replicas differ; what the newest record of a key is does not. A replica asks the others
//! how far they are before it lets deletions go. A log whose compaction fails is left alone for a while, so that the others have their turns.
//!
//! The broker's own topics are left out: their state machines write what counts to the end and drop the rest.

use std::{
    collections::HashMap,
    ops::Range,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use log_store::{
    BatchHeader, ReplicaId,
    compaction::Rules,
    log::{Cleaned, Cleaning, Dirt, Waiting},
    producer_state::EndedTransaction,
};

use crate::{
    Partition, ReplicationError, context::NodeContext, lock, membership::Membership, partition::Health,
};

/// What compactions did since the node's start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionStats {
    /// How many ended.
    pub runs: u64,
    /// Bytes of the segments that they went through.
    pub read_bytes: u64,
    /// Bytes that were left out.
    pub removed_bytes: u64,
    /// Logs whose last compaction failed.
    pub failing_logs: u64,
}

/// How a compaction may use the machine.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Bytes for the table of keys.
    memory: usize,
    /// Bytes that are read in a second.
    pace: u64,
}

/// For each part of the time in which a compaction works it rests for so many parts. Others then find the disk free most of the time, and
/// where the disk is busy with their writes, the compaction slows down with them.
const REST: u32 = 3;
/// A compaction of fewer bytes is logged only for debugging.
const LOGGED_BYTES: u64 = 16 << 20;
/// How long it works before it rests.
const WORK: Duration = Duration::from_millis(4);

/// How soon a shorter `log.cleaner.backoff.ms` counts.
const SETTING_COUNTS: Duration = Duration::from_secs(2);
/// How often, and how many times, the cleaner looks whether the checkpoint is written that a log needs.
const CHECKPOINT_LOOK: Duration = Duration::from_millis(250);
const CHECKPOINT_LOOKS: usize = 12;
/// How long a log is left alone after its compaction failed.
const AFTER_FAILURE: Duration = Duration::from_secs(600);

/// Keeps to a number of bytes in a second, and to a part of the time.
struct Pace {
    begun: Instant,
    bytes: u64,
    rate: u64,
    /// When it began to work, after its last rest.
    works_since: Instant,
}

impl Pace {
    fn new(rate: u64) -> Self {
        let now = Instant::now();
        Self { begun: now, bytes: 0, rate, works_since: now }
    }

    fn passed(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        let worked = self.works_since.elapsed();
        if worked < WORK {
            return;
        }
        thread::sleep(worked * REST);
        let due = Duration::from_secs_f64(self.bytes as f64 / self.rate as f64);
        let early = due.saturating_sub(self.begun.elapsed());
        if early > Duration::from_millis(20) {
            thread::sleep(early);
        }
        self.works_since = Instant::now();
    }
}

/// Compacts logs, as long as the node exists.
pub(crate) async fn compact_logs(cleaner: Weak<Cleaner>) {
    let mut rests_since = tokio::time::Instant::now();
    loop {
        let Some(every) = cleaner
            .upgrade()
            .map(|cleaner| cleaner.context.metadata().cleaner_backoff(cleaner.context.node_id()))
        else {
            return;
        };
        if rests_since.elapsed() < every {
            tokio::time::sleep(every.saturating_sub(rests_since.elapsed()).min(SETTING_COUNTS)).await;
            continue;
        }
        while let Some((partition, dirt)) = next_log(&cleaner).await {
            let (limits, everywhere) = {
                let Some(cleaner) = cleaner.upgrade() else { return };
                let (image, id) = (cleaner.context.metadata(), cleaner.context.node_id());
                let limits = Limits { memory: image.cleaner_memory(id), pace: image.cleaner_pace(id) };
                (limits, cleaner.compacted_by_others(&partition).await)
            };
            let of = Arc::clone(&partition);
            let compacted = tokio::task::spawn_blocking(move || of.compact(dirt, limits, everywhere)).await;
            let Some(cleaner) = cleaner.upgrade() else { return };
            match compacted.unwrap_or_else(|panic| Err(ReplicationError::Storage(panic.to_string()))) {
                Ok(Some(cleaned)) => cleaner.compacted(&partition, cleaned),
                // the node stops, or the partition is deleted
                Ok(None) => break,
                Err(error) => {
                    tracing::warn!(?partition, %error, "the log is not compacted");
                    lock(&cleaner.failed).insert(partition.replica(), (cleaner.context.options.monotonic)());
                }
            }
        }
        rests_since = tokio::time::Instant::now();
    }
}

/// The log to compact next. One that is due waits a moment for its checkpoint, and not for the next interval.
async fn next_log(cleaner: &Weak<Cleaner>) -> Option<(Arc<Partition>, Dirt)> {
    for _ in 0..CHECKPOINT_LOOKS {
        let (dirtiest, lacks_checkpoint) = cleaner.upgrade()?.dirtiest();
        if dirtiest.is_some() || !lacks_checkpoint {
            return dirtiest;
        }
        tokio::time::sleep(CHECKPOINT_LOOK).await;
    }
    None
}

/// The log cleaner. Its counters start at zero with the node.
pub(crate) struct Cleaner {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    runs: AtomicU64,
    read: AtomicU64,
    removed: AtomicU64,
    /// The replicas whose last compaction failed, each with the time of that.
    failed: Mutex<HashMap<ReplicaId, Duration>>,
}

impl Cleaner {
    pub(crate) fn new(context: &Arc<NodeContext>, membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            runs: Default::default(),
            read: Default::default(),
            removed: Default::default(),
            failed: Default::default(),
        })
    }

    /// The log with the largest part that was not compacted, if that is large or old enough; and whether one lacks only a checkpoint.
    fn dirtiest(&self) -> (Option<(Arc<Partition>, Dirt)>, bool) {
        let now_ms = (self.context.options.now)();
        let mut lacks_checkpoint = false;
        let (mut failed, now) = (lock(&self.failed), (self.context.options.monotonic)());
        failed.retain(|replica, _| self.context.replicas.by_replica(*replica).is_some());
        let mut partitions = self.context.replicas.partitions();
        partitions.retain(|it| failed.get(&it.replica()).is_none_or(|at| now >= *at + AFTER_FAILURE));
        drop(failed);
        let dirty = partitions.into_iter().filter_map(|partition| {
            let log = partition.open_log().filter(|_| !partition.is_internal())?;
            let config = log.config();
            let stable = partition.stable_upto().filter(|_| config.cleanup_policy.compact)?;
            let is_due = |dirt: &Dirt| {
                let part = dirt.dirty as f64 / (dirt.clean + dirt.dirty) as f64;
                part > config.min_cleanable_dirty_ratio
                    || now_ms.saturating_sub(dirt.since_ms) > config.max_compaction_lag_ms
            };
            let all = log.dirt(stable, now_ms).filter(is_due)?;
            let covered = log.dirt(stable.min(partition.covered_upto()), now_ms).filter(is_due);
            lacks_checkpoint |= covered.is_none_or(|covered| covered.upto < all.upto);
            covered.map(|dirt| (partition, dirt))
        });
        let part = |dirt: &Dirt| dirt.dirty as f64 / (dirt.clean + dirt.dirty) as f64;
        let dirtiest = dirty.max_by(|(_, a), (_, b)| part(a).total_cmp(&part(b)));
        if lacks_checkpoint && dirtiest.is_none() {
            self.context.flusher.cover();
        }
        (dirtiest, lacks_checkpoint)
    }

    /// The offset up to which all other replicas of a partition have compacted their logs; 0 if one of them does not answer.
    async fn compacted_by_others(&self, partition: &Partition) -> i64 {
        let Some(topic) = self.context.metadata().topics_by_id.get(&partition.topic_id()).cloned() else {
            return 0;
        };
        let others = || topic.replicas_of(partition.index()).iter().filter(|it| **it != partition.replica());
        let asked = others().filter_map(|it| Some((topic.node_of(partition.index(), *it)?, vec![*it])));
        let survey = self.membership.survey(asked.collect()).await;
        others().map(|it| survey.replicas.get(it).map_or(0, |it| it.compacted_upto)).min().unwrap_or(i64::MAX)
    }

    fn compacted(&self, partition: &Partition, cleaned: Cleaned) {
        let Cleaned { upto, before, after } = cleaned;
        // a topic with short segments is compacted every few seconds; the metrics count each time
        match before >= LOGGED_BYTES {
            true => tracing::info!(?partition, upto, before, after, "compacted"),
            false => tracing::debug!(?partition, upto, before, after, "compacted"),
        }

        lock(&self.failed).remove(&partition.replica());
        self.runs.fetch_add(1, Ordering::Relaxed);
        self.read.fetch_add(before, Ordering::Relaxed);
        self.removed.fetch_add(before.saturating_sub(after), Ordering::Relaxed);
    }

    /// What compactions did since the node's start.
    pub(crate) fn compaction_stats(&self) -> CompactionStats {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let Self { runs, read, removed, failed, .. } = self;
        let failing_logs = lock(failed).len() as u64;
        CompactionStats { runs: of(runs), read_bytes: of(read), removed_bytes: of(removed), failing_logs }
    }
}

/// The aborted transactions of each producer.
type Aborted = HashMap<i64, Vec<Range<i64>>>;

impl Partition {
    fn compact(
        &self,
        dirt: Dirt,
        limits: Limits,
        copied_upto: i64,
    ) -> Result<Option<Cleaned>, ReplicationError> {
        let log = self.log();
        // most logs have no transactions: those that were aborted are looked up when the first one is met
        let aborted: OnceLock<Result<Aborted, ReplicationError>> = OnceLock::new();
        let look = || {
            let ended = self.ended_in(dirt.from..dirt.upto, Waiting::ForDisk)?.unwrap_or_default();
            let mut aborted = Aborted::new();
            for EndedTransaction { producer_id, first_offset, last_offset } in ended {
                aborted.entry(producer_id).or_default().push(first_offset..last_offset);
            }
            Ok(aborted)
        };
        let is_aborted = |header: &BatchHeader| {
            let aborted = aborted.get_or_init(look).as_ref();
            let of_producer = aborted.ok().and_then(|aborted| aborted.get(&header.producer_id));
            of_producer.is_some_and(|aborted| aborted.iter().any(|it| it.contains(&header.base_offset)))
        };
        let last: HashMap<i64, i64> = self
            .producers()
            .iter()
            .map(|(id, producer)| (*id, producer.batches().last().map_or(-1, |batch| batch.last_offset)))
            .collect();
        let is_last_trace = |header: &BatchHeader| match last.get(&header.producer_id) {
            Some(last) if header.is_control() => *last < header.base_offset,
            Some(last) => *last == header.last_offset(),
            None => false,
        };
        let mut pace = Pace::new(limits.pace);
        let mut may_go_on = |bytes| {
            pace.passed(bytes);
            self.health() != Health::Ends && aborted.get().is_none_or(Result::is_ok)
        };
        let rules = Rules {
            now_ms: self.now_ms(),
            delete_retention_ms: log.config().delete_retention_ms,
            copied_upto,
            is_aborted: &is_aborted,
            is_last_trace: &is_last_trace,
        };
        let memory = limits.memory;
        let owns_directory = self.directory_owner();
        let cleaned =
            log.compact(&mut Cleaning { dirt, rules, memory, owns_directory, may_go_on: &mut may_go_on })?;
        match aborted.into_inner() {
            Some(Err(error)) => Err(error),
            _ => Ok(cleaned),
        }
    }

    /// What is below this offset is committed and belongs to no open transaction.
    fn stable_upto(&self) -> Option<i64> {
        let offsets = self.offsets().or_else(|_| self.follower_offsets()).ok()?;
        Some(offsets.last_stable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pace_is_kept() {
        let mut pace = Pace::new(10_000);
        (0..10).for_each(|_| {
            thread::sleep(WORK);
            pace.passed(100);
        });
        let took = pace.begun.elapsed();
        assert!(took >= WORK * 10 * (1 + REST), "{took:?}");
        pace.passed(1000);
        thread::sleep(WORK);
        pace.passed(0);
        let took = pace.begun.elapsed();
        assert!(took >= Duration::from_millis(200 - 20), "{took:?}");
    }
}
