//! The node's memory budget for clients, on every port: requests, parsed bodies, decompressed records and responses.
//!
//! | use | fails beyond this part of the budget | for one user |
//! | --- | --- | --- |
//! | a Kafka request or an HTTP body | all | 3/4 |
//! | a Kafka request from 1 MiB | 3/4, with other such requests | 1/2 |
//! | work on a request: parsing, reading records | 7/8 | 5/8 |
//! | an HTTP body from 512 KiB, and more than one record or batch in a response | 1/2, or 7/8 for a user that holds at most 1/16 | 3/8 |
//!
//! So a few clients that announce huge requests, or read no responses, cannot stop the others. A response that exists already is *charged*,
//! even beyond these limits, which holds up its user's next requests. A user without authentication is an IP address.
//!
//! Not counted: the one read in which a frame's length arrives, and records that are sent from the page cache. A join or a sync that waits for
//! other members returns its share at once.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use tokio::{sync::Notify, time::Instant};

use crate::{broker::Context, error::Refused, queues::lock};

/// From this size on a frame is large.
const LARGE: usize = 1 << 20;
/// From this size on a share that grows is large.
const LARGE_GROWTH: usize = 512 << 10;
/// How long a request by HTTP waits for memory before it is rejected.
const MEMORY_WAIT: Duration = Duration::from_secs(2);

/// The budget; clones share it.
#[derive(Clone, Debug)]
pub struct Budget {
    shared: Arc<Shared>,
    /// What the user of this clone holds.
    user: Option<Arc<AtomicUsize>>,
}

#[derive(Debug, Default)]
struct Shared {
    total: usize,
    used: AtomicUsize,
    large_used: AtomicUsize,
    waiting: AtomicBool,
    returned: Notify,
    users: Mutex<HashMap<String, Weak<AtomicUsize>>>,
}

/// Bytes taken from the budget; dropping it gives them back.
#[derive(Debug)]
pub struct Share {
    budget: Budget,
    bytes: usize,
    /// Those of a large frame.
    large: usize,
}

impl Budget {
    /// A budget of `total` bytes.
    pub fn new(total: usize) -> Self {
        Self { shared: Arc::new(Shared { total, ..Shared::default() }), user: None }
    }

    /// The same budget, within the limits of a client's user.
    pub fn of(&self, context: &Context) -> Self {
        self.of_user(context.user_or_address())
    }

    fn of_user(&self, name: String) -> Self {
        let mut users = lock(&self.shared.users);
        if users.len() == users.capacity() {
            users.retain(|_, held| held.strong_count() > 0);
            let count = users.len();
            users.reserve(count);
        }
        let known = users.entry(name).or_default();
        let held = known.upgrade().unwrap_or_default();
        *known = Arc::downgrade(&held);
        Self { shared: Arc::clone(&self.shared), user: Some(held) }
    }

    /// Bytes that are left below so many eighths of the budget: for all users, and for this one.
    fn left(&self, all: usize, user: usize) -> usize {
        let eighth = self.shared.total / 8;
        let held = self.user.as_ref().map(|held| held.load(Ordering::SeqCst)).filter(|held| *held > 0);
        let of_user = held.map_or(usize::MAX, |held| (eighth * user).saturating_sub(held));
        (eighth * all).saturating_sub(self.shared.used.load(Ordering::SeqCst)).min(of_user)
    }

    /// Bytes that are left for large bodies and responses. A user that holds little is served although others hold much.
    fn left_for_large(&self) -> usize {
        let held = self.user.as_ref().map_or(0, |held| held.load(Ordering::SeqCst));
        self.left(4, 3).max((self.shared.total / 16).saturating_sub(held).min(self.left(7, 8)))
    }

    /// Takes `bytes` for a frame; none if so many are not free now.
    pub fn try_take(&self, bytes: usize) -> Option<Share> {
        let (large, of_user) = if bytes >= LARGE { (bytes, 4) } else { (0, 6) };
        if bytes > self.left(8, of_user)
            || large > self.largest().saturating_sub(self.shared.large_used.load(Ordering::SeqCst))
        {
            return None;
        }
        let mut share = self.charge(bytes);
        if large > 0 {
            self.shared.large_used.fetch_add(large, Ordering::SeqCst);
            share.large = large;
        }
        Some(share)
    }

    /// Takes `bytes` (no more than [`Budget::largest`]), waiting until other requests returned enough.
    pub async fn take(&self, bytes: usize) -> Share {
        loop {
            let returned = self.shared.returned.notified();
            tokio::pin!(returned);
            returned.as_mut().enable();
            self.shared.waiting.store(true, Ordering::SeqCst);
            if let Some(share) = self.try_take(bytes) {
                return share;
            }
            returned.await;
        }
    }

    /// Takes memory for the work on a request, at most a quarter of the budget.
    pub async fn reserve(&self, bytes: usize) -> Result<Share, Refused> {
        let bytes = bytes.min(self.shared.total / 4);
        retry(|| (bytes <= self.left(7, 5)).then(|| self.charge(bytes))).await
    }

    /// Counts memory that is in use already.
    pub fn charge(&self, bytes: usize) -> Share {
        let mut share = Share { budget: self.clone(), bytes: 0, large: 0 };
        share.charge(bytes);
        share
    }

    /// How many bytes of records a response may have: 1 if a single record or batch is all, and 0 if it has to stay empty.
    pub fn for_records(&self) -> usize {
        self.left_for_large().max(self.left(7, 6).min(1))
    }

    /// Whether a request may begin its work.
    pub fn has_room(&self) -> bool {
        self.left(7, 5) > 0
    }

    /// Whether one decompressed record may be kept. A small one is covered by what its request has reserved.
    pub fn has_room_for_record(&self, bytes: usize) -> bool {
        bytes < LARGE || bytes.min(self.shared.total / 4) <= self.left(7, 5)
    }

    /// Whether clients are limited because memory is short.
    pub fn is_tight(&self) -> bool {
        self.left(4, 3) == 0
    }

    /// Bytes taken now.
    pub fn used(&self) -> usize {
        self.shared.used.load(Ordering::Relaxed)
    }

    /// All of its bytes.
    pub fn total(&self) -> usize {
        self.shared.total
    }

    /// The largest frame that can ever be taken.
    pub fn largest(&self) -> usize {
        self.shared.total - self.shared.total / 4
    }
}

/// Polls, because thousands of waiting requests would otherwise all wake for every share that is returned.
async fn retry<T>(mut attempt: impl FnMut() -> Option<T>) -> Result<T, Refused> {
    let end = Instant::now() + MEMORY_WAIT;
    loop {
        match attempt() {
            Some(done) => return Ok(done),
            None if Instant::now() >= end => return Err(exhausted()),
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

/// The error of a request for which there is no memory.
pub fn exhausted() -> Refused {
    let reason = "the broker's memory for clients, or this user's part of it, is in use (queued.max.request.bytes): try again";
    Refused::new(ErrorCode::RequestTimedOut, reason)
}

impl Share {
    /// How many bytes it holds.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Gives all of them back at once.
    pub fn give_back(&mut self) {
        *self = self.budget.charge(0);
    }

    /// Adds memory that is in use already.
    pub fn charge(&mut self, bytes: usize) {
        self.bytes += bytes;
        for used in self.budget.user.as_deref().into_iter().chain([&self.budget.shared.used]) {
            used.fetch_add(bytes, Ordering::SeqCst);
        }
    }

    /// Adds memory for bytes that have arrived, if it is free.
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let left = if self.bytes + bytes < LARGE_GROWTH {
            self.budget.left(8, 6)
        } else {
            self.budget.left_for_large()
        };
        let fits = bytes <= left;
        self.charge(if fits { bytes } else { 0 });
        fits
    }

    /// The same, and waits a moment for it.
    pub async fn grow(&mut self, bytes: usize) -> Result<(), Refused> {
        retry(|| self.try_grow(bytes).then_some(())).await
    }

    /// Holds the share as long as any part of these bytes exists.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        struct Counted(Bytes, #[expect(dead_code, reason = "it is held")] Share);
        impl AsRef<[u8]> for Counted {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }
        Bytes::from_owner(Counted(bytes, self))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let Budget { shared, user } = &self.budget;
        if self.large > 0 {
            shared.large_used.fetch_sub(self.large, Ordering::SeqCst);
        }
        for used in user.as_deref().into_iter().chain([&shared.used]) {
            used.fetch_sub(self.bytes, Ordering::SeqCst);
        }
        if self.bytes > 0 && shared.waiting.load(Ordering::SeqCst) {
            shared.waiting.store(false, Ordering::SeqCst);
            shared.returned.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_frames_leave_a_reserve_for_small_ones() {
        let budget = Budget::new(16 << 20);
        let large: Vec<_> = std::iter::from_fn(|| budget.try_take(4 << 20)).collect();
        assert_eq!(large.len(), 3);
        let small: Vec<_> = std::iter::from_fn(|| budget.try_take(64 << 10)).collect();
        assert_eq!(small.len(), 64);
        assert_eq!(budget.used(), 16 << 20);
        drop(small);
        assert!(budget.try_take(4 << 20).is_none());
        drop(large);
        assert_eq!(budget.used(), 0);
        assert!(budget.try_take(usize::MAX).is_none());
        assert_eq!(budget.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn one_user_leaves_room_for_others() {
        let budget = Budget::new(64 << 20);
        let [greedy, other] = ["greedy", "other"].map(|name| budget.of_user(name.to_owned()));
        let mut body = greedy.charge(0);
        while body.try_grow(1 << 20) {}
        assert_eq!(body.bytes(), 24 << 20);
        let work = greedy.reserve(usize::MAX).await.expect("a whole body can be worked on");
        let again = budget.of_user("greedy".to_owned());
        let frames: Vec<_> = std::iter::from_fn(|| again.try_take(64 << 10)).collect();
        assert_eq!((budget.used(), greedy.for_records(), other.for_records()), (48 << 20, 0, 4 << 20));
        assert!(greedy.reserve(1).await.is_err() && other.reserve(4 << 20).await.is_ok());
        let response = body.attach(Bytes::from_static(b"response")).slice(1..);
        drop((work, frames));
        assert_eq!(budget.used(), 24 << 20);
        drop(response);
        assert_eq!(budget.used(), 0);
    }

    #[tokio::test]
    async fn waiting_ends_when_enough_is_given_back() {
        let budget = Budget::new(16 << 20);
        let held = budget.try_take(12 << 20).unwrap();
        let waiter = tokio::spawn({
            let budget = budget.clone();
            async move { budget.take(8 << 20).await.bytes }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        drop(held);
        assert_eq!(waiter.await.unwrap(), 8 << 20);
        assert_eq!(budget.used(), 0);
    }
}
