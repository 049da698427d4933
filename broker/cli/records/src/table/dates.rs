//! Reads dates and times as spreadsheets and databases write them.

use alluvium_formats::time_zone::{self, TimeZone};
use jiff::{
    Timestamp,
    civil::{Date, DateTime, Time},
    fmt::strtime::{self, BrokenDownTime},
    tz::Offset,
};

use super::{convention::Convention, numbers::are_digits};

const MONTHS: &str = "january february march april may june july august september october november december";
const WEEKDAYS: &str = "monday tuesday wednesday thursday friday saturday sunday";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    DayFirst,
    MonthFirst,
}

impl Convention for Order {
    const BOTH: [Self; 2] = [Self::DayFirst, Self::MonthFirst];
    const FLAGS: &str = "--date-format dmy or mdy";

    fn describe(self) -> &'static str {
        match self {
            Self::DayFirst => "the day first",
            Self::MonthFirst => "the month first",
        }
    }
}

/// A value of `--date-format`.
#[derive(Clone)]
pub(super) enum DateFormat {
    Order(Order),
    Pattern(String),
}

impl DateFormat {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        // A pattern is valid if it can read back a time that it has formatted. Any time will do.
        let sample = Timestamp::constant(1_358_244_000, 0).to_zoned_datetime(TimeZone::UTC);
        match text.to_ascii_lowercase().as_str() {
            "dmy" => Ok(Self::Order(Order::DayFirst)),
            "mdy" => Ok(Self::Order(Order::MonthFirst)),
            _ if strtime::format(text, &sample)
                .is_ok_and(|sample| Written::by_pattern(&sample, text).is_some()) =>
            {
                Ok(Self::Pattern(text.to_owned()))
            }
            _ => Err(
                "expected dmy, mdy, or a strptime pattern with a year, month and day, such as '%d/%m/%Y %H:%M'",
            ),
        }
    }
}

pub(super) fn parse_zone(text: &str) -> Result<TimeZone, String> {
    offset(text).map_or_else(|| time_zone::find(text), |offset| Ok(TimeZone::fixed(offset)))
}

/// A date and time as a cell states it.
#[derive(PartialEq, Eq)]
pub(super) struct Written {
    pub(super) civil: DateTime,
    pub(super) offset: Option<Offset>,
    pub(super) has_short_year: bool,
}

impl Written {
    /// Reads a date, and the time and offset that may follow it.
    pub(super) fn parse(text: &str, order: Order) -> Option<Self> {
        let (day, rest) = split_at_clock(text);
        let (date, has_short_year) = date(day, order)?;
        Some(Self { has_short_year, ..Self::on(date, rest)? })
    }

    /// Reads the text by the first format that fits. ISO 8601 is accepted too, unless a pattern could be confused with it.
    pub(super) fn by_formats(text: &str, formats: &[DateFormat]) -> Option<Self> {
        let stated = formats.iter().find_map(|format| match format {
            DateFormat::Order(order) => Self::parse(text, *order),
            DateFormat::Pattern(pattern) => Self::by_pattern(text, pattern),
        });
        let is_iso = text.find('-') == Some(4)
            && !formats
                .iter()
                .any(|format| matches!(format, DateFormat::Pattern(pattern) if pattern.starts_with("%Y-%d")));
        if stated.is_none() && is_iso { Self::parse(text, Order::DayFirst) } else { stated }
    }

    /// Reads the text by a strptime pattern. A time may follow a pattern that has only a date.
    fn by_pattern(text: &str, pattern: &str) -> Option<Self> {
        let (parsed, length) = BrokenDownTime::parse_prefix(pattern, text).ok()?;
        let rest = text.get(length..)?;
        // `%Y` would take `24` as the year 24.
        if parsed.year().is_some_and(|year| year < 1000 && !text.contains(&format!("{year:04}"))) {
            return None;
        }

        let (civil, offset) = match (parsed.timestamp(), parsed.iana_time_zone()) {
            (Some(instant), _) => (Offset::UTC.to_datetime(instant), Some(Offset::UTC)),
            (None, Some(_)) => {
                parsed.to_zoned_datetime().ok().map(|zoned| (zoned.datetime(), Some(zoned.offset())))?
            }
            (None, None) => (parsed.to_datetime().ok()?, parsed.offset()),
        };
        if rest.is_empty() {
            return Some(Self { civil, offset, has_short_year: false });
        }

        let clock = rest.strip_prefix([' ', 'T'])?;
        if parsed.hour().is_some() || offset.is_some() {
            return None;
        }
        Self::on(civil.date(), clock.trim_start())
    }

    /// Adds a time of day to a date. An empty `time` is midnight.
    fn on(date: Date, time: &str) -> Option<Self> {
        let (time, offset) = if time.is_empty() { (Time::midnight(), None) } else { clock(time)? };
        Some(Self { civil: date.to_datetime(time), offset, has_short_year: false })
    }
}

/// Whether the date is written as in `15.01.2013`, which is customary only with the day first.
pub(super) fn has_points(text: &str) -> bool {
    split_at_clock(text).0.contains('.')
}

/// Splits a text into its date and its time of day, which may be empty.
fn split_at_clock(text: &str) -> (&str, &str) {
    let Some((before, _)) = text.split_once(':') else { return (text, "") };
    let (day, rest) =
        text.split_at(before.trim_end_matches(|character: char| character.is_ascii_digit()).len());
    (day.strip_suffix(['T', 't']).unwrap_or(day), rest)
}

/// A number of one or two digits.
fn number(text: &str) -> Option<i8> {
    if are_digits(text) && text.len() <= 2 { text.parse().ok() } else { None }
}

/// The position of an English name or its abbreviation, from 1.
fn position_in(names: &str, word: &str) -> Option<i8> {
    let is_meant = |name: &str| {
        word.len() >= 3 && name.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word))
    };
    names.split(' ').zip(1..).find(|(name, _)| is_meant(name)).map(|(_, position)| position)
}

/// The date, and whether its year has two digits. A leading weekday is skipped.
///
/// `order` decides only if the text does not. `20130115`, `2013-01-15`, `Jan 15, 2013` and `15 Jan 13` need none, while
/// `02/01/2013` is 2 January with the day first, and 1 February with the month first.
fn date(text: &str, order: Order) -> Option<(Date, bool)> {
    let words = text.split([' ', ',', '.', '/', '-']).filter(|word| !word.is_empty());
    // A date has at most three words, so a fourth is enough to reject the text.
    let words: Vec<_> = words.skip_while(|word| position_in(WEEKDAYS, word).is_some()).take(4).collect();
    let (year, month, day) = match words[..] {
        _ if text.starts_with('-') => return None,
        // `YYYYMMDD`, from 1900 to 2199.
        [all] if all.len() == 8 && are_digits(all) && ("19".."22").contains(&all) => {
            (&all[..4], &all[4..6], &all[6..])
        }
        [year, month, day] if year.len() == 4 && are_digits(year) => (year, month, day),
        [month, day, year] if !are_digits(month) => (year, month, day),
        [day, month, year] if !are_digits(month) || order == Order::DayFirst => (year, month, day),
        [month, day, year] => (year, month, day),
        _ => return None,
    };

    if !are_digits(year) {
        return None;
    }
    let full_year = match (year.len(), year.parse::<i16>().ok()?) {
        (4, year) => year,
        // The same century as POSIX chooses.
        (2, year @ 69..) => 1900 + year,
        (2, year) => 2000 + year,
        _ => return None,
    };

    let month = number(month).or_else(|| position_in(MONTHS, month))?;
    Some((Date::new(full_year, month, number(day)?).ok()?, year.len() == 2))
}

/// Reads `H:MM[:SS[.fraction]]`, and the `am` or `pm` and the offset that may follow.
pub(super) fn clock(text: &str) -> Option<(Time, Option<Offset>)> {
    let end = text
        .find(|character: char| !character.is_ascii_digit() && !":.,".contains(character))
        .unwrap_or(text.len());
    let mut parts = text[..end].splitn(3, ':');
    let mut hour = number(parts.next()?)?;
    let minute = number(parts.next()?)?;

    let seconds = parts.next().unwrap_or("0");
    let (second, fraction) = seconds.split_once(['.', ',']).unwrap_or((seconds, "0"));
    if !are_digits(fraction) {
        return None;
    }
    // Pads or cuts the fraction to nine digits: `.5` is 500000000 ns.
    let nanosecond = format!("{fraction:0<9.9}").parse().ok()?;
    // A leap second becomes second 59, because times since 1970 do not count leap seconds.
    let second = number(second).filter(|second| *second <= 60)?.min(59);

    let suffix = text[end..].to_ascii_lowercase();
    let mut rest = suffix.trim_start();
    let halves = [("am", 0), ("a.m.", 0), ("pm", 12), ("p.m.", 12)];
    if let Some((name, start)) = halves.into_iter().find(|(name, _)| rest.starts_with(name) && hour <= 12) {
        hour = hour % 12 + start;
        rest = rest[name.len()..].trim_start();
    }

    let offset = if rest.is_empty() { None } else { Some(offset(rest)?) };
    Some((Time::new(hour, minute, second, nanosecond).ok()?, offset))
}

fn offset(text: &str) -> Option<Offset> {
    if ["Z", "UTC", "GMT"].iter().any(|name| text.eq_ignore_ascii_case(name)) {
        return Some(Offset::UTC);
    }
    ["%:::z", "%z"].into_iter().find_map(|pattern| strtime::parse(pattern, text).ok()?.offset())
}
