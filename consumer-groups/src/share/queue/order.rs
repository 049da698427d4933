//! Order by key: a record is ready only when all earlier records of its key are finished.
//!
//! Keys are not persisted. After a failover or a change of settings, they are read from the log again, page by page, and
//! a record also waits until the pages before its own have been read.
//!
//! With `Policy::batches_keys`, one response may hold a run of a key's first records. Nothing else of that key is then
//! delivered until none of the run is locked.
//!
//! A slow key must not fill the memory for the others, so `tails` leaves its later records in the log.

mod tails;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use self::tails::Tails;
use super::{Queue, RecordMeta, pages::base_of, ready::Key};
use crate::share::PAGE;

/// At this number of unfinished records with a key, the queue stops reading new records from the log.
const MAX_KEYED_RECORDS: usize = 250_000;
/// The most records of one key in a response.
const MAX_RUN: usize = 10;

impl RecordMeta {
    /// False for every record of a queue that does not order by key.
    fn has_key(&self) -> bool {
        self.key_hash != 0
    }
}

/// Sorts by key, then by offset.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct KeyedRecord {
    key_hash: u64,
    offset: i64,
}

#[derive(Debug, Default)]
pub(super) struct KeyOrder {
    /// The unfinished records with a key, except those in `tails`.
    by_key: BTreeSet<KeyedRecord>,
    /// The key hash of the same records, by offset.
    key_of: BTreeMap<i64, u64>,
    /// The records that are due, but must wait for an earlier record.
    pub(super) blocked: BTreeMap<i64, RecordMeta>,
    /// The base offsets of the pages whose keys are unknown.
    unread: BTreeSet<i64>,
    /// Whether a page has left `unread` since the blocked records were last checked.
    has_read: bool,
    tails: Tails,
}

impl KeyOrder {
    pub(super) fn new(pages: impl Iterator<Item = i64>) -> Self {
        Self { unread: pages.collect(), ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.key_of.len() + self.blocked.len() + self.tails.len()
    }

    /// Whether to read no new records. Blocked ones fill the `room` that is left in the read-ahead window only while
    /// the consumers have something else to take.
    pub(super) fn is_full(&self, room: usize, has_ready: bool) -> bool {
        let is_far_ahead = self.blocked.len() >= room || self.tails.len() > 0;
        (is_far_ahead && has_ready) || self.key_of.len() >= MAX_KEYED_RECORDS
    }

    pub(super) fn add(&mut self, record: &RecordMeta) {
        if record.has_key() && !self.tails.take(record) {
            self.by_key.insert(KeyedRecord { key_hash: record.key_hash, offset: record.offset });
            self.key_of.insert(record.offset, record.key_hash);
        }
    }

    /// Forgets a finished record. Returns the blocked record that was waiting for it, if any.
    pub(super) fn remove(&mut self, offset: i64) -> Option<RecordMeta> {
        self.blocked.remove(&offset);
        let key = self.key_of.remove(&offset)?;
        self.by_key.remove(&KeyedRecord { key_hash: key, offset });
        self.note_hunger(key);

        let next = self.first_of(key)?;
        self.blocked.remove(&next)
    }

    /// Returns a due record if it may be delivered. Otherwise keeps it in `blocked`.
    fn pass_or_block(&mut self, record: RecordMeta) -> Option<RecordMeta> {
        let is_blocked = record.has_key()
            && (self.follows_unread(record.offset)
                || self.first_of(record.key_hash).is_some_and(|first| first < record.offset));

        if is_blocked {
            self.blocked.insert(record.offset, record);
            None
        } else {
            self.blocked.remove(&record.offset);
            Some(record)
        }
    }

    /// Whether the keys of an earlier page than that of `offset` are unknown.
    fn follows_unread(&self, offset: i64) -> bool {
        self.unread.first().is_some_and(|base| *base < base_of(offset))
    }

    /// The offsets of a key that one response could hold.
    fn run_of(&self, key: u64) -> impl Iterator<Item = i64> {
        let at = |offset| KeyedRecord { key_hash: key, offset };
        self.by_key.range(at(i64::MIN)..=at(i64::MAX)).map(|record| record.offset).take(MAX_RUN)
    }

    fn first_of(&self, key: u64) -> Option<i64> {
        self.run_of(key).next()
    }
}

impl Queue {
    /// Takes a record that has become due, and returns the record of its key that becomes ready, if any.
    pub(super) fn apply_order(&mut self, record: RecordMeta) -> Option<RecordMeta> {
        let Some(order) = &mut self.order else { return Some(record) };
        if order.tails.take(&record) {
            return None;
        }
        let may_join_run = self.policy.batches_keys && record.has_key();
        if !may_join_run {
            return order.pass_or_block(record);
        }

        // Only the first record of the key can become ready, and it need not be this one.
        order.blocked.insert(record.offset, record);
        let first = order.first_of(record.key_hash)?;

        // A restored lock in a page that has not been read yet may belong to any key.
        let page_has_lock = |&base: &i64| self.locked.range(base..base + PAGE).next().is_some();
        let is_in_flight = order.run_of(record.key_hash).any(|offset| self.locked.contains_key(&offset))
            || order.unread.iter().any(page_has_lock);
        if is_in_flight || order.follows_unread(first) {
            return None;
        }
        order.blocked.remove(&first)
    }

    /// Whether the dead letter of a record would come before that of an earlier record in its run.
    pub(super) fn would_overtake(&self, offset: i64) -> bool {
        if !self.policy.batches_keys {
            return false;
        }
        let Some(order) = &self.order else { return false };
        let Some(&key) = order.key_of.get(&offset) else { return false };

        let mut earlier = order.run_of(key).take_while(|other| *other < offset);
        earlier.any(|other| !self.dead.contains(&other))
    }

    /// Makes the record ready that follows a just acquired one in its key's run.
    pub(super) fn offer_follower(&mut self, acquired: &RecordMeta) -> Option<RecordMeta> {
        if !self.policy.batches_keys {
            return None;
        }
        let order = self.order.as_mut()?;

        let next = order.run_of(acquired.key_hash).find(|offset| *offset > acquired.offset)?;
        if order.follows_unread(next) {
            return None;
        }

        let follower = order.blocked.remove(&next)?;
        self.ready.insert(follower);
        Some(follower)
    }

    /// Blocks the followers again that the response had no room for.
    pub(super) fn withdraw_followers(&mut self, followers: Vec<RecordMeta>) {
        let Some(order) = &mut self.order else { return };
        for follower in followers {
            if let Some(record) = self.ready.remove(&Key::of(&follower)) {
                order.blocked.insert(record.offset, record);
            }
        }
    }

    /// Notes the keys in a page that was read again.
    pub(super) fn learn_keys(&mut self, range: &Range<i64>, records: &[RecordMeta]) {
        let Some(order) = &mut self.order else { return };
        let resumed = order.resume_tails(range, self.policy.lookahead);
        for record in records {
            if self.pages.is_open(record.offset) {
                order.add(record);
            }
        }
        for key in resumed {
            order.note_hunger(key);
        }

        let page_end = range.start + PAGE;
        let knows_all_keys =
            range.end >= page_end || self.pages.open_in(range.end..page_end).next().is_none();
        if knows_all_keys {
            order.has_read |= order.unread.remove(&range.start);
        }
    }

    /// Checks the blocked records again if an earlier page has been read or finished.
    pub(super) fn unblock_after_reads(&mut self) {
        let Some(order) = &mut self.order else { return };
        while order.unread.first().is_some_and(|base| !self.pages.contains(*base)) {
            order.unread.pop_first();
            order.has_read = true;
        }

        if order.has_read {
            order.has_read = false;
            for record in std::mem::take(&mut order.blocked).into_values() {
                self.make_ready(record);
            }
        }
    }
}
