//! Moves the log start offset, for DeleteRecords and retention, and the local start offset, for tiered storage. Purges the
//! segments below them.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use log_store::{
    LeaderEpoch, LogId, Threshold, config::LogConfig, coverage, retention::retention_start,
    segment::SegmentSummary,
};

use super::{
    Expired, Offsets, Partition, RaftHandle,
    marks::{Boundary, Marks},
};
use crate::{
    ReplicationError,
    archive::removed::{Expiry, Retention},
    lock,
    raft::{
        entry::{Applied, Payload, Proposal, to_raft},
        snapshot::Members,
    },
};

/// See [`Partition::close_below`].
const TRIMS_PER_SEGMENT: Threshold<usize> = Threshold::new("trims per segment", 2..=32);

/// In a DeleteRecords request, the offset that stands for the high watermark.
const HIGH_WATERMARK: i64 = -1;

/// What a retention check looks at.
pub(super) struct RetentionScope {
    offsets: Offsets,
    /// The released objects, and then the local segments.
    pub(super) segments: Vec<SegmentSummary>,
    /// Nothing from this offset on may be deleted.
    pub(super) end: i64,
    now_ms: i64,
}

impl Partition {
    /// Moves the log start to `offset` (-1: the high watermark) by committing a Raft entry. Returns the new log start,
    /// once it is durable. The log start never moves back. The space below it is freed in the background.
    ///
    /// # Errors
    /// [`ReplicationError::OffsetOutOfRange`] above the high watermark; [`ReplicationError::NotLeader`],
    /// [`ReplicationError::Mirrored`].
    ///
    /// Source: KIP-107 (DeleteRecords).
    pub fn trim(self: &Arc<Self>, offset: i64) -> BoxFuture<'_, Result<i64, ReplicationError>> {
        match self.require_serving().and_then(|()| self.mirroring.require_unmirrored()) {
            Ok(()) if self.holds_records() => Box::pin(std::future::ready(Err(ReplicationError::Returned))),
            Ok(()) => self.trim_unguarded(offset),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    /// Like [`Partition::trim`], also on a mirrored topic.
    pub(crate) fn trim_unguarded(
        self: &Arc<Self>,
        offset: i64,
    ) -> BoxFuture<'_, Result<i64, ReplicationError>> {
        Box::pin(async move {
            let Offsets { log_start, high_watermark, .. } = self.offsets()?;
            let offset = if offset == HIGH_WATERMARK { high_watermark } else { offset };
            if offset < 0 || offset > high_watermark {
                return Err(ReplicationError::OffsetOutOfRange {
                    offset,
                    start: log_start,
                    end: high_watermark,
                });
            }

            if offset <= log_start {
                return Ok(log_start);
            }
            self.commit_start(Proposal::Trim { log_start: offset }, offset, None).await
        })
    }

    /// Makes all replicas delete their records below `local_start`. This leader must have written a manifest that lists
    /// them in `epoch`.
    pub(crate) async fn release_uploaded(
        self: &Arc<Self>,
        epoch: LeaderEpoch,
        local_start: i64,
    ) -> Result<(), ReplicationError> {
        self.commit_start(Proposal::Release { local_start }, local_start, Some(epoch)).await.map(drop)
    }

    /// Commits `proposal`, which moves a start offset to `offset`, and then purges the segments below it. With `epoch`,
    /// fails unless this replica still leads in that epoch.
    async fn commit_start(
        self: &Arc<Self>,
        proposal: Proposal,
        offset: i64,
        epoch: Option<LeaderEpoch>,
    ) -> Result<i64, ReplicationError> {
        let Some(raft_handle) = self.writable().await else { return Err(self.not_serving_error()) };
        if epoch.is_some() && epoch != Some(self.offsets()?.epoch) {
            return Err(ReplicationError::NotLeader);
        }

        self.close_below(offset);
        let written = raft_handle.client_write(proposal).await;
        let log_start = match written.map(|response| response.data) {
            Ok(Applied::Trimmed(log_start)) => log_start,
            Ok(other) => {
                return Err(ReplicationError::Storage(format!("a trim was applied as {other:?}")));
            }
            Err(_) => {
                self.restart_if_crashed(&raft_handle);
                return Err(self.not_serving_error());
            }
        };

        self.purge_trimmed().await;
        Ok(log_start)
    }

    /// Enforces time and size retention by advancing the log start offset. Returns what was removed.
    ///
    /// A segment's age is measured from its largest record timestamp or from its last append, whichever is later. If
    /// only record timestamps counted, retention would immediately empty a topic that was just filled with last year's
    /// events. Only whole segments are deleted, unless the check `is_urgent`.
    ///
    /// # Errors
    /// As [`Partition::trim`].
    pub(crate) async fn retain(
        self: &Arc<Self>,
        config: &LogConfig,
        is_awaited: bool,
        now_ms: i64,
        is_urgent: bool,
    ) -> Result<Option<Expired>, ReplicationError> {
        let offsets = match self.offsets() {
            Err(ReplicationError::NotLeader) => {
                // Only the leader applies retention. After a restart, a follower may still have segments below the log
                // start offset. The follower removes only those segments.
                self.close_below(self.log().log_start());
                self.purge_trimmed().await;
                return Ok(None);
            }
            offsets => offsets?,
        };

        let unfinished = if is_awaited { self.readers.take_unfinished() } else { i64::MAX };
        let scope = self.retention_scope(config, offsets, unfinished, now_ms);
        let log_start = self.retained_start(config, &scope, is_urgent).await;
        if log_start <= offsets.log_start {
            // Retry removing any segments that are already below the log start offset.
            self.purge_trimmed().await;
            return Ok(None);
        }

        let deleted = scope.segments.iter().filter(|segment| segment.end_offset <= log_start);
        let expired = Expired {
            segments: deleted.clone().count(),
            bytes: deleted.map(|segment| segment.size).sum(),
            log_start,
            reason: self.retention_reason(config, &scope, log_start),
        };

        self.remote
            .note_expiry(Expiry { offsets: offsets.log_start..log_start, retention: Retention::of(config) });
        self.trim_unguarded(log_start).await?;
        Ok(Some(expired))
    }

    /// Tells the operator why retention moves the log start offset to `log_start`.
    fn retention_reason(&self, config: &LogConfig, scope: &RetentionScope, log_start: i64) -> String {
        if config.follows_source_start() {
            return "below the log start offset of the mirror's source".to_owned();
        }
        if self.start_by_segments(config, scope) != Some(log_start) {
            return "part of a segment exceeds the retention limits".to_owned();
        }

        let time_only = LogConfig { retention_bytes: None, ..config.clone() };
        if let Some(ms) = config.retention_ms
            && self.start_by_segments(&time_only, scope) == Some(log_start)
        {
            return format!("older than retention.ms={ms}");
        }

        match config.retention_bytes {
            Some(bytes) => format!("more than retention.bytes={bytes}"),
            None => "expired".to_owned(),
        }
    }

    /// `unfinished` is the first offset that an awaited reader has not finished.
    pub(super) fn retention_scope(
        &self,
        config: &LogConfig,
        offsets: Offsets,
        unfinished: i64,
        mut now_ms: i64,
    ) -> RetentionScope {
        let mut segments = self.log().segments();
        if let Some(manifest) = self.remote.manifest(offsets.epoch) {
            segments.splice(..0, manifest.summaries(offsets.log_start..segments[0].base_offset));
        } else if offsets.log_start < offsets.local_start {
            // Only the local segments count. Released records were appended earlier, but may have later timestamps.
            now_ms = now_ms.saturating_sub(config.timestamp_after_max_ms);
        }

        let end =
            if self.holds_records() { offsets.log_start } else { offsets.high_watermark.min(unfinished) };
        RetentionScope { offsets, segments, end, now_ms }
    }

    /// The objects and segments that a read of `bytes` at `offset` can reach. Empty unless this replica leads.
    pub fn segments_from(&self, offset: i64, bytes: u64) -> Vec<SegmentSummary> {
        let Ok(offsets) = self.offsets() else { return Vec::new() };
        let local = self.log().segments();
        let manifest = self.remote.manifest(offsets.epoch);
        let local_start = local[0].base_offset;
        let released =
            manifest.iter().flat_map(|manifest| manifest.summaries(offset.min(local_start)..local_start));

        let mut segments = Vec::new();
        let mut later_bytes = 0;
        for segment in released.chain(local).filter(|segment| segment.end_offset > offset) {
            // The read may begin at the very end of the first one.
            later_bytes += if segments.is_empty() { 0 } else { segment.size };
            segments.push(segment);
            if later_bytes >= bytes {
                break;
            }
        }
        segments
    }

    /// The log start offset after deleting whole segments and objects.
    fn start_by_segments(&self, config: &LogConfig, scope: &RetentionScope) -> Option<i64> {
        if config.follows_source_start() {
            return Some(self.mirroring.source_start().min(scope.end));
        }
        retention_start(&scope.segments, config, scope.end, scope.now_ms)
    }

    /// The log start offset after a retention check. An urgent one also deletes a part of a segment.
    pub(super) async fn retained_start(
        &self,
        config: &LogConfig,
        scope: &RetentionScope,
        is_urgent: bool,
    ) -> i64 {
        let RetentionScope { offsets, end, now_ms, .. } = *scope;
        let start = self.start_by_segments(config, scope).unwrap_or(0).max(offsets.log_start);

        let may_divide = is_urgent && !config.follows_source_start() && start >= offsets.local_start;
        if !may_divide || !self.log().is_divisible() {
            return start;
        }

        let config = config.clone();
        let within = self.read_log(move |log| log.retention_within(start, &config, now_ms)).await.flatten();
        within.map_or(start, |offset| offset.min(end).max(start))
    }

    /// Takes over the leader's start offsets, as far as this follower has applied the log. On a full disk, the
    /// follower rejects the batches before the `Trim` entry, and so would never get the entry that frees its space.
    pub(crate) fn follow_log_start(&self, log_start: i64, local_start: i64) {
        let mut marks = lock(&self.marks);
        let applied = marks.high_watermark;
        marks.trim_to(log_start.min(applied));
        marks.release_to(local_start.min(applied));
        self.log().set_log_start(marks.local_start);
    }

    /// Rolls the active segment if all its batches are below the new log start offset. Also rolls it after many trims
    /// within it, because their entries stay in every checkpoint until the segment is deleted.
    pub(crate) fn close_below(&self, log_start: i64) {
        let log = self.log();
        let Some(active) = log.segments().pop() else { return };
        let has_many_trims = active.base_offset < log_start && log.control_count() >= TRIMS_PER_SEGMENT.get();
        if active.end_offset <= log_start || has_many_trims {
            log.roll();
        }
    }

    /// Removes the segments that lie entirely below the log start offset. Takes a Raft snapshot at the end of those
    /// segments, so that openraft purges their entries. A worker then unlinks the files.
    pub(crate) async fn purge_trimmed(self: &Arc<Self>) {
        if !self.is_online() {
            return;
        }
        if self.starts_within_segment() {
            self.host.space.reclaim_queue.add(self.replica());
        }

        let Some((boundary, members)) = self.releasable(&lock(&self.marks)) else { return };
        let Some(raft_handle) = self.awake().await else { return };
        if let Err(error) = self.persist_producers(boundary, None).await {
            // A power failure could now lose the state of idle producers. Freeing disk space matters more, so continue
            // anyway.
            tracing::debug!(%error, partition = ?self, "failed to persist the producer state at the log start");
        }
        self.purge_to(&raft_handle, boundary, members).await;
    }

    /// Asks openraft to take a snapshot at `boundary`, and to purge the log up to there.
    pub(super) async fn purge_to(&self, raft_handle: &RaftHandle, boundary: Boundary, members: Members) {
        {
            let floor = self.log().floor().map_or(0, |floor| floor.index);
            let mut marks = lock(&self.marks);
            if marks.boundary.as_ref().is_none_or(|(pending, _)| pending.log_id <= boundary.log_id) {
                marks.boundary = Some((boundary, members));
            }

            // If the previous purge has still not happened, a follower is blocking it.
            let previous_target = marks.purge_target;
            marks.blocked_purge_target = (floor < previous_target).then_some(previous_target);
            marks.purge_target = boundary.log_id.index;
            coverage::mark_if("a follower blocks a purge", || marks.blocked_purge_target.is_some());
        }

        // When a replica loses leadership, openraft forgets a purge that was waiting for a follower. So request the
        // purge again. The new request takes effect once the idle Raft task has been stopped and restarted. If the task
        // is not restarted, the next purge frees the segments.
        if self.snapshot().is_some_and(|snapshot| snapshot.log_id == Some(boundary.log_id)) {
            let _ = raft_handle.trigger().purge_log(boundary.log_id.index).await;
        }
        // If the Raft task stops meanwhile, the next retention check retries.
        let _ = raft_handle.trigger().snapshot().await;
    }

    /// Whether a follower whose log ends at index `last` is blocking a log purge that has been pending since the
    /// previous call to `Partition::purge_trimmed`. The leader sends such a follower a snapshot instead of the entries that
    /// are due to be purged.
    pub(crate) fn is_purge_blocked_by(&self, last: u64) -> bool {
        let Some(target) = lock(&self.marks).blocked_purge_target else { return false };
        last < target && self.log().floor().is_none_or(|floor| floor.index < target)
    }

    /// Returns the entry up to which the log can be purged, and the Raft membership at that entry. This is the last
    /// entry before the first segment that must be kept. Returns `None` if purging would not free a segment.
    fn releasable(&self, marks: &Marks) -> Option<(Boundary, Members)> {
        // Read `applied` before listing the segments, so that the list covers every batch up to `applied`. If the
        // active segment is listed as empty, all those batches are then in earlier segments. In the opposite order, a
        // batch could be appended to the empty active segment and applied between the two reads. The purge point would
        // then wrongly lie after that batch.
        let applied = marks.applied?;
        let segments = self.log().segments();
        let first_kept =
            segments.iter().position(|segment| segment.active || segment.end_offset > marks.local_start)?;

        // Retention goes on trimming a log that is wholly released, and each checkpoint stores those entries.
        let has_only_trims = || {
            marks.has_released()
                && segments[0].first_index.is_none()
                && self.log().control_count() >= TRIMS_PER_SEGMENT.get()
        };
        if first_kept == 0 && !has_only_trims() {
            return None;
        }

        let kept = &segments[first_kept];
        let next_offset = kept.base_offset;
        let index = kept.first_index.map_or(applied.index, |first| (first - 1).min(applied.index));
        if self.log().floor().is_some_and(|floor| index <= floor.index) {
            return None;
        }

        let members = self.members_at(marks, index)?;
        let term = self.log().terms().iter().rev().find(|row| row.first_index <= index)?.term;
        Some((Boundary { log_id: LogId { term, index }, next_offset }, members))
    }

    /// The Raft membership that was in effect at log index `index`. The entry at `index` must be applied and not yet
    /// purged.
    pub(super) fn members_at(&self, marks: &Marks, index: u64) -> Option<Members> {
        let is_set_by_then = |members: &Members| members.log_id().is_some_and(|set_by| set_by.index <= index);
        if is_set_by_then(&marks.membership) {
            return Some(marks.membership.clone());
        }

        let changes = self.log().controls_upto(index).into_iter().rev();
        let mut changes = changes.filter_map(|control| match Payload::decode_control(&control.payload) {
            Ok(Payload::Membership(members)) => Some(Members::new(Some(to_raft(control.log_id)), members)),
            _ => None,
        });
        // If the membership entry was purged, the last snapshot has it.
        let in_snapshot = || marks.snapshot.as_ref().map(|snapshot| snapshot.membership.clone());
        changes.next().or_else(in_snapshot).filter(is_set_by_then)
    }
}
