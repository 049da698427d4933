//! Queues: the delivery state of a partition's records for a share group (a share partition in KIP-932).
//!
//! ```text
//!  partition leader                                  group coordinator
//!  Queue: locks, delays, priorities ── Progress ──>  Ledger: records in __consumer_offsets
//! ```
//! `Progress` is the offset up to which the log has been read, plus one bit for each unfinished record
//! below it, meaning one not yet accepted, dead-lettered or dropped. The bits are grouped in pages, and
//! empty pages are removed, so a record delayed for a month costs one page however many records overtake
//! it. A page also stores the acquisition locks of consumers that have no share session, which a new leader restores. It
//! redelivers all other unfinished records.

pub mod ledger;
pub mod queue;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

/// Delivery state is stored in fixed-size ranges of offsets, called pages. This is the number of offsets in each.
const PAGE: i64 = 1024;

/// A bitmap over a range of `PAGE` consecutive offsets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Bits([u64; PAGE as usize / 64]);

impl Bits {
    /// The index of the word that holds the bit of `offset`.
    fn word_index(offset: i64) -> usize {
        offset.rem_euclid(PAGE) as usize / 64
    }

    fn has(&self, offset: i64) -> bool {
        let mask = 1 << (offset & 63);
        self.0[Self::word_index(offset)] & mask != 0
    }

    fn set(&mut self, offset: i64, is_set: bool) {
        let word = &mut self.0[Self::word_index(offset)];
        let mask = 1 << (offset & 63);
        if is_set {
            *word |= mask;
        } else {
            *word &= !mask;
        }
    }

    fn count(&self) -> i64 {
        self.0.iter().map(|word| i64::from(word.count_ones())).sum()
    }

    /// The offsets whose bits are set, given that bit 0 stands for offset `base`.
    fn offsets(self, base: i64) -> impl Iterator<Item = i64> {
        (base..base.saturating_add(PAGE)).filter(move |offset| self.has(*offset))
    }
}

/// The persisted delivery state of one range of 1,024 offsets. It tracks the records in that range whose delivery is
/// not complete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    open: Bits,
    /// No record in this offset range is due for delivery before this time.
    due_ms: i64,
    /// The records with failed delivery attempts, in offset order.
    tried: Vec<(i64, FailedDeliveries)>,
    /// Serialized after the enclosing value, where older versions ignore it. See [`ProgressWithLocks`].
    #[serde(skip)]
    locks: Vec<StoredLocks>,
}

/// The locks that one consumer acquired or renewed together, within one page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredLocks {
    owner: String,
    until_ms: i64,
    /// `None` for the group's lock duration.
    duration_ms: Option<i64>,
    /// Offsets relative to the page's base offset.
    offsets: Vec<u16>,
}

/// The serialized form of a [`Progress`] that includes its locks: one list for each page that is not `None`, in order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProgressWithLocks(Progress, Vec<Vec<StoredLocks>>);

impl From<Progress> for ProgressWithLocks {
    fn from(mut progress: Progress) -> Self {
        let locks =
            progress.pages.values_mut().flatten().map(|page| std::mem::take(&mut page.locks)).collect();
        Self(progress, locks)
    }
}

impl From<ProgressWithLocks> for Progress {
    fn from(ProgressWithLocks(mut progress, locks): ProgressWithLocks) -> Self {
        for (page, page_locks) in progress.pages.values_mut().flatten().zip(locks) {
            page.locks = page_locks;
        }
        progress
    }
}

/// Tracks the failed attempts to deliver one record, until that record's delivery is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FailedDeliveries {
    count: i16,
    /// When the record is due for redelivery, or `TIME_TO_LIVE` or `OVERFLOW`.
    due_ms: i64,
    /// The cause of the final failure, if the record is waiting to be dead-lettered.
    cause: Option<Cause>,
}

impl FailedDeliveries {
    /// The stored form of [`Cause::TimeToLive`], after `count` failed deliveries.
    fn past_time_to_live(count: i16) -> Self {
        Self { count, due_ms: TIME_TO_LIVE, cause: Some(Cause::Expired) }
    }

    /// The stored form of [`Cause::Overflow`], after `count` failed deliveries.
    fn overflowed(count: i16) -> Self {
        Self { count, due_ms: OVERFLOW, cause: Some(Cause::Expired) }
    }

    fn final_cause(&self) -> Option<Cause> {
        match self.due_ms {
            TIME_TO_LIVE => Some(Cause::TimeToLive),
            OVERFLOW => Some(Cause::Overflow),
            _ => self.cause,
        }
    }
}

/// Why the last delivery of a record failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The consumer rejected the record.
    Rejected,
    /// The consumer released the record.
    Released,
    /// The acquisition lock expired.
    Expired,
    /// The consumer's session ended.
    Abandoned,
    /// The record's time to live (TTL) has passed. Stored as `Expired` with the due time `TIME_TO_LIVE`, which older
    /// versions can read.
    TimeToLive,
    /// The record was the oldest in a queue that is too long. Stored as `Expired` with the due time `OVERFLOW`.
    Overflow,
}

/// The values of `FailedDeliveries::due_ms` that stand for [`Cause::TimeToLive`] and [`Cause::Overflow`].
const TIME_TO_LIVE: i64 = -1;
const OVERFLOW: i64 = -2;

/// The persisted delivery state of a queue, or an incremental update to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The first offset that the queue has not read from the log.
    end: i64,
    /// The default delivery delay that was used to compute the due times in `pages`.
    delay_ms: i64,
    /// The state of each range of 1,024 offsets, keyed by base offset. `None` means that all deliveries in the range
    /// are complete, so its stored state is to be deleted.
    pages: BTreeMap<i64, Option<Page>>,
    /// Number of records written to the dead-letter topic.
    #[serde(deserialize_with = "or_default")]
    dead_lettered: u64,
}

impl Progress {
    pub fn has_locks(&self) -> bool {
        self.pages.values().flatten().any(|page| !page.locks.is_empty())
    }
}

/// Deserializes a trailing field that older broker versions do not write, using the default if it is absent. Those
/// versions can still read the record, because they ignore trailing bytes.
///
/// # Errors
/// Never fails.
pub fn or_default<'a, D: Deserializer<'a>, T: Default + Deserialize<'a>>(field: D) -> Result<T, D::Error> {
    Ok(T::deserialize(field).unwrap_or_default())
}
