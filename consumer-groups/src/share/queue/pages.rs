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

/// The in-memory state of one page.
#[derive(Debug)]
struct Entry {
    /// The records whose delivery is not complete.
    open: Bits,
    /// The records that are waiting for their due time. A subset of `open`.
    waiting: Bits,
    /// Cache of the waiting records that are due soonest, sorted by descending due time.
    next: Vec<RecordMeta>,
    /// Earliest due time of the waiting records that are not in `next`.
    uncached_due_ms: i64,
    /// The first of the due records that are not in memory; see `priority`.
    evicted: Option<Key>,
}

impl Entry {
    /// The earliest due time of the waiting records, cached or not.
    fn due_ms(&self) -> i64 {
        self.next.last().map_or(self.uncached_due_ms, |record| record.due_ms.min(self.uncached_due_ms))
    }

    /// The number of waiting records that are known not to be due yet.
    fn delayed_count(&self, now_ms: i64) -> u64 {
        let cached_due = self.next.iter().filter(|record| record.due_ms <= now_ms).count();
        let delayed = if self.uncached_due_ms > now_ms {
            self.waiting.count() - cached_due as i64
        } else {
            // Any of the uncached records may be due.
            (self.next.len() - cached_due) as i64
        };
        delayed.max(0).unsigned_abs()
    }

    /// Has the page read again by `until_ms`. That read also finds the records that are due later, so they leave the cache.
    fn read_again_by(&mut self, until_ms: i64) {
        self.uncached_due_ms = self.uncached_due_ms.min(until_ms);
        self.next.retain(|record| record.due_ms < until_ms);
    }
}

/// The earliest due time in the page at `base`. Timers are ordered by due time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Timer {
    pub(super) due_ms: i64,
    pub(super) base: i64,
}

/// The number of records whose delivery is not complete.
#[derive(Default)]
pub(super) struct OpenCounts {
    pub(super) total: u64,
    /// How many of them are known not to be due yet.
    pub(super) delayed: u64,
}

#[derive(Debug, Default)]
pub(super) struct Pages {
    /// One entry per range of 1,024 offsets, keyed by base offset.
    entries: BTreeMap<i64, Entry>,
    /// A timer for each page that has delayed records.
    timers: BTreeSet<Timer>,
    /// Each page's `evicted`.
    evicted: BTreeSet<Key>,
    /// The base offsets of the pages that have changed since the last `take_changed`.
    changed: BTreeSet<i64>,
}

/// The base offset of the page that contains `offset`.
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
            pages.timers.insert(Timer { due_ms, base });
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
        pages.flat_map(|(base, entry)| entry.open.offsets(*base)).find(|open| *open >= offset)
    }

    pub(super) fn count(&self, now_ms: i64) -> OpenCounts {
        let mut counts = OpenCounts::default();
        for entry in self.entries.values() {
            counts.total += entry.open.count().unsigned_abs();
            counts.delayed += entry.delayed_count(now_ms);
        }
        counts
    }

    /// The offsets below `end` of waiting records whose due time is unknown. Finding their due time requires reading
    /// them from the log again. Until then, `count` treats them as due.
    pub(super) fn unknown(&self, end: i64, now_ms: i64) -> impl Iterator<Item = i64> {
        let overdue = self.entries.range(..end).filter(move |(_, entry)| entry.uncached_due_ms <= now_ms);
        overdue.flat_map(|(base, entry)| {
            let mut uncached = entry.waiting;
            for record in &entry.next {
                uncached.set(record.offset, false);
            }
            uncached.offsets(*base)
        })
    }

    /// The unfinished records in `range`. The iterator works on a copy, so the caller may change the pages meanwhile.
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

    /// Starts tracking a record.
    pub(super) fn open(&mut self, offset: i64) {
        let empty = || Entry {
            open: Bits::default(),
            waiting: Bits::default(),
            next: Vec::new(),
            uncached_due_ms: i64::MAX,
            evicted: None,
        };
        let entry = self.entries.entry(base_of(offset)).or_insert_with(empty);

        entry.open.set(offset, true);
        self.mark_changed(offset);
    }

    /// Stops tracking a record, because its delivery is complete.
    pub(super) fn close(&mut self, offset: i64) {
        self.mark_changed(offset);
        self.edit(offset, |entry| {
            entry.open.set(offset, false);
            entry.waiting.set(offset, false);
            entry.next.retain(|record| record.offset != offset);
        });
    }

    /// Makes a record wait for its due time. It is cached if it is among the soonest of its page.
    pub(super) fn wait(&mut self, record: RecordMeta) {
        self.edit(record.offset, |Entry { waiting, next, uncached_due_ms, .. }| {
            waiting.set(record.offset, true);

            // If the cache is full, either its latest record or the new one stays out, whichever is due later.
            if record.due_ms < *uncached_due_ms && next.len() == CACHED_RECORDS_PER_PAGE {
                if record.due_ms < next[0].due_ms {
                    let latest = next.remove(0);
                    *uncached_due_ms = latest.due_ms;
                } else {
                    *uncached_due_ms = record.due_ms;
                }
            }

            if record.due_ms < *uncached_due_ms {
                let index = next.partition_point(|later| later.due_ms > record.due_ms);
                next.insert(index, record);
            }
        });
    }

    /// The timer of the page whose waiting records are due first.
    pub(super) fn next_due(&self) -> Option<Timer> {
        self.timers.first().copied()
    }

    /// Pops the next due record. Returns `None` if none is due, or if the record is not cached and must be re-read from
    /// the log.
    pub(super) fn take_due(&mut self, now_ms: i64) -> Option<RecordMeta> {
        let timer = self.next_due()?;
        if timer.due_ms > now_ms {
            return None;
        }

        self.edit(timer.base, |entry| {
            let record = entry.next.pop()?;
            entry.waiting.set(record.offset, false);
            Some(record)
        })?
    }

    /// Clears the due times of the offset range at `base`, which was just re-read from the log. Returns the offsets in
    /// that range whose delivery is not complete.
    pub(super) fn reset_page(&mut self, base: i64) -> impl Iterator<Item = i64> + use<> {
        let open = self.edit(base, |entry| {
            entry.waiting = Bits::default();
            entry.next = Vec::new();
            entry.uncached_due_ms = i64::MAX;
            entry.evicted = None;
            entry.open
        });
        self.mark_changed(base);
        open.unwrap_or_default().offsets(base)
    }

    pub(super) fn postpone(&mut self, base: i64, until_ms: i64) {
        self.edit(base, |entry| {
            entry.uncached_due_ms = until_ms;
            entry.evicted = None;
        });
    }

    /// Notes that a ready record was evicted from memory. Its page is read again by `until_ms`.
    pub(super) fn evict(&mut self, key: Key, until_ms: i64) {
        self.edit(key.offset, |entry| {
            entry.evicted = Some(entry.evicted.map_or(key, |first| first.min(key)));
            entry.read_again_by(until_ms);
        });
    }

    pub(super) fn first_evicted(&self) -> Option<Key> {
        self.evicted.first().copied()
    }

    /// Defers a record until it is read from the log again. That read is scheduled for `until_ms` at the latest.
    pub(super) fn read_again(&mut self, offset: i64, until_ms: i64) {
        self.edit(offset, |entry| {
            entry.waiting.set(offset, true);
            entry.read_again_by(until_ms);
        });
    }

    /// Clears all due times, which forces every tracked offset range to be re-read from the log.
    pub(super) fn clear_due_times(&mut self) {
        for entry in self.entries.values_mut() {
            entry.next = Vec::new();
            entry.uncached_due_ms = 0;
        }

        self.timers = self.entries.keys().map(|&base| Timer { due_ms: 0, base }).collect();
        self.changed.extend(self.entries.keys());
    }

    /// Marks the page that contains `offset` as changed, so that it is persisted.
    pub(super) fn mark_changed(&mut self, offset: i64) {
        self.changed.insert(base_of(offset));
    }

    pub(super) fn is_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// The stored form of the changed pages, without their locks. `None` is a page whose records are all finished.
    pub(super) fn take_changed(
        &mut self,
        tried: &BTreeMap<i64, FailedDeliveries>,
    ) -> BTreeMap<i64, Option<Page>> {
        let stored_page = |base: i64, entry: &Entry| Page {
            open: entry.open,
            // If any record is not waiting, a new leader must read the page at once.
            due_ms: if entry.waiting == entry.open { entry.due_ms() } else { 0 },
            tried: tried.range(base..base + PAGE).map(|(offset, tried)| (*offset, *tried)).collect(),
            locks: Vec::new(),
        };

        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|base| (base, self.entries.get(&base).map(|entry| stored_page(base, entry)))).collect()
    }

    /// Modifies the entry whose range contains `offset`, and updates `evicted` and `timers` to match. Removes the entry if
    /// it has no unfinished record left.
    fn edit<T>(&mut self, offset: i64, edit: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let base = base_of(offset);
        let entry = self.entries.get_mut(&base)?;
        let old_timer = Timer { due_ms: entry.due_ms(), base };
        let old_evicted = entry.evicted;

        let result = edit(entry);
        let is_finished = entry.open == Bits::default();

        let new_evicted = if is_finished { None } else { entry.evicted };
        if new_evicted != old_evicted {
            if let Some(key) = old_evicted {
                self.evicted.remove(&key);
            }
            if let Some(key) = new_evicted {
                self.evicted.insert(key);
            }
        }

        if is_finished {
            self.entries.remove(&base);
            self.timers.remove(&old_timer);
        } else if entry.due_ms() != old_timer.due_ms {
            self.timers.remove(&old_timer);
            self.timers.insert(Timer { due_ms: entry.due_ms(), base });
        }
        Some(result)
    }
}
