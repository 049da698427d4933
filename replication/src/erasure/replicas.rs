//! The first stage of an erasure: each replica rewrites its segments.
//!
//! ```text
//!  the leader appends a roll marker -> each replica applies it -> checkpoint -> `Log::erase`
//! ```
//! Only a segment that a committed batch follows can be rewritten, and an idle partition gets no other.

use std::{collections::BTreeMap, sync::Arc};

use log_store::{LeaderEpoch, ReplicaId, compaction::roll_marker, log::Erased};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::{Eraser, Task};
use crate::{
    Acks, AppendResult, Completion, Partition, ReplicationError,
    metadata::erasures::{ErasureKey, Report, Step},
    tasks,
};

const IDLE_MIRROR: &str = "the last segment of a mirrored topic can be rewritten only after its next record: erase the \
    records at the source too, or promote the topic";

/// The roll markers that this node has appended as a leader.
#[derive(Default)]
pub(super) struct RollMarkers(BTreeMap<ErasureKey, Marker>);

struct Marker {
    occasion: Occasion,
    /// `None` once it is committed.
    result: Option<oneshot::Receiver<AppendResult>>,
}

/// A change of any field calls for another marker. A new replica, for one, may copy a log that has compacted the last
/// one away.
#[derive(PartialEq)]
struct Occasion {
    begun: i64,
    epoch: LeaderEpoch,
    replicas: Vec<ReplicaId>,
}

impl Marker {
    fn has_failed(&mut self) -> bool {
        match self.result.as_mut().map(oneshot::Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => false,
            Some(Ok(Ok(_))) => {
                self.result = None;
                false
            }
            Some(Ok(Err(_)) | Err(TryRecvError::Closed)) => true,
        }
    }
}

impl RollMarkers {
    pub(super) fn append(&mut self, tasks: &[Task]) {
        let mut earlier = std::mem::take(&mut self.0);
        for task in tasks {
            let (Some(topic), Some(partition)) = (&task.topic, &task.partition) else { continue };
            let Ok(offsets) = partition.offsets() else { continue };
            if !task.unfinished.erasure.overlaps(&(0..i64::MAX)) {
                continue;
            }
            // The replica must hide the records first: what follows the log counts them again at the marker.
            let begun = task.unfinished.progress.begun;
            if partition.hidden().is_none_or(|hidden| hidden.begun != begun) {
                continue;
            }

            let replicas = topic.replicas_of(task.key.partition).to_vec();
            let occasion = Occasion { begun, epoch: offsets.epoch, replicas };
            let mut marker = earlier.remove(&task.key).filter(|marker| marker.occasion == occasion);
            marker.take_if(Marker::has_failed);
            let marker = marker.unwrap_or_else(|| {
                let (sender, result) = oneshot::channel();
                partition.append(roll_marker(), Acks::All, Completion::Once(sender));
                Marker { occasion, result: Some(result) }
            });
            self.0.insert(task.key, marker);
        }
    }
}

impl Eraser {
    pub(super) async fn rewrite_replicas(&self, tasks: &[Task]) -> Vec<Report> {
        let mut reports = Vec::new();
        let mut needs_checkpoint = false;
        for task in tasks {
            let progress = &task.unfinished.progress;
            let Some(partition) = &task.partition else { continue };
            if progress.erased_replicas.contains(&partition.replica()) {
                continue;
            }

            match rewrite(partition, progress.begun).await {
                Ok(Some(Erased::Completely)) => {
                    reports.extend(self.report_of(task, Ok(Step::Replica(partition.replica()))));
                }
                Ok(Some(Erased::NotCovered)) => needs_checkpoint = true,
                Ok(Some(Erased::Interrupted) | None) => {}
                Err(error) => reports.extend(self.report_of(task, Err(error))),
            }
        }

        if needs_checkpoint {
            self.ask_for_checkpoint().await;
        }
        reports
    }

    pub(super) async fn ask_for_checkpoint(&self) {
        let flusher = Arc::clone(&self.context.flusher);
        // A panic was logged where it happened.
        let _ = tasks::spawn_blocking(move || flusher.cover()).await;
    }
}

/// `None` while the replica waits for its leader.
async fn rewrite(partition: &Arc<Partition>, begun: i64) -> Result<Option<Erased>, ReplicationError> {
    partition.applied_offsets()?;
    let Some(hidden) = partition.hidden().filter(|hidden| hidden.begun == begun) else { return Ok(None) };
    if hidden.is_rewritten() {
        return Ok(Some(Erased::Completely));
    }
    if !partition.has_applied(&hidden.erasure) {
        return Ok(None);
    }

    let log = partition.log();
    if log.erases_from_last(&hidden.erasure) {
        if log.config().mirror.is_none() {
            return Ok(None);
        }
        // A mirrored partition takes no marker, so its next batch must begin a segment.
        log.roll();
        return Err(ReplicationError::Rejected(IDLE_MIRROR.to_owned()));
    }

    // In a compacted log, the erasure removes superseded values as a compaction does, which must not overlap an upload.
    let no_upload = log.config().cleanup_policy.compact.then(|| partition.remote.try_lock_cleaning());
    let Ok(_no_upload) = no_upload.transpose() else { return Ok(None) };

    let partition = Arc::clone(partition);
    let erased = tasks::spawn_blocking(move || partition.erase_segments(&hidden)).await;
    erased.map_err(|_| ReplicationError::Stopping)?.map(Some)
}
