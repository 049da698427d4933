//! Parses the times that users type, and formats timestamps.
//!
//! [`Instant::parse`] takes the absolute times that data may hold. [`parse_time`] adds those that depend on the clock.

use std::fmt;

use jiff::{
    Span, Timestamp,
    civil::{Date, Time},
    tz::{Offset, TimeZone},
};

use crate::quantity::{self, DAY, SECOND};

/// Parses a number of seconds, or a duration with units, into milliseconds.
pub fn parse_seconds_or_duration(text: &str) -> Option<i64> {
    let ms = match text.parse::<f64>() {
        Ok(seconds) if seconds.is_finite() => (seconds * 1e3) as i64,
        _ => parse_duration(text)?,
    };
    (ms >= 0).then_some(ms)
}

/// Like [`quantity::duration`], for callers that have their own error message.
pub fn parse_duration(text: &str) -> Option<i64> {
    quantity::duration(text).ok()
}

/// Parses a time as a person types it, with an optional `@` before it:
///
/// - anything that [`Instant::parse`] takes;
/// - `now`, `1h30m ago` or `-1h30m`, and by the calendar `3 months ago` or `1 year ago`;
/// - a time of day such as `8:00`, which is its latest occurrence, so it is never in the future.
///
/// A time without a zone of its own is in `zone`.
pub fn parse_time(text: &str, now_ms: i64, zone: &TimeZone) -> Option<Instant> {
    let text = text.trim();
    let text = text.strip_prefix('@').unwrap_or(text);

    if text.eq_ignore_ascii_case("now") {
        return Some(Instant::exact(now_ms));
    }
    if let Some(duration) = text.strip_prefix('-') {
        return now_ms.checked_sub(parse_duration(duration)?).map(Instant::exact);
    }
    if let Some((duration, last_word)) = text.rsplit_once(' ')
        && last_word.eq_ignore_ascii_case("ago")
    {
        let ms = match parse_duration(duration) {
            Some(ms) => now_ms.checked_sub(ms)?,
            None => months_ago(duration.trim(), now_ms, zone)?,
        };
        return Some(Instant::exact(ms));
    }
    if let Some(time_of_day) = TimeOfDay::parse(text) {
        return time_of_day.latest(now_ms, zone);
    }

    let instant = Instant::parse(text)?;
    if !instant.utc_assumed() || is_utc(zone) {
        return Some(instant);
    }
    let written = Offset::UTC.to_datetime(Timestamp::from_millisecond(instant.ms).ok()?);
    Some(Instant::exact(zone.to_timestamp(written).ok()?.as_millisecond()))
}

/// Examples of what [`parse_time`] takes, for error messages.
pub const TYPED_TIME_FORMS: &str = "2026-02-14 08:00, 2026-02-14T08:00Z, 08:00 or 1h30m ago";

/// The error message for text that [`parse_time`] rejects.
pub fn not_a_time(text: &str) -> String {
    format!("'{text:.100}' is not a valid time; use one such as {TYPED_TIME_FORMS}")
}

/// The same local time `3 months` or `1 year` earlier, on the last day of that month if it is too short.
fn months_ago(text: &str, now_ms: i64, zone: &TimeZone) -> Option<i64> {
    let (count, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let months_in_unit = match unit.to_ascii_lowercase().as_str() {
        "month" | "months" => 1,
        "year" | "years" => 12,
        _ => return None,
    };
    let months = Span::new().try_months(digits(count.trim())?.checked_mul(months_in_unit)?).ok()?;

    let now = zone.to_datetime(Timestamp::from_millisecond(now_ms).ok()?);
    Some(zone.to_timestamp(now.checked_sub(months).ok()?).ok()?.as_millisecond())
}

fn is_utc(zone: &TimeZone) -> bool {
    zone.iana_name() == Some("UTC")
}

/// A time without a date: `H:MM[:SS[.fraction]]`, and optionally a zone.
pub(crate) struct TimeOfDay {
    time: Time,
    offset: Option<Offset>,
}

impl TimeOfDay {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (clock, offset_ms) = split_zone(text)?;

        // With a comma, or with fewer digits, the text is more likely a list of partitions and offsets.
        let mut parts = clock.split('.').next()?.split(':');
        if parts.next()?.len() > 2 || parts.any(|part| part.len() != 2) {
            return None;
        }

        let time = Offset::UTC.to_datetime(Timestamp::from_millisecond(parse_clock(clock)?).ok()?).time();
        let offset = match offset_ms {
            Some(ms) => Some(Offset::from_seconds((ms / SECOND).try_into().ok()?).ok()?),
            None => None,
        };
        Some(Self { time, offset })
    }

    /// The last occurrence at or before `limit_ms`.
    fn latest(&self, limit_ms: i64, zone: &TimeZone) -> Option<Instant> {
        self.occurrences_around(limit_ms, zone)?.into_iter().rfind(|time| time.ms <= limit_ms)
    }

    /// The first occurrence at or after `limit_ms`.
    pub(crate) fn next(&self, limit_ms: i64, zone: &TimeZone) -> Option<Instant> {
        self.occurrences_around(limit_ms, zone)?.into_iter().find(|time| time.ms >= limit_ms)
    }

    /// The occurrences on the day of `ms`, and on the days before and after it, in order.
    fn occurrences_around(&self, ms: i64, default_zone: &TimeZone) -> Option<[Instant; 3]> {
        let remark = (self.offset.is_none() && is_utc(default_zone)).then_some(UTC_ASSUMED);
        let zone = self.offset.map_or_else(|| default_zone.clone(), TimeZone::fixed);
        let on = |date: Date| {
            let timestamp = zone.to_timestamp(date.to_datetime(self.time)).ok()?;
            Some(Instant { ms: timestamp.as_millisecond(), remark })
        };

        let date = zone.to_datetime(Timestamp::from_millisecond(ms).ok()?).date();
        Some([on(date.yesterday().ok()?)?, on(date)?, on(date.tomorrow().ok()?)?])
    }
}

/// Accepted time formats, for parse error messages.
pub const TIME_FORMS: &str = "2013-01-15T10:00:00Z, or milliseconds since 1970";

/// A timestamp parsed from user input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instant {
    /// Milliseconds since the epoch.
    pub ms: i64,
    /// A note for the user on how ambiguous input was interpreted.
    pub remark: Option<&'static str>,
}

pub const UTC_ASSUMED: &str = "a time without a zone is taken as UTC";

impl Instant {
    /// An unambiguous time in epoch milliseconds.
    pub fn exact(ms: i64) -> Self {
        Self { ms, remark: None }
    }

    /// Converts a numeric timestamp, inferring its unit with `from_epoch`. Numbers with fewer than 9 digits are
    /// milliseconds.
    pub fn from_number(number: i64) -> Self {
        let Some(ms) = from_epoch(number) else {
            let is_date = (19_000_101..=21_001_231).contains(&number)
                && (1..=12).contains(&(number / 100 % 100))
                && (1..=31).contains(&(number % 100));
            let remark = is_date.then_some(
                "a timestamp of 8 digits is taken as milliseconds, which falls on 1970-01-01; write a date as a string: \"2013-01-15\"",
            );
            return Self { ms: number, remark };
        };
        let remark = match number.unsigned_abs() {
            ..10_000_000_000 => Some("a timestamp of 9 or 10 digits is taken as seconds"),
            190_001_010_000..=210_012_312_359 | 19_000_101_000_000..=21_001_231_235_959 => Some(
                "a timestamp of 12 or 14 digits is taken as milliseconds since 1970; write a date and time as a \
                 string: \"2013-01-15T10:00Z\"",
            ),
            10_000_000_000..100_000_000_000_000 => None,
            100_000_000_000_000..100_000_000_000_000_000 => {
                Some("a timestamp of 15 to 17 digits is taken as microseconds")
            }
            _ => Some("a timestamp of 18 or 19 digits is taken as nanoseconds"),
        };
        Self { ms, remark }
    }

    /// Whether a date or a time of day without a zone was taken as UTC.
    pub fn utc_assumed(&self) -> bool {
        self.remark == Some(UTC_ASSUMED)
    }

    /// Parses `YYYY-MM-DD`, optionally followed by `T` or a space, `HH:MM[:SS[.fraction]]`, and a zone (`Z`, `UTC`,
    /// `+02`, `+0200` or `+02:00`). Also accepts an epoch number (see `from_epoch`) with an optional fraction.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
            return epoch_text(text);
        }
        let (date, rest) = (text.get(..10)?, text.get(10..)?);
        let bytes = date.as_bytes();
        if !matches!((bytes[4], bytes[7]), (b'-', b'-') | (b'/', b'/')) {
            return None;
        }
        let (year, month, day) = (digits(&date[..4])?, digits(&date[5..7])?, digits(&date[8..])?);
        let date = Date::new(year.try_into().ok()?, month.try_into().ok()?, day.try_into().ok()?).ok()?;
        let midnight = date.duration_since(Date::constant(1970, 1, 1)).as_secs() * SECOND;
        if rest.is_empty() {
            return Some(Self { ms: midnight, remark: Some(UTC_ASSUMED) });
        }
        let (clock, zone) = split_zone(rest.strip_prefix(['T', 't', ' '])?)?;
        let ms = midnight + parse_clock(clock)? - zone.unwrap_or(0);
        Some(Self { ms, remark: if zone.is_none() { Some(UTC_ASSUMED) } else { None } })
    }
}

/// Converts an epoch number to milliseconds, inferring the unit from the digit count: 9 or 10 is seconds, 11 to 14
/// milliseconds, 15 to 17 microseconds, 18 or 19 nanoseconds. Each range covers the years 1973 to 2262. Returns `None`
/// for fewer digits.
pub fn from_epoch(number: i64) -> Option<i64> {
    match number.unsigned_abs().checked_ilog10()? + 1 {
        ..9 => None,
        9 | 10 => Some(number * SECOND),
        11..=14 => Some(number),
        15..=17 => Some(number.div_euclid(1_000)),
        _ => Some(number.div_euclid(1_000_000)),
    }
}

/// Parses an epoch number as in `from_epoch`. A fraction is kept for seconds (`1358244000.25`) and dropped for smaller
/// units.
fn epoch_text(text: &str) -> Option<Instant> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let (number, part) = (digits(whole)?, millis_of(fraction)?);
    from_epoch(number)?;
    let instant = Instant::from_number(number);
    Some(Instant { ms: instant.ms + if whole.len() <= 10 { part } else { 0 }, ..instant })
}

/// Converts the fractional digits of a second to milliseconds.
fn millis_of(fraction: &str) -> Option<i64> {
    let all_digits = !fraction.is_empty() && fraction.bytes().all(|byte| byte.is_ascii_digit());
    all_digits.then(|| format!("{fraction:0<3}")[..3].parse().ok()).flatten()
}

/// Splits a time of day from the zone that may follow it, and returns the zone's offset in milliseconds.
fn split_zone(text: &str) -> Option<(&str, Option<i64>)> {
    let end = text.find(|character: char| !(character.is_ascii_digit() || ":.,".contains(character)));
    let (clock, zone) = text.split_at(end.unwrap_or(text.len()));
    match zone.trim_start() {
        "" => Some((clock, None)),
        zone => Some((clock, Some(parse_zone(zone)?))),
    }
}

/// Parses `HH:MM[:SS[.fraction]]` into milliseconds since midnight.
fn parse_clock(clock: &str) -> Option<i64> {
    let mut parts = clock.split(':');
    let (hours, minutes) = (digits(parts.next()?)?, digits(parts.next()?)?);
    let seconds = parts.next().unwrap_or("0");
    let (seconds, fraction) = seconds.split_once(['.', ',']).unwrap_or((seconds, "0"));
    let (seconds, millis) = (digits(seconds)?, millis_of(fraction)?);
    if parts.next().is_some() || hours > 23 || minutes > 59 || seconds > 60 {
        return None;
    }
    Some((hours * 3_600 + minutes * 60 + seconds) * SECOND + millis)
}

fn digits(text: &str) -> Option<i64> {
    (!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())).then(|| text.parse().ok()).flatten()
}

/// The offset of a zone in milliseconds: `Z`, `UTC`, `GMT`, `+02`, `+0200` or `+02:00`.
fn parse_zone(zone: &str) -> Option<i64> {
    if ["Z", "UTC", "GMT"].iter().any(|name| zone.eq_ignore_ascii_case(name)) {
        return Some(0);
    }
    let sign = match zone.as_bytes()[0] {
        b'+' => 1,
        b'-' => -1,
        _ => return None,
    };
    let zone = &zone[1..];
    let (hours, minutes) = match (zone.split_once(':'), zone.len()) {
        (Some(parts), _) => parts,
        (None, 4) => zone.split_at_checked(2)?,
        (None, 2) => (zone, "0"),
        (None, _) => return None,
    };
    let (hours, minutes) = (digits(hours)?, digits(minutes)?);
    (hours <= 23 && minutes <= 59).then(|| sign * (hours * 60 + minutes) * 60 * SECOND)
}

/// A timestamp in milliseconds, shown as RFC 3339 in UTC.
#[derive(Clone, Copy, Debug)]
pub struct Rfc3339(pub i64);

impl fmt::Display for Rfc3339 {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A record timestamp can be any i64, but `jiff` supports only years up to 9999. The calendar repeats
        // every 400 years, so convert the time modulo 400 years and add the whole cycles back to the year.
        const CYCLE: i64 = 146_097 * DAY;
        let time = Timestamp::from_millisecond(self.0.rem_euclid(CYCLE)).map_err(|_| fmt::Error)?;
        let time = Offset::UTC.to_datetime(time);
        let year = i64::from(time.year()) + 400 * self.0.div_euclid(CYCLE);
        write!(
            formatter,
            "{year:04}-{:02}-{:02}T{:02}:{:02}:{:02}.{:03}Z",
            time.month(),
            time.day(),
            time.hour(),
            time.minute(),
            time.second(),
            time.millisecond()
        )
    }
}

/// A timestamp in milliseconds, shown in a zone and with it: `2026-02-14 08:00:00 Europe/Berlin (UTC+01:00)`.
#[derive(Clone, Copy, Debug)]
pub struct LocalTime<'a>(pub i64, pub &'a TimeZone);

impl fmt::Display for LocalTime<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(ms, zone) = *self;
        let Ok(timestamp) = Timestamp::from_millisecond(ms) else {
            return write!(formatter, "{}", Rfc3339(ms));
        };

        let local = zone.to_datetime(timestamp);
        write!(
            formatter,
            "{} {:02}:{:02}:{:02}",
            local.date(),
            local.hour(),
            local.minute(),
            local.second()
        )?;
        if local.millisecond() != 0 {
            write!(formatter, ".{:03}", local.millisecond())?;
        }

        if is_utc(zone) {
            return write!(formatter, " UTC");
        }
        if let Some(name) = zone.iana_name() {
            write!(formatter, " {name}")?;
        }
        let minutes = zone.to_offset(timestamp).seconds() / 60;
        let sign = if minutes < 0 { '-' } else { '+' };
        write!(formatter, " (UTC{sign}{:02}:{:02})", minutes.abs() / 60, minutes.abs() % 60)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_instant(text: &str) -> Option<i64> {
        Instant::parse(text).map(|instant| instant.ms)
    }

    #[test]
    fn typed_times_are_in_the_given_zone() {
        let berlin = crate::time_zone::find("Europe/Berlin").unwrap();
        let now_ms = parse_instant("2026-05-31T08:00Z").unwrap();
        let typed = |text| parse_time(text, now_ms, &berlin).map(|time| time.ms);

        for (text, instant) in [
            ("2026-02-14 8:00", "2026-02-14T07:00Z"),
            ("@2026-02-14 08:00", "2026-02-14T07:00Z"),
            ("2026-02-14", "2026-02-13T23:00Z"),
            ("2026-02-14 08:00Z", "2026-02-14T08:00Z"),
            ("8:00", "2026-05-31T06:00Z"),
            ("08:00", "2026-05-31T06:00Z"),
            ("08:00 UTC", "2026-05-31T08:00Z"),
            ("23:00:30", "2026-05-30T21:00:30Z"),
            ("now", "2026-05-31T08:00Z"),
            ("1h30m ago", "2026-05-31T06:30Z"),
            ("-1d 12h", "2026-05-29T20:00Z"),
            ("3 months ago", "2026-02-28T09:00Z"),
            ("1 Year ago", "2025-05-31T08:00Z"),
        ] {
            assert_eq!(typed(text), Some(parse_instant(instant).unwrap()), "{text}");
        }
        for invalid in [
            "7",
            "-7",
            "7 ago",
            "3M ago",
            "3 mo ago",
            "2 decades ago",
            "999999999 years ago",
            "2026-02-30",
            "24:00",
            "1:5",
            "0:12,1:40",
        ] {
            assert_eq!(typed(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_local_time_is_shown_with_its_zone() {
        let ms = parse_instant("2026-02-14T07:00Z").unwrap();
        let zone = crate::time_zone::find("America/St_Johns").unwrap();
        assert_eq!(LocalTime(ms, &zone).to_string(), "2026-02-14 03:30:00 America/St_Johns (UTC-03:30)");
        assert_eq!(LocalTime(ms + 5, &TimeZone::UTC).to_string(), "2026-02-14 07:00:00.005 UTC");
    }

    #[test]
    fn parses_timestamps_from_other_tools() {
        let ten = 1_358_244_000_000;
        for (text, ms) in [
            ("2013-01-15 10:00:00+00", ten), // Postgres
            ("2013-01-15 10:00:00.000000+00", ten),
            ("2013-01-15 12:00:00 +0200", ten), // git, Ruby
            ("2013-01-15T12:00:00+0200", ten),  // Java, curl
            ("2013-01-15 05:00:00-05", ten),
            ("2013-01-15 10:00:00 UTC", ten),       // BigQuery
            ("2013-01-15 10:00:00,250", ten + 250), // Python's logging
            ("2013/01/15 10:00", ten),
            (" 2013-01-15T10:00:00.123456789Z ", ten + 123),
            ("1358244000.0", ten),
            ("1358244000.25", ten + 250), // nginx
            ("1358244000000.0", ten),     // pandas
            ("1358244000000000", ten),
            ("1358244000000000000", ten),
            ("999999999999", 999_999_999_999), // a time in 2001, in milliseconds
        ] {
            assert_eq!(parse_instant(text), Some(ms), "{text}");
        }
        let assumed = |text| Instant::parse(text).map(|instant| instant.utc_assumed());
        for text in ["2013-01-15", "2013-01-15 10:00", "2013-01-15T10:00:00.5"] {
            assert_eq!(assumed(text), Some(true), "{text}");
        }
        for text in ["2013-01-15T10:00Z", "2013-01-15 10:00+00", "1358244000"] {
            assert_eq!(assumed(text), Some(false), "{text}");
        }
    }

    #[test]
    fn instants() {
        assert_eq!(parse_instant("1700000000000"), Some(1_700_000_000_000));
        assert_eq!(parse_instant("1700000000"), Some(1_700_000_000_000));
        assert_eq!(parse_instant("2013-01-15"), Some(1_358_208_000_000));
        assert_eq!(parse_instant("2013-01-15T00:00Z"), Some(1_358_208_000_000));
        assert_eq!(parse_instant("2013-01-15T01:00:00.5+01:00"), Some(1_358_208_000_500));
        assert_eq!(parse_instant("2012-02-29"), Some(1_330_473_600_000));
        for invalid in [
            "2013-02-29",
            "2013-13-01",
            "2013-1-1",
            "2013-01-15T25:00Z",
            "2013-01-15T10:00+24:00",
            "2013-01-15T10:00-01:60",
            "2013-01-15T10:00+9223372036854775807:00",
            "12",
            "12345678",
            "1.358244e9",
            "01/15/2013",
            "2013-01-15T10:00+2",
            "2013-01-15T10:00+02000",
            "2013-01-15T10:00 CET",
            "2013-01/15",
            ".",
            "1358244000.",
            "99999999999999999999",
            "yesterday",
            "2013-01-15T",
        ] {
            assert_eq!(parse_instant(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn formats_extreme_timestamps() {
        for (ms, text) in [
            (i64::MIN, "-292275055-05-16T16:47:04.192Z"),
            (-62_167_219_200_001, "-001-12-31T23:59:59.999Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
            (253_402_300_800_000, "10000-01-01T00:00:00.000Z"),
            (i64::MAX, "292278994-08-17T07:12:55.807Z"),
        ] {
            assert_eq!(Rfc3339(ms).to_string(), text);
        }
    }

    proptest! {
        #[test]
        fn shown_and_parsed_again(millis in -62_135_596_800_000_i64..253_402_300_800_000) {
            let shown = Rfc3339(millis).to_string();
            prop_assert_eq!(parse_instant(&shown), Some(millis), "{}", shown);
        }

        /// For times from 1973-03-03 on, an epoch timestamp parses to the same instant whether it is in seconds,
        /// milliseconds, microseconds or nanoseconds.
        #[test]
        fn units_are_inferred_from_digit_count(seconds in 100_000_000_i64..9_223_372_036) {
            for unit in [1, 1_000, 1_000_000, 1_000_000_000] {
                prop_assert_eq!(from_epoch(seconds * unit), Some(seconds * 1_000), "{}", seconds * unit);
                prop_assert_eq!(parse_instant(&(seconds * unit).to_string()), Some(seconds * 1_000));
            }
        }

        #[test]
        fn never_panics(text in "\\PC*|[0-9:.,+ TZ/-]{0,30}|2013-01-15[T ][0-9:.,+ TZ-]{0,16}") {
            let _ = (parse_time(&text, 1_800_000_000_000, &TimeZone::UTC), parse_duration(&text));
        }
    }
}
