//! How a follower copies a compacted part of the log in time and space that grow with its size, not with its history.
//!
//! openraft handles entries one by one, but one empty batch of a compacted log can stand for a billion of them. Such
//! entries are committed, so Raft has nothing left to decide about them. The follower therefore stops its Raft task as
//! for hibernation, and appends and applies the batches itself. The next ordinary request restarts the task.

use std::{sync::Arc, time::Duration};

use log_store::{LogId, coverage};
use openraft::raft::AppendEntriesRequest;

use super::{
    Partition,
    adapters::log::{RaftLog, applied_entry},
    marks::Role,
    raft_task::RaftSetup,
    recover::HEADS_AT_A_TIME,
};
use crate::{
    ReplicationError, lock,
    raft::{
        entry::{TypeConfig, from_raft, vote_from_raft},
        merged::last_entry,
    },
};

/// How often, and at what interval, to check whether the Raft task has finished the previous requests.
const SETTLE_CHECKS: u32 = 50;
const SETTLE_INTERVAL: Duration = Duration::from_millis(1);

/// The result of [`Partition::append_compacted`].
pub(crate) enum CompactedAppend {
    /// All entries are durable and applied.
    Appended,
    /// Nothing was appended. The caller must pass this request to the Raft task.
    NeedsRaftTask(AppendEntriesRequest<TypeConfig>),
}

impl Partition {
    /// Appends and applies a leader's committed entries. Gives the request back if it does not simply continue the log,
    /// or if the Raft task is in use.
    ///
    /// # Errors
    /// The entries could not be written or applied.
    pub(crate) async fn append_compacted(
        self: &Arc<Self>,
        request: AppendEntriesRequest<TypeConfig>,
        setup: RaftSetup,
    ) -> Result<CompactedAppend, ReplicationError> {
        self.wait_until_idle(&request).await;

        // Stop the Raft task, unless it is stopped already. `next_task` is set for as long as it is stopped.
        let mut next_task = self.hibernation.lock_next_task().await;
        let is_ready = || self.is_continued_by(&request) && self.is_settled();
        if next_task.is_none() && is_ready() {
            let detached = self.detach_if(|| self.hibernation.is_unused());
            if let Some(raft_handle) = detached {
                let has_stopped = self.shut_down(raft_handle).await;
                *next_task = has_stopped.then_some(setup);
            }
        }

        // Check again, because the Raft task may have voted before it stopped.
        if next_task.is_none() || !is_ready() {
            return Ok(CompactedAppend::NeedsRaftTask(request));
        }
        let Some(last) = last_entry(&request) else { return Ok(CompactedAppend::NeedsRaftTask(request)) };

        RaftLog::new(Arc::clone(self))
            .append_entries(request.entries)
            .map_err(|error| storage_error(&error))?;
        let is_durable = self.flushed().await && !self.is_flushing();
        if !is_durable {
            return Err(self.not_serving_error());
        }
        coverage::mark("a follower appends compacted entries without its Raft task");

        if let Err(error) = self.apply_committed(last) {
            self.fail(&error.to_string());
            return Err(error);
        }
        Ok(CompactedAppend::Appended)
    }

    /// Waits briefly for the Raft task to finish the previous requests. Does not wait if `request` needs the task anyway.
    async fn wait_until_idle(&self, request: &AppendEntriesRequest<TypeConfig>) {
        for _ in 0..SETTLE_CHECKS {
            if !self.is_continued_by(request) {
                return;
            }
            if self.is_settled() && self.hibernation.is_unused() {
                return;
            }
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }

    /// Whether the request comes from the known leader, and begins at the end of the log.
    fn is_continued_by(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let marks = lock(&self.marks);
        matches!(marks.role, Role::Waiting)
            && marks.vote == Some(vote_from_raft(&request.vote))
            && request.prev_log_id.as_ref().map(from_raft) == self.log().last_log_id()
    }

    /// Whether the whole log is durable, and all that is known to be committed is applied.
    fn is_settled(&self) -> bool {
        let marks = lock(&self.marks);
        marks.applied == marks.committed && marks.durable == self.log().last_log_id()
    }

    /// Does the work of the stopped Raft task's state machine, for the entries up to `last`.
    pub(crate) fn apply_committed(self: &Arc<Self>, last: LogId) -> Result<(), ReplicationError> {
        self.commit(Some(last)).map_err(|violation| storage_error(&violation))?;

        let mut results = Vec::new();
        loop {
            let next = lock(&self.marks).applied.map_or(0, |applied| applied.index + 1);
            let heads = self.log().merged_heads(next..last.index + 1, HEADS_AT_A_TIME.get())?;
            if heads.is_empty() {
                break;
            }

            let mut entries = Vec::with_capacity(heads.len());
            for head in heads {
                let entry = applied_entry(head).map_err(|error| storage_error(&error))?;
                entries.push((from_raft(&entry.log_id), entry.payload));
            }
            self.apply(&mut entries, &mut results).map_err(|violation| storage_error(&violation))?;
        }

        if results.iter().any(|result| result.is_trim()) {
            self.spawn_purge_unless_serving();
        }
        Ok(())
    }
}

fn storage_error(error: &dyn std::error::Error) -> ReplicationError {
    ReplicationError::Storage(error.to_string())
}
