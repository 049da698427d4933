//! Copies one partition from one leader epoch of the source. After any error, the copier starts a new follower at the
//! local log end offset. No other position is stored.
//!
//! Raft cannot take back committed records, so a *divergence* of the two logs must be found before anything is appended.
//! A follower therefore begins by fetching the last local record again.

use std::{ops::Range, sync::Arc, time::Duration};

use alluvium_protocol::{ErrorCode, messages::fetch::PartitionRecords};
use bytes::Bytes;
use log_store::{RecordBatch, mirror::Continuation};
use uuid::Uuid;

use crate::{
    copying::{
        append_times::AppendTimes,
        copier::Lease,
        fingerprint::{self, Fingerprint},
        replica::Replica,
        source::{Cluster, Key, explain},
    },
    report::Severity,
    stored::Divergence,
    view::MirroredTopic,
};

/// Why a follower ends.
pub(crate) enum End {
    /// The copier tries again later.
    Error(Severity, String),
    /// The source's log, or the mirror's start position, begins at this offset, which is above the local log end.
    Overtaken(i64),
    Diverged(Divergence),
}

impl End {
    pub(crate) fn retry(reason: String) -> Self {
        Self::Error(Severity::Retrying, reason)
    }

    /// For an error code of the source.
    pub(crate) fn of(code: i16) -> Self {
        let is_lasting = code == ErrorCode::TopicAuthorizationFailed.number()
            || code == ErrorCode::CorruptMessage.number();
        Self::Error(if is_lasting { Severity::Failed } else { Severity::Retrying }, explain(code))
    }
}

/// What to do with a partition's part of a Fetch response.
#[derive(Default)]
pub(crate) struct Fetched {
    pub(crate) batches: Vec<RecordBatch>,
    /// Applies after the batches.
    pub(crate) end: Option<End>,
}

pub(crate) struct Follower {
    /// The right to copy the partition. Dropping it returns the partition to the copier.
    pub(crate) lease: Lease,
    pub(crate) topic: Arc<MirroredTopic>,
    pub(crate) source_id: Uuid,
    pub(crate) source_epoch: i32,
    /// The offset after the last submitted batch.
    pub(crate) next_offset: i64,
    /// The offset after the last committed batch.
    pub(crate) committed: i64,
    /// The submitted bytes that are not committed yet.
    pub(crate) in_flight: usize,
    pub(crate) append_times: AppendTimes,
    /// The last local record, until the source has confirmed it.
    unverified: Option<Fingerprint>,
    /// Whether the local log has records, so that a missed tombstone would matter.
    has_records: bool,
    /// The source's high watermark at the last fetch.
    source_end: Option<i64>,
    /// An end offset of the source that the copy has yet to reach, and when the source had it.
    target: Option<(i64, i64)>,
}

impl Follower {
    /// Reads the end of the local log.
    pub(crate) async fn open(
        lease: Lease,
        topic: Arc<MirroredTopic>,
        source_id: Uuid,
        source_epoch: i32,
    ) -> Option<Self> {
        let end = lease.replica().settled_offsets()?.log_end;
        if let Some(start) = lease.start_offset(&topic).filter(|start| *start > end) {
            conclude(lease, topic, source_epoch, End::Overtaken(start));
            return None;
        }

        let mut last = None;
        let read = match lease.replica().log().last_records(end, Duration::ZERO).await {
            // The copier's other partitions must not wait. It places this one again.
            Err(error) if error.is_downloading => return None,
            read => read.map_err(|error| error.reason),
        };
        let read = read.and_then(|batch| {
            let visit = |batch| fingerprint::of_batch(&batch, &mut |record| last = Some(record));
            batch.map_or(Ok(()), visit).map_err(|error| error.to_string())
        });
        if let Err(reason) = read {
            lease.fail(Severity::Retrying, format!("cannot read the last local record: {reason}"));
            return None;
        }
        Some(Self {
            lease,
            topic,
            source_id,
            source_epoch,
            next_offset: end,
            committed: end,
            in_flight: 0,
            append_times: AppendTimes::default(),
            unverified: last,
            has_records: last.is_some(),
            source_end: None,
            target: None,
        })
    }

    pub(crate) fn replica(&self) -> &Replica {
        self.lease.replica()
    }

    pub(crate) fn key(&self) -> Key {
        (Arc::clone(self.topic.name()), self.replica().id().index)
    }

    /// The offset of the last local record until the source has confirmed it, and then `next_offset`.
    ///
    /// If the source's high watermark is not above that record, the source has lost records or only has a new leader. A
    /// fetch at `next_offset` tells which, because it is out of range only after a loss.
    pub(crate) fn fetch_offset(&self) -> i64 {
        let last = self.unverified.map(|record| record.offset);
        last.filter(|last| self.source_end.is_none_or(|end| end > *last)).unwrap_or(self.next_offset)
    }

    /// Handles a result without an error code.
    pub(crate) fn fetched(
        &mut self,
        response: PartitionRecords,
        now_ms: i64,
        checks_tombstones: bool,
    ) -> Fetched {
        let fetched_at = self.fetch_offset();
        self.source_end = Some(response.high_watermark);
        let records = response.records.into_bytes();
        if let Some(last) = self.unverified {
            match (fetched_at == last.offset).then(|| self.verify(last, records.clone(), checks_tombstones)) {
                Some(Ok(true)) => self.unverified = None,
                Some(Ok(false)) | None => return Fetched::default(),
                Some(Err(end)) => return Fetched { batches: Vec::new(), end: Some(end) },
            }
        }
        let mut progress = self.replica().progress();
        progress.source_start = response.log_start_offset;
        progress.empty_ms = if self.has_records { progress.empty_ms } else { Some(now_ms) };
        drop(progress);
        self.replica().limit_start_delay();
        let copy = Continuation::of(records, self.next_offset, self.replica().max_batch_bytes());
        if copy.has_holes && checks_tombstones && self.may_lack_tombstones(now_ms) {
            let reason = format!(
                "the copy was behind for longer than delete.retention.ms, so compaction may have removed tombstones or \
                 markers after offset {}. Delete the topic to copy it again, or set the mirror's tombstone.check.enable=false",
                self.next_offset
            );
            return Fetched { batches: Vec::new(), end: Some(End::Error(Severity::Failed, reason)) };
        }
        self.next_offset = copy.next_offset;
        self.has_records = self.has_records || copy.batches.iter().any(|batch| batch.record_count() > 0);
        Fetched {
            batches: copy.batches,
            end: copy.error.map(|error| End::Error(Severity::Failed, error.to_string())),
        }
    }

    /// Compares the last local record with the source's `records`. Returns true if the copy may continue, and false if
    /// they do not reach its offset.
    fn verify(&self, last: Fingerprint, records: Bytes, checks_tombstones: bool) -> Result<bool, End> {
        let offset = last.offset;
        let mut found = None;
        let reached = fingerprint::of_range(records, offset..offset + 1, &mut |record| found = Some(record));
        let reached = reached.map_err(|error| {
            End::Error(
                Severity::Failed,
                format!("the source's batch at offset {offset} is unreadable: {error}"),
            )
        })?;
        match found {
            Some(found) if found == last => Ok(true),
            Some(_) => Err(End::Diverged(Divergence::RecordDiffers { offset })),
            None if reached == offset => Ok(false),
            None if self.replica().tombstone_retention_ms().is_some() || !checks_tombstones => Ok(true),
            // A truncation leaves no hole. The source may have been compacted under a setting that is not known here.
            None => {
                let reason = format!(
                    "the copied record at offset {offset} is missing at the source, and the topic is not compacted. If it \
                     was for a while, set the mirror's tombstone.check.enable=false; otherwise delete the topic to copy it again"
                );
                Err(End::Error(Severity::Failed, reason))
            }
        }
    }

    /// Whether the copy has been behind for longer than `delete.retention.ms`, counted from when it last had all
    /// records, or none. The source may then have removed a tombstone that the copy needs.
    fn may_lack_tombstones(&self, now_ms: i64) -> bool {
        let progress = self.replica().progress().clone();
        let times =
            [progress.caught_up_ms, progress.empty_ms, self.topic.caught_up_ms(), self.topic.since_ms()];
        let limits = times.into_iter().flatten().max().zip(self.replica().tombstone_retention_ms());
        limits.is_some_and(|(current_ms, retention_ms)| now_ms - current_ms > retention_ms)
    }

    /// Handles OFFSET_OUT_OF_RANGE, given the source's log start offset and high watermark.
    pub(crate) fn out_of_range(&mut self, Range { start, end }: Range<i64>) -> Option<End> {
        let offset = self.fetch_offset();
        if end < offset {
            Some(End::Diverged(Divergence::SourceIsShorter { end: self.next_offset }))
        } else if start <= offset {
            // Kafka's tiered storage responds so while it cannot find a remote segment.
            Some(End::retry(format!(
                "the source responds with OFFSET_OUT_OF_RANGE at offset {offset}, although its log has {start} to {end}"
            )))
        } else if start > self.next_offset {
            Some(End::Overtaken(start))
        } else {
            // Retention has deleted the last local record, and nothing after it.
            self.unverified = None;
            None
        }
    }

    /// Reports the progress. With `as_of_ms`, the source has just confirmed that its end offset is current.
    pub(crate) fn publish(&mut self, as_of_ms: Option<i64>) {
        let Some(source_end) = self.source_end else { return };
        self.replica().limit_start_delay();
        let mut progress = self.lease.replica().progress();
        progress.source_end = Some(source_end);
        if self.unverified.is_some() {
            if source_end < self.next_offset {
                let reason =
                    format!("the source's high watermark is {source_end}, below the end of the copy");
                progress.fail(Severity::Retrying, reason);
            }
            return;
        }
        if let Some((_, time_ms)) = self.target.take_if(|(end, _)| *end <= self.committed) {
            progress.caught_up_ms = Some(time_ms);
        }
        let Some(as_of_ms) = as_of_ms else { return };
        if self.committed >= source_end {
            progress.caught_up_ms = Some(as_of_ms);
            progress.succeed();
            self.lease.succeed();
        } else if self.target.is_none() {
            self.target = Some((source_end, as_of_ms));
        }
    }

    /// Notes that the submitted batches up to `next_offset` are committed.
    pub(crate) fn commit(&mut self, next_offset: i64, bytes: usize) {
        self.committed = self.committed.max(next_offset);
        self.in_flight -= bytes;
        self.replica().progress().succeed();
        self.lease.succeed();
    }

    /// Does what the end asks for, and then returns the partition to the copier.
    pub(crate) fn end(self, end: End) {
        let Self { lease, topic, source_epoch, .. } = self;
        conclude(lease, topic, source_epoch, end);
    }
}

/// See [`Follower::end`]. `source_epoch` is that of the source's leader, or -1.
pub(crate) fn conclude(lease: Lease, topic: Arc<MirroredTopic>, source_epoch: i32, end: End) {
    /// Lets the appends in flight finish, so that the log end is settled.
    const SETTLE_TIME: Duration = Duration::from_millis(20);
    if let End::Error(severity, reason) = end {
        return lease.fail(severity, reason);
    }
    let is_overtaken = matches!(end, End::Overtaken(_));
    tokio::spawn(Box::pin(async move {
        let result = match end {
            End::Overtaken(start) => {
                tokio::time::sleep(SETTLE_TIME).await;
                lease.replica().skip_to(&topic, start).await
            }
            End::Diverged(divergence) => {
                if let Some(reason) = contradiction(&lease, &topic, source_epoch, divergence).await {
                    return lease.fail(Severity::Retrying, reason);
                }
                lease.replica().diverge(divergence).await
            }
            End::Error(..) => Ok(()),
        };
        if let Err(error) = result {
            // Group offsets wait for a partition that is retrying, so one that needs an operator must count as failed.
            let is_stuck = is_overtaken && lease.replica().protects_open_transaction();
            lease.fail(if is_stuck { Severity::Failed } else { Severity::Retrying }, error.reason);
        }
    }) as futures_util::future::BoxFuture<'static, ()>);
}

/// A reason to doubt a divergence, or `None` if all of the source's brokers that respond agree. A broker that is cut
/// off from its cluster may still take itself for the leader of a shorter log, or know a topic under an earlier ID.
async fn contradiction(
    lease: &Lease,
    topic: &MirroredTopic,
    source_epoch: i32,
    divergence: Divergence,
) -> Option<String> {
    let views = lease.source().metadata_of_each_broker(topic.name()).await;
    let contradicts = |view: &Cluster| {
        let leader = view.leader(topic.name(), topic.source_id, lease.replica().id().index);
        leader.is_ok_and(|leader| divergence == Divergence::Recreated || leader.epoch > source_epoch)
    };
    if views.is_empty() {
        return Some(
            "the source seems to differ from the copy, and no broker responds to confirm that".to_owned(),
        );
    }
    let reason = "the source's brokers disagree about the partition's leader or the topic's ID";
    views.iter().any(contradicts).then(|| reason.to_owned())
}
