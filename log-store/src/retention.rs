//! Decides which segments a log may remove, by time and by size.
//!
//! ```text
//! oldest [ old ][ old ][ young ][ old ][ active ]
//!         delete delete stop here
//! ```
//! Whole segments are removed, oldest first, until one has to be kept. The age of a segment is measured from the later of
//! its largest record timestamp and its last append. Kafka uses record timestamps alone, and empties a topic filled with
//! last year's events after five minutes.

use crate::{config::LogConfig, segment::SegmentSummary};

/// The log start offset after retention: the end offset of the last segment that `config` allows to be deleted. `None`
/// if everything is kept. Nothing at or above `high_watermark` is removed, nor anything within `dedupe.window.ms`.
///
/// Time-based retention may also remove the active segment, which the caller closes first. Size-based retention keeps
/// the active segment, and always leaves at least `retention.bytes`.
pub fn retention_start(
    segments: &[SegmentSummary],
    config: &LogConfig,
    high_watermark: i64,
    now_ms: i64,
) -> Option<i64> {
    if !config.cleanup_policy.delete {
        return None;
    }

    let mut start = None;
    let mut remaining_bytes: u64 = segments.iter().map(|segment| segment.size).sum();
    for segment in segments {
        let is_empty = segment.first_index.is_none();
        let is_deduplicating =
            config.has_key_index && now_ms.saturating_sub(segment.last_append_ms) <= config.dedupe_window_ms;
        if is_empty || is_deduplicating || segment.end_offset > high_watermark {
            break;
        }

        remaining_bytes = remaining_bytes.saturating_sub(segment.size);
        let is_surplus =
            !segment.active && config.retention_bytes.is_some_and(|retained| remaining_bytes >= retained);
        if !is_surplus && !is_expired(segment, config, now_ms) {
            break;
        }
        start = Some(segment.end_offset);
    }
    start
}

fn is_expired(segment: &SegmentSummary, config: &LogConfig, now_ms: i64) -> bool {
    let latest_ms = segment.largest_timestamp.max(segment.last_append_ms);
    config.retention_ms.is_some_and(|retention_ms| now_ms.saturating_sub(latest_ms) > retention_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::CleanupPolicy;

    const HOUR: i64 = 3_600_000;
    const NOW: i64 = 1_000 * HOUR;

    /// Builds segments of 10 records and 100 bytes each. `ages` gives each segment's (largest timestamp, last append
    /// time), in hours before now. The last segment is the active one.
    fn segments(ages: &[(i64, i64)]) -> Vec<SegmentSummary> {
        let summary = |(at, &(timestamp, append)): (usize, &(i64, i64))| SegmentSummary {
            base_offset: at as i64 * 10,
            end_offset: at as i64 * 10 + 10,
            first_index: Some(at as u64 * 10),
            size: 100,
            largest_timestamp: NOW - timestamp * HOUR,
            last_append_ms: NOW - append * HOUR,
            active: at + 1 == ages.len(),
        };
        ages.iter().enumerate().map(summary).collect()
    }

    fn config(retention_hours: Option<i64>, retention_bytes: Option<u64>) -> LogConfig {
        LogConfig {
            retention_ms: retention_hours.map(|hours| hours * HOUR),
            retention_bytes,
            ..LogConfig::default()
        }
    }

    fn start(ages: &[(i64, i64)], config: &LogConfig) -> Option<i64> {
        retention_start(&segments(ages), config, i64::MAX, NOW)
    }

    #[test]
    fn deletion_stops_at_the_first_unexpired_segment() {
        let day = config(Some(24), None);
        assert_eq!(start(&[(30, 30), (25, 25), (23, 23), (30, 30), (1, 1)], &day), Some(20));
        assert_eq!(start(&[(30, 30), (25, 25)], &day), Some(20));
        assert_eq!(start(&[(24, 24), (1, 1)], &day), None);
        assert_eq!(start(&[(-5, 30), (30, 30), (30, 30)], &day), None);
        assert_eq!(start(&[(30, 30), (25, 25)], &config(None, None)), None);
        assert_eq!(start(&[(0, 0)], &config(Some(0), None)), None);
        assert_eq!(start(&[(1, 1)], &config(Some(0), None)), Some(10));
    }

    #[test]
    fn old_timestamps_are_retained_by_append_time() {
        let day = config(Some(24), None);
        assert_eq!(start(&[(9000, 1), (9000, 0)], &day), None);
        assert_eq!(start(&[(9000, 25), (9000, 0)], &day), Some(10));
    }

    #[test]
    fn size_retention_keeps_at_least_retention_bytes() {
        let ages = [(1, 1); 5];
        for (bytes, expected) in
            [(500, None), (401, None), (400, Some(10)), (399, Some(10)), (300, Some(20)), (0, Some(40))]
        {
            assert_eq!(start(&ages, &config(None, Some(bytes))), expected, "{bytes} bytes");
        }
        assert_eq!(start(&[(30, 30), (1, 1), (1, 1)], &config(Some(24), Some(100))), Some(20));
    }

    #[test]
    fn an_indexed_topic_keeps_its_deduplication_window() {
        let indexed =
            LogConfig { has_key_index: true, dedupe_window_ms: 2 * HOUR, ..config(Some(0), Some(0)) };
        assert_eq!(start(&[(3, 3), (1, 1), (1, 1)], &indexed), Some(10));
    }

    #[test]
    fn retention_respects_high_watermark_policy_and_empty_logs() {
        let day = config(Some(24), None);
        let old = segments(&[(30, 30), (30, 30), (30, 30)]);
        assert_eq!(retention_start(&old, &day, 19, NOW), Some(10));
        assert_eq!(retention_start(&old, &day, 9, NOW), None);
        let compact =
            LogConfig { cleanup_policy: CleanupPolicy { delete: false, compact: true }, ..day.clone() };
        assert_eq!(retention_start(&old, &compact, 30, NOW), None);
        let empty = [SegmentSummary { first_index: None, end_offset: 0, size: 0, active: true, ..old[0] }];
        assert_eq!(retention_start(&empty, &day, 0, NOW), None);
        assert_eq!(retention_start(&[], &day, 0, NOW), None);
    }
}
