//! Remembers when batches were appended, if their timestamps do not tell.
//!
//! A batch stores no append time. Most producers set the current time, which costs nothing here. For the other batches,
//! and for those from before the log was opened, a bounded list keeps a time that is never earlier than the append.

use std::ops::Range;

use super::Log;

/// A timestamp that is at most this old counts as the time of the append. A span also grows for this long.
const TOLERANCE_MS: i64 = 100;
const MAX_SPANS: usize = 64;

#[derive(Debug)]
struct Span {
    offsets: Range<i64>,
    first_append_ms: i64,
    last_append_ms: i64,
}

#[derive(Debug, Default)]
pub(super) struct LateAppends {
    /// In offset order.
    spans: Vec<Span>,
    /// The records below this offset were there when the log was opened.
    opened_end: i64,
}

impl Log {
    /// When the batch at `offset` was appended, or a later time. `None` if its largest timestamp is no older than that.
    pub fn late_append_ms(&self, offset: i64) -> Option<i64> {
        let of_span = self.state().late_appends.append_ms(offset)?;
        Some(of_span.min(self.appended_ms(offset)))
    }

    /// Whether `late_append_ms` has a time because the append was seen to be late, and not only for lack of knowledge.
    pub fn has_seen_late_append(&self, offset: i64) -> bool {
        let late_appends = &self.state().late_appends;
        offset >= late_appends.opened_end && late_appends.append_ms(offset).is_some()
    }
}

impl LateAppends {
    /// For a log that is opened with the records below `end_offset`.
    pub(super) fn opened(end_offset: i64, last_append_ms: i64) -> Self {
        if end_offset == 0 {
            return Self::default();
        }
        let all = Span { offsets: 0..end_offset, first_append_ms: last_append_ms, last_append_ms };
        Self { spans: vec![all], opened_end: end_offset }
    }

    /// Call this for every batch that is appended.
    pub(super) fn note(&mut self, offsets: Range<i64>, max_timestamp: i64, now_ms: i64) {
        self.forget_from(offsets.start);

        let is_late = max_timestamp >= 0 && max_timestamp < now_ms.saturating_sub(TOLERANCE_MS);
        if !is_late {
            return;
        }

        if let Some(last) = self.spans.last_mut()
            && now_ms.saturating_sub(last.first_append_ms) <= TOLERANCE_MS
        {
            last.offsets.end = offsets.end;
            last.last_append_ms = last.last_append_ms.max(now_ms);
            return;
        }

        if self.spans.len() == MAX_SPANS {
            self.merge_closest(now_ms);
        }
        self.spans.push(Span { offsets, first_append_ms: now_ms, last_append_ms: now_ms });
    }

    fn append_ms(&self, offset: i64) -> Option<i64> {
        let at = self.spans.partition_point(|span| span.offsets.end <= offset);
        let span = self.spans.get(at)?;
        span.offsets.contains(&offset).then_some(span.last_append_ms)
    }

    /// After a truncation, offsets are used again.
    fn forget_from(&mut self, offset: i64) {
        self.opened_end = self.opened_end.min(offset);
        while self.spans.last().is_some_and(|span| span.offsets.start >= offset) {
            self.spans.pop();
        }
        if let Some(last) = self.spans.last_mut() {
            last.offsets.end = last.offsets.end.min(offset);
        }
    }

    /// Merges the two neighbours whose records lose the smallest share of their age by that.
    fn merge_closest(&mut self, now_ms: i64) {
        let lost_share = |at: usize| {
            let first_append_ms = self.spans[at].first_append_ms;
            let lost_ms = self.spans[at + 1].last_append_ms.saturating_sub(first_append_ms);
            let age_ms = now_ms.saturating_sub(first_append_ms).max(1);
            lost_ms as f64 / age_ms as f64
        };
        let closest =
            (0..self.spans.len() - 1).min_by(|one, other| lost_share(*one).total_cmp(&lost_share(*other)));
        let Some(at) = closest else { return };

        let later = self.spans.remove(at + 1);
        let merged = &mut self.spans[at];
        merged.offsets.end = later.offsets.end;
        merged.last_append_ms = merged.last_append_ms.max(later.last_append_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_batch_is_never_older_than_its_append_and_keeps_most_of_its_age() {
        const BATCHES: i64 = 20_000;
        let append_ms = |offset: i64| 1_000_000 + offset * 1000;

        let mut late = LateAppends::default();
        for offset in 0..BATCHES {
            late.note(offset..offset + 1, 0, append_ms(offset));
        }

        assert_eq!(late.spans.len(), MAX_SPANS);
        for offset in 0..BATCHES {
            let error_ms = late.append_ms(offset).unwrap() - append_ms(offset);
            let age_ms = append_ms(BATCHES) - append_ms(offset);
            assert!((0..=age_ms / 3).contains(&error_ms), "{error_ms} of {age_ms} ms");
        }
    }

    #[test]
    fn a_timely_batch_replaces_a_truncated_late_one() {
        let mut late = LateAppends::opened(10, 5000);
        late.note(10..20, 0, 6000);
        late.note(8..12, 7000, 7000);
        assert_eq!([7, 8, 15].map(|offset| late.append_ms(offset)), [Some(5000), None, None]);
    }
}
