//! Order by key: a record is ready only when all earlier records of its key are finished.
//!
//! Keys are not persisted. After a failover or a change of settings, they are read from the log again, page by page, and
//! a record also waits until the pages before its own have been read.
//!
//! With `Policy::batches_keys`, one response may hold a run of a key's first records. Nothing else of that key is then
//! delivered until none of the run is locked.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::{Queue, RecordMeta, pages::base_of};
use crate::share::PAGE;

/// At this number of unfinished records with a key, the queue stops reading new records from the log.
const MAX_KEYED_RECORDS: usize = 250_000;
/// The most records of one key in a response.
const MAX_RUN: usize = 10;

#[derive(Debug, Default)]
pub(super) struct KeyOrder {
    /// (key hash, offset) of each unfinished record with a key.
    by_key: BTreeSet<(u64, i64)>,
    key_of: BTreeMap<i64, u64>,
    /// The records that are due, but must wait for an earlier record.
    pub(super) blocked: BTreeMap<i64, RecordMeta>,
    /// The base offsets of the pages whose keys are unknown.
    unread: BTreeSet<i64>,
    /// Whether a page has left `unread` since the blocked records were last checked.
    has_read: bool,
}

impl KeyOrder {
    pub(super) fn new(pages: impl Iterator<Item = i64>) -> Self {
        Self { unread: pages.collect(), ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.key_of.len() + self.blocked.len()
    }

    /// Whether the blocked records fill the `room` that is left in the read-ahead window.
    pub(super) fn is_full(&self, room: usize) -> bool {
        self.blocked.len() >= room || self.key_of.len() >= MAX_KEYED_RECORDS
    }

    pub(super) fn add(&mut self, record: &RecordMeta) {
        if record.key_hash != 0 {
            self.by_key.insert((record.key_hash, record.offset));
            self.key_of.insert(record.offset, record.key_hash);
        }
    }

    /// Forgets a finished record. Returns the blocked record that was waiting for it, if any.
    pub(super) fn remove(&mut self, offset: i64) -> Option<RecordMeta> {
        self.blocked.remove(&offset);
        let key = self.key_of.remove(&offset)?;
        self.by_key.remove(&(key, offset));
        self.blocked.remove(&self.first_of(key)?)
    }

    /// Keeps a due record if it must wait, and returns whether it must.
    fn blocks(&mut self, record: RecordMeta) -> bool {
        let is_blocked = record.key_hash != 0
            && (self.follows_unread(record.offset)
                || self.first_of(record.key_hash).is_some_and(|first| first < record.offset));
        match is_blocked {
            true => self.blocked.insert(record.offset, record),
            false => self.blocked.remove(&record.offset),
        };
        is_blocked
    }

    fn follows_unread(&self, offset: i64) -> bool {
        self.unread.first().is_some_and(|base| *base < base_of(offset))
    }

    /// The offsets of a key that one response could hold.
    fn run_of(&self, key: u64) -> impl Iterator<Item = i64> {
        self.by_key.range((key, i64::MIN)..=(key, i64::MAX)).map(|(_, offset)| *offset).take(MAX_RUN)
    }

    fn first_of(&self, key: u64) -> Option<i64> {
        self.run_of(key).next()
    }
}

impl Queue {
    /// Takes a record that has become due, and returns the record of its key that becomes ready, if any.
    pub(super) fn apply_order(&mut self, record: RecordMeta) -> Option<RecordMeta> {
        let Some(order) = &mut self.order else { return Some(record) };
        if !self.policy.batches_keys || record.key_hash == 0 {
            return (!order.blocks(record)).then_some(record);
        }
        order.blocked.insert(record.offset, record);
        let first = order.first_of(record.key_hash)?;
        // A restored lock in a page that has not been read yet may belong to any key.
        let is_in_flight = order.run_of(record.key_hash).any(|offset| self.locked.contains_key(&offset))
            || order.unread.iter().any(|base| self.locked.range(base..&(base + PAGE)).next().is_some());
        if is_in_flight || order.follows_unread(first) {
            return None;
        }
        order.blocked.remove(&first)
    }

    /// Whether the dead letter of a record would come before that of an earlier record in its run.
    pub(super) fn would_overtake(&self, offset: i64) -> bool {
        let Some(order) = self.order.as_ref().filter(|_| self.policy.batches_keys) else { return false };
        let run = order.key_of.get(&offset).into_iter().flat_map(|key| order.run_of(*key));
        run.take_while(|it| *it < offset).any(|it| !self.dead.contains(&it))
    }

    /// Makes the record ready that follows a just acquired one in its key's run.
    pub(super) fn offer_follower(&mut self, acquired: &RecordMeta) -> Option<RecordMeta> {
        let order = self.order.as_mut().filter(|_| self.policy.batches_keys)?;
        let next = order.run_of(acquired.key_hash).find(|offset| *offset > acquired.offset)?;
        let follower = if order.follows_unread(next) { None } else { order.blocked.remove(&next) }?;
        self.ready.insert(follower);
        Some(follower)
    }

    /// Blocks the followers again that the response had no room for.
    pub(super) fn withdraw_followers(&mut self, followers: Vec<RecordMeta>) {
        let Some(order) = &mut self.order else { return };
        let left =
            followers.into_iter().filter_map(|it| self.ready.remove(&(Reverse(it.priority), it.offset)));
        order.blocked.extend(left.map(|it| (it.offset, it)));
    }

    /// Notes the keys in a page that was read again.
    pub(super) fn learn_keys(&mut self, range: &Range<i64>, records: &[RecordMeta]) {
        let Some(order) = &mut self.order else { return };
        records.iter().filter(|it| self.pages.is_open(it.offset)).for_each(|record| order.add(record));
        let page_end = range.start + PAGE;
        if range.end >= page_end || self.pages.open_in(range.end..page_end).next().is_none() {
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
        if std::mem::take(&mut order.has_read) {
            std::mem::take(&mut order.blocked).into_values().for_each(|record| self.make_ready(record));
        }
    }
}
