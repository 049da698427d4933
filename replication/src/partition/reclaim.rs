//! Frees the space of trimmed records that share a segment with others. Each replica does so on its own:
//!
//! ```text
//!  close the segment -> purge the Raft log up to the log start -> checkpoint -> `Log::hollow`
//! ```
//! The log is valid after each step. After a restart, the next retention check resumes the work.

use std::{
    collections::{BTreeSet, HashSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use log_store::{
    GroupState, Log, LogStoreError, ReplicaId, coverage,
    log::{Checkpointed, Portion, TrimmedPrefix},
};
use tokio::sync::Notify;
use uuid::Uuid;

use super::{Health, Partition, marks::Boundary};
use crate::{lock, tasks};

/// While there is enough space, a segment is copied only to free at least one part in this many of its partition.
/// Otherwise a follower whose segments end elsewhere than its leader's would copy some after each retention check.
const MIN_SHARE: u64 = 16;

/// A node's pending work that frees space.
#[derive(Default)]
pub(crate) struct ReclaimQueue {
    /// The replicas whose log may start within a segment.
    replicas: Mutex<BTreeSet<ReplicaId>>,
    /// Notified when a replica is added.
    pub(crate) added: Arc<Notify>,
    /// The topics whose retention was lowered.
    lowered: Mutex<HashSet<Uuid>>,
    /// The bytes that the running copy of a segment needs, or 0.
    copying: AtomicU64,
}

impl ReclaimQueue {
    pub(crate) fn add(&self, replica: ReplicaId) {
        lock(&self.replicas).insert(replica);
        self.added.notify_one();
    }

    pub(crate) fn take(&self) -> BTreeSet<ReplicaId> {
        std::mem::take(&mut lock(&self.replicas))
    }

    pub(super) fn note_lowered(&self, topic: Uuid) {
        lock(&self.lowered).insert(topic);
    }

    pub(crate) fn take_lowered(&self) -> HashSet<Uuid> {
        std::mem::take(&mut lock(&self.lowered))
    }

    /// The space that the running copy of a segment needs.
    pub(crate) fn copying(&self) -> u64 {
        self.copying.load(Ordering::SeqCst)
    }
}

/// What a replica waits for before its next step.
#[derive(PartialEq)]
pub(crate) enum Awaited {
    Purge,
    Checkpoint,
}

/// A log, and the offsets of it that a checkpoint records.
pub(crate) struct CheckpointedLog {
    pub(crate) log: Arc<Log>,
    pub(crate) offsets: Checkpointed,
}

impl Partition {
    /// Takes the next step. Returns `None` if there is nothing more to do until the next trim or retention check.
    pub(crate) async fn reclaim(self: &Arc<Self>) -> Option<Awaited> {
        let log = self.open_log()?;
        if !self.is_online() || self.health() == Health::Corrupt {
            return None;
        }

        let is_first_segment_trimmed =
            log.segments().get(1).is_some_and(|second| second.base_offset <= log.log_start());
        if is_first_segment_trimmed {
            return Some(Awaited::Purge);
        }

        let prefix = self.reclaimable().await?;
        let Some(log_id) = log.prepare_hollowing(&prefix) else { return Some(Awaited::Purge) };
        if is_purged(&log, &prefix) {
            return self.hollow(log, prefix).await;
        }

        self.purge_within(Boundary { log_id, next_offset: prefix.end_offset }).await;
        Some(Awaited::Purge)
    }

    /// The trimmed records within the first segment, if their space should and can be freed.
    async fn reclaimable(&self) -> Option<TrimmedPrefix> {
        let space = Arc::clone(&self.host.space);
        let find = move |log: &Log| {
            let Some(prefix) = log.trimmed_prefix(space.room_for_copy())? else { return Ok(None) };

            // If the prefix has been purged, the work has begun, and is finished whatever it frees.
            let should_free =
                is_purged(log, &prefix) || space.is_short() || prefix.bytes >= log.size() / MIN_SHARE;
            Ok(should_free.then_some(prefix))
        };
        self.read_log(find).await.flatten()
    }

    /// Whether the log starts within a large segment.
    pub(crate) fn starts_within_segment(&self) -> bool {
        !self.is_internal() && self.open_log().is_some_and(|log| log.starts_within_segment())
    }

    /// Asks for a purge up to `boundary`, which lies within a segment. If a step fails, a later call tries again.
    async fn purge_within(self: &Arc<Self>, boundary: Boundary) {
        let index = boundary.log_id.index;
        let members = {
            let marks = lock(&self.marks);
            if marks.applied.is_none_or(|applied| applied.index < index) {
                return;
            }
            self.members_at(&marks, index)
        };
        let Some(members) = members else { return };

        let Some(raft_handle) = self.awake().await else { return };
        let persisted = self.persist_producers(boundary, None).await;
        if persisted.is_ok() {
            self.purge_to(&raft_handle, boundary, members).await;
        }
    }

    /// Replaces the first segment by a copy without `prefix`. Returns what [`Partition::reclaim`] does.
    async fn hollow(self: &Arc<Self>, log: Arc<Log>, prefix: TrimmedPrefix) -> Option<Awaited> {
        let this = Arc::clone(self);
        let hollow = move || {
            let space = &this.host.space;
            let should_continue =
                || this.is_online() && (space.is_ample() || space.admit_from_reserve(0).is_ok());
            log.hollow(this.directory_owner(), &should_continue)
        };

        let copying = &self.host.space.reclaim_queue.copying;
        copying.store(prefix.kept_bytes, Ordering::SeqCst);
        let hollowed = tasks::spawn_blocking(hollow).await;
        copying.store(0, Ordering::SeqCst);

        match hollowed.ok()? {
            // Nothing was freed: usually no checkpoint has recorded the purge yet, or else the copy was aborted.
            Ok(None) => Some(Awaited::Checkpoint),
            Ok(Some(bytes)) => {
                coverage::mark("a segment is hollowed");
                tracing::info!(partition = ?self, bytes, "freed the space of deleted records within a segment");
                // The log start may have moved on.
                (bytes > 0).then_some(Awaited::Purge)
            }
            Err(error @ LogStoreError::Corrupt { .. }) => {
                self.read_failed(error);
                None
            }
            Err(error) => {
                tracing::warn!(partition = ?self, %error, "failed to free the space of deleted records; will retry");
                None
            }
        }
    }

    /// What a checkpoint of `state` that begins now allows [`Log::hollow`], if the log has been purged.
    pub(crate) fn hollowable(&self, state: &GroupState) -> Option<CheckpointedLog> {
        let (_, purged) = state.floor?;
        let log = self.open_log()?;
        let committed = lock(&self.marks).high_watermark.min(state.end.next_offset);
        Some(CheckpointedLog { log, offsets: Checkpointed { purged, committed } })
    }

    /// The log in portions that can be freed one by one. Segments above `max_bytes` are divided, if the disk has room
    /// to copy them.
    pub async fn portions(&self, max_bytes: u64) -> Vec<Portion> {
        let space = Arc::clone(&self.host.space);
        self.read_log(move |log| log.portions(max_bytes, space.room_for_copy())).await.unwrap_or_default()
    }

    /// The log start offset that deletes the committed records of a portion.
    pub async fn offset_after(&self, portion: Portion) -> Option<i64> {
        let offset = self.read_log(move |log| log.offset_after(portion)).await??;
        Some(offset.min(lock(&self.marks).high_watermark))
    }

    /// Runs `read` on a thread that may wait for the disk. A failure only postpones the freeing of space.
    pub(super) async fn read_log<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Log) -> Result<T, LogStoreError> + Send + 'static,
    ) -> Option<T> {
        let log = self.open_log()?;
        if !self.is_online() {
            return None;
        }

        let result = tasks::spawn_blocking(move || read(&log)).await.ok()?;
        result
            .inspect_err(|error| tracing::debug!(%error, partition = ?self, "failed to search a segment"))
            .ok()
    }
}

/// Whether the Raft log has been purged up to the end of `prefix`.
fn is_purged(log: &Log, prefix: &TrimmedPrefix) -> bool {
    log.purged().is_some_and(|(_, offset)| offset >= prefix.end_offset)
}
