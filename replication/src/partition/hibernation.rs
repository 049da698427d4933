//! Hibernation: an idle replica stops its Raft task, which accounts for most of its memory, and restarts it on demand.
//!
//! To openraft, waking from hibernation is a restart, and the new Raft task assumes that the whole log is durable. The
//! old task therefore stops only when no request is using it. The new task starts only after the old task's writes are
//! durable.
//!
//! A leader hibernates only if every replica has its whole log. It keeps serving reads, and resumes its term without an
//! election. That would be unsafe after a crash, but a hibernating leader has lost no entry. Batches wait in
//! `Submit::Hibernating` until a majority has responded to the new task.

use std::{
    ops::Deref,
    sync::{
        Arc, MutexGuard, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use openraft::async_runtime::WatchReceiver;
use tokio::{
    sync::{Mutex, oneshot},
    task::JoinHandle,
    time::timeout,
};

use super::{
    Partition, RaftHandle,
    append::{Submit, WaitingWrite},
    marks::Role,
    replicas::RaftSetup,
    status::Follower,
    storage::flusher::Work,
};
use crate::{ReplicationError, lock, tasks};

/// Batches fail after waiting this long for a waking leader to reach a majority.
const WAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica's hibernation state.
#[derive(Default)]
pub(super) struct Hibernation {
    /// The setup for restarting the Raft task; `Some` only while the replica hibernates. This mutex is held while the
    /// task stops or starts.
    pub(super) next: Mutex<Option<RaftSetup>>,
    /// The number of requests using the Raft task.
    users: AtomicUsize,
    /// Nothing has used the Raft task since the last call of [`Partition::was_idle`].
    is_idle: AtomicBool,
    /// Whether this replica is a leader that has woken, and has not reached a majority yet.
    is_waking: AtomicBool,
    /// The replicas' progress when this leader last hibernated in its current term.
    followers: std::sync::Mutex<Vec<Follower>>,
}

impl Hibernation {
    pub(super) fn note_use(&self) {
        self.is_idle.store(false, SeqCst);
    }

    pub(super) fn is_waking(&self) -> bool {
        self.is_waking.load(SeqCst)
    }

    pub(super) fn is_unused(&self) -> bool {
        self.users.load(SeqCst) == 0
    }

    pub(super) fn followers(&self) -> MutexGuard<'_, Vec<Follower>> {
        lock(&self.followers)
    }

    pub(super) fn forget_followers(&self) {
        *self.followers() = Vec::new();
    }
}

/// A guard that counts one request as a user of the Raft task.
struct User<'a> {
    hibernation: &'a Hibernation,
}

impl<'a> User<'a> {
    fn new(hibernation: &'a Hibernation) -> Self {
        hibernation.users.fetch_add(1, SeqCst);
        Self { hibernation }
    }
}

impl Drop for User<'_> {
    fn drop(&mut self) {
        self.hibernation.note_use();
        self.hibernation.users.fetch_sub(1, SeqCst);
    }
}

/// A Raft handle that prevents hibernation while it is held.
pub(crate) struct Awake<'a> {
    raft_handle: RaftHandle,
    _user: User<'a>,
}

impl Deref for Awake<'_> {
    type Target = RaftHandle;

    fn deref(&self) -> &RaftHandle {
        &self.raft_handle
    }
}

/// Prevents hibernation while it is held. Unlike [`Awake`], it does not wake the replica.
pub(crate) struct StayAwake(Weak<Partition>);

impl Drop for StayAwake {
    fn drop(&mut self) {
        if let Some(partition) = self.0.upgrade() {
            partition.hibernation.users.fetch_sub(1, SeqCst);
        }
    }
}

impl Partition {
    pub(crate) fn stay_awake(self: &Arc<Self>) -> StayAwake {
        self.hibernation.users.fetch_add(1, SeqCst);
        StayAwake(Arc::downgrade(self))
    }

    /// Discards the replicas' progress from before the last hibernation, because a follower has lost entries.
    pub(crate) fn forget_followers(&self) {
        self.hibernation.forget_followers();
    }

    /// Returns the Raft handle, waking the replica from hibernation if needed.
    pub(crate) async fn awake(self: &Arc<Self>) -> Option<Awake<'_>> {
        // Count the user first, so that the task cannot be stopped once its handle has been read.
        let user = User::new(&self.hibernation);
        if let Some(raft_handle) = self.raft_handle() {
            return Some(Awake { raft_handle, _user: user });
        }

        self.start_waking().await.ok()?;
        Some(Awake { raft_handle: self.raft_handle()?, _user: user })
    }

    /// Like [`Partition::awake`], but also waits until a waking leader accepts writes.
    pub(crate) async fn writable(self: &Arc<Self>) -> Option<Awake<'_>> {
        let awake = self.awake().await?;
        if matches!(*lock(&self.submit), Submit::Hibernating(_)) {
            timeout(WAKE_TIMEOUT, self.reached_majority(&awake)).await.ok()?;
        }
        Some(awake)
    }

    /// Restarts the Raft task on the partition's runtime, if the replica hibernates.
    pub(crate) fn start_waking(self: &Arc<Self>) -> JoinHandle<()> {
        self.hibernation.note_use();
        let this = Arc::clone(self);
        self.host.lane.runtime().spawn(tasks::boxed(async move {
            let mut next = this.hibernation.next.lock().await;
            let Some(setup) = next.clone() else { return };
            if !this.is_online() {
                return;
            }

            let leads = matches!(*lock(&this.submit), Submit::Hibernating(_));
            if let Err(error) = Box::pin(setup.open(&this, leads)).await {
                tracing::warn!(%error, partition = ?this, "failed to wake the replica from hibernation");
                if leads {
                    this.stop_after_write_error(&error.to_string());
                }
                return;
            }

            *next = None;
            if leads {
                tasks::spawn(Arc::clone(&this).resume_appends());
            }
        }))
    }

    /// Proposes the batches that arrived while this leader was waking, once openraft accepts them.
    async fn resume_appends(self: Arc<Self>) {
        let Some(raft_handle) = self.raft_handle() else { return };

        self.hibernation.is_waking.store(true, SeqCst);
        self.host.lane.note_waking();
        // At each timeout, fail the batches that have gathered, and go on waiting.
        while timeout(WAKE_TIMEOUT, self.reached_majority(&raft_handle)).await.is_err() {
            let Submit::Hibernating(waiting) = &mut *lock(&self.submit) else { break };
            for WaitingWrite { ticket, .. } in waiting.drain(..) {
                ticket.fail(&ReplicationError::NotLeader);
            }
        }
        self.hibernation.is_waking.store(false, SeqCst);

        let mut submit = lock(&self.submit);
        if let Submit::Hibernating(waiting) = &mut *submit {
            for WaitingWrite { write, ticket } in waiting.drain(..) {
                self.propose(&raft_handle, write, ticket);
            }
            *submit = Submit::Open(raft_handle);
        }
    }

    /// Waits until a majority has responded to this leader's Raft task; openraft rejects writes before that. Also
    /// returns if the term is over or the task has exited.
    async fn reached_majority(&self, raft_handle: &RaftHandle) {
        let Some(term) = lock(&self.marks).leading else { return };
        if self.is_alone() {
            return;
        }

        let mut metrics = raft_handle.metrics();
        loop {
            let is_done = {
                let now = metrics.borrow_watched();
                now.last_quorum_acked.is_some() || now.current_term > term || now.running_state.is_err()
            };
            if is_done || metrics.changed().await.is_err() {
                return;
            }
        }
    }

    pub(crate) fn is_hibernating(&self) -> bool {
        !self.has_raft_task() && self.is_online()
    }

    /// Whether this replica is not hibernating and has been idle since the previous call of this method.
    pub(crate) fn was_idle(&self) -> bool {
        let was_unused = self.hibernation.is_idle.swap(true, SeqCst);
        was_unused && self.has_raft_task() && self.has_nothing_to_do()
    }

    /// Whether this is a follower or a serving leader whose whole log is durable and applied.
    fn has_nothing_to_do(&self) -> bool {
        let marks = lock(&self.marks);
        let follows = matches!(marks.role, Role::Waiting)
            && !marks.alone
            && marks.vote.is_some_and(|vote| vote.committed && vote.node != self.id.replica.0);
        let serves = matches!(marks.role, Role::Serving);

        (follows || serves)
            && marks.applied.is_some()
            && marks.durable == marks.applied
            && self.log().last_log_id() == marks.applied
    }

    /// On the leader: the replicas' progress, if all of them are voters and have the whole log.
    fn caught_up_followers(&self) -> Option<Vec<Follower>> {
        let last = self.log().last_log_id();
        let voter_sets = self.voter_sets();
        let followers = self.followers()?;

        // There are two sets during a membership change.
        let [voters] = &voter_sets[..] else { return None };
        let has_learners = followers.len() != voters.len();
        let are_caught_up = followers.iter().all(|follower| follower.matched == last);
        (!has_learners && are_caught_up).then_some(followers)
    }

    /// Hibernates this replica by stopping its Raft task. Does nothing if the task has been used since the last call to
    /// `Partition::was_idle`. Returns whether the task was stopped.
    pub(crate) async fn hibernate(self: Arc<Self>, setup: RaftSetup) -> bool {
        let mut next = self.hibernation.next.lock().await;
        let Some(raft_handle) = self.take_idle_raft_handle() else { return false };
        let is_durable = self.shut_down(raft_handle).await;
        *next = is_durable.then_some(setup);

        if self.offsets().is_ok() && !self.has_nothing_to_do() {
            // The task appended a batch just before it stopped, and that append has failed. Only a new term keeps the
            // producer's retry from becoming a duplicate.
            self.leave(Role::Waiting);
            self.start_waking();
        }

        lock(&self.unsent).clear();
        self.log().shrink();
        true
    }

    /// Detaches the Raft handle if the replica may hibernate. From then on, a leader's batches wait in `Submit`.
    fn take_idle_raft_handle(&self) -> Option<RaftHandle> {
        let mut submit = lock(&self.submit);
        if !self.has_nothing_to_do() {
            return None;
        }

        let leads = match &*submit {
            Submit::Closed => false,
            Submit::Open(_) => {
                let followers = self.caught_up_followers()?;
                *self.hibernation.followers() = followers;
                true
            }
            Submit::Hibernating(_) => return None,
        };

        let raft_handle =
            self.detach_if(|| self.hibernation.is_unused() && self.hibernation.is_idle.load(SeqCst))?;
        if leads {
            *submit = Submit::Hibernating(Vec::new());
        }
        Some(raft_handle)
    }

    /// Stops a Raft task, and waits until its writes are durable. Returns `false` if the flusher has stopped.
    pub(super) async fn shut_down(self: &Arc<Self>, raft_handle: RaftHandle) -> bool {
        // The Raft task may have exited already.
        let _ = raft_handle.shutdown().await;
        self.flushed().await
    }

    /// Waits until the queued writes are durable. Returns `false` if the flusher has stopped.
    pub(crate) async fn flushed(self: &Arc<Self>) -> bool {
        // If this fails for a write that could not be made, the barrier tries that write again.
        let _ = self.end_caching().await;

        let (sender, written) = oneshot::channel();
        self.host.lane.push(Work::barrier(self.id.replica, sender));
        written.await.is_ok()
    }

    /// Shuts down the Raft task after the replica has been stopped. Later requests cannot restart the task.
    pub(crate) async fn stop_raft_task(&self) {
        let mut next = self.hibernation.next.lock().await;
        *next = None;
        if let Some(raft_handle) = self.detach_if(|| true) {
            // The Raft task may have exited already.
            let _ = raft_handle.shutdown().await;
        }
    }

    /// Starts the first Raft task, or one that replaces a stopped task. Requests for the Raft handle wait meanwhile.
    pub(crate) async fn start_raft_task(self: &Arc<Self>, setup: RaftSetup) -> Result<(), ReplicationError> {
        let _next = self.hibernation.next.lock().await;
        // The replica may have been stopped before this task ran, and nothing would stop the new Raft task.
        self.applied_offsets()?;
        setup.open(self, false).await
    }
}
