//! The memory of the queues that are loaded on this node. It is half as large as the budget for requests, and apart from it, because queues
//! stay loaded for minutes.
//!
//! | in use | what changes |
//! | --- | --- |
//! | half | a queue reads ahead only when it has nothing ready, and only a little |
//! | three quarters | no queue is loaded only to be counted |
//! | all | no queue is loaded |

use std::{
    ops::Range,
    sync::atomic::{AtomicUsize, Ordering},
};

use consumer_groups::share::queue::{Queue, RECORD_BYTES};

use super::reading::SCAN_OFFSETS;
use crate::{
    broker::Broker,
    protocol::{ErrorCode, Refused},
};

/// What a queue without records takes, with its tasks.
pub(super) const QUEUE_BYTES: usize = 16 << 10;
/// Most new offsets of one scan while memory is short.
const SHORT_SCAN: i64 = 128;

/// The estimated bytes of all loaded queues.
#[derive(Default)]
pub(super) struct Memory(AtomicUsize);

impl Memory {
    fn is_below(&self, broker: &Broker, quarters: usize) -> bool {
        self.0.load(Ordering::Relaxed) < broker.budget.total() / 8 * quarters
    }

    /// Fails if no further queue may be loaded.
    pub(super) fn check(&self, broker: &Broker, has_consumer: bool) -> Result<(), Refused> {
        if !self.is_below(broker, if has_consumer { 4 } else { 3 }) {
            let reason = "this broker has as many queues loaded as its memory allows (queued.max.request.bytes): try again";
            return Err(Refused::new(ErrorCode::RequestTimedOut, reason));
        }
        Ok(())
    }

    /// Changes what a queue holds.
    pub(super) fn set(&self, held: &mut usize, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        self.0.fetch_sub(std::mem::replace(held, bytes), Ordering::Relaxed);
    }

    /// Counts a queue anew. Returns the part of the offsets that it wants which it may read, and counts that too.
    pub(super) fn allow(
        &self,
        broker: &Broker,
        held: &mut usize,
        queue: &Queue,
        wanted: Option<Range<i64>>,
    ) -> Option<Range<i64>> {
        let is_short = !self.is_below(broker, 2);
        let allowed = wanted.filter(|_| !is_short || !queue.has_ready()).map(|Range { start, end }| {
            start..if is_short && queue.is_new(start) { end.min(start + SHORT_SCAN) } else { end }
        });
        let coming = allowed.as_ref().map_or(0, |it| (it.end - it.start).clamp(0, SCAN_OFFSETS) as usize);
        self.set(held, QUEUE_BYTES + queue.memory() + coming * RECORD_BYTES);
        allowed
    }
}
