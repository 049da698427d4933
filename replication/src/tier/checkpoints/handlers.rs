//! Handles the requests that the controller sends while it takes a checkpoint, which saves the groups' offsets in the
//! bucket for a restore. A node keeps no state between them, so the controller can simply repeat a request to a new
//! leader.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all, ready};
use tokio::time::{Instant, sleep};

use super::messages::{Answer, Request, Step};
use crate::{
    Offsets, Partition, ReplicationError,
    archive::{
        checkpoint::{Position, snapshot_key, split_batches},
        object::{Name, headers},
        seal,
    },
    bucket::Condition,
    metadata::slice_bytes,
    peers::RETRY,
    tasks,
    tier::{
        Pending, Tier,
        resources::SharedResources,
        uploader::{UploadProgress, UploadTriggers},
    },
};

/// A transaction is acknowledged shortly before its transaction marker is written. A snapshot of a group partition
/// waits this long for the marker.
const TRANSACTION_MARKER_WAIT: Duration = Duration::from_secs(1);

type PendingAnswer = BoxFuture<'static, Result<Answer, ReplicationError>>;

impl Tier {
    /// Handles a `NodeRequest::Checkpoint`.
    pub(crate) async fn answer_controller(&self, body: Bytes) -> Result<Bytes, ReplicationError> {
        let request =
            Request::decode(body).map_err(|corrupt| ReplicationError::Rejected(corrupt.0.to_owned()))?;
        Ok(Answer::encode_all(&self.answer(request).await?))
    }

    pub(super) fn answer(&self, request: Request) -> Pending<Vec<Answer>> {
        let triggers = UploadTriggers::new(&self.resources);
        let mut answers = Vec::new();
        for position in request.partitions {
            let answer: PendingAnswer =
                match self.resources.context.partition(position.topic, position.partition) {
                    None => Box::pin(ready(Err(ReplicationError::NotLeader))),
                    Some(partition) => match request.step {
                        Step::ReportRole => Box::pin(ready(Ok(report_role(&partition)))),
                        Step::ConfirmLeadership => Box::pin(confirm_leadership(partition)),
                        Step::Snapshot if !self.supervisor.is_usable() => {
                            Box::pin(ready(Ok(bucket_unusable())))
                        }
                        Step::Snapshot => Box::pin(upload_snapshot(
                            Arc::clone(&self.resources),
                            partition,
                            position,
                            request.name,
                        )),
                        Step::Upload => Box::pin(ready(self.upload(&partition, position, triggers))),
                    },
                };
            answers.push(answer);
        }

        self.spawn(async move {
            let results = join_all(answers).await.into_iter();
            Ok(results
                .map(|result| result.unwrap_or_else(|error| Answer::Blocked(error.to_string())))
                .collect())
        })
    }

    /// Starts the upload of the records below the position's offset if they are not in the bucket yet, and reports its
    /// progress.
    fn upload(
        &self,
        partition: &Arc<Partition>,
        position: Position,
        triggers: UploadTriggers,
    ) -> Result<Answer, ReplicationError> {
        let offsets = leader_offsets(partition, position)?;
        if !partition.log().config().remote.uploads() {
            return Ok(Answer::UploadsDisabled);
        }

        // An unclean election may have shortened the log.
        let offset = position.offset.min(offsets.high_watermark);
        let uploader = self.uploader(partition)?;
        match uploader.request_upload(offset)? {
            UploadProgress::Done => return Ok(Answer::Leader { epoch: offsets.epoch, offset }),
            UploadProgress::Blocked(reason) => return Ok(Answer::Blocked(reason)),
            UploadProgress::Due => {}
        }

        if !self.supervisor.is_usable() {
            return Ok(bucket_unusable());
        }
        let is_archive_usable = true;
        if let Some(work) = uploader.due_work(triggers, is_archive_usable) {
            drop(self.spawn(work));
        }
        Ok(Answer::Uploading)
    }
}

fn bucket_unusable() -> Answer {
    Answer::Blocked("its leader cannot use the bucket".to_owned())
}

/// Answers as the leader only if this replica has seen no later Raft term than its own leader epoch.
fn report_role(partition: &Partition) -> Answer {
    let term = partition.vote().map_or(0, |vote| vote.term);
    match partition.offsets() {
        Ok(offsets) if term <= offsets.epoch.term() => leader_answer(offsets),
        _ => Answer::Follower { term },
    }
}

async fn confirm_leadership(partition: Arc<Partition>) -> Result<Answer, ReplicationError> {
    partition.confirm_leadership().await?;
    Ok(leader_answer(partition.offsets()?))
}

fn leader_answer(offsets: Offsets) -> Answer {
    Answer::Leader { epoch: offsets.epoch, offset: offsets.high_watermark }
}

/// Fails unless this replica leads in the position's epoch or a later one.
fn leader_offsets(partition: &Partition, position: Position) -> Result<Offsets, ReplicationError> {
    let offsets = partition.offsets()?;
    if offsets.epoch < position.epoch { Err(ReplicationError::NotLeader) } else { Ok(offsets) }
}

/// Uploads a copy of a group partition's committed log. A restore ignores the offsets of a transaction that is still open
/// in it.
async fn upload_snapshot(
    resources: Arc<SharedResources>,
    partition: Arc<Partition>,
    position: Position,
    name: Name,
) -> Result<Answer, ReplicationError> {
    let deadline = Instant::now() + TRANSACTION_MARKER_WAIT;
    while leader_offsets(&partition, position)?.last_stable < position.offset && Instant::now() < deadline {
        sleep(RETRY).await;
    }

    let archive = resources.context.archive()?;
    let _memory = resources.reserve_upload(partition.size() as usize).await;
    let offsets = leader_offsets(&partition, position)?;
    let key = snapshot_key(name);
    let sealed = tasks::spawn_blocking(move || {
        let log = read_log(&partition, offsets.log_start..offsets.high_watermark)?;
        // Sealing appends a checksum. The batches before it are split only to check that they are intact.
        let sealed = seal(&snapshot_key(name), log);
        let batches = sealed.slice(..sealed.len() - size_of::<u32>());
        split_batches(batches).map_err(|corrupt| ReplicationError::Storage(corrupt.0.to_owned()))?;
        Ok::<_, ReplicationError>(sealed)
    });
    let sealed = sealed.await.map_err(|_| ReplicationError::Stopping)??;

    archive.put(&key, vec![sealed], Condition::None).await?;
    Ok(Answer::SnapshotStored(name))
}

/// Reads the batches in `range` into one buffer. It blocks on the disk.
fn read_log(partition: &Partition, range: Range<i64>) -> Result<Vec<u8>, ReplicationError> {
    let mut log = Vec::new();
    let mut next = range.start;
    while next < range.end {
        let read_start = log.len();
        for slice in partition.read_applied(next, usize::MAX, range.end)? {
            log.extend_from_slice(&slice_bytes(slice)?);
        }

        match headers(&log[read_start..]).last() {
            Some(last) if last.next_offset() > next => next = last.next_offset(),
            _ => return Err(ReplicationError::Storage(format!("the batch at offset {next} cannot be read"))),
        }
    }
    Ok(log)
}
