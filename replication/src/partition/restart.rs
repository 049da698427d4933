//! Stops a replica after a failed write or a crash of its Raft task, and asks the node to reopen the replica at its
//! last durable log entry.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::{Partition, RaftHandle, ended, marks::Role};
use crate::{ReplicationError, lock, tasks};

/// A replica whose Raft task crashes more often than this within [`CRASH_WINDOW`] stays offline.
const MAX_CRASHES: usize = 3;
const CRASH_WINDOW: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Restart {
    /// Set after a segment write failed. The flusher then drops all of this replica's queued appends.
    is_broken: AtomicBool,
    /// An append has requested a restart that has not been attempted yet.
    is_requested: AtomicBool,
    /// A background task is waiting to request a restart.
    is_scheduled: Arc<AtomicBool>,
    /// Failed attempts since the last successful one.
    failures: AtomicU32,
    /// When the Raft task recently crashed.
    crashes: Mutex<Vec<Instant>>,
}

impl Restart {
    pub(super) fn resume_writing(&self) {
        self.is_broken.store(false, Ordering::Release);
    }

    /// Records a crash of the Raft task. Returns the number of crashes within [`CRASH_WINDOW`].
    fn count_crash(&self) -> usize {
        let mut crashes = lock(&self.crashes);
        crashes.retain(|at| at.elapsed() < CRASH_WINDOW);
        crashes.push(Instant::now());
        crashes.len()
    }
}

impl Partition {
    /// Stops the partition after a write into a segment failed. It restarts once there is space.
    pub(crate) fn stop_after_write_error(&self, reason: &str) {
        let is_first_error = self.stop_writing(Role::Broken(reason.to_owned()));
        if is_first_error {
            tracing::error!(partition = ?self, reason, "a write failed: the partition is stopped and will restart automatically");
            self.schedule_restart();
        }
    }

    /// Restarts the partition if its Raft task has panicked or exited with an error.
    pub(crate) fn restart_if_crashed(&self, raft_handle: &RaftHandle) {
        let has_ended = |raft_handle: &RaftHandle| ended(raft_handle).now_or_never().is_some();
        // The caller's handle may be that of an earlier Raft task, so look at the current one too.
        let has_crashed =
            has_ended(raft_handle) && self.raft_handle().is_some_and(|current| has_ended(&current));
        if !has_crashed || !self.is_online() {
            return;
        }

        // Several threads may notice the same crash. Only the first one counts it.
        let is_first = self.stop_writing(Role::Broken("its Raft task crashed".to_owned()));
        if !is_first {
            return;
        }

        let cause =
            raft_handle.metrics().borrow_watched().running_state.as_ref().err().map(ToString::to_string);
        let recent_crashes = self.restart.count_crash();
        if recent_crashes > MAX_CRASHES {
            self.fail("its Raft task crashes repeatedly; earlier log lines have the cause");
            return;
        }

        tracing::error!(partition = ?self, cause, "the partition's Raft task crashed and is restarted");
        self.schedule_restart();
    }

    /// For fault tests: makes the Raft task panic.
    #[doc(hidden)]
    pub fn crash_raft_task(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(raft_handle) = self.awake().await {
                let _ = raft_handle
                    .with_raft_state(|_| -> bool { panic!("a fault test crashes this Raft task") })
                    .await;
            }
        })
    }

    /// Returns the error with which to reject an append. If the partition is broken, also requests that it be restarted
    /// immediately.
    pub(crate) fn reject(&self) -> ReplicationError {
        if self.is_broken() {
            let was_requested = self.restart.is_requested.swap(true, Ordering::AcqRel);
            if !was_requested {
                // The send fails only during shutdown.
                let _ = self.host.restart_requests.send(self.id.replica);
            }
        }
        self.not_serving_error()
    }

    /// Lets the next [`Partition::reject`] request a restart again. Call this before each attempt.
    pub(crate) fn clear_restart_request(&self) {
        self.restart.is_requested.store(false, Ordering::Release);
    }

    pub(crate) fn needs_restart(&self) -> bool {
        self.is_broken() && !lock(&self.marks).role.is_final()
    }

    /// Handles the result of a replica restart. After a failure, the partition is leaderless, so no client request
    /// would trigger another restart. A retry is therefore scheduled here.
    pub(crate) fn restart_ended(&self, result: Result<(), ReplicationError>) {
        match result {
            Ok(()) => {
                self.restart.failures.store(0, Ordering::Relaxed);
                // The replica may need an election.
                self.note_change();
                tracing::info!(partition = ?self, "the partition is back online");
            }
            Err(ReplicationError::Stopping) => {}
            Err(error) => {
                let attempts = self.restart.failures.fetch_add(1, Ordering::Relaxed) + 1;
                if attempts.is_power_of_two() {
                    tracing::warn!(partition = ?self, %error, attempts, "failed to restart the partition; will retry");
                }
                self.stop_writing(Role::Broken(error.to_string()));
                self.schedule_restart();
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn failed_restarts(&self) -> u32 {
        self.restart.failures.load(Ordering::Relaxed)
    }

    /// Requests a restart in the background, once the disk has space.
    fn schedule_restart(&self) {
        let was_scheduled = self.restart.is_scheduled.swap(true, Ordering::AcqRel);
        if was_scheduled {
            return;
        }

        let space = Arc::clone(&self.host.space);
        let restart_requests = self.host.restart_requests.clone();
        let replica = self.id.replica;
        let is_scheduled = Arc::clone(&self.restart.is_scheduled);
        self.host.lane.runtime().spawn(tasks::boxed(async move {
            tokio::select! {
                () = space.freed() => {
                    is_scheduled.store(false, Ordering::Release);
                    // The send fails only during shutdown.
                    let _ = restart_requests.send(replica);
                }
                () = restart_requests.closed() => {}
            }
        }));
    }

    /// Stops the Raft task and makes the flusher drop this replica's queued appends and completions. Returns `false` if
    /// already stopped.
    pub(super) fn stop_writing(&self, role: Role) -> bool {
        let was_broken = self.restart.is_broken.swap(true, Ordering::AcqRel);
        if was_broken {
            return false;
        }

        self.leave(role);
        if let Some(raft_handle) = self.raft_handle() {
            // Shutting down unblocks callers that are waiting on the Raft task.
            self.host.lane.runtime().spawn(tasks::boxed(async move {
                let _ = raft_handle.shutdown().await;
            }));
        }
        true
    }

    /// Whether a write into a segment failed.
    pub(crate) fn is_broken(&self) -> bool {
        self.restart.is_broken.load(Ordering::Acquire)
    }
}
