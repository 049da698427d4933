//! A flush, verification or reset of one partition or of the metadata. The types travel between nodes, so they may not change.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::error::ServiceError;
use replication::{Node, Partition, tier::Reset};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use uuid::Uuid;

/// The verification of a partition ends after this many problems.
const MAX_PROBLEMS: usize = 20;
/// How long a flush waits for the transactions that are open when it begins.
const TRANSACTION_WAIT: Duration = Duration::from_secs(2);
const TRANSACTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Task {
    Flush,
    Verify { reads_records: bool },
    Reset { is_preview: bool },
}

impl Task {
    /// The number of partitions that a node works on at once.
    pub(super) fn concurrency(self) -> usize {
        if self == (Self::Verify { reads_records: true }) { 2 } else { 16 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) enum Subject {
    Metadata,
    Partition(Uuid, i32),
    /// The checkpoint at the end of a flush. It never travels, because earlier releases do not know it.
    Offsets,
}

#[derive(Clone, Serialize, Deserialize)]
pub enum Outcome {
    /// The metadata is uploaded, or no reset is needed.
    Done,
    /// `held_back` counts the offsets that wait for an open transaction.
    Flushed {
        uploaded_end: i64,
        held_back: i64,
    },
    Verified {
        objects: u64,
        bytes: u64,
        problems: Vec<String>,
    },
    /// `discarded` has the offsets of the objects that the reset discards, and `lost` those that no replica has either.
    /// The ranges exclude their ends.
    Reset {
        reason: String,
        objects: u64,
        bytes: u64,
        discarded: Option<(i64, i64)>,
        lost: Option<(i64, i64)>,
    },
}

impl From<Option<Reset>> for Outcome {
    fn from(reset: Option<Reset>) -> Self {
        let Some(Reset { reason, objects, bytes, discarded, lost }) = reset else { return Self::Done };
        let [discarded, lost] =
            [discarded, lost].map(|range| (!range.is_empty()).then_some((range.start, range.end)));
        Self::Reset { reason, objects, bytes, discarded, lost }
    }
}

/// Performs a task on one subject. The work on a partition takes one of the `slots`.
pub(super) async fn perform(
    node: &Node,
    task: Task,
    subject: Subject,
    slots: &Semaphore,
) -> Result<Outcome, ServiceError> {
    if node.metadata().archive.is_none() {
        // The sender knows the archive, so this node is behind.
        node.confirmed_metadata().await?;
    }

    if subject == Subject::Offsets {
        node.tier().flush_offsets().await?;
        return Ok(Outcome::Done);
    }

    let Subject::Partition(topic, index) = subject else { return perform_on_metadata(node, task).await };
    let topic = node.metadata().topics_by_id.get(&topic).cloned().ok_or(ErrorCode::NotLeaderOrFollower)?;
    let replica = node.assigned_partition(&topic, index).ok_or(ErrorCode::NotLeaderOrFollower)?;
    match task {
        Task::Flush => flush(node, &replica, slots).await,
        Task::Verify { reads_records } => {
            let _slot = slots.acquire().await;
            verify(node, &replica, reads_records).await
        }
        Task::Reset { is_preview } => {
            let _slot = slots.acquire().await;
            reset(node, &replica, is_preview).await
        }
    }
}

async fn perform_on_metadata(node: &Node, task: Task) -> Result<Outcome, ServiceError> {
    match task {
        Task::Flush => Ok(node.tier().flush_metadata().await.map(|()| Outcome::Done)?),
        Task::Verify { .. } => Err(ServiceError::invalid("only partitions are verified")),
        Task::Reset { is_preview } => {
            let reason = node.tier().reset_metadata(is_preview).await?;
            Ok(reason.map(|reason| Reset { reason, ..Reset::default() }).into())
        }
    }
}

async fn flush(node: &Node, replica: &Arc<Partition>, slots: &Semaphore) -> Result<Outcome, ServiceError> {
    // All partitions wait at once, without a slot.
    let end = replica.offsets()?.high_watermark;
    let deadline = Instant::now() + TRANSACTION_WAIT;
    while replica.offsets()?.last_stable < end && Instant::now() < deadline {
        sleep(TRANSACTION_POLL_INTERVAL).await;
    }

    let _slot = slots.acquire().await;
    let last_stable = replica.offsets()?.last_stable;
    // Go beyond `end` to include the markers of the transactions that have ended meanwhile.
    let uploaded_end = node.tier().flush(replica, end.max(last_stable)).await?;
    let held_back = (end - uploaded_end.max(last_stable)).max(0);
    Ok(Outcome::Flushed { uploaded_end, held_back })
}

async fn verify(node: &Node, replica: &Arc<Partition>, reads_records: bool) -> Result<Outcome, ServiceError> {
    // Later uploads are left out, or the verification of a busy partition might never end.
    let end = replica.offsets()?.high_watermark;
    let mut total = node.tier().verify(replica, 0, reads_records).await?;
    while let Some(from) = total.next_offset
        && from < end
        && total.problems.len() <= MAX_PROBLEMS
    {
        let page = node.tier().verify(replica, from, reads_records).await?;
        total.objects += page.objects;
        total.bytes += page.bytes;
        total.problems.extend(page.problems);
        total.next_offset = page.next_offset;
    }

    // A leader with the wrong bucket finds no objects, and so no problems. Check that this is the cluster's archive.
    if total.objects == 0
        && total.problems.is_empty()
        && let Err(error) = node.tier().check_marker().await
    {
        total.problems.push(error.to_string());
    }

    if total.problems.len() > MAX_PROBLEMS {
        total.problems.truncate(MAX_PROBLEMS);
        total.problems.push(format!("the verification ended after {MAX_PROBLEMS} problems"));
    }
    Ok(Outcome::Verified { objects: total.objects, bytes: total.bytes, problems: total.problems })
}

async fn reset(node: &Node, replica: &Arc<Partition>, is_preview: bool) -> Result<Outcome, ServiceError> {
    let Some(preview) = node.tier().reset(replica, true).await? else { return Ok(Outcome::Done) };

    let image = node.confirmed_metadata().await?;
    let topic = image.topics_by_id.get(&replica.topic_id()).ok_or(ErrorCode::UnknownTopicId)?;
    // Discarded objects may hold records that no replica has.
    if let Err(error) = topic.require_unprotected()
        && (!preview.lost.is_empty() || !preview.discarded.is_empty())
    {
        let reason = format!("a reset could delete records, but {error}");
        return Err(ServiceError::new(ErrorCode::PolicyViolation, reason));
    }

    let reset = if is_preview { Some(preview) } else { node.tier().reset(replica, false).await? };
    Ok(reset.into())
}
