//! Connects one runtime with the flusher.
//!
//! A group's core, its state machine and the connections that wait for it run on the same single-threaded runtime. The lane
//! collects what they hand to the flusher, and what the flusher hands back. So a round costs one wake in each direction,
//! however many groups and batches it has:
//!
//! ```text
//!  cores ── append ──> queued ──(one task, after a yield)──> Flusher ── round ──> finished ──(one task)──> callbacks
//! ```
//!
//! The yield lets all cores that are ready run first. With 64 busy partitions a round then has the batches of all of them;
//! without it, rounds had only four batches.

use std::sync::{Arc, Mutex};

use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore},
};

use super::flusher::{Finished, Queue, Work};
use crate::{lock, partition::unsent::UNSENT_BYTES, supervise};

/// From so many bytes on, the lane hands over without waiting for the other cores that are ready, so that the disk can work
/// while they run. If the value is larger than what producers have in flight, batches move in lockstep: all are received,
/// then all written, then all answered. Six producers of eight batches of 16 KiB each wrote a tenth to three fifths more
/// with this value than with 1 MiB.
const HAND_OVER_BYTES: usize = 128 << 10;

/// One runtime's side of the flusher.
#[derive(Debug)]
pub(crate) struct Lane {
    number: usize,
    runtime: Handle,
    queue: Arc<Queue>,
    queued: Mutex<Queued>,
    hand_over: Notify,
    finished: Mutex<Vec<Finished>>,
    complete: Notify,
    unsent_room: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct Queued {
    work: Vec<Work>,
    /// Total bytes of `work`.
    bytes: usize,
    /// Whether the task that hands over was already notified.
    announced: bool,
}

impl Lane {
    /// Makes the lane of `runtime` and starts its two tasks.
    pub(crate) fn start(number: usize, runtime: Handle, queue: Arc<Queue>) -> Arc<Self> {
        let lane = Arc::new(Self {
            number,
            runtime: runtime.clone(),
            queue,
            queued: Mutex::default(),
            hand_over: Notify::new(),
            finished: Mutex::default(),
            complete: Notify::new(),
            unsent_room: Arc::new(Semaphore::new(UNSENT_BYTES)),
        });
        let (sending, completing) = (Arc::clone(&lane), Arc::clone(&lane));
        runtime.spawn(supervise("flush queue", move || Arc::clone(&sending).run_hand_over()));
        runtime.spawn(supervise("flush completions", move || Arc::clone(&completing).run_completions()));
        lane
    }

    /// The runtime that the lane belongs to.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// The bytes that leaders on this lane may still keep in memory for their followers.
    pub(crate) fn unsent_room(&self) -> &Arc<Semaphore> {
        &self.unsent_room
    }

    /// Queues work of a group. The work of one group stays in order.
    pub(crate) fn push(&self, work: Work) {
        let announce = {
            let mut queued = lock(&self.queued);
            queued.bytes += work.bytes();
            queued.work.push(work.of_lane(self.number));
            if queued.bytes >= HAND_OVER_BYTES {
                self.submit(&mut queued);
            }
            !std::mem::replace(&mut queued.announced, true)
        };
        if announce {
            self.hand_over.notify_one();
        }
    }

    /// Gives the queued work to the flusher. The caller has the lock on the queue, which keeps the order.
    fn submit(&self, queued: &mut Queued) {
        queued.bytes = 0;
        self.queue.submit(std::mem::take(&mut queued.work));
    }

    /// Takes the finished work of a round, in order, and wakes the task that runs its callbacks.
    pub(crate) fn finish(&self, finished: &mut Vec<Finished>) {
        lock(&self.finished).append(finished);
        self.complete.notify_one();
    }

    /// Hands over the queued work when the node stops.
    pub(crate) async fn drain(&self) {
        self.submit(&mut lock(&self.queued));
        tokio::task::yield_now().await;
    }

    /// Drops work that will never be completed. It refers to partitions, and these refer to the lane, so it would keep all
    /// of them alive.
    #[cfg(test)]
    pub(crate) fn forget(&self) {
        let queued = std::mem::take(&mut lock(&self.queued).work);
        let finished = std::mem::take(&mut *lock(&self.finished));
        drop((queued, finished));
    }

    async fn run_hand_over(self: Arc<Self>) {
        loop {
            self.hand_over.notified().await;
            tokio::task::yield_now().await;
            let mut queued = lock(&self.queued);
            queued.announced = false;
            self.submit(&mut queued);
        }
    }

    async fn run_completions(self: Arc<Self>) {
        let mut taken = Vec::new();
        loop {
            self.complete.notified().await;
            std::mem::swap(&mut *lock(&self.finished), &mut taken);
            for finished in taken.drain(..) {
                finished.complete();
            }
        }
    }
}
