//! A partition whose records return to the source of its former mirror. It rejects appends, but transactions can end.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use log_store::config::ReturnState;

use super::{Offsets, Partition};
use crate::ReplicationError;

/// The topic's [`ReturnState`], for the append path.
#[derive(Default)]
pub(super) struct Returning {
    is_blocked: AtomicBool,
    holds_records: AtomicBool,
}

impl Returning {
    pub(super) fn new(state: Option<ReturnState>) -> Self {
        let returning = Self::default();
        returning.set(state);
        returning
    }

    pub(super) fn set(&self, state: Option<ReturnState>) {
        self.holds_records.store(state == Some(ReturnState::Returning), Ordering::Release);
        self.is_blocked.store(state.is_some(), Ordering::Release);
    }

    /// An append must call this under the `submit` lock, so that [`Partition::final_offsets`] waits for it.
    pub(super) fn require_unblocked(&self) -> Result<(), ReplicationError> {
        if self.is_blocked.load(Ordering::Acquire) { Err(ReplicationError::Returned) } else { Ok(()) }
    }
}

impl Partition {
    /// Whether retention, trims and compaction must leave the records alone, because they are still to be copied.
    pub(crate) fn holds_records(&self) -> bool {
        self.returning.holds_records.load(Ordering::Acquire)
    }

    /// The offsets after the last append. Only transaction markers can follow.
    ///
    /// # Errors
    /// [`ReplicationError::NotLeader`] if this replica does not lead throughout, or has not learned of the block yet.
    pub async fn final_offsets(self: &Arc<Self>) -> Result<Offsets, ReplicationError> {
        if self.returning.require_unblocked().is_ok() {
            return Err(ReplicationError::NotLeader);
        }
        self.drained_offsets().await
    }
}
