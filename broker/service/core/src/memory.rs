//! The node's memory budget for clients, on every port: requests, parsed bodies, decompressed records and responses.
//!
//! | allocation | limit for all users, as a fraction of the budget | limit per user |
//! | --- | --- | --- |
//! | a Kafka request or an HTTP body | all | 3/4 |
//! | a Kafka request of 1 MiB or more | 3/4, counting only such requests | 1/2 |
//! | request processing: parsing, reading records | 7/8 | 5/8 |
//! | an HTTP body of 512 KiB or more, or a response with several records or batches | 1/2, or 7/8 for a user that holds at most 1/16 | 3/8 |
//! | a `Transfer` of MQTT | 1/2 to 5/8, or 3/4 for a user that holds at most 1/16 | 3/8 to 5/8 |
//!
//! These limits keep a few clients that declare huge requests, or never read their responses, from starving the others.
//! A response that has already been built is charged even if it exceeds the limits, which delays that user's next
//! requests. For anonymous clients, each IP address counts as a user.
//!
//! Two things are not charged to the budget: the socket read that delivers a frame's length prefix, and any records
//! that are sent straight from the page cache. A JoinGroup or SyncGroup request releases its memory before it waits for
//! other members.

pub mod pools;
pub(crate) mod rejections;
pub(crate) mod state;
mod total;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use tokio::{sync::Notify, time::Instant};

use self::{pools::Pool, rejections::Rejections};
use crate::{context::Context, error::ServiceError, lock};

/// Frames of at least this size are subject to the stricter limits for large requests.
const LARGE: usize = 1 << 20;
/// A memory reservation (`Share`) that grows to this size is subject to the stricter limits for large HTTP bodies.
const LARGE_GROWTH: usize = 512 << 10;
/// How long an HTTP request waits for memory before it is rejected.
const MEMORY_WAIT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
pub(crate) const NO_ROOM_TO_WAIT: &str = "the broker's memory for long polls, or this user's share of it, is exhausted (node.memory.bytes): try again";
const EXHAUSTED: &str = "the broker's memory for clients, or this user's share of it, is exhausted (queued.max.request.bytes): try again";

/// How much of the budget may be in use for one kind of allocation to be granted.
#[derive(Clone, Copy)]
struct Limit {
    /// For all users together.
    all_eighths: usize,
    /// For the user that asks.
    user_eighths: usize,
}

/// A request or message below `LARGE`, or a reservation that grows to less than `LARGE_GROWTH`.
const SMALL_REQUEST_LIMIT: Limit = Limit { all_eighths: 8, user_eighths: 6 };
/// A request or message of `LARGE` or more. Such requests together are also limited to `Budget::largest`.
const LARGE_REQUEST_LIMIT: Limit = Limit { all_eighths: 8, user_eighths: 4 };
/// Parsing a request and reading records.
const PROCESSING_LIMIT: Limit = Limit { all_eighths: 7, user_eighths: 5 };
/// A response with a single record or batch.
const SINGLE_RECORD_LIMIT: Limit = Limit { all_eighths: 7, user_eighths: 6 };
/// Large HTTP bodies, and responses with several records. Once it is reached, the budget is under pressure.
const PRESSURE_LIMIT: Limit = Limit { all_eighths: 4, user_eighths: 3 };
/// Replaces `PRESSURE_LIMIT` for a modest user, which is one that holds at most 1/16 of the budget.
const MODEST_USER_LIMIT: Limit = Limit { all_eighths: 7, user_eighths: 8 };
/// Replaces `Transfer::limit` for a modest user.
const MODEST_TRANSFER_LIMIT: Limit = Limit { all_eighths: 6, user_eighths: 8 };

/// Memory that an MQTT client holds for as long as it is slow. Each kind leaves a user room for the next.
#[derive(Clone, Copy)]
pub enum Transfer {
    LargePacket,
    Delivery,
    SmallPacket,
}

impl Transfer {
    fn limit(self) -> Limit {
        match self {
            Self::LargePacket => Limit { all_eighths: 4, user_eighths: 3 },
            Self::Delivery => Limit { all_eighths: 5, user_eighths: 4 },
            Self::SmallPacket => Limit { all_eighths: 5, user_eighths: 5 },
        }
    }
}

/// A handle to the memory budget. Clones share the same counters.
#[derive(Clone, Debug)]
pub struct Budget {
    shared: Arc<Shared>,
    /// Set if this handle is scoped to a user.
    user: Option<Arc<User>>,
}

#[derive(Debug)]
struct User {
    name: String,
    /// The number of bytes that the user has reserved.
    held: AtomicUsize,
}

#[derive(Debug, Default)]
struct Shared {
    total: usize,
    used: AtomicUsize,
    large_used: AtomicUsize,
    /// This mutex is held while a large amount is checked and charged, so that several threads cannot all pass the
    /// same check. For small amounts that does little harm.
    admitting: Mutex<()>,
    /// Whether a `Budget::take` may be waiting for `returned`.
    waiting: AtomicBool,
    returned: Notify,
    users: Mutex<HashMap<String, Weak<User>>>,
    /// Set for the node's budget for requests.
    rejections: Option<Arc<Rejections>>,
}

impl Shared {
    fn lock_if_large(&self, bytes: usize) -> Option<MutexGuard<'_, ()>> {
        if bytes >= LARGE_GROWTH { Some(lock(&self.admitting)) } else { None }
    }
}

/// A memory reservation, returned to the budget on drop.
#[derive(Debug)]
pub struct Share {
    budget: Budget,
    bytes: usize,
    /// The part of `bytes` that also counts toward the memory limit for large request frames.
    large: usize,
}

impl Budget {
    /// A budget of `total` bytes.
    pub fn new(total: usize) -> Self {
        Self { shared: Arc::new(Shared { total, ..Shared::default() }), user: None }
    }

    /// The node's budget for requests.
    pub(crate) fn for_requests(total: usize, rejections: &Arc<Rejections>) -> Self {
        let shared = Shared { total, rejections: Some(Arc::clone(rejections)), ..Shared::default() };
        Self { shared: Arc::new(shared), user: None }
    }

    /// Returns a handle that also enforces the per-user limits for the client in `context`.
    pub fn of(&self, context: &Context) -> Self {
        self.of_user(context.user_or_address())
    }

    pub fn of_user(&self, name: String) -> Self {
        let mut users = lock(&self.shared.users);

        // Before the map grows, forget the users without a handle. Room for as many again keeps these sweeps rare.
        if users.len() == users.capacity() {
            users.retain(|_, held| held.strong_count() > 0);
            let count = users.len();
            users.reserve(count);
        }

        let user = users.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let user = Arc::new(User { name: name.clone(), held: AtomicUsize::new(0) });
            users.insert(name, Arc::downgrade(&user));
            user
        });
        Self { shared: Arc::clone(&self.shared), user: Some(user) }
    }

    /// Counts and logs that a request is rejected for lack of memory, and returns its error.
    pub fn reject(&self) -> ServiceError {
        if let Some(rejections) = &self.shared.rejections {
            let user = self.user.as_ref().map_or("", |user| user.name.as_str());
            rejections.record(Pool::Requests, user, EXHAUSTED);
        }
        exhausted()
    }

    /// 0 if this handle is not scoped to a user.
    fn held_by_user(&self) -> usize {
        self.user.as_ref().map_or(0, |user| user.held.load(Ordering::SeqCst))
    }

    /// Returns how many more bytes can be reserved within `limit`. A user that holds nothing is subject only to the
    /// limit for all users.
    fn available(&self, limit: Limit) -> usize {
        let eighth = self.shared.total / 8;
        let held = self.held_by_user();
        let for_user =
            if held == 0 { usize::MAX } else { (eighth * limit.user_eighths).saturating_sub(held) };
        let for_all = (eighth * limit.all_eighths).saturating_sub(self.shared.used.load(Ordering::SeqCst));
        for_all.min(for_user)
    }

    /// Bytes available for large request bodies and responses. A user may hold up to 1/16 of the budget even when other
    /// users already hold a lot.
    fn available_for_large(&self) -> usize {
        let modest_allowance = (self.shared.total / 16).saturating_sub(self.held_by_user());
        let for_any_user = self.available(PRESSURE_LIMIT);
        let for_modest_user = modest_allowance.min(self.available(MODEST_USER_LIMIT));
        for_any_user.max(for_modest_user)
    }

    /// Reserves `bytes` for a request frame, or returns `None` if they are not available.
    pub fn try_take(&self, bytes: usize) -> Option<Share> {
        let _admitting = self.shared.lock_if_large(bytes);
        let is_large = bytes >= LARGE;

        let limit = if is_large { LARGE_REQUEST_LIMIT } else { SMALL_REQUEST_LIMIT };
        if bytes > self.available(limit) {
            return None;
        }
        if is_large && bytes > self.largest().saturating_sub(self.shared.large_used.load(Ordering::SeqCst)) {
            return None;
        }

        let mut share = self.charge(bytes);
        if is_large {
            self.shared.large_used.fetch_add(bytes, Ordering::SeqCst);
            share.large = bytes;
        }
        Some(share)
    }

    /// Whether a transfer may begin. A user that holds little may go on until three quarters of the budget are used.
    pub fn has_room_for(&self, transfer: Transfer) -> bool {
        self.available(transfer.limit()) > 0
            || (self.available_for_large() > 0 && self.available(MODEST_TRANSFER_LIMIT) > 0)
    }

    /// Reserves `bytes`, waiting for other requests to release memory if necessary. `bytes` must not exceed
    /// `Budget::largest`.
    pub async fn take(&self, bytes: usize) -> Share {
        loop {
            // Register before the attempt, so that a release right after it is not missed.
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

    /// Reserves memory for processing a request, capped at a quarter of the budget.
    pub async fn reserve(&self, bytes: usize) -> Result<Share, ServiceError> {
        let bytes = bytes.min(self.max_reservation());
        let try_reserve = || {
            let _admitting = self.shared.lock_if_large(bytes);
            if bytes <= self.available(PROCESSING_LIMIT) { Some(self.charge(bytes)) } else { None }
        };
        retry(try_reserve).await.ok_or_else(|| self.reject())
    }

    fn max_reservation(&self) -> usize {
        self.shared.total / 4
    }

    /// Accounts for memory that is already allocated, without checking the limits.
    pub fn charge(&self, bytes: usize) -> Share {
        let mut share = Share { budget: self.clone(), bytes: 0, large: 0 };
        share.charge(bytes);
        share
    }

    /// How many bytes of records a response may currently hold. A result of 1 still allows one whole record or batch. A
    /// result of 0 means that the response must be empty.
    pub fn for_records(&self) -> usize {
        self.available_for_large().max(self.available(SINGLE_RECORD_LIMIT).min(1))
    }

    /// Whether there is enough memory to start processing a request.
    pub fn has_capacity(&self) -> bool {
        self.available(PROCESSING_LIMIT) > 0
    }

    /// Whether there is memory for a decompressed record of this size. Always true for a small record, which counts as
    /// part of the memory already reserved for the request.
    pub fn has_capacity_for_record(&self, bytes: usize) -> bool {
        bytes < LARGE || bytes.min(self.max_reservation()) <= self.available(PROCESSING_LIMIT)
    }

    /// Whether memory pressure is currently restricting clients.
    pub fn is_under_pressure(&self) -> bool {
        self.available(PRESSURE_LIMIT) == 0
    }

    /// Whether more is charged than request frames alone can reserve. A request can therefore keep its frame while it
    /// waits for this to end.
    pub fn is_overdrawn(&self) -> bool {
        let held = self.held_by_user();
        let exceeds_nine_eighths = self.used() / 9 > self.shared.total / 8;
        let user_limit = self.largest() + self.shared.total / 32;
        exceeds_nine_eighths || held > user_limit
    }

    /// Bytes currently reserved.
    pub fn used(&self) -> usize {
        self.shared.used.load(Ordering::Relaxed)
    }

    pub fn total(&self) -> usize {
        self.shared.total
    }

    /// The largest frame size that the budget can ever admit.
    pub fn largest(&self) -> usize {
        self.shared.total - self.shared.total / 4
    }
}

/// Retries `attempt` for up to `MEMORY_WAIT`. It polls, because notifications would wake thousands of waiting requests
/// on every release.
async fn retry<T>(mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let end = Instant::now() + MEMORY_WAIT;
    loop {
        match attempt() {
            Some(done) => return Some(done),
            None if Instant::now() >= end => return None,
            None => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// The error returned when the memory budget is exhausted.
pub fn exhausted() -> ServiceError {
    ServiceError::new(ErrorCode::RequestTimedOut, EXHAUSTED)
}

/// Whether an operation has failed only for lack of memory, on this node or another. A consumer then waits.
pub fn is_exhausted(error: &ServiceError) -> bool {
    error.reason.ends_with(EXHAUSTED) || error.reason.ends_with(NO_ROOM_TO_WAIT)
}

impl Share {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Releases the whole reservation now.
    pub fn release(&mut self) {
        *self = self.budget.charge(0);
    }

    /// Moves up to `bytes` into a reservation of their own. Not for the reservation of a request frame.
    pub fn split_off(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self { budget: self.budget.clone(), bytes, large: 0 }
    }

    /// Adds memory that is already allocated, without checking the limits.
    pub fn charge(&mut self, bytes: usize) {
        self.bytes += bytes;
        if let Some(user) = &self.budget.user {
            user.held.fetch_add(bytes, Ordering::SeqCst);
        }
        self.budget.shared.used.fetch_add(bytes, Ordering::SeqCst);
    }

    /// Grows the reservation by `bytes` if the budget allows. Returns whether it did.
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let shared = Arc::clone(&self.budget.shared);
        let _admitting = shared.lock_if_large(bytes);

        let available = if self.bytes + bytes < LARGE_GROWTH {
            self.budget.available(SMALL_REQUEST_LIMIT)
        } else {
            self.budget.available_for_large()
        };
        let fits = bytes <= available;
        if fits {
            self.charge(bytes);
        }
        fits
    }

    /// Like `try_grow`, but waits up to `MEMORY_WAIT` for memory.
    pub async fn grow(&mut self, bytes: usize) -> Result<(), ServiceError> {
        let grown = retry(|| self.try_grow(bytes).then_some(())).await;
        grown.ok_or_else(|| self.budget.reject())
    }

    /// Ties the reservation to `bytes`: it is released when the last slice of the returned buffer is dropped.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        struct Counted(Bytes, #[expect(dead_code, reason = "held only to be dropped")] Share);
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
        if let Some(user) = user {
            user.held.fetch_sub(self.bytes, Ordering::SeqCst);
        }
        shared.used.fetch_sub(self.bytes, Ordering::SeqCst);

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

    #[test]
    fn the_transfers_of_greedy_users_leave_room_for_a_modest_one() {
        let budget = Budget::new(64 << 20);
        let [one, two, modest] = ["one", "two", "modest"].map(|name| budget.of_user(name.to_owned()));
        let fill = |user: &Budget| {
            let take = || user.has_room_for(Transfer::SmallPacket).then(|| user.charge(64 << 10));
            Vec::from_iter(std::iter::from_fn(take))
        };
        let _held = [fill(&one), fill(&two)];
        assert_eq!(budget.used(), 44 << 20);
        assert!(modest.has_room_for(Transfer::LargePacket) && modest.has_capacity());
    }

    #[tokio::test]
    async fn waiting_ends_when_enough_is_released() {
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
