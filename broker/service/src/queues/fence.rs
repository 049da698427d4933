//! Fences a worker's old stream. Its node may notice its end only after the worker has resumed the records on another
//! stream, and must not release them then. The partition leader therefore notes when each lock was last resumed.

use std::{sync::Arc, time::Duration};

use consumer_groups::{assigned::PartitionId, share::queue::Queue};
use serde::{Deserialize, Serialize};
use tokio::time::sleep_until;

use crate::{broker::Broker, error::ServiceError};

/// The notes are not stored, so a stream that has resumed records repeats its note at this interval.
pub const NOTE_INTERVAL: Duration = Duration::from_secs(3);
/// How long a new leader waits for those notes. One may be lost in the failover.
const RELEASE_DELAY: Duration = Duration::from_secs(2 * NOTE_INTERVAL.as_secs() + 1);

/// A stream's note of the locks that it holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Fence {
    pub(crate) group: String,
    pub(crate) partition: PartitionId,
    /// The member and the offset of each.
    pub(crate) locks: Vec<(String, i64)>,
    /// When the stream last resumed a record, by its node's clock, or 0.
    pub(crate) resumed_ms: i64,
    /// Whether the stream has ended and is about to release the records.
    pub(crate) has_ended: bool,
}

impl Fence {
    /// Returns for each lock whether no other stream has resumed it later.
    pub(super) async fn run(self, broker: &Arc<Broker>) -> Result<Vec<bool>, ServiceError> {
        let Some(hosted) = broker.queues.load(broker, &self.group, self.partition).await? else {
            return Ok(Vec::new());
        };
        let has_granted =
            |queue: &mut Queue, _: &_, _| self.locks.iter().all(|(_, at)| queue.has_granted(*at));
        if self.has_ended && hosted.with(broker, has_granted)? != Some(true) {
            sleep_until(hosted.started + RELEASE_DELAY).await;
        }
        let note = |queue: &mut Queue, _: &_, _| {
            Vec::from_iter(
                self.locks.iter().map(|(member, at)| queue.note_resume(member, *at, self.resumed_ms)),
            )
        };
        Ok(hosted.with(broker, note)?.unwrap_or_default())
    }
}
