//! Queues: what a share group has done with the records of a partition (KIP-932).
//!
//! ```text
//!  partition's leader                                   group's coordinator
//!  [`queue::Queue`]: locks, delays, priorities  ── [`Progress`] ──>  [`ledger::Ledger`]: records of `__consumer_offsets`
//! ```
//! Progress is an offset up to which the log was read, and one bit for each record below it that is not finished. The bits are kept in
//! pages, and a page without any is dropped. So a record that waits for a month costs one page, however many pass it meanwhile.
//! Locks are not stored: a new leader delivers all unfinished records again.

pub mod ledger;
pub mod queue;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

/// Offsets in a page.
const PAGE: i64 = 1024;

/// One bit for each offset of a page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Bits([u64; PAGE as usize / 64]);

impl Bits {
    fn has(&self, offset: i64) -> bool {
        self.0[offset.rem_euclid(PAGE) as usize / 64] >> (offset & 63) & 1 == 1
    }

    fn set(&mut self, offset: i64, is_set: bool) {
        let word = &mut self.0[offset.rem_euclid(PAGE) as usize / 64];
        *word = *word & !(1 << (offset & 63)) | u64::from(is_set) << (offset & 63);
    }

    fn count(&self) -> i64 {
        self.0.iter().map(|word| i64::from(word.count_ones())).sum()
    }

    /// The offsets that are set in the page that begins at `base`.
    fn offsets(self, base: i64) -> impl Iterator<Item = i64> {
        (base..base.saturating_add(PAGE)).filter(move |offset| self.has(*offset))
    }
}

/// The unfinished records among 1,024 offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    open: Bits,
    /// None of them is due before this time.
    due_ms: i64,
    /// Those that were delivered before, by offset.
    tried: Vec<(i64, Tried)>,
}

/// What became of the deliveries of an unfinished record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Tried {
    count: i16,
    /// When it is due again.
    due_ms: i64,
    /// Why it is on its way to the dead letters, if it is.
    cause: Option<Cause>,
}

/// Why the last delivery of a record failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// Its reader rejected it.
    Rejected,
    /// Its reader gave it back.
    Released,
    /// Its lock ran out.
    Expired,
    /// Its reader's session ended.
    Abandoned,
}

/// The progress of a queue, or a change of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The first offset that was never looked at.
    end: i64,
    /// The setting with which the pages' times were computed.
    delay_ms: i64,
    /// By first offset; `None` where all records are finished now.
    pages: BTreeMap<i64, Option<Page>>,
    /// How many records have gone to the dead letters.
    #[serde(deserialize_with = "or_default")]
    dead_lettered: u64,
}

/// Reads a last field that earlier versions do not write. They ignore the bytes behind the fields that they know.
///
/// # Errors
/// None.
pub fn or_default<'a, D: Deserializer<'a>, T: Default + Deserialize<'a>>(field: D) -> Result<T, D::Error> {
    Ok(T::deserialize(field).unwrap_or_default())
}
