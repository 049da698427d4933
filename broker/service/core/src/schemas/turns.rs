//! Shares a few slots between users. Each user has only a fixed number of requests in the common queue, so another user
//! waits for those, however many more there are.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::lock;

pub(super) struct Turns {
    slots: Arc<Semaphore>,
    per_user: usize,
    users: Mutex<HashMap<String, Weak<Semaphore>>>,
}

pub(super) struct Turn {
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

impl Turns {
    pub(super) fn new(slots: usize, per_user: usize) -> Self {
        Self { slots: Arc::new(Semaphore::new(slots)), per_user, users: Mutex::default() }
    }

    pub(super) async fn take(&self, user: &str) -> Turn {
        let own = self.semaphore_of(user).acquire_owned().await.ok();
        let slot = Arc::clone(&self.slots).acquire_owned().await.ok();
        Turn { _permits: [slot, own] }
    }

    fn semaphore_of(&self, user: &str) -> Arc<Semaphore> {
        let mut users = lock(&self.users);
        if let Some(own) = users.get(user).and_then(Weak::upgrade) {
            return own;
        }

        if users.len() == users.capacity() {
            users.retain(|_, semaphore| semaphore.strong_count() > 0);
        }
        let own = Arc::new(Semaphore::new(self.per_user));
        users.insert(user.to_owned(), Arc::downgrade(&own));
        own
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_user_passes_the_backlog_of_another() {
        let turns = Turns::new(1, 1);
        let first = turns.take("ann").now_or_never().unwrap();
        let mut waiting = ["ann", "ann", "bob"].map(|user| turns.take(user).boxed());
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));
        drop(first);
        assert_eq!(waiting.each_mut().map(|turn| turn.now_or_never().is_some()), [false, false, true]);
    }
}
