//! The part of a manifest that keeps deleted records for `remote.log.delete.delay.ms`, so that they can be brought back.
//!
//! ```text
//!  u8 has retention [ i64 retention.ms | u64 retention.bytes | u32 awaited groups ] | i64 time of the lowering
//!  u32 removals { i64 end offset | i64 time } | the objects, as `pages::Entries`
//! ```
//! Records leave the bucket at once only if this leader has seen them expire, under a retention that nobody has lowered
//! within the delay. Whatever else moves the log start offset may be a mistake.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use log_store::config::LogConfig;

use super::{Corrupt, get_list, manifest::Manifest, object::Row, put_list};

/// The removals of one such period leave the bucket together, which bounds their number.
const PERIOD_MS: i64 = 60_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Removed {
    /// Sorted, and below the log start offset. There may be gaps, and several parts of one object.
    pub(crate) rows: Vec<Row>,
    removals: Vec<Removal>,
    /// As of the manifest's last write. `None` if an older version made that.
    retention: Option<Retention>,
    lowered_ms: Option<i64>,
}

/// When the rows up to an offset were removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Removal {
    end: i64,
    time_ms: i64,
}

/// The settings by which records expire. The largest value is no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retention {
    ms: i64,
    bytes: u64,
    awaited_groups: u32,
}

/// Offsets that this replica has deleted by a retention.
#[derive(Clone, Debug)]
pub(crate) struct Expiry {
    pub(crate) offsets: Range<i64>,
    pub(crate) retention: Retention,
}

/// What decides which records stay.
pub(crate) struct Rules {
    pub(crate) retention: Retention,
    pub(crate) expiry: Option<Expiry>,
    pub(crate) now_ms: i64,
    /// The delay has passed for all that happened up to this time.
    pub(crate) passed_ms: i64,
}

impl Retention {
    pub(crate) fn of(config: &LogConfig) -> Self {
        let applies = config.cleanup_policy.delete && !config.follows_source_start();
        if !applies {
            return Self { ms: i64::MAX, bytes: u64::MAX, awaited_groups: 0 };
        }
        Self {
            ms: config.retention_ms.unwrap_or(i64::MAX),
            bytes: config.retention_bytes.unwrap_or(u64::MAX),
            awaited_groups: config.awaited_groups.len() as u32,
        }
    }

    fn is_lower_than(self, other: Self) -> bool {
        self.ms < other.ms || self.bytes < other.bytes || self.awaited_groups < other.awaited_groups
    }
}

impl Expiry {
    /// Joins this to an earlier expiry that it continues.
    pub(crate) fn after(mut self, earlier: Option<Self>) -> Self {
        if let Some(earlier) = earlier
            && earlier.retention == self.retention
            && (earlier.offsets.start..=earlier.offsets.end).contains(&self.offsets.start)
        {
            self.offsets.start = earlier.offsets.start;
        }
        self
    }
}

impl Removed {
    /// Keeps nothing, and lets records expire by this retention from now on.
    pub(crate) fn purged(retention: Retention) -> Self {
        Self { retention: Some(retention), ..Self::default() }
    }

    /// What the manifest that follows `before` must keep, if its log start offset is `log_start`.
    pub(crate) fn after(before: &Manifest, log_start: i64, rules: &Rules) -> Self {
        let mut removed = before.removed.clone();
        let gone = before.log_start..log_start.min(before.end);
        if !gone.is_empty() && !removed.has_expired(&gone, rules) {
            for row in before.rows_in(gone.clone()) {
                removed.rows.push(Row { base: row.base.max(gone.start), end: row.end.min(gone.end), ..*row });
            }
            removed.removals.pop_if(|last| {
                last.time_ms / PERIOD_MS == rules.now_ms / PERIOD_MS && last.time_ms > rules.passed_ms
            });
            removed.removals.push(Removal { end: gone.end, time_ms: rules.now_ms });
        }

        if removed.retention.is_some_and(|earlier| rules.retention.is_lower_than(earlier)) {
            removed.lowered_ms = Some(rules.now_ms);
        }
        removed.retention = Some(rules.retention);

        removed.drop_passed(rules.passed_ms);
        removed.drop_from(log_start);
        removed
    }

    /// Whether the manifest must be written although its objects are unchanged.
    pub(crate) fn is_outdated(&self, retention: Retention, passed_ms: i64) -> bool {
        self.retention != Some(retention)
            || self.removals.first().is_some_and(|first| first.time_ms <= passed_ms)
    }

    /// Makes what expires within the delay stay, as after a lowered retention.
    pub(super) fn note_lowering(&mut self, now_ms: i64) {
        self.lowered_ms = Some(now_ms);
    }

    /// When the first of the rows were removed.
    pub(crate) fn first_ms(&self) -> Option<i64> {
        self.removals.first().map(|first| first.time_ms)
    }

    fn has_expired(&self, offsets: &Range<i64>, rules: &Rules) -> bool {
        let (Some(known), Some(expiry)) = (self.retention, &rules.expiry) else { return false };
        let is_covered = expiry.offsets.start <= offsets.start && offsets.end <= expiry.offsets.end;
        let was_lowered = self.lowered_ms.is_some_and(|lowered_ms| lowered_ms > rules.passed_ms);
        is_covered && !was_lowered && !expiry.retention.is_lower_than(known)
    }

    fn drop_passed(&mut self, passed_ms: i64) {
        let count = self.removals.iter().take_while(|removal| removal.time_ms <= passed_ms).count();
        if let Some(last) = self.removals.drain(..count).next_back() {
            self.rows.retain(|row| row.end > last.end);
        }
    }

    /// A log that has missed a trim, as the winner of an unclean election may, has those records again.
    fn drop_from(&mut self, log_start: i64) {
        self.rows.truncate(self.rows.partition_point(|row| row.base < log_start));
        let Some(last) = self.rows.last_mut() else { return self.removals.clear() };
        last.end = last.end.min(log_start);

        self.removals.truncate(self.removals.partition_point(|removal| removal.end < last.end) + 1);
        if let Some(removal) = self.removals.last_mut() {
            removal.end = last.end;
        }
    }

    /// Writes all but the rows.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.put_u8(self.retention.is_some().into());
        if let Some(retention) = self.retention {
            out.put_i64(retention.ms);
            out.put_u64(retention.bytes);
            out.put_u32(retention.awaited_groups);
        }
        out.put_i64(self.lowered_ms.unwrap_or(-1));
        put_list(out, &self.removals, |removal, out| {
            out.put_i64(removal.end);
            out.put_i64(removal.time_ms);
        });
    }

    pub(super) fn get(bytes: &mut Bytes) -> Result<Self, Corrupt> {
        let mut removed = Self::default();
        if bytes.try_get_u8()? != 0 {
            removed.retention = Some(Retention {
                ms: bytes.try_get_i64()?,
                bytes: bytes.try_get_u64()?,
                awaited_groups: bytes.try_get_u32()?,
            });
        }
        removed.lowered_ms = Some(bytes.try_get_i64()?).filter(|ms| *ms >= 0);
        removed.removals = get_list(bytes, |entry| {
            Ok(Removal { end: entry.try_get_i64()?, time_ms: entry.try_get_i64()? })
        })?;
        Ok(removed)
    }
}
