//! Order by priority in a backlog of any length (`Policy::reads_backlog`).
//!
//! The queue reads to the end of the log, but keeps only the records in memory that come first. It evicts the others:
//! their page remembers the first of them in the order of delivery, and is read again shortly before that one's turn.

use std::ops::Range;

use super::{Queue, RecordMeta, pages::base_of, ready::Key};
use crate::share::PAGE;

/// The window for records that have a priority. It is large because their pages may be read again for each priority.
const MAX_PRIORITIZED: usize = 100_000;
/// A page is read again once fewer records than this come before its first evicted one.
const MIN_AHEAD: usize = 1024;
/// An evicted record expires this late, so that its page is not read again for each record.
const EXPIRY_SLACK_MS: i64 = 1000;

impl Queue {
    /// The next record to deliver, unless it has to be read again.
    pub(super) fn first_ready(&self) -> Option<(&Key, &RecordMeta)> {
        let (key, record) = self.ready.first_key_value()?;
        let follows_evicted = self.pages.first_evicted().is_some_and(|evicted| evicted < *key);
        if follows_evicted { None } else { Some((key, record)) }
    }

    /// The page whose evicted records are needed soon.
    pub(super) fn wanted_again(&self) -> Option<Range<i64>> {
        let evicted = self.pages.first_evicted()?;

        let are_all_ahead = self.ready.last_key_value().is_none_or(|(last, _)| *last < evicted);
        let ahead = if are_all_ahead {
            self.ready.len()
        } else {
            self.ready.range(..evicted).take(MIN_AHEAD).count()
        };

        (ahead < MIN_AHEAD).then(|| self.known_part_of_page(base_of(evicted.offset)))
    }

    /// Evicts the ready records that come last, until the others fit in the window.
    pub(super) fn evict_excess(&mut self) {
        // The window leaves room for a page that is read again.
        let window = self.policy.lookahead + MIN_AHEAD + PAGE as usize;

        while self.policy.reads_backlog && self.ready.len() > window {
            let Some((&key, last)) = self.ready.last_key_value() else { break };
            if last.priority > 0 && self.ready.len() <= MAX_PRIORITIZED {
                break;
            }

            let expiry_ms = last.expiry().map_or(i64::MAX, |ms| ms.saturating_add(EXPIRY_SLACK_MS));
            self.ready.remove(&key);
            self.pages.evict(key, expiry_ms);
        }
    }
}
