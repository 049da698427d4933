//! A share partition: the partition leader's delivery state for one share group.
//!
//! ```text
//!  log ─> waiting ─ due ─> ready ─ acquire ─> locked ─ accept ─────────────────> finished
//!            ^──────── release, lock expiry ────┤                                   ^
//!                      reject, delivery limit ──┴─> dead ─ dead-letter record written
//! ```
//! The caller reads the log: `wanted` returns the offsets to read, and `seen` takes the result. A record's
//! due time can be derived from the record, so each page (a range of offsets) caches only the waiting
//! records that are due soonest, and is re-read from the log when the first uncached one is due.
//!
//! Invariant: the queue keeps track of every record below its end offset until delivery is complete. Either the record
//! is in memory, or it will be re-read from the log by the time it is due. A record in memory is ready, locked, waiting
//! to be dead-lettered, waiting for an earlier record of its key, or cached until it is due.

mod backlog;
mod expiry;
mod in_flight;
pub mod jobs;
pub mod length;
pub mod locks;
mod order;
mod pages;
mod priority;
mod ready;
pub mod receipts;
mod throttle;
pub mod traces;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use self::{
    backlog::Backlog,
    in_flight::InFlightBatches,
    jobs::HeldJobs,
    locks::LockTerms,
    order::KeyOrder,
    pages::Pages,
    ready::{Key, Ready},
    throttle::Throttle,
    traces::Ending,
};
use super::{Cause, FailedDeliveries, PAGE, Progress};
use crate::GroupError;

/// Limits on what a queue tracks: `MAX_PAGES` ranges of 1,024 offsets, and `MAX_FAILED_RECORDS` records with failed
/// deliveries. At either limit, the queue stops reading new records from the log.
const MAX_PAGES: usize = 50_000;
const MAX_FAILED_RECORDS: usize = 100_000;
/// A due time that has always passed.
const AT_ONCE_MS: i64 = 0;
/// How long to wait before checking again for records that are blocked by an open transaction.
const UNSTABLE_MS: i64 = 500;
/// Approximate memory per tracked record, and per tracked range of 1,024 offsets (page).
pub const RECORD_BYTES: usize = 80;
const PAGE_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Duration of an acquisition lock.
    pub lock_ms: i64,
    /// Maximum delivery attempts per record. `i16::MAX` means no limit.
    pub delivery_limit: i16,
    /// Maximum number of locked (in-flight) records.
    pub max_locks: usize,
    /// Number of ready records to read ahead.
    pub lookahead: usize,
    /// Whether all records are ordered by priority, and not only those within `lookahead`.
    pub reads_backlog: bool,
    /// Redelivery backoff after the first failed attempt; doubles with each further failure.
    pub backoff_ms: i64,
    pub max_backoff_ms: i64,
    /// Delivery delay for records that do not specify their own.
    pub delay_ms: i64,
    /// Whether permanently failed records go to a dead-letter topic.
    pub has_dead_letters: bool,
    /// Whether the isolation level is `read_committed`.
    pub reads_committed: bool,
    /// Time to live for records that do not specify their own, or 0 for none.
    pub ttl_ms: i64,
    /// Whether a record is delivered only after all earlier records of its key are finished.
    pub orders_by_key: bool,
    /// With `orders_by_key`: whether consecutive records of a key may be delivered together, as in an SQS FIFO queue.
    pub batches_keys: bool,
    /// Whether the records are jobs; see [`jobs`].
    pub runs_jobs: bool,
}

impl Policy {
    /// The redelivery backoff after `count` failed attempts.
    pub fn backoff_after(&self, count: i16) -> i64 {
        let doublings = (count - 1).clamp(0, 40);
        self.backoff_ms.saturating_mul(1 << doublings).min(self.max_backoff_ms)
    }

    /// Whether a record that has failed `count` times may not be delivered again.
    pub fn is_exhausted(&self, count: i16) -> bool {
        count >= self.delivery_limit && self.delivery_limit < i16::MAX
    }
}

/// A record that is ready to be dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeadRecord {
    pub offset: i64,
    pub delivery_count: i16,
    /// The cause of the last failure.
    pub cause: Cause,
}

/// A queue's record counts by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Records that are due for delivery, plus records that the queue has not yet read from the log.
    pub ready: u64,
    /// Records locked by a consumer.
    pub in_flight: u64,
    /// Records that are not yet due for delivery.
    pub delayed: u64,
    /// Records written, or waiting to be written, to the dead-letter topic.
    pub dead_lettered: u64,
}

/// The record metadata that the queue needs to schedule delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordMeta {
    pub offset: i64,
    /// Earliest delivery time.
    pub due_ms: i64,
    /// Higher priorities are delivered first.
    pub priority: u8,
    /// Base offset of the record's batch.
    pub batch: i64,
    /// Size of the record's batch.
    pub batch_bytes: u32,
    /// When the record's time to live ends, or 0 if it has none.
    #[serde(skip)]
    pub expires_ms: i64,
    /// A hash of the key, or 0 if the record has no key or the queue does not order by key.
    #[serde(skip)]
    pub key_hash: u64,
    /// Whether the record is a job that is running or has failed. It is not delivered; see [`Queue::take_held_jobs`].
    #[serde(skip)]
    pub is_started: bool,
    /// The size of the record's value.
    #[serde(skip)]
    pub value_bytes: u32,
    /// Whether the ends of its deliveries are reported; see [`Queue::take_endings`].
    #[serde(skip)]
    pub is_traced: bool,
}

/// How a consumer acknowledges a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AckType {
    /// The record was processed successfully.
    Accept,
    /// Make the record available for redelivery.
    Release,
    /// The record cannot be processed; do not redeliver it.
    Reject,
    /// Extend the record's acquisition lock.
    Renew,
}

/// The remaining capacity of a fetch response, which `Queue::acquire` decrements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FetchLimit {
    pub records: usize,
    /// Remaining bytes, counted in whole batches. The first batch of a response may exceed this.
    pub bytes: usize,
    /// Whether a fetch may exceed the `records` limit in order to include the rest of a batch.
    pub whole_batches: bool,
    /// Whether the response has no records yet.
    pub is_empty: bool,
}

impl FetchLimit {
    /// Counts one more record in the response. `bytes` is what it adds to the response's size.
    fn charge(&mut self, bytes: usize) {
        self.records = self.records.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
        self.is_empty = false;
    }
}

/// The `notes` of a lock whose history is unknown, such as one that an earlier leader granted. It is not 0, because the
/// lock may have had notes.
const UNKNOWN_NOTES: u32 = 1;
/// The `owner` of a lock that the queue itself holds on a job.
const NO_OWNER: &str = "";

/// An acquisition lock on one record.
#[derive(Debug)]
struct Lock {
    record: RecordMeta,
    owner: Arc<str>,
    until_ms: i64,
    terms: LockTerms,
    /// Whether the record must be read from the log again before it is redelivered.
    is_stale: bool,
    /// Whether the lock was loaded from the stored progress.
    is_restored: bool,
    /// How often a resumed stream has reported that it holds the record; see `Queue::count_notes`. It is not stored.
    notes: u32,
}

impl Lock {
    /// A lock that has not started yet: `Queue::lock` sets its expiry time.
    fn new(record: RecordMeta, owner: Arc<str>, terms: LockTerms) -> Self {
        Self { record, owner, until_ms: 0, terms, is_stale: false, is_restored: false, notes: 0 }
    }

    fn is_held_by(&self, owner: &str) -> bool {
        *self.owner == *owner
    }
}

/// The in-memory delivery state of one share partition. See the module documentation.
#[derive(Debug)]
pub struct Queue {
    policy: Policy,
    /// The first offset that the queue has not read from the log.
    end: i64,
    pages: Pages,
    backlog: Backlog,
    ready: Ready,
    locked: BTreeMap<i64, Lock>,
    /// No lock expires before this time.
    expiry_ms: i64,
    /// No due record's time to live ends before this time.
    ttl_check_ms: i64,
    /// Set if the queue orders by key.
    order: Option<KeyOrder>,
    held_jobs: HeldJobs,
    /// The unfinished records whose delivery has failed, by offset.
    tried: BTreeMap<i64, FailedDeliveries>,
    in_flight_batches: InFlightBatches,
    /// The offsets of the records that are waiting to be dead-lettered.
    dead: BTreeSet<i64>,
    dead_lettered: u64,
    /// The records that failed permanently in a queue without dead letters, since the last `take_dropped`.
    dropped: Vec<(Cause, u64)>,
    /// No record from this offset on has been delivered, or skipped by a fetch.
    undelivered: i64,
    /// The failure reason that the consumer gave for each record that is waiting to be dead-lettered, by offset.
    reasons: BTreeMap<i64, Arc<str>>,
    /// For each offset that `settle` recently accepted, the consumer that held the lock. This lets that consumer's
    /// acknowledgement succeed if it is retried.
    accepted: BTreeMap<i64, Arc<str>>,
    /// The keys of `accepted`, oldest first.
    accepted_order: VecDeque<i64>,
    endings: Vec<(i64, Ending)>,
}

impl Queue {
    /// Restores a queue from its persisted state.
    pub fn new(progress: Progress, policy: Policy) -> Self {
        let Progress { end, delay_ms, pages, dead_lettered } = progress;
        let tried: BTreeMap<_, _> =
            pages.values().flatten().flat_map(|page| page.tried.iter().copied()).collect();
        let dead =
            tried.iter().filter(|(_, failed)| failed.cause.is_some()).map(|(offset, _)| *offset).collect();
        let locks = locks::stored_in(&pages);

        let mut queue = Self {
            // This describes the stored state, which has due times for `delay_ms` and no keys. `configure` below
            // compares it with `policy`, and has the log read again if they differ.
            policy: Policy { delay_ms, orders_by_key: false, ..policy },
            end,
            pages: Pages::load(pages),
            backlog: Backlog::default(),
            ready: Ready::default(),
            locked: BTreeMap::new(),
            expiry_ms: i64::MAX,
            ttl_check_ms: i64::MAX,
            order: None,
            held_jobs: HeldJobs::default(),
            dead,
            tried,
            in_flight_batches: InFlightBatches::default(),
            dead_lettered,
            dropped: Vec::new(),
            undelivered: end,
            reasons: BTreeMap::new(),
            accepted: BTreeMap::new(),
            accepted_order: VecDeque::new(),
            endings: Vec::new(),
        };

        // A partly persisted update may leave delivery state beyond the end offset. Drop that state; those records will
        // be re-read as new.
        queue.finish_from(end);

        queue.restore_locks(locks);
        queue.configure(policy);
        queue
    }

    /// Applies a new policy. If the delay, the time to live, the order or the isolation level changes, all unfinished
    /// records are read from the log again.
    pub fn configure(&mut self, policy: Policy) {
        let before = std::mem::replace(&mut self.policy, policy);

        let is_other_isolation = before.reads_committed != policy.reads_committed;
        if is_other_isolation {
            // Records that were read ahead but never delivered are re-read under the new isolation level.
            self.finish_from(self.undelivered);
            self.end = self.undelivered;
        }

        let is_other_schedule = before.delay_ms != policy.delay_ms
            || before.ttl_ms != policy.ttl_ms
            || before.orders_by_key != policy.orders_by_key;
        if is_other_isolation || is_other_schedule {
            self.order = policy.orders_by_key.then(|| KeyOrder::new(self.pages.bases()));
            for lock in self.locked.values_mut() {
                lock.is_stale = true;
            }
            self.pages.clear_due_times();
            self.ready = Ready::default();
            self.backlog = Backlog::default();
        }
    }

    /// Finishes all records from offset `start` on.
    fn finish_from(&mut self, start: i64) {
        for offset in self.pages.open_in(start..i64::MAX) {
            self.finish(offset);
        }
    }

    /// Notes that a fetch wants more records than are ready. It thereby skips the aborted records before the next
    /// undelivered one. As in Kafka, a later change to `read_uncommitted` does not bring those back.
    pub fn skip_aborted(&mut self) {
        if self.policy.reads_committed && self.ready.is_empty() {
            self.undelivered = self.pages.next_open(self.undelivered).unwrap_or(self.end);
        }
    }

    /// Releases expired locks and moves due records to the ready set.
    pub fn tick(&mut self, now_ms: i64) {
        if self.expiry_ms <= now_ms {
            self.fail_all(|lock| lock.until_ms <= now_ms, Cause::Expired, now_ms);
            self.expiry_ms = self.locked.values().map(|lock| lock.until_ms).min().unwrap_or(i64::MAX);
        }

        self.expire_records(now_ms);
        self.unblock_after_reads();
        self.feed_hungry_keys();

        while self.room() > 0
            && let Some(record) = self.pages.take_due(now_ms)
        {
            self.offer(record, now_ms);
            self.evict_excess();
        }
    }

    /// How many more records the read-ahead window takes.
    fn room(&self) -> usize {
        // A queue that reads its whole backlog makes room by evicting records; see `priority`.
        let occupied = if self.policy.reads_backlog { 0 } else { self.ready.len() };
        self.policy.lookahead.saturating_sub(occupied)
    }

    /// The earliest time at which a lock may expire or a record may become ready.
    pub fn next_deadline(&self) -> i64 {
        let lock_expiry_ms = if self.locked.is_empty() { i64::MAX } else { self.expiry_ms };
        let expiry_ms = lock_expiry_ms.min(self.ttl_check_ms);

        match self.pages.next_due() {
            Some(timer) if self.ready.is_empty() => timer.due_ms.min(expiry_ms),
            _ => expiry_ms,
        }
    }

    /// The offset range that the caller should read from the log next. Call `tick` before this method. The caller's
    /// read must cover every offset that `unfinished` returns for the range.
    pub fn wanted(&self, log_end: i64, now_ms: i64) -> Option<Range<i64>> {
        if let Some(page) = self.wanted_again() {
            return Some(page);
        }
        if self.held_jobs.len() >= self.room() {
            return None;
        }

        // Records that are due but not cached come before new ones.
        if let Some(timer) = self.pages.next_due()
            && timer.due_ms <= now_ms
        {
            return Some(self.known_part_of_page(timer.base));
        }

        let is_at_limit = self.pages.len() >= MAX_PAGES
            || self.tried.len() >= MAX_FAILED_RECORDS
            || self.order.as_ref().is_some_and(|order| order.is_full(self.room(), !self.ready.is_empty()));
        if is_at_limit {
            return None;
        }
        (self.end < log_end).then_some(self.end..log_end)
    }

    /// The offsets of the page at `base` that the queue has read before.
    fn known_part_of_page(&self, base: i64) -> Range<i64> {
        base..self.end.min(base + PAGE)
    }

    /// Whether the queue has yet to read this offset.
    pub fn is_new(&self, offset: i64) -> bool {
        offset >= self.end
    }

    /// Estimated memory use in bytes.
    pub fn memory(&self) -> usize {
        let records = self.ready.len() + self.locked.len() + self.tried.len() + self.accepted.len();
        let records = records + self.order.as_ref().map_or(0, KeyOrder::len) + self.in_flight_batches.len();
        records * RECORD_BYTES + self.pages.len() * PAGE_BYTES + self.backlog.memory()
    }

    /// Returns the offsets in `range` whose delivery is not complete, or `None` if `range` has never been read. `range`
    /// must come from `Queue::wanted`.
    pub fn unfinished(&self, range: &Range<i64>) -> Option<Vec<i64>> {
        (range.start < self.end).then(|| self.pages.open_in(range.clone()).collect())
    }

    /// Called after a failed log read. Postpones re-reading the offset range that starts at `base`, so that other
    /// records can be delivered in the meantime.
    pub fn postpone(&mut self, base: i64, until_ms: i64) {
        self.pages.postpone(base, until_ms);
    }

    /// Adds records that were read from the log. `range` comes from `wanted`, and `records` is in offset order. An
    /// offset that is missing from `records` has nothing to deliver. A re-read may stop at an open transaction, so
    /// `range` may be shorter than requested.
    pub fn seen(&mut self, range: Range<i64>, records: &[RecordMeta], now_ms: i64) {
        if self.is_new(range.start) {
            self.add_new_records(range, records, now_ms);
        } else {
            self.reload_page(range, records, now_ms);
        }
        self.limit_blocked();
        self.evict_excess();
    }

    /// Takes the records of a range that was read for the first time.
    fn add_new_records(&mut self, range: Range<i64>, records: &[RecordMeta], now_ms: i64) {
        self.end = range.end;
        self.backlog.forget_below(range.end);
        self.pages.mark_changed(range.start);

        for record in records {
            self.pages.open(record.offset);
            if let Some(order) = &mut self.order {
                order.add(record);
            }
            self.offer(*record, now_ms);
        }
    }

    /// Schedules the unfinished records of a page anew after it was read again.
    fn reload_page(&mut self, range: Range<i64>, records: &[RecordMeta], now_ms: i64) {
        self.learn_keys(&range, records);

        for offset in self.pages.reset_page(range.start) {
            let index = records.binary_search_by_key(&offset, |record| record.offset);
            let found = index.ok().map(|index| &records[index]);

            if let Some(lock) = self.locked.get_mut(&offset) {
                // If it had to be read again after its release, later records would overtake it meanwhile.
                if let Some(record) = found
                    && lock.is_stale
                {
                    lock.is_stale = false;
                    lock.record =
                        RecordMeta { is_started: false, is_traced: lock.record.is_traced, ..*record };
                }
                continue;
            }
            if self.dead.contains(&offset) {
                continue;
            }

            if offset >= range.end {
                // The read stopped at an open transaction.
                self.pages.read_again(offset, now_ms + UNSTABLE_MS);
            } else if let Some(record) = found {
                self.offer(*record, now_ms);
            } else {
                self.finish(offset);
            }
        }
    }

    /// Drops the queue's records in `range`, which has been removed from the log. Keeps records that are locked or
    /// waiting to be dead-lettered. Returns the number of offsets that the group lost.
    pub fn discard(&mut self, range: Range<i64>) -> u64 {
        let unread = range.end - range.start.max(self.end);
        let mut lost = u64::try_from(unread).unwrap_or(0);

        for offset in self.pages.open_in(range.clone()) {
            if !self.locked.contains_key(&offset) && !self.dead.contains(&offset) {
                self.finish(offset);
                lost += 1;
            }
        }

        self.ready.remove_if(|record| range.contains(&record.offset));
        lost
    }

    /// Whether [`Queue::acquire`] may find a record.
    pub fn has_ready(&self) -> bool {
        self.first_ready().is_some() && self.locked.len() < self.policy.max_locks
    }

    /// The number of records that [`Queue::acquire`] may find.
    pub fn ready_count(&self) -> usize {
        self.ready.len().min(self.policy.max_locks.saturating_sub(self.locked.len()))
    }

    /// Total size of the batches with records ready for delivery, capped at `enough`. Also returns `enough` if the
    /// read-ahead window is full, because a fetch would gain nothing by waiting.
    pub fn ready_bytes(&self, enough: usize) -> usize {
        if !self.has_ready() {
            return 0;
        }
        if self.ready.len() >= self.policy.lookahead {
            return enough;
        }

        let mut bytes = 0;
        let mut last_batch = None;
        for record in self.ready.values() {
            if last_batch != Some(record.batch) {
                last_batch = Some(record.batch);
                bytes += record.batch_bytes as usize;
            }
            if bytes >= enough {
                return enough;
            }
        }
        bytes
    }

    /// Counts the records by state, given the log's offset range.
    pub fn counts(&self, log: Range<i64>, now_ms: i64) -> Counts {
        // The records below the queue's end offset.
        let open = self.pages.count(now_ms);
        let delayed = open.delayed + self.delayed_in_unread_pages(now_ms);
        let in_flight = self.locked.len() as u64;
        let dead = self.dead.len() as u64;
        let ready = open.total.saturating_sub(in_flight + delayed + dead);

        let unread = log.start.max(self.end)..log.end;
        let backlog = self.backlog.count(unread, now_ms);

        Counts {
            ready: ready + backlog.ready,
            in_flight,
            delayed: delayed + backlog.delayed,
            dead_lettered: self.dead_lettered + dead,
        }
    }

    /// The share partition start offset: the first record whose delivery is not complete.
    pub fn start(&self) -> i64 {
        self.pages.first_open().unwrap_or(self.end)
    }

    /// Whether any record is locked or waiting to be dead-lettered.
    pub fn is_busy(&self) -> bool {
        !self.locked.is_empty() || !self.dead.is_empty()
    }

    /// Locks records for a consumer. Returns them in offset order, each with its delivery count.
    ///
    /// Records whose delivery has failed repeatedly are delivered in ever smaller sets; see the `throttle` module.
    pub fn acquire(
        &mut self,
        owner: &Arc<str>,
        terms: LockTerms,
        fetch_limit: &mut FetchLimit,
        now_ms: i64,
    ) -> Vec<(RecordMeta, i16)> {
        let max_locks = self.policy.max_locks;
        let mut taken: Vec<(RecordMeta, i16)> = Vec::new();
        let mut throttle = Throttle::new(terms);
        // The records that are ready only for this response, because it has the earlier records of their key.
        let mut followers = Vec::new();

        while self.locked.len() < max_locks
            && let Some((&ready_key, &record)) = self.first_ready()
        {
            if !self.pages.is_open(record.offset) {
                self.ready.remove(&ready_key);
                continue;
            }
            if record.has_expired(now_ms) {
                self.ready.remove(&ready_key);
                self.expire(record, now_ms);
                continue;
            }

            let failures = self.failure_count(record.offset);
            let previous = taken.last().map(|(previous, _)| previous);
            let is_same_batch = previous.is_some_and(|previous| previous.batch == record.batch);
            let added_bytes = if is_same_batch { 0 } else { record.batch_bytes as usize };

            let completes_batch =
                fetch_limit.whole_batches && (added_bytes == 0 || throttle.is_in_batch(record.offset));
            if fetch_limit.records == 0 && !completes_batch {
                break;
            }

            // Clients process the records of a response in offset order, not by priority. All records in one response
            // must therefore have the same priority.
            let is_same_priority = previous.is_none_or(|previous| previous.priority == record.priority);
            let fits = added_bytes <= fetch_limit.bytes && is_same_priority;
            if !fits && !fetch_limit.is_empty {
                break;
            }
            if !throttle.try_admit(self, record.offset, failures, &taken, fetch_limit.is_empty, now_ms) {
                break;
            }

            self.ready.remove(&ready_key);
            self.lock(Lock::new(record, Arc::clone(owner), terms), now_ms);
            taken.push((record, failures.saturating_add(1)));
            if let Some(follower) = self.offer_follower(&record) {
                followers.push(follower);
            }
            fetch_limit.charge(added_bytes);
        }

        self.withdraw_followers(followers);
        if throttle.is_by_batch() {
            self.begin_in_flight_batch(&taken);
        }

        if throttle.ends_response() {
            fetch_limit.records = 0;
        } else if fetch_limit.records > 0 {
            self.skip_aborted();
        }
        taken
    }

    /// How many deliveries of the record at `offset` have failed.
    fn failure_count(&self, offset: i64) -> i16 {
        self.tried.get(&offset).map_or(0, |failed| failed.count)
    }

    /// Undoes [`Queue::acquire`] for records that were not sent.
    pub fn give_back(&mut self, owner: &str, offsets: impl Iterator<Item = i64>, now_ms: i64) {
        for offset in offsets {
            if self.is_locked_by(offset, owner)
                && let Some(lock) = self.locked.remove(&offset)
            {
                if lock.terms.is_stored {
                    self.pages.mark_changed(offset);
                }
                self.note_ending_if_traced(&lock, Ending::Returned);
                self.offer_again(&lock, now_ms);
            }
        }
    }

    /// Applies a consumer's acknowledgements atomically. The ranges must not overlap. Offsets below the start offset
    /// are ignored.
    ///
    /// # Errors
    /// [`GroupError::NotLocked`], [`GroupError::NotDelivered`].
    pub fn acknowledge(
        &mut self,
        owner: &str,
        acks: &[(RangeInclusive<i64>, AckType)],
        now_ms: i64,
    ) -> Result<(), GroupError> {
        let start = self.start();
        let acks_by_offset = || {
            acks.iter().flat_map(|(range, ack_type)| {
                let offsets = start.max(*range.start())..=*range.end();
                offsets.map(|offset| (offset, *ack_type))
            })
        };

        if acks.iter().any(|(range, _)| *range.end() >= self.end) {
            return Err(GroupError::NotDelivered);
        }
        if !acks_by_offset().all(|(offset, _)| self.is_locked_by(offset, owner)) {
            return Err(GroupError::NotLocked);
        }

        for (offset, ack_type) in acks_by_offset() {
            self.apply(offset, ack_type, None, now_ms);
        }
        Ok(())
    }

    /// Applies an acknowledgement to a locked record. `pause_ms` overrides the redelivery backoff, or for
    /// a renewal the duration of the lock.
    fn apply(&mut self, offset: i64, ack_type: AckType, pause_ms: Option<i64>, now_ms: i64) {
        let Some(lock) = self.locked.remove(&offset) else { return };
        match ack_type {
            AckType::Accept => {
                self.note_ending_if_traced(&lock, Ending::Accepted);
                self.finish(offset);
            }
            AckType::Release => self.fail(&lock, Cause::Released, pause_ms, now_ms),
            AckType::Reject => self.fail(&lock, Cause::Rejected, None, now_ms),
            AckType::Renew => {
                let terms = LockTerms { duration_ms: pause_ms.or(lock.terms.duration_ms), ..lock.terms };
                self.lock(Lock { terms, ..lock }, now_ms);
            }
        }
    }

    /// Releases the records of a consumer whose session has ended.
    pub fn abandon(&mut self, owner: &str, now_ms: i64) {
        self.fail_all(|lock| lock.is_held_by(owner), Cause::Abandoned, now_ms);
    }

    /// Shifts lock expiry times after a wall-clock jump, so that locks keep their duration.
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        for lock in self.locked.values_mut() {
            lock.until_ms = lock.until_ms.saturating_add(by_ms);
        }
        self.expiry_ms = self.expiry_ms.saturating_add(by_ms);
    }

    /// The records that can be dead-lettered now.
    pub fn dead(&self) -> impl Iterator<Item = DeadRecord> {
        self.dead.iter().filter(|offset| !self.would_overtake(**offset)).filter_map(|offset| {
            let tried = self.tried.get(offset)?;
            Some(DeadRecord { offset: *offset, delivery_count: tried.count, cause: tried.final_cause()? })
        })
    }

    /// Marks an unlocked record as finished, so that it is never delivered again.
    pub fn finish(&mut self, offset: i64) {
        self.pages.close(offset);
        if self.tried.remove(&offset).is_some() {
            self.dead.remove(&offset);
            self.reasons.remove(&offset);
        }

        if let Some(order) = &mut self.order
            && let Some(next_of_key) = order.remove(offset)
        {
            self.make_ready(next_of_key);
        }
        if self.order.as_ref().is_some_and(KeyOrder::has_new_hunger) {
            self.feed_hungry_keys();
        }
    }

    /// Completes the delivery of a record that was waiting to be dead-lettered.
    pub fn archive_failed(&mut self, offset: i64, was_dead_lettered: bool) {
        if self.dead.contains(&offset) {
            self.dead_lettered += u64::from(was_dead_lettered);
            self.finish(offset);
        }
    }

    /// Makes a record that was waiting to be dead-lettered deliverable again, at `due_ms`.
    pub fn revive(&mut self, offset: i64, due_ms: i64) {
        if self.dead.remove(&offset) {
            if let Some(failed) = self.tried.get_mut(&offset) {
                failed.due_ms = due_ms;
                failed.cause = None;
            }
            self.reasons.remove(&offset);
            self.pages.mark_changed(offset);
            self.pages.read_again(offset, AT_ONCE_MS);
        }
    }

    /// Returns and resets the number of records that were dropped because the queue has no dead letters, by cause.
    pub fn take_dropped(&mut self) -> Vec<(Cause, u64)> {
        std::mem::take(&mut self.dropped)
    }

    /// Whether there are changes to persist.
    pub fn is_changed(&self) -> bool {
        self.pages.is_changed()
    }

    /// Returns the changes since the last call, for persisting.
    pub fn take_change(&mut self) -> Progress {
        let mut pages = self.pages.take_changed(&self.tried);
        for (base, page) in &mut pages {
            if let Some(page) = page {
                page.locks = self.stored_locks(*base);
            }
        }

        Progress { end: self.end, delay_ms: self.policy.delay_ms, pages, dead_lettered: self.dead_lettered }
    }

    /// Marks the offset ranges in `change` as dirty again, because persisting them may have failed.
    pub fn keep_change(&mut self, change: &Progress) {
        for base in change.pages.keys() {
            self.pages.mark_changed(*base);
        }
    }

    /// Makes a record available for delivery if it is due, or schedules it for later.
    fn offer(&mut self, mut record: RecordMeta, now_ms: i64) {
        if let Some(failed) = self.tried.get(&record.offset) {
            record.due_ms = failed.due_ms;
        }

        // A record whose page was read again may be in the ready set already.
        let ready_key = Key::of(&record);
        if record.is_started {
            record.is_started = false;
            self.ready.remove(&ready_key);
            self.lock_without_owner(record, now_ms);
            self.held_jobs.started.push(record);
        } else if record.has_expired(now_ms) {
            self.ready.remove(&ready_key);
            self.expire(record, now_ms);
        } else if record.due_ms <= now_ms {
            self.make_ready(record);
        } else {
            self.ready.remove(&ready_key);
            record.due_ms = record.due_ms.min(record.expiry().unwrap_or(i64::MAX));
            self.pages.wait(record);
        }
    }

    /// Makes a due record available, unless an earlier record of its key is unfinished.
    fn make_ready(&mut self, record: RecordMeta) {
        self.ttl_check_ms = self.ttl_check_ms.min(record.expiry().unwrap_or(i64::MAX));
        if let Some(record) = self.apply_order(record) {
            self.ready.insert(record);
        }
    }

    /// Offers the record of a lock that has ended.
    fn offer_again(&mut self, lock: &Lock, now_ms: i64) {
        if lock.is_stale {
            self.pages.read_again(lock.record.offset, AT_ONCE_MS);
        } else {
            self.offer(lock.record, now_ms);
        }
    }

    /// Ends the selected locks as failed deliveries.
    fn fail_all(&mut self, is_selected: impl Fn(&Lock) -> bool, cause: Cause, now_ms: i64) {
        let ended: Vec<_> = self.locked.extract_if(.., |_, lock| is_selected(lock)).collect();
        for (_, lock) in ended {
            self.fail(&lock, cause, None, now_ms);
        }
    }

    /// Counts a failed delivery, and schedules the next one if there is any. The caller has removed `lock` from `locked`.
    /// `pause_ms` overrides the redelivery backoff.
    fn fail(&mut self, lock: &Lock, cause: Cause, pause_ms: Option<i64>, now_ms: i64) {
        let offset = lock.record.offset;
        self.note_ending_if_traced(lock, Ending::Failed(cause));

        let count = self.failure_count(offset).saturating_add(1);
        let is_last = cause == Cause::Rejected || self.policy.is_exhausted(count);
        let pause_ms = pause_ms.unwrap_or(self.policy.backoff_after(count));
        let due_ms = if pause_ms > 0 { now_ms.saturating_add(pause_ms) } else { AT_ONCE_MS };
        self.tried.insert(offset, FailedDeliveries { count, due_ms, cause: is_last.then_some(cause) });
        self.pages.mark_changed(offset);

        if is_last {
            self.give_up(offset);
        } else {
            self.offer_again(lock, now_ms);
        }
    }

    /// Dead-letters or drops a record whose final failure is in `tried`.
    fn give_up(&mut self, offset: i64) {
        if self.policy.has_dead_letters {
            self.dead.insert(offset);
            return;
        }

        // A failed job does not count as dropped: it stays in its topic, with its error.
        if !self.policy.runs_jobs
            && let Some(cause) = self.tried.get(&offset).and_then(FailedDeliveries::final_cause)
        {
            self.count_dropped(cause);
        }
        self.finish(offset);
    }

    fn count_dropped(&mut self, cause: Cause) {
        match self.dropped.iter_mut().find(|(counted, _)| *counted == cause) {
            Some((_, count)) => *count += 1,
            None => self.dropped.push((cause, 1)),
        }
    }
}
