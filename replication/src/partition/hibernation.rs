//! A follower of an idle group ends its core, which is most of its memory, and starts another one when it is needed.
//!
//! To openraft that is a restart. A core that starts takes the whole log for durable, so the old one ends only while no request uses
//! it, and the new one starts only after all that the old one queued is on the disk. A leader keeps its core: a new one would need an
//! election.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use tokio::sync::{Mutex, oneshot};

use super::{Core, Partition, Role, replicas::CoreSetup};
use crate::{lock, storage::flusher::Work};

/// Whether a replica rests, and whether it may.
#[derive(Default)]
pub(super) struct Rest {
    /// How to start the next core, while the replica rests. Locked while a core ends or starts.
    next: Mutex<Option<CoreSetup>>,
    /// Requests that use the core now.
    users: AtomicUsize,
    /// Nothing has used the core since the last call of [`Partition::was_idle`].
    is_idle: AtomicBool,
}

/// Counts a request among the users of a core.
struct User<'a>(&'a Rest);

impl Drop for User<'_> {
    fn drop(&mut self) {
        self.0.is_idle.store(false, SeqCst);
        self.0.users.fetch_sub(1, SeqCst);
    }
}

/// A core that does not go to rest while this exists.
pub(crate) struct Awake<'a> {
    core: Core,
    _user: User<'a>,
}

impl Deref for Awake<'_> {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.core
    }
}

impl Partition {
    /// The core, which is started first if the replica rests.
    pub(crate) async fn awake(self: &Arc<Self>) -> Option<Awake<'_>> {
        self.rest.users.fetch_add(1, SeqCst);
        let user = User(&self.rest);
        if let Some(core) = self.core() {
            return Some(Awake { core, _user: user });
        }
        let this = Arc::clone(self);
        let starts = self.lane.runtime().spawn(async move {
            let mut next = this.rest.next.lock().await;
            let Some(setup) = next.clone().filter(|_| this.is_online()) else { return };
            match setup.open(&this).await {
                Ok(()) => *next = None,
                Err(error) => tracing::warn!(%error, partition = ?this, "the replica does not follow yet"),
            }
        });
        starts.await.ok()?;
        Some(Awake { core: self.core()?, _user: user })
    }

    /// Whether this is a follower with a core that nothing has used since the last call.
    pub(crate) fn was_idle(&self) -> bool {
        self.rest.is_idle.swap(true, SeqCst) && self.core().is_some() && self.has_nothing_to_do()
    }

    /// Whether it follows another replica, and has stored and applied its whole log.
    fn has_nothing_to_do(&self) -> bool {
        let marks = lock(&self.marks);
        matches!(marks.role, Role::Waiting)
            && !marks.alone
            && marks.vote.is_some_and(|vote| vote.committed && vote.node != self.replica.0)
            && marks.applied.is_some()
            && [marks.durable, self.log().last_log_id()] == [marks.applied; 2]
    }

    /// Ends the core, unless it was used since [`Partition::was_idle`].
    pub(crate) async fn rest(&self, setup: CoreSetup) {
        let mut next = self.rest.next.lock().await;
        let is_unused = |_: &mut Core| self.rest.users.load(SeqCst) == 0 && self.rest.is_idle.load(SeqCst);
        let Some(core) = lock(&self.core).take_if(is_unused) else { return };
        // it may have ended by itself
        let _ = core.shutdown().await;
        let (sender, written) = oneshot::channel();
        self.lane.push(Work::barrier(sender));
        *next = written.await.ok().map(|()| setup);
    }

    /// Ends the core of a replica that no longer serves. No request starts another one.
    pub(crate) async fn end_core(&self) {
        let mut next = self.rest.next.lock().await;
        *next = None;
        let core = lock(&self.core).take();
        if let Some(core) = core {
            // it may have ended by itself
            let _ = core.shutdown().await;
        }
    }
}
