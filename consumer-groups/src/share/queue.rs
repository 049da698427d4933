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

mod pages;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use self::pages::Pages;
use super::{Cause, PAGE, Progress, Tried};
use crate::GroupError;

/// With so many pages, or so many records that failed and are not finished, no new records are taken from the log.
const MOST_PAGES: usize = 50_000;
const MOST_TRIED: usize = 100_000;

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
}

/// See the module.
#[derive(Debug)]
pub struct Queue {
    policy: Policy,
    /// The first offset that was never looked at.
    end: i64,
    pages: Pages,
    ready: BTreeMap<(Reverse<u8>, i64), Sighting>,
    locked: BTreeMap<i64, Lock>,
    /// No lock runs out before this time.
    expiry_ms: i64,
    tried: BTreeMap<i64, Tried>,
    dead: BTreeSet<i64>,
}

impl Queue {
    /// The queue with this progress.
    pub fn new(progress: Progress, policy: Policy) -> Self {
        let Progress { end, delay_ms, pages } = progress;
        let tried: BTreeMap<_, _> =
            pages.values().flatten().flat_map(|page| page.tried.iter().copied()).collect();
        let mut queue = Self {
            policy: Policy { delay_ms, ..policy },
            end,
            pages: Pages::load(pages),
            ready: BTreeMap::new(),
            locked: BTreeMap::new(),
            expiry_ms: i64::MAX,
            dead: tried
                .iter()
                .filter(|(_, tried)| tried.cause.is_some())
                .map(|(offset, _)| *offset)
                .collect(),
            tried,
        };
        // Of a change that was stored in part, pages may lie beyond the end. Their records are read again as new ones.
        queue.pages.open_in(end..i64::MAX).for_each(|offset| queue.finish(offset));
        queue.configure(policy);
        queue
    }

    /// Changes the settings.
    pub fn configure(&mut self, policy: Policy) {
        if std::mem::replace(&mut self.policy, policy).delay_ms != policy.delay_ms {
            self.pages.forget_times();
            self.ready.clear();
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

    /// The unfinished offsets in a wanted range; `None` if it was never read.
    pub fn unfinished(&self, range: &Range<i64>) -> Option<Vec<i64>> {
        (range.start < self.end).then(|| self.pages.open_in(range.clone()).collect())
    }

    /// Lets other records go first, because the wanted page that begins at `base` could not be read.
    pub fn postpone(&mut self, base: i64, until_ms: i64) {
        self.pages.postpone(base, until_ms);
    }

    /// Takes the records that were read in a wanted range, in order. Its other offsets have nothing to deliver.
    pub fn seen(&mut self, range: Range<i64>, records: &[Sighting], now_ms: i64) {
        if range.start >= self.end {
            self.end = range.end;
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

    /// Whether a reader has records, or some are on their way to the dead letters.
    pub fn is_busy(&self) -> bool {
        !self.locked.is_empty() || !self.dead.is_empty()
    }

    /// Locks records for a reader. Returns them by offset, each with the number of this delivery.
    ///
    /// A record that has failed often is the only one of its answer. If it ends its reader, no other record is blamed.
    pub fn acquire(&mut self, owner: &Arc<str>, room: &mut Room, now_ms: i64) -> Vec<(Sighting, i16)> {
        let Policy { delivery_limit, max_locks, lock_ms, .. } = self.policy;
        let alone_after = ((delivery_limit + 1) / 2).max(2).min(delivery_limit - 1).max(1);
        let mut taken: Vec<(Sighting, i16)> = Vec::new();
        while self.locked.len() < max_locks
            && let Some(first) = self.ready.first_entry()
        {
            let record = *first.get();
            if !self.pages.is_open(record.offset) {
                first.remove();
                continue;
            }
            let count = self.tried.get(&record.offset).map_or(0, |tried| tried.count);
            let last = taken.last().map(|(last, _)| last);
            let bytes = if last.is_some_and(|last| last.batch == record.batch) {
                0
            } else {
                record.batch_bytes as usize
            };
            // Clients hand out an answer by offset, so it has one priority.
            let fits = count < alone_after
                && bytes <= room.bytes
                && last.is_none_or(|last| last.priority == record.priority);
            if room.records == 0 && (bytes > 0 || !room.whole_batches) || !fits && !room.is_empty {
                break;
            }
            first.remove();
            self.locked
                .insert(record.offset, Lock { record, owner: Arc::clone(owner), until_ms: now_ms + lock_ms });
            self.expiry_ms = self.expiry_ms.min(now_ms + lock_ms);
            taken.push((record, count + 1));
            (room.records, room.bytes, room.is_empty) =
                (room.records.saturating_sub(1), room.bytes.saturating_sub(bytes), false);
            if count >= alone_after {
                room.records = 0;
                break;
            }
        }
        taken
    }

    /// Undoes [`Queue::acquire`] for records that were not sent.
    pub fn give_back(&mut self, owner: &str, offsets: impl Iterator<Item = i64>, now_ms: i64) {
        for offset in offsets {
            if self.locked.get(&offset).is_some_and(|lock| *lock.owner == *owner)
                && let Some(lock) = self.locked.remove(&offset)
            {
                self.offer(lock.record, now_ms);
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
        let start = self.pages.first_open().unwrap_or(self.end);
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
            let Some(lock) = self.locked.remove(&offset) else { continue };
            match verdict {
                Verdict::Accept => self.finish(offset),
                Verdict::Release => self.fail(lock.record, Cause::Released, now_ms),
                Verdict::Reject => self.fail(lock.record, Cause::Rejected, now_ms),
                Verdict::Renew => {
                    let until_ms = now_ms + self.policy.lock_ms;
                    self.expiry_ms = self.expiry_ms.min(until_ms);
                    self.locked.insert(offset, Lock { until_ms, ..lock });
                }
            }
        }
        Ok(())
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
        }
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

    fn fail_all(&mut self, is_meant: impl Fn(&Lock) -> bool, cause: Cause, now_ms: i64) {
        for (_, lock) in self.locked.extract_if(.., |_, lock| is_meant(lock)).collect::<Vec<_>>() {
            self.fail(lock.record, cause, now_ms);
        }
    }

    fn fail(&mut self, record: Sighting, cause: Cause, now_ms: i64) {
        let Policy { delivery_limit, backoff_ms, max_backoff_ms, has_dead_letters, .. } = self.policy;
        let count = self.tried.get(&record.offset).map_or(1, |tried| tried.count + 1);
        let is_last = cause == Cause::Rejected || count >= delivery_limit;
        let pause_ms = backoff_ms.saturating_mul(1 << (count - 1).min(40)).min(max_backoff_ms);
        let due_ms = if pause_ms > 0 { now_ms + pause_ms } else { 0 };
        self.tried.insert(record.offset, Tried { count, due_ms, cause: is_last.then_some(cause) });
        self.pages.touch(record.offset);
        match (is_last, has_dead_letters) {
            (false, _) => self.offer(record, now_ms),
            (true, true) => _ = self.dead.insert(record.offset),
            (true, false) => self.finish(record.offset),
        }
    }
}
