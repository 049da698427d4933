//! Keeps a late request from locking records for a member whose locks have been ended (`unseen::EndLocks`).
//!
//! Such a member is fenced, and acquires nothing more. A delivery that has already begun must finish before its locks
//! can be ended.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

/// The number of members that a queue remembers as fenced.
const MAX_FENCED: usize = 64;

#[derive(Default)]
pub(super) struct Fences {
    /// The last members whose locks were ended.
    fenced: VecDeque<String>,
    /// The members whose attempts may not be committed yet.
    delivering: Vec<Weak<str>>,
}

impl Fences {
    pub(super) fn fence(&mut self, member: &str) {
        self.fenced.retain(|fenced| fenced != member);
        self.fenced.push_front(member.to_owned());
        self.fenced.truncate(MAX_FENCED);
    }

    pub(super) fn is_fenced(&self, member: &str) -> bool {
        self.fenced.iter().any(|fenced| fenced == member)
    }

    /// Notes a delivery to `member`, which lasts until the result is dropped.
    pub(super) fn begin_delivery(&mut self, member: &str) -> Arc<str> {
        // Remove the finished deliveries only when the list is full, so that the cost per call stays constant.
        if self.delivering.len() == self.delivering.capacity() {
            self.delivering.retain(|delivery| delivery.strong_count() > 0);
            self.delivering.reserve(self.delivering.len());
        }

        let delivery = Arc::from(member);
        self.delivering.push(Arc::downgrade(&delivery));
        delivery
    }

    pub(super) fn is_delivering(&self, member: &str) -> bool {
        self.delivering.iter().filter_map(Weak::upgrade).any(|delivering| *delivering == *member)
    }
}
