//! The records of one partition for one share group, at the partition's leader.
//!
//! ```text
//!  log ─ [`Queue::wanted`], [`Queue::seen`] ─> waiting ─ due ─> ready ─ acquire ─> locked ─ accept ─> finished
//!                                                 ^─────── release, lock runs out ───┤                  ^
//!                                                          reject, last delivery ────┴─> dead ─ buried ─┘
//! ```
//! The caller reads the log. When a record is due follows from the record itself, so a page remembers only the next few of its waiting
//! records, and has the log read again when the first of the others is due.
//!
//! Invariant: each unfinished record below the end is ready, locked, dead, among the next of its page, or due no earlier than its page
//! is read again.

mod backlog;
mod pages;
pub mod receipts;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use self::{backlog::Backlog, pages::Pages};
use super::{Cause, PAGE, Progress, Tried};
use crate::GroupError;

/// With so many pages, or so many records that failed and are not finished, no new records are taken from the log.
const MOST_PAGES: usize = 50_000;
const MOST_TRIED: usize = 100_000;
/// How soon unfinished records of an open transaction are looked at again.
const UNSTABLE_MS: i64 = 500;
/// About how much memory a record takes that a queue knows, and a page.
pub const RECORD_BYTES: usize = 64;
const PAGE_BYTES: usize = 512;

/// The settings of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// How long a lock lasts.
    pub lock_ms: i64,
    /// Most deliveries of a record.
    pub delivery_limit: i16,
    /// Most locked records.
    pub max_locks: usize,
    /// How many ready records are gathered, among which priority counts.
    pub lookahead: usize,
    /// The pause after a first delivery that failed; it doubles with each further one.
    pub backoff_ms: i64,
    /// The longest pause.
    pub max_backoff_ms: i64,
    /// The delay of records that name none.
    pub delay_ms: i64,
    /// Whether records that failed for good go to a topic.
    pub has_dead_letters: bool,
    /// Whether only records of committed transactions are delivered.
    pub reads_committed: bool,
}

/// The unfinished records of a queue, by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Those that are due, or were not looked at yet.
    pub ready: u64,
    /// Those that are locked.
    pub in_flight: u64,
    /// Those that are not due yet.
    pub delayed: u64,
    /// All that have gone to the dead letters, or are on their way there.
    pub dead_lettered: u64,
}

/// What the queue has to know of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    /// Its offset.
    pub offset: i64,
    /// It is not delivered before this time.
    pub due_ms: i64,
    /// Higher ones go first.
    pub priority: u8,
    /// The first offset of its batch.
    pub batch: i64,
    /// Bytes of its batch.
    pub batch_bytes: u32,
}

/// What a reader says of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// It is finished.
    Accept,
    /// Deliver it again.
    Release,
    /// Do not deliver it again.
    Reject,
    /// Begin its lock anew.
    Renew,
}

/// What an answer still has room for; [`Queue::acquire`] counts it down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    /// Records.
    pub records: usize,
    /// Bytes of batches. An empty answer takes a larger one, too.
    pub bytes: usize,
    /// Whether the rest of a batch is taken beyond `records`.
    pub whole_batches: bool,
    /// Whether the answer has no record yet.
    pub is_empty: bool,
}

#[derive(Debug)]
struct Lock {
    record: Sighting,
    owner: Arc<str>,
    until_ms: i64,
    /// Whether the isolation level has changed since the record was read.
    is_stale: bool,
}

/// See the module.
#[derive(Debug)]
pub struct Queue {
    policy: Policy,
    /// The first offset that was never looked at.
    end: i64,
    pages: Pages,
    backlog: Backlog,
    ready: BTreeMap<(Reverse<u8>, i64), Sighting>,
    locked: BTreeMap<i64, Lock>,
    /// No lock runs out before this time.
    expiry_ms: i64,
    tried: BTreeMap<i64, Tried>,
    dead: BTreeSet<i64>,
    dead_lettered: u64,
    /// Records that failed for good without a dead-letter topic, since [`Queue::take_dropped`].
    dropped: u64,
    /// No record from this offset on has been delivered.
    undelivered: i64,
    /// What consumers said of records that are on their way to the dead letters.
    reasons: BTreeMap<i64, Arc<str>>,
    /// Who has accepted the last records by their receipts.
    accepted: BTreeMap<i64, Arc<str>>,
    /// Their offsets, in the order in which they were accepted.
    accepted_order: VecDeque<i64>,
}

impl Queue {
    /// The queue with this progress.
    pub fn new(progress: Progress, policy: Policy) -> Self {
        let Progress { end, delay_ms, pages, dead_lettered } = progress;
        let tried: BTreeMap<_, _> =
            pages.values().flatten().flat_map(|page| page.tried.iter().copied()).collect();
        let mut queue = Self {
            policy: Policy { delay_ms, ..policy },
            end,
            pages: Pages::load(pages),
            backlog: Backlog::default(),
            ready: BTreeMap::new(),
            locked: BTreeMap::new(),
            expiry_ms: i64::MAX,
            dead: tried
                .iter()
                .filter(|(_, tried)| tried.cause.is_some())
                .map(|(offset, _)| *offset)
                .collect(),
            tried,
            dead_lettered,
            dropped: 0,
            undelivered: end,
            reasons: BTreeMap::new(),
            accepted: BTreeMap::new(),
            accepted_order: VecDeque::new(),
        };
        // Of a change that was stored in part, pages may lie beyond the end. Their records are read again as new ones.
        queue.pages.open_in(end..i64::MAX).for_each(|offset| queue.finish(offset));
        queue.configure(policy);
        queue
    }

    /// Changes the settings.
    pub fn configure(&mut self, policy: Policy) {
        let before = std::mem::replace(&mut self.policy, policy);
        let is_other_isolation = before.reads_committed != policy.reads_committed;
        if is_other_isolation {
            // what was only looked at is read again as new
            self.pages.open_in(self.undelivered..i64::MAX).for_each(|offset| self.finish(offset));
            self.end = self.undelivered;
            self.locked.values_mut().for_each(|lock| lock.is_stale = true);
        }
        if is_other_isolation || before.delay_ms != policy.delay_ms {
            self.pages.forget_times();
            self.ready.clear();
            self.backlog = Backlog::default();
        }
    }

    /// Frees the locks that have run out, and makes records ready that are due.
    pub fn tick(&mut self, now_ms: i64) {
        if self.expiry_ms <= now_ms {
            self.fail_all(|lock| lock.until_ms <= now_ms, Cause::Expired, now_ms);
            self.expiry_ms = self.locked.values().map(|lock| lock.until_ms).min().unwrap_or(i64::MAX);
        }
        while self.ready.len() < self.policy.lookahead
            && let Some(record) = self.pages.take_due(now_ms)
        {
            self.offer(record, now_ms);
        }
    }

    /// When a lock may run out or a record become ready.
    pub fn next_deadline(&self) -> i64 {
        let expiry_ms = if self.locked.is_empty() { i64::MAX } else { self.expiry_ms };
        self.pages
            .next_due()
            .filter(|_| self.ready.is_empty())
            .map_or(expiry_ms, |(due_ms, _)| due_ms.min(expiry_ms))
    }

    /// The offsets to read next, after a [`Queue::tick`]. All of [`Queue::unfinished`] among them have to be read.
    pub fn wanted(&self, log_end: i64, now_ms: i64) -> Option<Range<i64>> {
        match self.pages.next_due() {
            _ if self.ready.len() >= self.policy.lookahead => None,
            Some((due_ms, base)) if due_ms <= now_ms => Some(base..self.end.min(base + PAGE)),
            _ if self.pages.len() >= MOST_PAGES || self.tried.len() >= MOST_TRIED => None,
            _ => (self.end < log_end).then_some(self.end..log_end),
        }
    }

    /// Whether an offset was never read.
    pub fn is_new(&self, offset: i64) -> bool {
        offset >= self.end
    }

    /// An estimate of its bytes in memory.
    pub fn memory(&self) -> usize {
        let records = self.ready.len() + self.locked.len() + self.tried.len() + self.accepted.len();
        records * RECORD_BYTES + self.pages.len() * PAGE_BYTES + self.backlog.memory()
    }

    /// The unfinished offsets in a wanted range; `None` if it was never read.
    pub fn unfinished(&self, range: &Range<i64>) -> Option<Vec<i64>> {
        (range.start < self.end).then(|| self.pages.open_in(range.clone()).collect())
    }

    /// Lets other records go first, because the wanted page that begins at `base` could not be read.
    pub fn postpone(&mut self, base: i64, until_ms: i64) {
        self.pages.postpone(base, until_ms);
    }

    /// Takes the records that were read in a wanted range, in order. Its other offsets have nothing to deliver. The range of a page ends
    /// early at an open transaction.
    pub fn seen(&mut self, range: Range<i64>, records: &[Sighting], now_ms: i64) {
        if range.start >= self.end {
            self.end = range.end;
            self.backlog.forget_below(range.end);
            self.pages.touch(range.start);
            for record in records {
                self.pages.open(record.offset);
                self.offer(*record, now_ms);
            }
            return;
        }
        for offset in self.pages.begin_anew(range.start) {
            match records.binary_search_by_key(&offset, |record| record.offset) {
                _ if self.locked.contains_key(&offset) || self.dead.contains(&offset) => {}
                _ if offset >= range.end => self.pages.read_again(offset, now_ms + UNSTABLE_MS),
                Ok(at) => self.offer(records[at], now_ms),
                Err(_) => self.finish(offset),
            }
        }
    }

    /// Finishes the records in a range that the log no longer has, except for those that a reader has or that need a letter. Returns
    /// how many offsets of the range are lost to the group.
    pub fn discard(&mut self, range: Range<i64>) -> u64 {
        let mut lost = u64::try_from(range.end - range.start.max(self.end)).unwrap_or(0);
        for offset in self.pages.open_in(range) {
            if !self.locked.contains_key(&offset) && !self.dead.contains(&offset) {
                self.finish(offset);
                lost += 1;
            }
        }
        lost
    }

    /// Whether [`Queue::acquire`] may find a record.
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty() && self.locked.len() < self.policy.max_locks
    }

    /// Bytes of the ready records' batches, counted up to `enough`; that, too, if no more would be gathered.
    pub fn ready_bytes(&self, enough: usize) -> usize {
        if !self.has_ready() {
            return 0;
        }
        let (mut bytes, mut batch) = (0, None);
        let is_enough = self.ready.len() >= self.policy.lookahead
            || self.ready.values().any(|record| {
                bytes += if batch.replace(record.batch) == batch { 0 } else { record.batch_bytes as usize };
                bytes >= enough
            });
        if is_enough { enough } else { bytes }
    }

    /// Counts the records in a log with these offsets.
    pub fn counts(&self, log: Range<i64>, now_ms: i64) -> Counts {
        let (open, delayed) = self.pages.count(now_ms);
        let delayed = delayed + self.delayed_in_unread_pages(now_ms);
        let (unread, unread_delayed) = self.backlog.count(log.start.max(self.end)..log.end, now_ms);
        let (in_flight, dead) = (self.locked.len() as u64, self.dead.len() as u64);
        let ready = open.saturating_sub(in_flight + delayed + dead) + unread;
        Counts {
            ready,
            in_flight,
            delayed: delayed + unread_delayed,
            dead_lettered: self.dead_lettered + dead,
        }
    }

    /// The first unfinished offset.
    pub fn start(&self) -> i64 {
        self.pages.first_open().unwrap_or(self.end)
    }

    /// Whether a reader has records, or some are on their way to the dead letters.
    pub fn is_busy(&self) -> bool {
        !self.locked.is_empty() || !self.dead.is_empty()
    }

    /// Locks records for a reader. Returns them by offset, each with the number of this delivery.
    ///
    /// Records that have failed often come apart from others, in ever smaller numbers, and alone at their last delivery. So a record that
    /// crashes its consumer takes no other one to the dead letters.
    pub fn acquire(&mut self, owner: &Arc<str>, room: &mut Room, now_ms: i64) -> Vec<(Sighting, i16)> {
        let Policy { max_locks, lock_ms, .. } = self.policy;
        let mut taken: Vec<(Sighting, i16)> = Vec::new();
        // how many records the response has at most, if its first one is throttled
        let mut throttle = None;
        while self.locked.len() < max_locks
            && let Some((&place, &record)) = self.ready.first_key_value()
        {
            if !self.pages.is_open(record.offset) {
                self.ready.remove(&place);
                continue;
            }
            let count = self.tried.get(&record.offset).map_or(0, |tried| tried.count);
            let last = taken.last().map(|(last, _)| last);
            let bytes = if last.is_some_and(|last| last.batch == record.batch) {
                0
            } else {
                record.batch_bytes as usize
            };
            let is_alike = match throttle {
                Some(most) => taken.len() < most && taken[0].1 == count + 1,
                None => count < self.throttled_from(),
            };
            // Clients hand out an answer by offset, so it has one priority.
            let fits =
                is_alike && bytes <= room.bytes && last.is_none_or(|last| last.priority == record.priority);
            if room.records == 0 && (bytes > 0 || !room.whole_batches) || !fits && !room.is_empty {
                break;
            }
            if room.is_empty {
                throttle = self.throttle(record.offset, count);
            }
            self.ready.remove(&place);
            let lock = Lock { record, owner: Arc::clone(owner), until_ms: now_ms + lock_ms, is_stale: false };
            self.locked.insert(record.offset, lock);
            self.undelivered = self.undelivered.max(record.offset + 1);
            self.expiry_ms = self.expiry_ms.min(now_ms + lock_ms);
            taken.push((record, count + 1));
            (room.records, room.bytes, room.is_empty) =
                (room.records.saturating_sub(1), room.bytes.saturating_sub(bytes), false);
        }
        if throttle.is_some() {
            room.records = 0;
        }
        taken
    }

    /// After so many failed deliveries a record is throttled.
    fn throttled_from(&self) -> i16 {
        let limit = self.policy.delivery_limit;
        ((limit + 1) / 2).max(2).min(limit - 1).max(1)
    }

    /// How many records a response has at most that begins with this one. As in Kafka, each further failure halves the run of failed records
    /// around it.
    fn throttle(&self, offset: i64, count: i16) -> Option<usize> {
        let halvings = u32::try_from(count - self.throttled_from()).ok()? + 1;
        if count + 1 >= self.policy.delivery_limit {
            return Some(1);
        }
        let run =
            |step: i64| (1..PAGE).take_while(|by| self.tried.contains_key(&(offset + by * step))).count();
        Some((run(-1) + 1 + run(1)).checked_shr(halvings).unwrap_or(0).max(1))
    }

    /// Undoes [`Queue::acquire`] for records that were not sent.
    pub fn give_back(&mut self, owner: &str, offsets: impl Iterator<Item = i64>, now_ms: i64) {
        for offset in offsets {
            if self.locked.get(&offset).is_some_and(|lock| *lock.owner == *owner)
                && let Some(lock) = self.locked.remove(&offset)
            {
                self.offer_again(&lock, now_ms);
            }
        }
    }

    /// Applies all verdicts of a reader, or none. The ranges do not overlap. Offsets before the first unfinished one are passed over.
    ///
    /// # Errors
    /// [`GroupError::NotLocked`], [`GroupError::NotDelivered`].
    pub fn acknowledge(
        &mut self,
        owner: &str,
        verdicts: &[(RangeInclusive<i64>, Verdict)],
        now_ms: i64,
    ) -> Result<(), GroupError> {
        let start = self.start();
        let each = || {
            verdicts.iter().flat_map(|(range, verdict)| {
                (start.max(*range.start())..=*range.end()).map(|offset| (offset, *verdict))
            })
        };
        if verdicts.iter().any(|(range, _)| *range.end() >= self.end) {
            return Err(GroupError::NotDelivered);
        }
        if !each().all(|(offset, _)| self.locked.get(&offset).is_some_and(|lock| *lock.owner == *owner)) {
            return Err(GroupError::NotLocked);
        }
        for (offset, verdict) in each() {
            self.apply(offset, verdict, None, now_ms);
        }
        Ok(())
    }

    /// Applies a verdict to a locked record. `pause_ms` takes the place of the backoff.
    fn apply(&mut self, offset: i64, verdict: Verdict, pause_ms: Option<i64>, now_ms: i64) {
        let Some(lock) = self.locked.remove(&offset) else { return };
        match verdict {
            Verdict::Accept => self.finish(offset),
            Verdict::Release => self.fail(&lock, Cause::Released, pause_ms, now_ms),
            Verdict::Reject => self.fail(&lock, Cause::Rejected, None, now_ms),
            Verdict::Renew => {
                let until_ms = now_ms + self.policy.lock_ms;
                self.expiry_ms = self.expiry_ms.min(until_ms);
                self.locked.insert(offset, Lock { until_ms, ..lock });
            }
        }
    }

    /// Frees the records of a reader whose session has ended.
    pub fn abandon(&mut self, owner: &str, now_ms: i64) {
        self.fail_all(|lock| *lock.owner == *owner, Cause::Abandoned, now_ms);
    }

    /// The system's clock was set: locks keep their length.
    pub fn clock_was_set(&mut self, by_ms: i64) {
        self.locked.values_mut().for_each(|lock| lock.until_ms += by_ms);
        self.expiry_ms = self.expiry_ms.saturating_add(by_ms);
    }

    /// The records that have to go to the dead letters, each with its deliveries and why the last one failed.
    pub fn dead(&self) -> impl Iterator<Item = (i64, i16, Cause)> {
        self.dead.iter().filter_map(|offset| {
            self.tried.get(offset).and_then(|tried| Some((*offset, tried.count, tried.cause?)))
        })
    }

    /// Finishes a record that is not locked.
    pub fn finish(&mut self, offset: i64) {
        self.pages.close(offset);
        if self.tried.remove(&offset).is_some() {
            self.dead.remove(&offset);
            self.reasons.remove(&offset);
        }
    }

    /// Finishes a dead record. Without a letter it counts as dropped.
    pub fn bury(&mut self, offset: i64, has_letter: bool) {
        if self.dead.contains(&offset) {
            *if has_letter { &mut self.dead_lettered } else { &mut self.dropped } += 1;
            self.finish(offset);
        }
    }

    /// How many records have failed for good without a dead letter since the last call.
    pub fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }

    /// Whether there is something to store.
    pub fn is_changed(&self) -> bool {
        self.pages.is_changed()
    }

    /// What has changed since the last call.
    pub fn take_change(&mut self) -> Progress {
        Progress {
            end: self.end,
            delay_ms: self.policy.delay_ms,
            pages: self.pages.take_changed(&self.tried),
            dead_lettered: self.dead_lettered,
        }
    }

    /// Has the next change include one that may not have been stored.
    pub fn keep_change(&mut self, change: &Progress) {
        change.pages.keys().for_each(|base| self.pages.touch(*base));
    }

    /// Makes an unfinished record ready, or lets it wait.
    fn offer(&mut self, mut record: Sighting, now_ms: i64) {
        record.due_ms = self.tried.get(&record.offset).map_or(record.due_ms, |tried| tried.due_ms);
        let place = (Reverse(record.priority), record.offset);
        if record.due_ms <= now_ms {
            self.ready.insert(place, record);
        } else {
            self.ready.remove(&place);
            self.pages.wait(record);
        }
    }

    fn offer_again(&mut self, lock: &Lock, now_ms: i64) {
        match lock.is_stale {
            true => self.pages.read_again(lock.record.offset, 0),
            false => self.offer(lock.record, now_ms),
        }
    }

    fn fail_all(&mut self, is_meant: impl Fn(&Lock) -> bool, cause: Cause, now_ms: i64) {
        for (_, lock) in self.locked.extract_if(.., |_, lock| is_meant(lock)).collect::<Vec<_>>() {
            self.fail(&lock, cause, None, now_ms);
        }
    }

    fn fail(&mut self, lock: &Lock, cause: Cause, pause_ms: Option<i64>, now_ms: i64) {
        let record = lock.record;
        let Policy { delivery_limit, backoff_ms, max_backoff_ms, has_dead_letters, .. } = self.policy;
        let count = self.tried.get(&record.offset).map_or(1, |tried| tried.count + 1);
        let is_last = cause == Cause::Rejected || count >= delivery_limit;
        let pause_ms =
            pause_ms.unwrap_or(backoff_ms.saturating_mul(1 << (count - 1).min(40)).min(max_backoff_ms));
        let due_ms = if pause_ms > 0 { now_ms.saturating_add(pause_ms) } else { 0 };
        self.tried.insert(record.offset, Tried { count, due_ms, cause: is_last.then_some(cause) });
        self.pages.touch(record.offset);
        match (is_last, has_dead_letters) {
            (false, _) => self.offer_again(lock, now_ms),
            (true, true) => _ = self.dead.insert(record.offset),
            (true, false) => {
                self.dropped += 1;
                self.finish(record.offset);
            }
        }
    }
}
