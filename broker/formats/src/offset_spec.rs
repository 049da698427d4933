//! The offset grammar of `-o` and `--to`: where to start reading and where to stop.
//!
//! ```text
//! start | end            the log start offset | the end offset when the command starts
//!                        (also earliest, beginning, oldest | latest, newest)
//! 10                     from offset 10             10:20   up to 20, exclusive      :20   from the start up to 20
//! +10 | -5               10 after the start | the last 5 of each partition
//! :end                   from the start to the end offset when the command starts
//! @TIME                  from the first record at or after TIME
//! @TIME:TIME  @:TIME     records with timestamps from the first TIME up to the second, exclusive
//! TIME                   2026-02-14 | 2026-02-14T09:00[:SS[.mmm]]Z | ms (13 digits) | s (10 digits) | 09:00 | now
//!                        | -48h | 48h ago | 1h (as the second TIME: after the first) | end
//! ```
//! All bounds are per partition; the grammar extends rpk's. The `@` may be left out where what follows can only be a time, and
//! may be repeated before the second one. Nobody pads an offset with a zero, so `08:30` and `8:00` are times. `10:20` is a
//! range for `OffsetSpec`, and a time for `Bound::parse`, which takes no ranges.

use std::fmt;

use crate::{
    quantity::whole_number,
    time::{
        Instant, LocalTime, Rfc3339, TYPED_TIME_FORMS, TimeOfDay, from_epoch, not_a_time, parse_duration,
        parse_time,
    },
    time_zone::TimeZone,
};

/// One end of a range, resolved against each partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound {
    /// The log start offset.
    Start,
    /// The high watermark when the command starts.
    End,
    /// An exact offset.
    Offset(i64),
    /// This many records after the log start offset.
    AfterStart(i64),
    /// This many records before the high watermark.
    BeforeEnd(i64),
    /// The first record at or after this time (epoch milliseconds), or the end of the log if there is none.
    Time(i64),
}

impl Bound {
    /// Parses a single position. A time without a zone is in `zone`. The returned flag is true if UTC was assumed.
    pub fn parse(text: &str, now_ms: i64, zone: &TimeZone) -> Result<(Self, bool), String> {
        if let Some(bound) = parse_bound(text) {
            return Ok((bound, false));
        }
        if let Some(time) = parse_time(text, now_ms, zone) {
            return Ok((Self::Time(time.ms), time.utc_assumed()));
        }

        if OffsetSpec::parse(text, now_ms).is_ok() {
            return Err("expected a single position, not a range".to_owned());
        }
        Err(not_a_position(text))
    }

    /// Whether this is a time that has yet to come, and not just the "now" of a clock that is a little ahead.
    pub fn is_in_future(self, now_ms: i64) -> bool {
        const MAX_SKEW_MS: i64 = 5_000;
        matches!(self, Self::Time(time_ms) if time_ms > now_ms.saturating_add(MAX_SKEW_MS))
    }

    /// Tells a user what was understood. A time is shown in `zone`.
    pub fn describe(self, zone: &TimeZone) -> String {
        let offsets =
            |count: i64| if count == 1 { "1 offset".to_owned() } else { format!("{count} offsets") };
        match self {
            Self::Start => "the start".to_owned(),
            Self::End => "the end".to_owned(),
            Self::Offset(offset) => format!("offset {offset}"),
            Self::AfterStart(count) => format!("{} after the start", offsets(count)),
            Self::BeforeEnd(count) => format!("{} before the end", offsets(count)),
            Self::Time(ms) => LocalTime(ms, zone).to_string(),
        }
    }

    /// The offset in a log that holds `start..end`. `by_time` is the result of looking up a [`Bound::Time`], which is
    /// negative if no record is that new. An exact offset is returned unchanged, even if it is out of range.
    pub fn resolve(self, (start, end): (i64, i64), by_time: i64) -> i64 {
        match self {
            Self::Start => start,
            Self::Time(_) if by_time >= 0 => by_time,
            Self::End | Self::Time(_) => end,
            Self::Offset(offset) => offset,
            Self::AfterStart(count) => start.saturating_add(count).min(end),
            Self::BeforeEnd(count) => end.saturating_sub(count).max(start),
        }
    }
}

/// Writes the position so that it means the same at any time and in any zone.
impl fmt::Display for Bound {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Start => write!(formatter, "start"),
            Self::End => write!(formatter, "end"),
            Self::Offset(offset) => write!(formatter, "{offset}"),
            Self::AfterStart(count) => write!(formatter, "+{count}"),
            Self::BeforeEnd(count) => write!(formatter, "-{count}"),
            Self::Time(ms) => write!(formatter, "@{}", Rfc3339(ms)),
        }
    }
}

/// A range to read, applied to each partition separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetSpec {
    /// Inclusive start.
    pub from: Bound,
    /// Exclusive end, or `None` for an unbounded read.
    pub to: Option<Bound>,
}

impl OffsetSpec {
    /// Parses the grammar in the module documentation. Relative times are based on `now_ms`. The returned flag is true
    /// if a time had no zone and UTC was assumed.
    pub fn parse(text: &str, now_ms: i64) -> Result<(Self, bool), String> {
        if text.starts_with('@') || is_padded_time(text) {
            let times = text.strip_prefix('@').unwrap_or(text);
            return parse_times(times, now_ms).unwrap_or_else(|| Err(not_a_time(times)));
        }
        let (from, to) = match text.split_once(':') {
            None => (text, None),
            Some((from, to)) => (from, Some(to)),
        };
        let bound = |part: &str| parse_bound(part).ok_or_else(|| not_a_position(text));
        let bounds = || -> Result<(Bound, Option<Bound>), String> {
            let from = match from {
                "" if to.is_some_and(|to| !to.is_empty()) => Bound::Start,
                _ => bound(from)?,
            };
            Ok((from, to.filter(|to| !to.is_empty()).map(bound).transpose()?))
        };
        let (from, to) = match bounds() {
            Ok(bounds) => bounds,
            // The text is not a valid offset, so it can be parsed as a time without ambiguity, even though it lacks the
            // `@` prefix.
            Err(reason) => return parse_times(text, now_ms).unwrap_or(Err(reason)),
        };
        if let (Bound::Offset(from), Some(Bound::Offset(to))) = (from, to)
            && to < from
        {
            return Err(format!(
                "the range ends at {to}, before it starts at {from}{}",
                time_of_day_hint(text)
            ));
        }
        Ok((Self { from, to }, false))
    }

    /// The start and exclusive end timestamps, if the range ends at a time; otherwise `(None, None)`.
    pub fn times(&self) -> (Option<i64>, Option<i64>) {
        match (self.from, self.to) {
            (Bound::Time(from), Some(Bound::Time(to))) => (Some(from), Some(to)),
            (_, Some(Bound::Time(to))) => (None, Some(to)),
            _ => (None, None),
        }
    }
}

/// Suggests the `@TIME` form for an out-of-range offset that looks like an epoch timestamp.
pub fn timestamp_hint(offset: i64) -> Option<String> {
    from_epoch(offset).map(|ms| format!("@{offset}, which is the time {}", Rfc3339(ms)))
}

/// Whether `text` is a time of day that no pair of numbers would be written as, such as `01:30` or `8:00`.
pub fn is_padded_time(text: &str) -> bool {
    TimeOfDay::parse(text).is_some() && text.split(':').any(|part| part.len() == 2 && part.starts_with('0'))
}

/// The end of an error message about a range such as `20:10`, which may have been meant as a time. Otherwise it is empty.
pub fn time_of_day_hint(range: &str) -> String {
    match TimeOfDay::parse(range) {
        Some(_) => format!("; for the time of day, write @{range}"),
        None => String::new(),
    }
}

fn not_a_position(text: &str) -> String {
    format!(
        "'{text:.100}' is not a valid offset or time; use start, end, an offset, +N, -N, or a time such as {TYPED_TIME_FORMS}"
    )
}

fn parse_bound(text: &str) -> Option<Bound> {
    match text {
        "start" | "earliest" | "beginning" | "oldest" => Some(Bound::Start),
        "end" | "latest" | "newest" => Some(Bound::End),
        _ => match text.split_at_checked(1)? {
            ("+", rest) => whole_number(rest).map(Bound::AfterStart),
            ("-", rest) => whole_number(rest).map(Bound::BeforeEnd),
            _ => whole_number(text).map(Bound::Offset),
        },
    }
}

/// Parses a time or a time range; `None` if the text is neither. Times can contain colons, so every colon is tried as
/// the separator.
fn parse_times(text: &str, now_ms: i64) -> Option<Result<(OffsetSpec, bool), String>> {
    /// No range is longer. The limit bounds the work, which is quadratic.
    const MAX_BYTES: usize = 200;
    if text.len() > MAX_BYTES {
        return None;
    }

    let utc = TimeZone::UTC;
    if let Some(from) = parse_time(text, now_ms, &utc) {
        return Some(Ok((OffsetSpec { from: Bound::Time(from.ms), to: None }, from.utc_assumed())));
    }
    for (colon, _) in text.match_indices(':') {
        let (from, to) = (&text[..colon], &text[colon + 1..]);
        let to = to.strip_prefix('@').unwrap_or(to);
        let from = match from {
            "" => None,
            _ => match parse_time(from, now_ms, &utc) {
                Some(from) => Some(from),
                None => continue,
            },
        };
        // A time of day or a duration counts from the start of the range.
        let behind = || {
            if let Some(time_of_day) = TimeOfDay::parse(to) {
                return time_of_day.next(from?.ms, &utc);
            }
            let ms = from.map_or(now_ms, |from| from.ms).checked_add(parse_duration(to)?)?;
            Some(Instant::exact(ms))
        };
        let (to_bound, to) = match to {
            "" if from.is_some() => (None, None),
            "end" | "latest" | "newest" => (Some(Bound::End), None),
            _ => match behind().or_else(|| parse_time(to, now_ms, &utc)) {
                Some(to) => (Some(Bound::Time(to.ms)), Some(to)),
                None => continue,
            },
        };
        if let (Some(from), Some(to)) = (from, to)
            && to.ms < from.ms
        {
            return Some(Err("the range ends before it starts".to_owned()));
        }
        let utc_assumed = [from, to].into_iter().flatten().any(|time| time.utc_assumed());
        let from = from.map_or(Bound::Start, |from| Bound::Time(from.ms));
        return Some(Ok((OffsetSpec { from, to: to_bound }, utc_assumed)));
    }
    None
}

/// The argument of `group seek --to`, applied to each of the group's partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeekTarget {
    /// A position in the log, independent of the committed offset.
    Bound(Bound),
    /// A signed number of records relative to the committed offset.
    Shift(i64),
}

impl SeekTarget {
    /// Parses `start`, `end`, `@TIME` (or a bare time), an offset, or `+N` and `-N` relative to the committed offset.
    /// The returned flag is true if a time had no zone and UTC was assumed.
    pub fn parse(text: &str, now_ms: i64) -> Result<(Self, bool), String> {
        let (position, utc_assumed) = Bound::parse(text, now_ms, &TimeZone::UTC)?;
        let target = match position {
            Bound::AfterStart(count) => Self::Shift(count),
            Bound::BeforeEnd(count) => Self::Shift(-count),
            bound => Self::Bound(bound),
        };
        Ok((target, utc_assumed))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: i64 = 1_800_000_000_000;
    const HOUR: i64 = 3_600_000;

    fn spec(text: &str) -> (Bound, Option<Bound>) {
        let (spec, _) = OffsetSpec::parse(text, NOW).unwrap_or_else(|error| panic!("{text}: {error}"));
        (spec.from, spec.to)
    }

    #[test]
    fn offsets() {
        assert_eq!(spec("start"), (Bound::Start, None));
        assert_eq!(spec("end"), (Bound::End, None));
        assert_eq!(spec(":end"), (Bound::Start, Some(Bound::End)));
        assert_eq!(spec("start:end"), (Bound::Start, Some(Bound::End)));
        assert_eq!(spec("+10"), (Bound::AfterStart(10), None));
        assert_eq!(spec("-5"), (Bound::BeforeEnd(5), None));
        assert_eq!(spec("-5:end"), (Bound::BeforeEnd(5), Some(Bound::End)));
        assert_eq!(spec("10"), (Bound::Offset(10), None));
        assert_eq!(spec("10:"), (Bound::Offset(10), None));
        assert_eq!(spec(":20"), (Bound::Start, Some(Bound::Offset(20))));
        assert_eq!(spec("10:20"), (Bound::Offset(10), Some(Bound::Offset(20))));
        for (text, bound) in [
            ("earliest", Bound::Start),
            ("beginning", Bound::Start),
            ("oldest", Bound::Start),
            ("latest", Bound::End),
            ("newest", Bound::End),
        ] {
            assert_eq!(spec(text), (bound, None), "{text}");
        }
        assert_eq!(spec("earliest:latest"), (Bound::Start, Some(Bound::End)));
    }

    #[test]
    fn times() {
        let day = 1_771_027_200_000; // 2026-02-14
        assert_eq!(spec("@2026-02-14"), (Bound::Time(day), None));
        assert_eq!(spec("@2026-02-14:1h"), (Bound::Time(day), Some(Bound::Time(day + HOUR))));
        assert_eq!(
            spec("@2026-02-14T09:00Z:2026-02-14T10:30:00Z"),
            (Bound::Time(day + 9 * HOUR), Some(Bound::Time(day + 10 * HOUR + HOUR / 2)))
        );
        assert_eq!(spec("@-48h:-24h"), (Bound::Time(NOW - 48 * HOUR), Some(Bound::Time(NOW - 24 * HOUR))));
        assert_eq!(spec("@-1m:end"), (Bound::Time(NOW - 60_000), Some(Bound::End)));
        assert_eq!(spec("@:-1h"), (Bound::Start, Some(Bound::Time(NOW - HOUR))));
        assert_eq!(spec("@1700000000000"), (Bound::Time(1_700_000_000_000), None));
        assert_eq!(spec("@1700000000:"), (Bound::Time(1_700_000_000_000), None));
        let two_hours = (Bound::Time(day + 9 * HOUR), Some(Bound::Time(day + 11 * HOUR)));
        for text in [
            "@2026-02-14T09:00Z:2026-02-14T11:00Z",
            "@2026-02-14T09:00Z:@2026-02-14T11:00Z",
            "2026-02-14T09:00Z:@2026-02-14T11:00Z",
            "2026-02-14T09:00Z:2026-02-14T11:00Z",
            "@2026-02-14 10:00+01:2026-02-14 11:00+00",
            "@2026-02-14T10:00+01:00:2026-02-14T12:00:00+0100",
            "@2026-02-14T09:00:2h",
        ] {
            assert_eq!(spec(text), two_hours, "{text}");
        }
        assert_eq!(spec("-48h:-24h"), spec("@-48h:-24h"));
        assert_eq!(spec("@2026-02-14:latest"), (Bound::Time(day), Some(Bound::End)));
    }

    #[test]
    fn times_of_day_are_not_taken_for_offsets() {
        // `NOW` is 08:00 UTC.
        let early = Bound::Time(NOW - 13 * HOUR / 2);
        for text in ["01:30", "@1:30", "6h30m ago", "@6.5 hours ago"] {
            assert_eq!(spec(text), (early, None), "{text}");
        }
        assert_eq!(spec("8:00"), spec("08:00"));
        assert_eq!(spec("@1:30:9:00"), (early, Some(Bound::Time(NOW + HOUR))));
        assert_eq!(spec("6h30m ago:now"), (early, Some(Bound::Time(NOW))));

        assert_eq!(spec("1:30"), (Bound::Offset(1), Some(Bound::Offset(30))));
        assert_eq!(Bound::parse("1:30", NOW, &TimeZone::UTC), Ok((early, true)));
        assert!(OffsetSpec::parse("20:10", NOW).unwrap_err().contains("write @20:10"));
    }

    #[test]
    fn time_without_a_zone_reports_assumed_utc() {
        for (text, assumed) in [
            ("@2026-02-14", true),
            ("@2026-02-14T10:00Z:2026-02-14T11:00", true),
            ("@2026-02-14T10:00Z:1h", false),
            ("@-1h", false),
            ("start", false),
        ] {
            assert_eq!(OffsetSpec::parse(text, NOW).map(|(_, assumed)| assumed), Ok(assumed), "{text}");
        }
    }

    #[test]
    fn rejects() {
        for invalid in [
            "",
            ":",
            "x",
            "10-20",
            "20:10",
            "+",
            "-",
            "+-1",
            "@",
            "@:",
            "@x",
            "@-48",
            "@2026-02-14:x",
            "9999999999999999999999",
            "@2026-02-14:2026-02-13",
        ] {
            assert!(OffsetSpec::parse(invalid, NOW).is_err(), "{invalid}");
        }
    }

    #[test]
    fn seek_targets() {
        let target = |text| SeekTarget::parse(text, NOW).map(|(target, _)| target);
        assert_eq!(target("start"), Ok(SeekTarget::Bound(Bound::Start)));
        assert_eq!(target("end"), Ok(SeekTarget::Bound(Bound::End)));
        assert_eq!(target("+10"), Ok(SeekTarget::Shift(10)));
        assert_eq!(target("-10"), Ok(SeekTarget::Shift(-10)));
        assert_eq!(target("42"), Ok(SeekTarget::Bound(Bound::Offset(42))));
        assert_eq!(target("@-1h"), Ok(SeekTarget::Bound(Bound::Time(NOW - HOUR))));
        assert_eq!(target("2026-02-14"), Ok(SeekTarget::Bound(Bound::Time(1_771_027_200_000))));
        assert_eq!(target("@2026-02-14T00:00Z"), Ok(SeekTarget::Bound(Bound::Time(1_771_027_200_000))));
        assert_eq!(target("earliest"), Ok(SeekTarget::Bound(Bound::Start)));
        assert_eq!(target("latest"), Ok(SeekTarget::Bound(Bound::End)));
        assert_eq!(target("-1h"), target("@-1h"));
        assert_eq!(target("1771027200"), Ok(SeekTarget::Bound(Bound::Offset(1_771_027_200))));
        assert!(target("soon").is_err());
    }

    proptest! {
        #[test]
        fn never_panics(text in "[@:+0-9TZstarend.-]{0,24}|\\PC{0,12}") {
            let _ = (OffsetSpec::parse(&text, NOW), SeekTarget::parse(&text, NOW));
        }
    }
}
