//! Leaves the later records of a slow key in the log, so that the queue can read on to other keys in bounded memory.
//!
//! A key's *tail* is its unfinished records from some offset on. They stay open in their pages, but are nowhere else in
//! memory. When the key has few records left before its tail, it is *hungry*, and the tail's first page is read again.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::{KeyOrder, KeyedRecord, MAX_RUN};
use crate::share::queue::{AT_ONCE_MS, Queue, RecordMeta, pages::base_of};

/// How many of its records a key keeps when it gets a tail.
const KEPT: usize = 2 * MAX_RUN;

#[derive(Debug)]
struct Tail {
    from: i64,
    /// No record of the key after this offset has been read.
    last: i64,
    /// The page that has been asked for.
    asked: Option<i64>,
}

#[derive(Debug, Default)]
pub(super) struct Tails {
    by_key: BTreeMap<u64, Tail>,
    hungry: BTreeSet<u64>,
    /// Whether a key has become hungry since `Queue::feed_hungry_keys`.
    has_new_hunger: bool,
    /// The fewest blocked records since tails were last cut.
    least_blocked: usize,
}

impl Tails {
    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Whether the record belongs to a tail, and so must not be kept.
    pub(super) fn take(&mut self, record: &RecordMeta) -> bool {
        let Some(tail) = self.by_key.get_mut(&record.key_hash) else { return false };
        tail.last = tail.last.max(record.offset);
        record.offset >= tail.from
    }
}

impl KeyOrder {
    /// Call this when a key's records in memory have changed.
    pub(super) fn note_hunger(&mut self, key: u64) {
        if self.tails.by_key.contains_key(&key) && self.run_of(key).count() < MAX_RUN {
            self.tails.has_new_hunger |= self.tails.hungry.insert(key);
        }
    }

    pub(in crate::share::queue) fn has_new_hunger(&self) -> bool {
        self.tails.has_new_hunger
    }

    /// Moves the tails that begin in a range past it, so that their records in it are kept. A key that is not hungry
    /// takes part while there is room, which saves reading the page for each key. Returns the keys.
    pub(super) fn resume_tails(&mut self, range: &Range<i64>, lookahead: usize) -> Vec<u64> {
        let has_room = self.blocked.len() < lookahead / 2;
        let Tails { by_key, hungry, .. } = &mut self.tails;
        let mut resumed = Vec::new();
        by_key.retain(|key, tail| {
            if range.contains(&tail.from) && (hungry.remove(key) || has_room) {
                *tail = Tail { from: range.end, last: tail.last, asked: None };
                resumed.push(*key);
            }
            tail.from <= tail.last
        });
        resumed
    }

    /// Cuts a tail off each key that has more than `KEPT` records in memory.
    fn cut_tails(&mut self) {
        let mut cut = Vec::new();
        let (mut key, mut count) = (0, 0);
        for record in &self.by_key {
            count = if record.key_hash == key { count + 1 } else { 1 };
            key = record.key_hash;
            if count > KEPT {
                cut.push(KeyedRecord { key_hash: key, offset: record.offset });
            }
        }

        for record in cut {
            let offset = record.offset;
            let tail = self.tails.by_key.entry(record.key_hash).or_insert(Tail {
                from: offset,
                last: offset,
                asked: None,
            });
            *tail = Tail { from: tail.from.min(offset), last: tail.last.max(offset), asked: None };
            self.tails.hungry.remove(&record.key_hash);
            self.blocked.remove(&offset);
            self.key_of.remove(&offset);
            self.by_key.remove(&record);
        }
    }
}

impl Queue {
    /// Cuts tails once the blocked records fill the read-ahead window.
    pub(in crate::share::queue) fn limit_blocked(&mut self) {
        let Some(order) = &mut self.order else { return };
        // A cut visits all records, so many keys with few records each must not cause one after each read.
        order.tails.least_blocked = order.tails.least_blocked.min(order.blocked.len());
        if order.blocked.len() >= self.policy.lookahead.max(2 * order.tails.least_blocked) {
            order.cut_tails();
            order.tails.least_blocked = order.blocked.len();
        }
    }

    /// Has the next page of each hungry key's tail read, and forgets the tails that have no unfinished record.
    pub(in crate::share::queue) fn feed_hungry_keys(&mut self) {
        let Some(KeyOrder { tails: Tails { by_key, hungry, has_new_hunger, .. }, .. }) = &mut self.order
        else {
            return;
        };
        *has_new_hunger = false;
        let pages = &mut self.pages;
        hungry.retain(|key| {
            let Some(tail) = by_key.get_mut(key) else { return false };
            if tail.asked.is_some_and(|base| pages.contains(base)) {
                return true;
            }
            let Some(next) = pages.next_open(tail.from).filter(|next| *next <= tail.last) else {
                by_key.remove(key);
                return false;
            };
            *tail = Tail { from: next, last: tail.last, asked: Some(base_of(next)) };
            pages.read_again(next, AT_ONCE_MS);
            true
        });
    }
}
