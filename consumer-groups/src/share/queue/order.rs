//! Order by key: a record is ready only when all earlier records of its key are finished.
//!
//! Keys are not persisted. After a failover or a change of settings, they are read from the log again, page by page, and
//! a record also waits until the pages before its own have been read.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::{Queue, RecordMeta, pages::base_of};
use crate::share::PAGE;

/// At this number of unfinished records with a key, the queue stops reading new records from the log.
const MAX_KEYED_RECORDS: usize = 250_000;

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
    pub(super) fn blocks(&mut self, record: RecordMeta) -> bool {
        let follows_unread = self.unread.first().is_some_and(|base| *base < base_of(record.offset));
        let is_blocked = record.key_hash != 0
            && (follows_unread || self.first_of(record.key_hash).is_some_and(|first| first < record.offset));
        match is_blocked {
            true => self.blocked.insert(record.offset, record),
            false => self.blocked.remove(&record.offset),
        };
        is_blocked
    }

    fn first_of(&self, key: u64) -> Option<i64> {
        self.by_key.range((key, i64::MIN)..=(key, i64::MAX)).next().map(|(_, offset)| *offset)
    }
}

impl Queue {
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
