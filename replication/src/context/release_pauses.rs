//! Lets the controller change a topic's settings on the condition that nothing is released, that is, deleted
//! from the replicas because the bucket has it.
//!
//! ```text
//!  controller   pause ─> ask each leader ─> commit the change, under the change lock ─> resume
//!  leader       note that it releases ─> have the controller confirm the settings ─> release
//! ```
//! A release that was confirmed before the pause is known to its leader, or to that one's successor if it has taken effect. None is
//! confirmed during the pause, and a later one sees the change.

use std::{sync::Arc, time::Duration};

use log_store::LeaderEpoch;
use tokio::time::timeout;

use super::NodeContext;

/// The body of a `ReadIndex` request that precedes a release.
pub(crate) const BEFORE_RELEASE: &[u8] = &[1];

/// A long change of the metadata postpones a release, and does not let its request fail.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct ReleasePauses {
    /// Each pause holds a clone, so the reference count tells whether there is one.
    token: Arc<()>,
}

/// No release begins while this exists. Drop it only under the change lock, or if nothing is to be changed.
pub struct ReleasePause {
    _token: Arc<()>,
    /// Another controller does not know of the pause.
    controller_epoch: Option<LeaderEpoch>,
}

impl NodeContext {
    pub(crate) fn pause_releases(&self) -> ReleasePause {
        let token = Arc::clone(&self.release_pauses.token);
        ReleasePause { _token: token, controller_epoch: self.controller_epoch() }
    }

    /// Whether this node has been the controller ever since the pause began.
    pub(crate) fn is_pause_unbroken(&self, pause: &ReleasePause) -> bool {
        pause.controller_epoch.is_some() && pause.controller_epoch == self.controller_epoch()
    }

    /// On the controller. If this returns true, the changes of all earlier pauses have ended.
    pub(crate) async fn permits_release(&self) -> bool {
        let is_paused = Arc::strong_count(&self.release_pauses.token) > 1;
        if is_paused {
            return false;
        }
        timeout(LOCK_TIMEOUT, self.store.change_lock()).await.is_ok()
    }

    fn controller_epoch(&self) -> Option<LeaderEpoch> {
        self.metadata.offsets().ok().map(|offsets| offsets.epoch)
    }
}
