//! One partition: a Raft group with its log, watermarks and producer state.
//!
//! ```text
//!  append ─ sequence check ─> openraft task ─> RaftLog::append ─> flusher ─> durable end   (acks=1)
//!              (in flight,        (one task of          (memory, readable)        │
//!               committed)         openraft's)                                    v
//!  completions <── state machine: high watermark, producer state <── commit <── Raft       (acks=all)
//!      waiting fetches are woken
//! ```
//!
//! A partition has no task of its own. It has three watermarks: log end (in memory), durable end (on this disk), and
//! high watermark (committed and applied). `acks` decides which of them an append waits for. When this replica loses
//! leadership, all waiting appends fail before any watermark moves.
//!
//! | modules | subject |
//! | --- | --- |
//! | `append` | the leader's append path |
//! | `read` | reads for consumers |
//! | `trim` | moves the log start offset and the local start offset |
//! | `erasure` | hides erased records, and removes them from the segments |
//! | `released`, `from_bucket` | tiered storage: reads from the bucket, and replicas that begin from it |
//! | `mirroring` | copies of another cluster's partitions |
//! | `returning` | the write block for a return to a mirror's source |
//! | `adapters`, `replica` | openraft's traits, and their callbacks into the partition |
//! | `files` | this replica's part in the node's [`storage`](crate::storage) |
//! | `caching`, `lost_tail` | write caching; a replica that may have lost cached entries |
//! | `marks`, `status`, `leader_status`, `election` | role and watermarks; queries that also work on a follower |
//! | `local_acks`, `readers`, `unsent` | who waits: producers, consumers and followers |
//! | `saved_producers`, `aborted` | idempotence and transactions |
//! | `changes` | which replicas have changed their leadership or ISR |
//! | `key_files` | storage for the broker's key index |
//! | `compacted` | how a follower copies compacted entries |
//! | `recover`, `raft_task`, `restart`, `hibernation`, `corruption` | lifecycle and failures |

mod aborted;
pub(crate) mod adapters;
pub(crate) mod append;
mod caching;
pub(crate) mod changes;
mod compacted;
mod corruption;
mod deletion;
pub(crate) mod election;
mod erasure;
mod files;
mod first_entry;
pub(crate) mod from_bucket;
pub(crate) mod hibernation;
pub(crate) mod key_files;
pub(crate) mod leader_status;
mod local_acks;
mod lost_tail;
mod marks;
mod measure;
mod mirroring;
pub(crate) mod raft_task;
mod read;
pub(crate) mod readers;
#[cfg(test)]
mod rebuild;
pub(crate) mod reclaim;
mod recover;
mod released;
mod replica;
mod restart;
mod returning;
mod saved_producers;
mod sole_voter;
mod status;
mod trim;
pub(crate) mod unsent;

use std::sync::{Arc, Mutex};

use arc_swap::ArcSwapOption;
use log_store::{
    GroupState, LeaderEpoch, Log, ReplicaId, config::LogConfig, log::Compacted, producer_state::Producer,
};
use openraft::{Raft, async_runtime::WatchReceiver};
use tokio::sync::mpsc;
use uuid::Uuid;

use self::{
    aborted::SegmentEnds,
    adapters::state_machine::StateMachine,
    append::Submit,
    caching::WriteCache,
    changes::Changes,
    corruption::Damage,
    deletion::Deletion,
    election::Election,
    files::FileState,
    hibernation::Hibernation,
    leader_status::LeaderStatus,
    local_acks::LocalAcks,
    lost_tail::LostTail,
    marks::{Marks, Role},
    readers::{FetchWaiter, Readers},
    released::Remote,
    restart::Restart,
    unsent::Unsent,
};
pub(crate) use self::{
    compacted::CompactedAppend,
    replica::CheckpointMarks,
    status::{AwaitedCommit, ReplicationProgress},
};
pub use self::{
    mirroring::{CopiedBatch, MirrorWriter, Mirroring},
    read::{ReadOutcome, Readiness},
};
use crate::{
    ReplicationError,
    appends::producers::Producers,
    archive::{object::Row, store::Store},
    lock,
    raft::entry::TypeConfig,
    storage::{background::Files, lane::Lane, space::Space, write_behind::DelayedWrites},
};

/// Which records consumers can see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Up to the high watermark.
    ReadUncommitted,
    /// Up to the last stable offset.
    ReadCommitted,
}

/// A consistent snapshot of a partition's offsets: `log_start <= last_stable <= high_watermark <= log_end`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offsets {
    /// First readable offset.
    pub log_start: i64,
    /// First offset on this replica's disk. The records before it are read from the bucket.
    pub local_start: i64,
    /// First offset of the earliest open transaction, else the high watermark.
    pub last_stable: i64,
    /// Offset after the last committed record.
    pub high_watermark: i64,
    /// Offset after the last record on this replica's disk.
    pub durable_end: i64,
    /// Offset after the last appended record.
    pub log_end: i64,
    /// The current leader epoch (= Raft term).
    pub epoch: LeaderEpoch,
}

/// What retention removed from a partition.
#[derive(Debug)]
pub(crate) struct Expired {
    /// Number of removed segments.
    pub(crate) segments: usize,
    /// Total size of the removed segments.
    pub(crate) bytes: u64,
    /// The new log start offset.
    pub(crate) log_start: i64,
    /// The retention limit that was exceeded, for logging.
    pub(crate) reason: String,
}

/// Everything that is needed to open a partition.
pub(crate) struct PartitionSetup<'a> {
    /// The recovered or initial Raft group state.
    pub(crate) state: &'a GroupState,
    /// Whether this is an internal topic, written only by the broker.
    pub(crate) internal: bool,
    pub(crate) host: Host,
}

/// The resources of the node that a replica uses.
pub(crate) struct Host {
    /// The flush queue shared by all partitions on the same Tokio runtime.
    pub(crate) lane: Arc<Lane>,
    /// Free space of the data disk.
    pub(crate) space: Arc<Space>,
    /// Writes the snapshots of the producer state.
    pub(crate) files: Arc<Files>,
    /// Wall clock.
    pub(crate) now: Arc<dyn Fn() -> i64 + Send + Sync>,
    /// Largest batch that fits into the write-ahead log.
    pub(crate) max_batch_bytes: usize,
    /// Requests the restart of a replica that was stopped, for example by a full disk.
    pub(crate) restart_requests: mpsc::UnboundedSender<ReplicaId>,
    /// The node's logs of changed replicas.
    pub(crate) changes: Arc<Changes>,
    /// `None` without tiered storage.
    pub(crate) store: Option<Arc<Store>>,
}

struct Identity {
    topic: Arc<str>,
    topic_id: Uuid,
    index: i32,
    replica: ReplicaId,
    /// Whether this is an internal topic, written only by the broker.
    internal: bool,
}

/// A local replica of a partition.
pub struct Partition {
    id: Identity,
    host: Host,
    /// `None` if recovery found the log corrupt. Replaced when the replica restarts after a full disk.
    log: ArcSwapOption<Log>,
    delayed_writes: DelayedWrites,
    cache: WriteCache,
    lost_tail: LostTail,
    files: FileState,
    /// This mutex is held across validating and submitting an append, so that batches reach Raft in validation order.
    /// It is also held while the replica starts or stops serving.
    submit: Mutex<Submit>,
    /// The Raft handle. Unlike `submit`, it is set whether or not this replica leads. It is `None` while no Raft task
    /// is running.
    raft_handle: Mutex<Option<RaftHandle>>,
    marks: Mutex<Marks>,
    producers: Arc<Mutex<Producers>>,
    segment_ends: SegmentEnds,
    local_acks: LocalAcks,
    unsent: Mutex<Unsent>,
    leader_status: LeaderStatus,
    election: Election,
    readers: Readers,
    pub(crate) hibernation: Hibernation,
    damage: Damage,
    restart: Restart,
    mirroring: Mirroring,
    returning: returning::Returning,
    deletion: Deletion,
    erasure: erasure::ErasureState,
    pub(crate) remote: Remote,
}

/// A replica's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// No known corruption.
    Healthy,
    /// Offline, or some records are unreadable.
    Corrupt,
    /// Stopped, deleted, or waiting for disk space.
    Inactive,
}

/// A handle to a replica's Raft task (openraft's `RaftCore`).
pub(crate) type RaftHandle = Raft<TypeConfig, StateMachine>;

impl std::fmt::Debug for Partition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.id.topic, self.id.index)
    }
}

impl Partition {
    pub fn topic(&self) -> &Arc<str> {
        &self.id.topic
    }

    pub fn topic_id(&self) -> Uuid {
        self.id.topic_id
    }

    /// Whether this is an internal topic, which may use the reserved disk space.
    pub(crate) fn is_internal(&self) -> bool {
        self.id.internal
    }

    /// The runtime of the partition's Raft task. Work that follows each append is cheapest there.
    pub fn runtime(&self) -> &crate::Worker {
        self.host.lane.runtime()
    }

    /// The partition index within the topic.
    pub fn index(&self) -> i32 {
        self.id.index
    }

    pub(crate) fn delayed_writes(&self) -> &DelayedWrites {
        &self.delayed_writes
    }

    /// Whether this is a follower whose records no consumer, cleaner or new coordinator is likely to read.
    pub(crate) fn is_unread(&self) -> bool {
        !self.id.internal
            && self.has_remote_leader()
            && !self.has_follower_readers()
            && !self.log().is_read_by_key()
    }

    /// Whether consumers have recently read from this replica as a follower.
    pub(crate) fn has_follower_readers(&self) -> bool {
        self.readers.has_follower_reads(|| self.now_ms())
    }

    /// Whether this replica is serving as the leader, which is when [`Partition::offsets`] succeeds.
    ///
    /// It does not ask the other replicas, so a deposed leader may not know yet. See `confirm_leadership`.
    pub fn is_leader(&self) -> bool {
        matches!(lock(&self.marks).role, Role::Serving)
    }

    /// The leader's current offsets.
    ///
    /// # Errors
    /// This replica is not serving as leader; usually `ReplicationError::NotLeader`.
    pub fn offsets(&self) -> Result<Offsets, ReplicationError> {
        let marks = lock(&self.marks);
        if let Some(error) = marks.role.error() {
            return Err(error);
        }

        Ok(Offsets {
            log_start: marks.log_start(),
            local_start: marks.local_start,
            last_stable: marks.last_stable(),
            high_watermark: marks.high_watermark,
            durable_end: marks.durable_end,
            log_end: self.log().next_offset(),
            epoch: marks.epoch,
        })
    }

    /// Registers `waiter`. It is woken by each advance of the high watermark or the log start, by the loss of leadership,
    /// and by the deletion of the topic. Register first, then read, so that no change in between is missed. Dropping the
    /// waiter ends the registration.
    pub fn wait(&self, waiter: &Arc<FetchWaiter>) {
        self.readers.add(waiter);
    }

    /// Like [`Partition::wait`], for the next change only. That also adds `key` to [`FetchWaiter::take_changed`].
    pub fn report_next_change(&self, waiter: &Arc<FetchWaiter>, key: u64) {
        self.readers.add_once(waiter, key);
    }

    /// The total size of the segments, in bytes.
    pub fn size(&self) -> u64 {
        self.log.load().as_ref().map_or(0, |log| log.size())
    }

    /// Whether the topic's `cleanup.policy` includes `compact`.
    pub fn is_compacted(&self) -> bool {
        self.log.load().as_ref().is_some_and(|log| log.config().cleanup_policy.compact)
    }

    /// Whether compaction may have removed records from this replica that others still have.
    pub fn was_compacted(&self) -> bool {
        self.is_compacted() || self.open_log().is_some_and(|log| log.cleaned_upto() > 0)
    }

    /// Compaction progress; `None` unless the log cleaner compacts this topic.
    pub fn compacted(&self) -> Option<Compacted> {
        let log = self.open_log()?;
        let is_cleaned = log.config().cleanup_policy.compact && !self.is_internal();
        is_cleaned.then(|| log.compacted())
    }

    /// The time of the last append to the segment or object containing `offset`, in milliseconds since the epoch.
    pub fn appended_ms(&self, offset: i64) -> i64 {
        let released = self.with_released_from(offset, |rows| rows.first().map(|row| row.last_append_ms));
        released.unwrap_or_else(|| self.log.load().as_ref().map_or(0, |log| log.appended_ms(offset)))
    }

    /// When the batch at `offset` was appended, or a later time. `None` if its largest timestamp is no older than that.
    pub fn late_append_ms(&self, offset: i64) -> Option<i64> {
        let released = self.with_released_from(offset, |rows| rows.first().map(|row| row.last_append_ms));
        released.or_else(|| self.log.load().as_ref()?.late_append_ms(offset))
    }

    /// Whether this replica has appended the batch at `offset` since it was opened, and later than its timestamps say.
    pub fn has_seen_late_append(&self, offset: i64) -> bool {
        self.log.load().as_ref().is_some_and(|log| log.has_seen_late_append(offset))
    }

    /// Calls `read` with the objects between `offset` and the local start offset. Returns the default unless this
    /// replica leads and has the manifest in memory.
    fn with_released_from<T: Default>(&self, offset: i64, read: fn(&[Row]) -> T) -> T {
        if self.host.store.is_some()
            && let Ok(offsets) = self.offsets()
            && let Some(manifest) = self.remote.manifest(offsets.epoch)
        {
            read(manifest.rows_in(offset.max(offsets.log_start)..offsets.local_start))
        } else {
            T::default()
        }
    }

    /// The log, or `None` if recovery found it corrupt.
    pub(crate) fn open_log(&self) -> Option<Arc<Log>> {
        self.log.load_full()
    }

    /// The state of all known idempotent producers, sorted by producer ID.
    pub fn producers(&self) -> Vec<(i64, Producer)> {
        lock(&self.producers).committed()
    }

    /// How many producers this replica keeps state for, except those known only from a transaction marker.
    pub fn producer_count(&self) -> usize {
        lock(&self.producers).count()
    }

    /// The number of producers known only from a transaction marker.
    pub fn marker_only_producers(&self) -> usize {
        lock(&self.producers).marker_only_count()
    }

    /// Expires the producers that this replica knows only from a transaction marker. This does not let a fenced
    /// producer write again, because the transaction coordinator verifies the first batch of each transaction.
    pub fn expire_marker_only_producers(&self) {
        lock(&self.producers).expire_marker_only();
    }

    /// Whether this replica has producer state that comes from the producer's batches. A producer known only from a
    /// transaction marker does not count.
    pub fn knows_producer(&self, producer: i64) -> bool {
        lock(&self.producers).knows(producer)
    }

    /// Whether the log is known never to have held a transaction marker. A replica that has restarted, or received a
    /// snapshot, cannot know that.
    pub fn never_had_markers(&self) -> bool {
        lock(&self.producers).never_had_markers()
    }

    /// Forgets producers that wrote nothing since `before_ms`.
    pub fn expire_producers(&self, before_ms: i64) {
        lock(&self.producers).expire(before_ms);
    }

    /// Replaces the log's settings.
    pub(crate) fn configure(self: &Arc<Self>, config: LogConfig) {
        self.mirroring.set_state(&self.submit, config.mirror);
        self.returning.set(config.return_state);
        self.configure_caching(&config);
        if let Some(log) = &*self.log.load() {
            log.set_config(config);
        }
        self.note_local_change();
    }

    /// Like `configure`, for a replica that already has its topic's settings. A lower retention applies at once.
    pub(crate) fn reconfigure(self: &Arc<Self>, config: LogConfig) {
        let lowers_retention =
            self.open_log().is_some_and(|log| config.keeps_less_than(&log.config()).is_some());
        if lowers_retention {
            self.host.space.reclaim_queue.note_lowered(self.id.topic_id);
        }
        self.configure(config);
    }

    /// For a topic whose retention waits for readers: lets the next retention check delete records below `offset`.
    /// Without this call, it deletes nothing.
    pub fn keep_from(&self, offset: i64) {
        self.readers.set_unfinished(offset);
    }

    /// The total size of the segments and released objects that have records at or after `offset`.
    pub fn size_from(&self, offset: i64) -> u64 {
        let segments = self.open_log().map(|log| log.segments()).unwrap_or_default();
        let released: u64 = self.with_released_from(offset, |rows| rows.iter().map(|row| row.bytes).sum());
        let local: u64 =
            segments.iter().filter(|segment| segment.end_offset > offset).map(|segment| segment.size).sum();
        released + local
    }

    /// Whether a batch is a producer's retry of one that is committed.
    pub fn is_duplicate(&self, header: &log_store::BatchHeader) -> bool {
        header.has_producer() && lock(&self.producers).is_duplicate(header)
    }

    /// Waits until this replica is serving as leader.
    ///
    /// # Errors
    /// The replica has failed, stopped or been deleted.
    pub(crate) async fn serving(&self) -> Result<(), ReplicationError> {
        let waiter = Arc::new(FetchWaiter::default());
        self.wait(&waiter);

        loop {
            match &lock(&self.marks).role {
                Role::Serving => return Ok(()),
                Role::Waiting => {}
                role => return Err(role.error().unwrap_or(ReplicationError::NotLeader)),
            }
            waiter.wake.notified().await;
        }
    }

    /// Fails unless this replica is serving as leader.
    fn require_serving(&self) -> Result<(), ReplicationError> {
        self.offsets().map(drop)
    }

    /// Fails if this replica is offline, stopping or deleted. A follower passes.
    fn require_online(&self) -> Result<(), ReplicationError> {
        self.applied_offsets().map(drop)
    }

    /// Why the partition does not accept appends at the moment. Unlike [`Partition::reject`], it requests no restart.
    fn not_serving_error(&self) -> ReplicationError {
        lock(&self.marks).role.error().unwrap_or(ReplicationError::NotLeader)
    }
}

impl Offsets {
    /// The end offset visible at this isolation level.
    pub fn visible_to(&self, isolation: Isolation) -> i64 {
        match isolation {
            Isolation::ReadUncommitted => self.high_watermark,
            Isolation::ReadCommitted => self.last_stable,
        }
    }
}

/// Waits for a Raft task to exit. A task that panics reports no error, so a closed metrics channel also counts as an
/// exit.
pub(crate) async fn ended(raft_handle: &RaftHandle) {
    let mut metrics = raft_handle.metrics();
    while metrics.borrow_watched().running_state.is_ok() {
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// A partition, as (topic ID, index).
pub(crate) type PartitionKey = (Uuid, i32);
