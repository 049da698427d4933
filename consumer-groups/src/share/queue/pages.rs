//! Tracks the records whose delivery is not complete, and when each is due for delivery. The records are grouped into
//! pages, which are ranges of 1,024 offsets.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::{RecordMeta, ready::Key};
use crate::share::{Bits, FailedDeliveries, PAGE, Page};

/// Number of delayed records cached per range of 1,024 offsets (page). Trades memory against re-reads of the log.
const CACHED_RECORDS_PER_PAGE: usize = 32;

#[derive(Debug)]
struct Entry {
    open: Bits,
    /// The records that are waiting for their due time. A subset of `open`, the records whose delivery is not complete.
    waiting: Bits,
    /// Cache of the waiting records that are due soonest, sorted by descending due time.
    next: Vec<RecordMeta>,
    /// Earliest due time of the waiting records that are not in `next`.
    uncached_due_ms: i64,
    /// The first of the due records that are not in memory; see `priority`.
    evicted: Option<Key>,
}

impl Entry {
    fn due_ms(&self) -> i64 {
        self.next.last().map_or(self.uncached_due_ms, |record| record.due_ms.min(self.uncached_due_ms))
    }
}

#[derive(Debug, Default)]
pub(super) struct Pages {
    /// One entry per range of 1,024 offsets, keyed by base offset.
    entries: BTreeMap<i64, Entry>,
    /// (earliest due time, base offset) of each offset range that has delayed records.
    timers: BTreeSet<(i64, i64)>,
    /// Each page's `evicted`.
    evicted: BTreeSet<Key>,
    changed: BTreeSet<i64>,
}

pub(super) fn base_of(offset: i64) -> i64 {
    offset - offset.rem_euclid(PAGE)
}

impl Pages {
    pub(super) fn load(stored: BTreeMap<i64, Option<Page>>) -> Self {
        let mut pages = Self::default();
        for (base, page) in stored {
            let Some(Page { open, due_ms, .. }) = page else { continue };
            pages.entries.insert(
                base,
                Entry { open, waiting: open, next: Vec::new(), uncached_due_ms: due_ms, evicted: None },
            );
            pages.timers.insert((due_ms, base));
        }
        pages
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The base offsets of the pages that have unfinished records.
    pub(super) fn bases(&self) -> impl Iterator<Item = i64> {
        self.entries.keys().copied()
    }

    pub(super) fn contains(&self, base: i64) -> bool {
        self.entries.contains_key(&base)
    }

    pub(super) fn open_count(&self) -> u64 {
        self.entries.values().map(|entry| entry.open.count().unsigned_abs()).sum()
    }

    pub(super) fn is_open(&self, offset: i64) -> bool {
        self.entries.get(&base_of(offset)).is_some_and(|entry| entry.open.has(offset))
    }

    pub(super) fn first_open(&self) -> Option<i64> {
        self.entries.iter().find_map(|(base, entry)| entry.open.offsets(*base).next())
    }

    /// The first record at or after `offset` whose delivery is not complete.
    pub(super) fn next_open(&self, offset: i64) -> Option<i64> {
        let pages = self.entries.range(base_of(offset)..);
        pages.flat_map(|(base, entry)| entry.open.offsets(*base)).find(|it| *it >= offset)
    }

    /// Returns the number of records whose delivery is not complete, and how many of those are known not to be due yet.
    pub(super) fn count(&self, now_ms: i64) -> (u64, u64) {
        let delayed = |entry: &Entry| {
            let due = entry.next.iter().filter(|it| it.due_ms <= now_ms).count();
            if entry.uncached_due_ms > now_ms {
                entry.waiting.count() - due as i64
            } else {
                (entry.next.len() - due) as i64
            }
        };
        let counts = self.entries.values().map(|entry| (entry.open.count(), delayed(entry).max(0)));
        counts.fold((0, 0), |sum, it| (sum.0 + it.0.unsigned_abs(), sum.1 + it.1.unsigned_abs()))
    }

    /// The offsets below `end` of waiting records whose due time is unknown. Finding their due time requires reading
    /// them from the log again. Until then, `count` treats them as due.
    pub(super) fn unknown(&self, end: i64, now_ms: i64) -> impl Iterator<Item = i64> {
        let overdue = self.entries.range(..end).filter(move |(_, entry)| entry.uncached_due_ms <= now_ms);
        overdue.flat_map(|(base, entry)| {
            let mut rest = entry.waiting;
            entry.next.iter().for_each(|record| rest.set(record.offset, false));
            rest.offsets(*base)
        })
    }

    pub(super) fn open_in(&self, range: Range<i64>) -> impl Iterator<Item = i64> + use<> {
        let pages: Vec<_> = self
            .entries
            .range(base_of(range.start)..range.end)
            .map(|(base, entry)| (*base, entry.open))
            .collect();
        pages
            .into_iter()
            .flat_map(|(base, open)| open.offsets(base))
            .filter(move |offset| range.contains(offset))
    }

    pub(super) fn open(&mut self, offset: i64) {
        let new = || Entry {
            open: Bits::default(),
            waiting: Bits::default(),
            next: Vec::new(),
            uncached_due_ms: i64::MAX,
            evicted: None,
        };
        self.entries.entry(base_of(offset)).or_insert_with(new).open.set(offset, true);
        self.touch(offset);
    }

    pub(super) fn close(&mut self, offset: i64) {
        self.touch(offset);
        self.edit(offset, |entry| {
            entry.open.set(offset, false);
            entry.waiting.set(offset, false);
            entry.next.retain(|record| record.offset != offset);
        });
    }

    pub(super) fn wait(&mut self, record: RecordMeta) {
        self.edit(record.offset, |Entry { waiting, next, uncached_due_ms, .. }| {
            waiting.set(record.offset, true);
            if record.due_ms < *uncached_due_ms && next.len() == CACHED_RECORDS_PER_PAGE {
                *uncached_due_ms =
                    if record.due_ms < next[0].due_ms { next.remove(0).due_ms } else { record.due_ms };
            }
            if record.due_ms < *uncached_due_ms {
                next.insert(next.partition_point(|later| later.due_ms > record.due_ms), record);
            }
        });
    }

    /// The earliest due time of any waiting record, and the base offset of the range that contains that record.
    pub(super) fn next_due(&self) -> Option<(i64, i64)> {
        self.timers.first().copied()
    }

    /// Pops the next due record. Returns `None` if none is due, or if the record is not cached and must be re-read from
    /// the log.
    pub(super) fn take_due(&mut self, now_ms: i64) -> Option<RecordMeta> {
        let (_, base) = self.next_due().filter(|(due_ms, _)| *due_ms <= now_ms)?;
        self.edit(base, |entry| entry.next.pop().inspect(|record| entry.waiting.set(record.offset, false)))?
    }

    /// Clears the due times of the offset range at `base`, which was just re-read from the log. Returns the offsets in
    /// that range whose delivery is not complete.
    pub(super) fn reset_page(&mut self, base: i64) -> impl Iterator<Item = i64> + use<> {
        let open = self.edit(base, |entry| {
            (entry.waiting, entry.next, entry.uncached_due_ms) = (Bits::default(), Vec::new(), i64::MAX);
            entry.evicted = None;
            entry.open
        });
        self.touch(base);
        open.unwrap_or_default().offsets(base)
    }

    pub(super) fn postpone(&mut self, base: i64, until_ms: i64) {
        self.edit(base, |entry| (entry.uncached_due_ms, entry.evicted) = (until_ms, None));
    }

    /// The page is read again by `until_ms`.
    pub(super) fn evict(&mut self, key: Key, until_ms: i64) {
        self.edit(key.1, |entry| {
            entry.evicted = Some(entry.evicted.map_or(key, |it| it.min(key)));
            entry.uncached_due_ms = entry.uncached_due_ms.min(until_ms);
            entry.next.retain(|record| record.due_ms < until_ms);
        });
    }

    pub(super) fn first_evicted(&self) -> Option<Key> {
        self.evicted.first().copied()
    }

    /// Defers a record until it is read from the log again. That read is scheduled for `until_ms` at the latest.
    pub(super) fn read_again(&mut self, offset: i64, until_ms: i64) {
        self.edit(offset, |entry| {
            entry.waiting.set(offset, true);
            entry.uncached_due_ms = entry.uncached_due_ms.min(until_ms);
            entry.next.retain(|record| record.due_ms < until_ms);
        });
    }

    /// Clears all due times, which forces every tracked offset range to be re-read from the log.
    pub(super) fn clear_due_times(&mut self) {
        self.entries.values_mut().for_each(|entry| (entry.next, entry.uncached_due_ms) = (Vec::new(), 0));
        self.timers = self.entries.keys().map(|base| (0, *base)).collect();
        self.changed.extend(self.entries.keys());
    }

    pub(super) fn touch(&mut self, offset: i64) {
        self.changed.insert(base_of(offset));
    }

    pub(super) fn is_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(super) fn take_changed(
        &mut self,
        tried: &BTreeMap<i64, FailedDeliveries>,
    ) -> BTreeMap<i64, Option<Page>> {
        let page = |base: i64, entry: &Entry| Page {
            open: entry.open,
            due_ms: if entry.waiting == entry.open { entry.due_ms() } else { 0 },
            tried: tried.range(base..base + PAGE).map(|(offset, tried)| (*offset, *tried)).collect(),
            locks: Vec::new(),
        };
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|base| (base, self.entries.get(&base).map(|entry| page(base, entry)))).collect()
    }

    /// Modifies the entry whose range contains `offset`, and updates that entry's timer.
    fn edit<T>(&mut self, offset: i64, edit: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let base = base_of(offset);
        let entry = self.entries.get_mut(&base)?;
        let before = entry.due_ms();
        let was_evicted = entry.evicted;
        let result = edit(entry);
        let evicted = entry.evicted.filter(|_| entry.open != Bits::default());
        if evicted != was_evicted {
            was_evicted.inspect(|it| _ = self.evicted.remove(it));
            self.evicted.extend(evicted);
        }
        if entry.open == Bits::default() {
            self.entries.remove(&base);
            self.timers.remove(&(before, base));
        } else if entry.due_ms() != before {
            self.timers.remove(&(before, base));
            self.timers.insert((entry.due_ms(), base));
        }
        Some(result)
    }
}
