//! The memory of the queues that are loaded on this node. It is half as large as the budget for requests, and apart from it, because queues
//! stay loaded for minutes.
//!
//! | in use | what changes |
//! | --- | --- |
//! | half | a queue reads ahead only when it has nothing ready, and only a little |
//! | three quarters | no queue is loaded only to be counted |
//! | nine tenths | no queue is loaded for an authenticated user that has many |
//! | all | no queue is loaded |

use std::{
    collections::HashMap,
    ops::Range,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering},
    },
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use consumer_groups::share::queue::{Queue, RECORD_BYTES};

use super::{lock, reading::SCAN_OFFSETS};
use crate::{access::connections::part_of_one_user, broker::Broker, error::Refused};

/// What a queue without records takes, with its tasks.
pub(super) const QUEUE_BYTES: usize = 16 << 10;
/// Most new offsets of one scan while memory is short.
const SHORT_SCAN: i64 = 128;

#[derive(Default)]
pub(super) struct Memory {
    /// The estimated bytes of all loaded queues.
    used: AtomicUsize,
    /// Each queue that was loaded for a user holds one reference.
    tickets: Mutex<HashMap<String, Weak<()>>>,
}

impl Memory {
    fn is_below(&self, broker: &Broker, quarters: usize) -> bool {
        self.used.load(Ordering::Relaxed) < broker.budget.total() / 8 * quarters
    }

    /// Whether backlogs may be counted by state. They leave room for the lookahead.
    pub(super) fn is_plentiful(&self, broker: &Broker) -> bool {
        self.is_below(broker, 1)
    }

    /// Counts a queue as a user's until the result is dropped.
    pub(super) fn ticket(&self, user: &Principal) -> Arc<()> {
        let mut tickets = lock(&self.tickets);
        tickets.get(user.as_str()).and_then(Weak::upgrade).unwrap_or_else(|| {
            let ticket = Arc::new(());
            tickets.retain(|_, it| it.strong_count() > 0);
            tickets.insert(user.as_str().to_owned(), Arc::downgrade(&ticket));
            ticket
        })
    }

    /// Whether what is left is kept for other users.
    fn has_its_part(&self, broker: &Broker, user: &Principal) -> bool {
        let most = broker.budget.total() / 2;
        let queues = || lock(&self.tickets).get(user.as_str()).map_or(0, Weak::strong_count);
        !user.is_anonymous()
            && self.used.load(Ordering::Relaxed) >= part_of_one_user(most)
            && queues() * QUEUE_BYTES >= most / 20
    }

    /// Fails if no further queue may be loaded for this user's consumer, or, without one, to be counted.
    pub(super) fn check(&self, broker: &Broker, user: Option<&Principal>) -> Result<(), Refused> {
        let who = match user {
            _ if !self.is_below(broker, if user.is_some() { 4 } else { 3 }) => "this broker",
            Some(user) if self.has_its_part(broker, user) => "this user",
            _ => return Ok(()),
        };
        let reason =
            format!("{who} has as many queues loaded as memory allows (queued.max.request.bytes): try again");
        Err(Refused::new(ErrorCode::RequestTimedOut, reason))
    }

    /// Changes what a queue holds.
    pub(super) fn set(&self, held: &mut usize, bytes: usize) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        self.used.fetch_sub(std::mem::replace(held, bytes), Ordering::Relaxed);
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
