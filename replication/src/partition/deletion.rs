//! Rejects writes while a topic's tail is uploaded before its deletion, and until its undelete has ended.

use std::{
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{sync::oneshot, time::Instant};
use uuid::Uuid;

use super::{Offsets, Partition, append::Write};
use crate::{
    ReplicationError,
    appends::completion::{Acks, Completion, Ticket},
    lock,
    metadata::{TopicInfo, UndeleteStage},
    raft::entry::Mirrored,
};

#[derive(Default)]
pub(super) struct Deletion {
    /// Whether `sealed_until` was ever set. It keeps the lock off the append path.
    was_sealed: AtomicBool,
    sealed_until: Mutex<Option<Instant>>,
    is_being_undeleted: AtomicBool,
    directory: OnceLock<Uuid>,
}

impl Partition {
    /// Rejects appends for this long, with a retriable error. Transactions can still end. It replaces an earlier lease,
    /// and works on a follower too, which may become the leader.
    pub fn seal(&self, lease: Duration) {
        *lock(&self.deletion.sealed_until) = Some(Instant::now() + lease);
        self.deletion.was_sealed.store(true, Ordering::Release);
    }

    /// Call this under the `submit` lock.
    pub(super) fn require_unsealed(&self) -> Result<(), ReplicationError> {
        let is_sealed = self.deletion.was_sealed.load(Ordering::Acquire)
            && lock(&self.deletion.sealed_until).is_some_and(|until| Instant::now() < until);
        if is_sealed || self.is_being_undeleted() {
            return Err(ReplicationError::NotEnoughReplicas);
        }
        Ok(())
    }

    /// The offsets, once all appends that were admitted before this call are committed.
    ///
    /// # Errors
    /// This replica does not lead throughout.
    pub async fn drained_offsets(self: &Arc<Self>) -> Result<Offsets, ReplicationError> {
        let epoch = self.offsets()?.epoch;

        // No log ends at this offset, so a blank entry is stored behind the appends. Its result is always an error.
        let barrier = Write::Mirrored(Mirrored::ResetProducers { next_offset: -1 });
        let (sender, applied) = oneshot::channel();
        {
            let mut submit = self.lock_submit(Some(epoch)).ok_or_else(|| self.reject())?;
            self.submit(&mut submit, barrier, Ticket::new(Completion::Once(sender), Acks::All));
        }
        let _ = applied.await;

        self.confirm_leadership().await?;
        let offsets = self.offsets()?;
        if offsets.epoch == epoch { Ok(offsets) } else { Err(ReplicationError::NotLeader) }
    }

    /// Must be called before anything else can find the replica.
    pub(crate) fn follow_undelete(&self, topic: &TopicInfo) {
        self.deletion.directory.get_or_init(|| topic.directory());
        let is_being_undeleted = topic.undelete_stage() != UndeleteStage::Done;
        self.deletion.is_being_undeleted.store(is_being_undeleted, Ordering::Release);
    }

    pub(crate) fn is_being_undeleted(&self) -> bool {
        self.deletion.is_being_undeleted.load(Ordering::Acquire)
    }

    /// See `TopicInfo::directory`.
    pub(super) fn archive_directory(&self) -> Uuid {
        self.deletion.directory.get().copied().unwrap_or(self.id.topic_id)
    }
}
