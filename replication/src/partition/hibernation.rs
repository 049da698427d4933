//! Hibernation: an idle follower stops its Raft task, which accounts for most of its memory, and restarts it on demand.
//!
//! To openraft, waking from hibernation is a restart, and the new Raft task assumes that the whole log is durable. The
//! old task therefore stops only when no request is using it. The new task starts only after the old task's writes are
//! durable. Leaders never hibernate, because a restart would need an election.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use tokio::sync::{Mutex, oneshot};

use super::{Partition, RaftHandle, Role, replicas::RaftSetup};
use crate::{lock, storage::flusher::Work};

/// A replica's hibernation state.
#[derive(Default)]
pub(super) struct Hibernation {
    /// The setup for restarting the Raft task; `Some` only while the replica hibernates. This mutex is held while the
    /// task stops or starts.
    next: Mutex<Option<RaftSetup>>,
    /// The number of requests using the Raft task.
    users: AtomicUsize,
    /// Nothing has used the Raft task since the last call of [`Partition::was_idle`].
    is_idle: AtomicBool,
}

/// A guard that counts one request as a user of the Raft task.
struct User<'a>(&'a Hibernation);

impl Drop for User<'_> {
    fn drop(&mut self) {
        self.0.is_idle.store(false, SeqCst);
        self.0.users.fetch_sub(1, SeqCst);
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

impl Partition {
    /// Returns the Raft handle, waking the replica from hibernation if needed.
    pub(crate) async fn awake(self: &Arc<Self>) -> Option<Awake<'_>> {
        self.hibernation.users.fetch_add(1, SeqCst);
        let user = User(&self.hibernation);
        if let Some(raft_handle) = self.raft_handle() {
            return Some(Awake { raft_handle, _user: user });
        }
        let this = Arc::clone(self);
        let starts = self.lane.runtime().spawn(async move {
            let mut next = this.hibernation.next.lock().await;
            let Some(setup) = next.clone().filter(|_| this.is_online()) else { return };
            match setup.open(&this).await {
                Ok(()) => *next = None,
                Err(error) => {
                    tracing::warn!(%error, partition = ?this, "failed to wake the replica from hibernation")
                }
            }
        });
        starts.await.ok()?;
        Some(Awake { raft_handle: self.raft_handle()?, _user: user })
    }

    /// Whether this replica is a follower that is not hibernating and has been idle since the previous call of this
    /// method.
    pub(crate) fn was_idle(&self) -> bool {
        self.hibernation.is_idle.swap(true, SeqCst)
            && self.raft_handle().is_some()
            && self.has_nothing_to_do()
    }

    /// Whether this is a follower whose whole log is durable and applied.
    fn has_nothing_to_do(&self) -> bool {
        let marks = lock(&self.marks);
        matches!(marks.role, Role::Waiting)
            && !marks.alone
            && marks.vote.is_some_and(|vote| vote.committed && vote.node != self.replica.0)
            && marks.applied.is_some()
            && [marks.durable, self.log().last_log_id()] == [marks.applied; 2]
    }

    /// Hibernates this replica by stopping its Raft task. Does nothing if the task has been used since the last call to
    /// `Partition::was_idle`.
    pub(crate) async fn hibernate(&self, setup: RaftSetup) {
        let mut next = self.hibernation.next.lock().await;
        let is_unused = |_: &mut RaftHandle| {
            self.hibernation.users.load(SeqCst) == 0 && self.hibernation.is_idle.load(SeqCst)
        };
        let Some(raft_handle) = lock(&self.raft_handle).take_if(is_unused) else { return };
        // The Raft task may have exited already.
        let _ = raft_handle.shutdown().await;
        let (sender, written) = oneshot::channel();
        self.lane.push(Work::barrier(sender));
        *next = written.await.ok().map(|()| setup);
    }

    /// Shuts down the Raft task after the replica has been stopped. Later requests cannot restart the task.
    pub(crate) async fn stop_raft_task(&self) {
        let mut next = self.hibernation.next.lock().await;
        *next = None;
        let raft_handle = lock(&self.raft_handle).take();
        if let Some(raft_handle) = raft_handle {
            // The Raft task may have exited already.
            let _ = raft_handle.shutdown().await;
        }
    }
}
