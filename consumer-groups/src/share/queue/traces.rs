//! Reports how the deliveries of traced records end, so that the caller can complete their spans.

use super::{Lock, Queue};
use crate::share::Cause;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Accepted,
    Failed(Cause),
    /// The record never reached its consumer.
    Returned,
    /// The record was purged, or its job was cancelled.
    Removed,
}

impl Queue {
    pub(super) fn note_ending_if_traced(&mut self, lock: &Lock, ending: Ending) {
        if lock.record.is_traced {
            self.endings.push((lock.record.offset, ending));
        }
    }

    /// The locks of traced records that have ended since the last call, by offset. Those of jobs are not included.
    pub fn take_endings(&mut self) -> Vec<(i64, Ending)> {
        std::mem::take(&mut self.endings)
    }

    pub fn is_locked_by(&self, offset: i64, owner: &str) -> bool {
        self.locked.get(&offset).is_some_and(|lock| lock.is_held_by(owner))
    }
}
