//! The thread `segment-check`: verifies the CRCs of segments and of fetched ranges.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

use log_store::log::AfterScrub;

use super::Files;
use crate::{Partition, lock, storage::pacer::PacedThread};

/// Batches whose CRCs are to be checked.
#[derive(Clone, Copy)]
pub(crate) enum Check {
    /// A segment, by its base offset.
    Segment(i64),
    /// The range returned by a fetch. If it is corrupt, its whole segment is checked.
    Read { offset: i64, bytes: usize },
}

/// Maximum number of fetched ranges that can wait for a CRC check. A consumer that is stuck on a corrupt batch triggers
/// the check again, so dropping a check is safe.
const MAX_QUEUED_READS: usize = 16;

/// Pending CRC checks. Checks of fetched ranges run before checks of whole segments. The checker thread runs only while
/// checks are pending.
#[derive(Default)]
pub(super) struct Checks {
    queue: VecDeque<QueuedCheck>,
    running: bool,
    pub(super) stopping: bool,
}

struct QueuedCheck {
    partition: Weak<Partition>,
    check: Check,
}

impl Files {
    /// Queues a background CRC check, either of a whole segment or of the batches that one read covers. The
    /// check of a read is dropped if [`MAX_QUEUED_READS`] are waiting.
    pub(crate) fn check(self: &Arc<Self>, partition: &Arc<Partition>, check: Check) {
        let mut checks = lock(&self.checks);
        let index = match check {
            Check::Segment(_) => checks.queue.len(),
            Check::Read { .. } => {
                let queued_reads =
                    checks.queue.partition_point(|queued| matches!(queued.check, Check::Read { .. }));
                if queued_reads >= MAX_QUEUED_READS {
                    return;
                }
                queued_reads
            }
        };
        checks.queue.insert(index, QueuedCheck { partition: Arc::downgrade(partition), check });

        if checks.stopping || checks.running {
            return;
        }
        checks.running = true;
        drop(checks);

        let this = Arc::clone(self);
        if let Err(error) = self.spawn("segment-check", move || this.run_checks()) {
            tracing::debug!(%error, "failed to start the segment check thread; will retry on the next segment read");
            lock(&self.checks).running = false;
        }
    }

    /// Runs CRC checks until the queue is empty. Clients verify each batch's CRC themselves, so
    /// delaying a check is safe.
    fn run_checks(&self) {
        while let Some(QueuedCheck { partition, check }) = self.next_check() {
            let Some(partition) = partition.upgrade() else { continue };
            let base_offset = match check {
                Check::Segment(base_offset) => Some(base_offset),
                Check::Read { offset, bytes } => {
                    partition.open_log().and_then(|log| log.find_corrupt_segment(offset, bytes))
                }
            };
            let Some(base_offset) = base_offset else { continue };

            let mut thread = PacedThread::new(&self.pacer);
            partition.check_segment(base_offset, AfterScrub::Keep, |_| {
                thread.give_way();
                !lock(&self.checks).stopping
            });
        }
    }

    /// The checker thread must end if this returns `None`.
    fn next_check(&self) -> Option<QueuedCheck> {
        let mut checks = lock(&self.checks);
        let next = checks.queue.pop_front();
        if next.is_none() || checks.stopping {
            checks.running = false;
            return None;
        }
        next
    }
}
