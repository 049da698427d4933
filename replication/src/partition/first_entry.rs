//! Initializes the Raft group on a replica that has already voted.
//!
//! A group's first candidate can fail after it got the votes of the other replicas, but before it sent them an entry.
//! They then know no voters, so they cannot campaign. openraft does not initialize a replica that has voted. But every
//! candidate has a first entry, so the vote would also have been granted after initializing. The replica therefore stops
//! its Raft task, appends the entry itself, and starts a new task.

use std::{sync::Arc, time::Duration};

use log_store::LogId;
use openraft::{EmptyNode, Membership};

use super::{
    Partition,
    adapters::log::RaftLog,
    raft_task::{RaftSetup, StartMode},
};
use crate::{
    ReplicationError,
    raft::entry::{Payload, RaftEntry, to_raft},
};

/// How often to check whether the Raft task has finished its requests.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

impl Partition {
    /// Appends the group's first entry, unless a leader sends entries first.
    ///
    /// # Errors
    /// The entry could not be written, or the Raft task could not be started.
    pub(super) async fn append_first_entry(
        self: &Arc<Self>,
        membership: Membership<u64, EmptyNode>,
        setup: RaftSetup,
    ) -> Result<(), ReplicationError> {
        let is_needed = || self.is_online() && self.is_blank() && self.log().floor().is_none();

        // Take the Raft task once no request uses it. The lock is held to the end, so that nothing else starts a task.
        let (_next_task, raft_handle) = loop {
            let next_task = self.hibernation.lock_next_task().await;
            if !is_needed() {
                return Ok(());
            }
            if let Some(raft_handle) = self.detach_if(|| self.hibernation.is_unused()) {
                break (next_task, raft_handle);
            }

            drop(next_task);
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        };

        let has_stopped = self.shut_down(raft_handle).await;
        // Check again, because the Raft task may have appended entries before it stopped.
        if has_stopped && is_needed() {
            let log_id = to_raft(LogId { term: 0, index: 0 });
            let entry = RaftEntry { log_id, payload: Payload::Membership(membership) };
            let appended = RaftLog::new(Arc::clone(self)).append_entries([entry]);
            appended.map_err(|error| ReplicationError::Storage(error.to_string()))?;
        }

        // The new task assumes that the whole log is durable.
        let is_durable = self.flushed().await && !self.is_flushing();
        if !is_durable || !self.is_online() {
            return Err(self.not_serving_error());
        }
        setup
            .open(self, StartMode::NeedsElection)
            .await
            .inspect_err(|error| self.stop_after_write_error(&error.to_string()))
    }
}
