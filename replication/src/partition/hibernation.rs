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
    raft_task::{RaftSetup, StartMode},
    status::Follower,
};
use crate::{ReplicationError, lock, storage::flusher::Work, tasks};

/// Batches fail after waiting this long for a waking leader to reach a majority.
const WAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica's hibernation state. A method that takes a `partition` must get the one that has this state.
#[derive(Default)]
pub(crate) struct Hibernation {
    /// The setup for restarting the Raft task; `Some` only while the replica hibernates. This mutex is held while the
    /// task stops or starts.
    next: Mutex<Option<RaftSetup>>,
    /// The number of requests using the Raft task.
    users: AtomicUsize,
    /// Nothing has used the Raft task since the last call of [`Hibernation::take_was_idle`].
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

    /// Discards the replicas' progress from before the last hibernation, because the term is over or a follower has
    /// lost entries.
    pub(crate) fn forget_followers(&self) {
        *self.followers() = Vec::new();
    }

    /// Keeps others from stopping or starting the Raft task. The guard has the setup of the next task while the replica
    /// hibernates. Whoever stops the task and wants it restarted on demand must store one.
    pub(super) async fn lock_next_task(&self) -> tokio::sync::MutexGuard<'_, Option<RaftSetup>> {
        self.next.lock().await
    }

    /// Whether this replica is not hibernating and has been idle since the previous call of this method. Each call
    /// begins a new period.
    pub(crate) fn take_was_idle(&self, partition: &Partition) -> bool {
        let was_unused = self.is_idle.swap(true, SeqCst);
        was_unused && partition.has_raft_task() && has_nothing_to_do(partition)
    }

    /// Hibernates this replica by stopping its Raft task. Does nothing if the task has been used since the last call to
    /// `Hibernation::take_was_idle`. Returns whether the task was stopped.
    pub(crate) async fn hibernate(&self, partition: &Arc<Partition>, setup: RaftSetup) -> bool {
        let mut next = self.next.lock().await;
        let Some(raft_handle) = self.take_idle_raft_handle(partition) else { return false };
        let is_durable = partition.shut_down(raft_handle).await;
        *next = is_durable.then_some(setup);

        let is_serving = partition.require_serving().is_ok();
        if is_serving && !has_nothing_to_do(partition) {
            // The task appended a batch just before it stopped, and that append has failed. Only a new term keeps the
            // producer's retry from becoming a duplicate.
            partition.leave(Role::Waiting);
            self.start_waking(partition);
        }

        lock(&partition.unsent).clear();
        partition.log().shrink();
        true
    }

    /// Detaches the Raft handle if the replica may hibernate. From then on, a leader's batches wait in `Submit`.
    fn take_idle_raft_handle(&self, partition: &Partition) -> Option<RaftHandle> {
        let mut submit = lock(&partition.submit);
        if !has_nothing_to_do(partition) {
            return None;
        }

        let leads = match &*submit {
            Submit::Closed => false,
            Submit::Open(_) => {
                let followers = caught_up_followers(partition)?;
                *self.followers() = followers;
                true
            }
            Submit::Hibernating(_) => return None,
        };

        let raft_handle = partition.detach_if(|| self.is_unused() && self.is_idle.load(SeqCst))?;
        if leads {
            *submit = Submit::Hibernating(Vec::new());
        }
        Some(raft_handle)
    }

    /// Restarts the Raft task on the partition's runtime, if the replica hibernates.
    pub(super) fn start_waking(&self, partition: &Arc<Partition>) -> JoinHandle<()> {
        self.note_use();
        let waking = Arc::clone(partition);
        partition.runtime().spawn(tasks::boxed(async move { waking.hibernation.wake(&waking).await }))
    }

    async fn wake(&self, partition: &Arc<Partition>) {
        let mut next = self.next.lock().await;
        let Some(setup) = next.clone() else { return };
        if !partition.is_online() {
            return;
        }

        let leads = matches!(*lock(&partition.submit), Submit::Hibernating(_));
        let mode = if leads { StartMode::ResumesTerm } else { StartMode::NeedsElection };
        if let Err(error) = Box::pin(setup.open(partition, mode)).await {
            tracing::warn!(%error, ?partition, "failed to wake the replica from hibernation");
            if leads {
                partition.stop_after_write_error(&error.to_string());
            }
            return;
        }

        *next = None;
        if leads {
            let leader = Arc::clone(partition);
            tasks::spawn(async move { leader.hibernation.resume_appends(&leader).await });
        }
    }

    /// Proposes the batches that arrived while this leader was waking, once openraft accepts them.
    async fn resume_appends(&self, partition: &Arc<Partition>) {
        let Some(raft_handle) = partition.raft_handle() else { return };

        self.is_waking.store(true, SeqCst);
        partition.host.lane.note_waking();
        // At each timeout, fail the batches that have gathered, and go on waiting.
        while timeout(WAKE_TIMEOUT, reached_majority(partition, &raft_handle)).await.is_err() {
            let Submit::Hibernating(waiting) = &mut *lock(&partition.submit) else { break };
            for WaitingWrite { ticket, .. } in waiting.drain(..) {
                ticket.fail(&ReplicationError::NotLeader);
            }
        }
        self.is_waking.store(false, SeqCst);

        let mut submit = lock(&partition.submit);
        if let Submit::Hibernating(waiting) = &mut *submit {
            for WaitingWrite { write, ticket } in waiting.drain(..) {
                partition.propose(&raft_handle, write, ticket);
            }
            *submit = Submit::Open(raft_handle);
        }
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

    /// Returns the Raft handle, waking the replica from hibernation if needed.
    pub(crate) async fn awake(self: &Arc<Self>) -> Option<Awake<'_>> {
        // Count the user first, so that the task cannot be stopped once its handle has been read.
        let user = User::new(&self.hibernation);
        if let Some(raft_handle) = self.raft_handle() {
            return Some(Awake { raft_handle, _user: user });
        }

        self.hibernation.start_waking(self).await.ok()?;
        Some(Awake { raft_handle: self.raft_handle()?, _user: user })
    }

    /// Like [`Partition::awake`], but also waits until a waking leader accepts writes.
    pub(crate) async fn writable(self: &Arc<Self>) -> Option<Awake<'_>> {
        let awake = self.awake().await?;
        if matches!(*lock(&self.submit), Submit::Hibernating(_)) {
            timeout(WAKE_TIMEOUT, reached_majority(self, &awake)).await.ok()?;
        }
        Some(awake)
    }

    pub(crate) fn is_hibernating(&self) -> bool {
        !self.has_raft_task() && self.is_online()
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
        let mut next = self.hibernation.lock_next_task().await;
        *next = None;
        if let Some(raft_handle) = self.detach_if(|| true) {
            // The Raft task may have exited already.
            let _ = raft_handle.shutdown().await;
        }
    }

    /// Starts the first Raft task, or one that replaces a stopped task. Requests for the Raft handle wait meanwhile.
    pub(crate) async fn start_raft_task(self: &Arc<Self>, setup: RaftSetup) -> Result<(), ReplicationError> {
        let _next = self.hibernation.lock_next_task().await;
        // The replica may have been stopped before this task ran, and nothing would stop the new Raft task.
        self.require_online()?;
        setup.open(self, StartMode::NeedsElection).await
    }
}

/// Waits until a majority has responded to this leader's Raft task; openraft rejects writes before that. Also
/// returns if the term is over or the task has exited.
async fn reached_majority(partition: &Partition, raft_handle: &RaftHandle) {
    let Some(term) = lock(&partition.marks).leading else { return };
    if partition.is_alone() {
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

/// Whether this is a follower or a serving leader whose whole log is durable and applied.
fn has_nothing_to_do(partition: &Partition) -> bool {
    let marks = lock(&partition.marks);
    let follows = matches!(marks.role, Role::Waiting)
        && !marks.sole_voter.is_alone()
        && marks.vote.is_some_and(|vote| vote.committed && vote.node != partition.id.replica.0);
    let serves = matches!(marks.role, Role::Serving);

    (follows || serves)
        && marks.applied.is_some()
        && marks.durable == marks.applied
        && partition.log().last_log_id() == marks.applied
}

/// On the leader: the replicas' progress, if all of them are voters and have the whole log.
fn caught_up_followers(partition: &Partition) -> Option<Vec<Follower>> {
    let last = partition.log().last_log_id();
    let voter_sets = partition.voter_sets();
    let followers = partition.followers()?;

    // There are two sets during a membership change.
    let [voters] = &voter_sets[..] else { return None };
    let has_learners = followers.len() != voters.len();
    let are_caught_up = followers.iter().all(|follower| follower.matched == last);
    (!has_learners && are_caught_up).then_some(followers)
}
