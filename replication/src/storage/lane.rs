//! A lane connects one worker to the flusher.
//!
//! A partition's Raft task, its state machine and its replication streams all run on the same worker. A group commit
//! costs one wakeup of a thread in each direction, regardless of the number of partitions and batches:
//!
//! ```text
//!  Raft tasks ─ append ─> queue ─(one task)─> Flusher ─ round ─> finished ─(one task)─> callbacks
//! ```
//!
//! The runtime polls tasks in the order in which they were woken. So the Raft tasks that are ready all queue their appends
//! before the task that wakes the flusher runs. That task must not yield: the runtime would poll the sockets first, which
//! costs a system call while the flusher sleeps.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use tokio::sync::{Notify, Semaphore};

use super::flusher::{Append, Cache, Finished, Queue, Work};
use crate::{
    Worker, lock,
    partition::{append::Proposals, unsent::UNSENT_BYTES},
    raft::transport::Channel,
    raft::window::Window,
    supervise, tasks,
};

/// One runtime's flush queue, and the other state that its partitions share.
#[derive(Debug)]
pub(crate) struct Lane {
    number: usize,
    runtime: Worker,
    queue: Arc<Queue>,
    /// Whether the submitting task has been notified.
    is_announced: AtomicBool,
    submit_signal: Notify,
    finished: Mutex<Vec<Finished>>,
    completion_signal: Notify,
    unsent_budget: Arc<Semaphore>,
    max_unsent_bytes: usize,
    proposals: Proposals,
    window: Arc<Window>,
    has_committed: AtomicBool,
    has_woken: AtomicBool,
}

impl Lane {
    /// Creates the flush queue for `runtime` and spawns its tasks for submissions, completions and proposals.
    pub(crate) fn start(
        number: usize,
        runtime: Worker,
        queue: Arc<Queue>,
        max_unsent_bytes: usize,
    ) -> Arc<Self> {
        let max_unsent_bytes = max_unsent_bytes.min(UNSENT_BYTES.get());
        let lane = Arc::new(Self {
            number,
            runtime: runtime.clone(),
            queue,
            is_announced: AtomicBool::new(false),
            submit_signal: Notify::new(),
            finished: Mutex::default(),
            completion_signal: Notify::new(),
            unsent_budget: Arc::new(Semaphore::new(max_unsent_bytes)),
            max_unsent_bytes,
            proposals: Proposals::default(),
            window: Arc::default(),
            has_committed: AtomicBool::new(true),
            has_woken: AtomicBool::new(false),
        });

        let submitting = Arc::clone(&lane);
        runtime
            .spawn(tasks::boxed(supervise("flush queue", move || Arc::clone(&submitting).run_submissions())));

        let completing = Arc::clone(&lane);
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

    pub(crate) fn number(&self) -> usize {
        self.number
    }

    pub(crate) fn cache(&self) -> &Cache {
        &self.queue.cache
    }

    pub(crate) fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    pub(crate) fn runtime(&self) -> &Worker {
        &self.runtime
    }

    /// Partition leaders cache entries for their followers. This is the remaining memory budget for those entries, in
    /// bytes, shared by all leaders on this runtime.
    pub(crate) fn unsent_budget(&self) -> &Arc<Semaphore> {
        &self.unsent_budget
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.max_unsent_bytes - self.unsent_budget.available_permits()
    }

    /// The connection on which this runtime's leaders send entries.
    pub(crate) fn channel(&self) -> Channel {
        Channel::Bulk(u16::try_from(self.runtime.host()).unwrap_or(0))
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
        self.queue.push(work.of_lane(self.number));
        self.announce();
    }

    /// Queues an append that is acknowledged without a sync.
    pub(crate) fn push_cached(&self, append: Append) {
        self.queue.push_cached(append);
        self.announce();
    }

    /// Wakes the submitting task, once for all the work that is queued before it runs.
    fn announce(&self) {
        let was_announced = self.is_announced.swap(true, Ordering::SeqCst);
        if !was_announced {
            self.submit_signal.notify_one();
        }
    }

    /// Queues a group commit's completions, in order. They run after [`Lane::wake`].
    pub(crate) fn finish(&self, finished: impl IntoIterator<Item = Finished>) {
        lock(&self.finished).extend(finished);
    }

    pub(crate) fn wake(&self) {
        self.completion_signal.notify_one();
    }

    /// Submits the remaining work at shutdown.
    pub(crate) async fn drain(&self) {
        self.queue.submit();
        tokio::task::yield_now().await;
    }

    /// Drops work that will never complete, to break the reference cycle between this flush queue and its partitions.
    #[cfg(test)]
    pub(crate) fn forget(&self) {
        let finished = std::mem::take(&mut *lock(&self.finished));
        drop(finished);
    }

    async fn run_submissions(self: Arc<Self>) {
        loop {
            self.submit_signal.notified().await;
            // Cleared first, so that work that is queued from now on is announced again.
            self.is_announced.store(false, Ordering::SeqCst);
            self.queue.cache.submit();
            self.queue.submit();
        }
    }

    async fn run_completions(self: Arc<Self>) {
        // The two buffers are swapped, so that the callbacks run without the lock and nothing is allocated.
        let mut taken = Vec::new();
        loop {
            self.completion_signal.notified().await;
            std::mem::swap(&mut *lock(&self.finished), &mut taken);
            for finished in taken.drain(..) {
                finished.complete();
            }
        }
    }
}
