//! A lane is a flush queue that connects one runtime to the flusher.
//!
//! A partition's Raft task, its state machine and its replication streams all run on the same single-threaded
//! runtime. Each runtime has a flush queue (`Lane`). The queue batches both the work sent to the
//! flusher and the completions that come back. A group commit therefore costs one wakeup in each direction, regardless
//! of the number of partitions and batches:
//!
//! ```text
//!  Raft tasks ─ append ─> queued ─(one task, after a yield)─> Flusher ─ round ─> finished ─(one task)─> callbacks
//! ```
//!
//! The task that submits work to the flusher yields first, so that all ready Raft tasks can queue their appends. With
//! 64 busy partitions, a group commit then includes batches from all 64. Without the yield, a group commit had only
//! four batches.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use log_store::Threshold;
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore},
};

use super::flusher::{Finished, Queue, Work};
use crate::{
    lock,
    partition::{append::Proposals, unsent::UNSENT_BYTES},
    raft::transport::Channel,
    raft::window::Window,
    supervise, tasks,
};

/// Once this many bytes are queued, they are submitted to the flusher without waiting for the other ready Raft tasks to
/// run. This lets disk and CPU work overlap. If the threshold were above the bytes that producers have in flight,
/// batches would move in lockstep: all received, then all written, then all acknowledged. Six producers, each with
/// eight 16 KiB batches in flight, were 10% to 60% faster with this threshold than with 1 MiB.
const SUBMIT_BYTES: Threshold<usize> = Threshold::new("submitted bytes", 1..=128 << 10);

/// One runtime's flush queue, and the other state that its partitions share.
#[derive(Debug)]
pub(crate) struct Lane {
    number: usize,
    runtime: Handle,
    queue: Arc<Queue>,
    queued: Mutex<Queued>,
    submit_signal: Notify,
    finished: Mutex<Vec<Finished>>,
    complete: Notify,
    unsent_budget: Arc<Semaphore>,
    proposals: Proposals,
    window: Arc<Window>,
    has_committed: AtomicBool,
    has_woken: AtomicBool,
}

#[derive(Debug, Default)]
struct Queued {
    work: Vec<Work>,
    /// Total bytes of `work`.
    bytes: usize,
    /// Whether the submitting task has already been notified.
    announced: bool,
}

impl Lane {
    /// Creates the flush queue for `runtime` and spawns its submission and completion tasks.
    pub(crate) fn start(number: usize, runtime: Handle, queue: Arc<Queue>) -> Arc<Self> {
        let lane = Arc::new(Self {
            number,
            runtime: runtime.clone(),
            queue,
            queued: Mutex::default(),
            submit_signal: Notify::new(),
            finished: Mutex::default(),
            complete: Notify::new(),
            unsent_budget: Arc::new(Semaphore::new(UNSENT_BYTES.get())),
            proposals: Proposals::default(),
            window: Arc::default(),
            has_committed: AtomicBool::new(true),
            has_woken: AtomicBool::new(false),
        });
        let (sending, completing) = (Arc::clone(&lane), Arc::clone(&lane));
        runtime.spawn(tasks::boxed(supervise("flush queue", move || Arc::clone(&sending).run_submissions())));
        runtime.spawn(tasks::boxed(supervise("flush completions", move || {
            Arc::clone(&completing).run_completions()
        })));
        let proposing = Arc::clone(&lane);
        runtime.spawn(tasks::boxed(supervise("proposals", move || {
            let lane = Arc::clone(&proposing);
            async move { lane.proposals.run().await }
        })));
        lane
    }

    pub(crate) fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Partition leaders cache entries for their followers. This is the remaining memory budget for those entries, in
    /// bytes, shared by all leaders on this runtime.
    pub(crate) fn unsent_budget(&self) -> &Arc<Semaphore> {
        &self.unsent_budget
    }

    /// The connection on which this runtime's leaders send entries.
    pub(crate) fn channel(&self) -> Channel {
        Channel::Bulk(u16::try_from(self.number).unwrap_or(0))
    }

    pub(crate) fn window(&self) -> &Arc<Window> {
        &self.window
    }

    pub(crate) fn note_commit(&self) {
        self.has_committed.store(true, Ordering::Release);
    }

    /// Whether a partition's commit index has advanced since the last call.
    pub(crate) fn take_has_committed(&self) -> bool {
        self.has_committed.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn note_waking(&self) {
        self.has_woken.store(true, Ordering::Release);
    }

    /// Whether a leader has woken from hibernation since the last call.
    pub(crate) fn take_has_woken(&self) -> bool {
        self.has_woken.swap(false, Ordering::AcqRel)
    }

    /// Queues work, preserving the order within each Raft group.
    pub(crate) fn push(&self, work: Work) {
        let announce = {
            let mut queued = lock(&self.queued);
            queued.bytes += work.bytes();
            queued.work.push(work.of_lane(self.number));
            if queued.bytes >= SUBMIT_BYTES.get() {
                self.submit(&mut queued);
            }
            !std::mem::replace(&mut queued.announced, true)
        };
        if announce {
            self.submit_signal.notify_one();
        }
    }

    /// Submits the queued work to the flusher. The caller holds the queue lock, which preserves the order.
    fn submit(&self, queued: &mut Queued) {
        queued.bytes = 0;
        self.queue.submit(std::mem::take(&mut queued.work));
    }

    /// Queues a group commit's completions, in order, and wakes the task that runs them.
    pub(crate) fn finish(&self, finished: &mut Vec<Finished>) {
        lock(&self.finished).append(finished);
        self.complete.notify_one();
    }

    /// Submits the remaining work at shutdown.
    pub(crate) async fn drain(&self) {
        self.submit(&mut lock(&self.queued));
        tokio::task::yield_now().await;
    }

    /// Drops work that will never complete, to break the reference cycle between this flush queue and its partitions.
    #[cfg(test)]
    pub(crate) fn forget(&self) {
        let queued = std::mem::take(&mut lock(&self.queued).work);
        let finished = std::mem::take(&mut *lock(&self.finished));
        drop((queued, finished));
    }

    async fn run_submissions(self: Arc<Self>) {
        loop {
            self.submit_signal.notified().await;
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
