//! Counts what was deleted before a group read it.
//!
//! A group that has caught up on a transactional topic stands before the last marker. When retention deletes that, the
//! offsets look like those of a loss, so a gap that markers alone can explain is kept apart.

use serde::{Deserialize, Serialize};

/// How many markers are assumed to follow the last record of a partition that may have transactional producers.
pub const MAX_TRAILING_MARKERS: i64 = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    pub records: i64,
    /// Whether `records` includes offsets that may have held no record.
    pub is_upper_bound: bool,
    /// Further offsets, which are few enough to have held only markers.
    pub possible: i64,
}

impl Loss {
    /// Adds deleted offsets that nobody has examined. Up to `max_markers` in all are only a possible loss.
    pub fn add_offsets(&mut self, offsets: i64, max_markers: i64) {
        if offsets <= 0 {
            return;
        }

        self.possible += offsets;
        if self.possible > max_markers {
            self.records += std::mem::take(&mut self.possible);
            self.is_upper_bound = true;
        }
    }
}
