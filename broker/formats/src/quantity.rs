//! Parses durations and sizes: numbers with units, such as `1h30m`, `7 days` or `1.5 GiB`.
//!
//! Spaces are optional, and case does not matter, with one exception: `M` is no unit of time. Many tools write months
//! that way, and reading `3M` as three minutes would delete records.

pub const SECOND: i64 = 1_000;
pub const MINUTE: i64 = 60 * SECOND;
pub const HOUR: i64 = 60 * MINUTE;
pub const DAY: i64 = 24 * HOUR;

/// Examples of durations, for error messages.
pub const DURATION_FORMS: &str = "90s, 1h30m or 7 days";
const SIZE_FORMS: &str = "500 MB, 2G or 1.5 GiB";

/// A unit's length in milliseconds or bytes, and its names. The first name is the one that is shown.
type Unit = (i64, &'static [&'static str]);

const TIME_UNITS: [Unit; 6] = [
    (7 * DAY, &["w", "week", "weeks"]),
    (DAY, &["d", "day", "days"]),
    (HOUR, &["h", "hr", "hrs", "hour", "hours"]),
    (MINUTE, &["m", "min", "mins", "minute", "minutes"]),
    (SECOND, &["s", "sec", "secs", "second", "seconds"]),
    (1, &["ms", "millisecond", "milliseconds"]),
];

const SIZE_UNITS: [Unit; 9] = [
    (1 << 40, &["TiB", "Ti"]),
    (1_000_000_000_000, &["TB", "T"]),
    (1 << 30, &["GiB", "Gi"]),
    (1_000_000_000, &["GB", "G"]),
    (1 << 20, &["MiB", "Mi"]),
    (1_000_000, &["MB", "M"]),
    (1 << 10, &["KiB", "Ki"]),
    (1_000, &["kB", "k"]),
    (1, &["B", "byte", "bytes"]),
];

/// Parses a duration into milliseconds. Every number needs a unit.
pub fn duration(text: &str) -> Result<i64, String> {
    match sum(text, milliseconds_in) {
        Some(ms) => fitting(ms, text),
        None if sum(text, bytes_in).is_some() && !text.ends_with('M') => {
            Err(format!("'{text:.100}' is a size, not a duration such as {DURATION_FORMS}"))
        }
        None if text.contains('M') || text.contains("mo") || text.contains("year") => {
            Err(format!("'{text:.100}' is not a duration: write months and years as days, and minutes as m"))
        }
        None => {
            Err(format!("'{text:.100}' is not a duration: give each number a unit, as in {DURATION_FORMS}"))
        }
    }
}

/// Parses only whole numbers with the shortest units and no spaces, as in `1h30m`. Nodes of 0.3.0 read no other form, so
/// this is the grammar of text that is stored as a client wrote it.
pub fn compact_duration(text: &str) -> Option<i64> {
    let is_shortest = |unit: &str| TIME_UNITS.iter().any(|(_, names)| names[0] == unit);
    let mut units = text.split(|next: char| next.is_ascii_digit()).filter(|unit| !unit.is_empty());
    if units.all(is_shortest) { duration(text).ok() } else { None }
}

/// Parses a time to live into milliseconds. It needs a unit, because the wrong one drops records. Only 0 needs none.
pub fn time_to_live(text: &str) -> Result<i64, String> {
    if text.trim() == "0" { Ok(0) } else { duration(text) }
}

/// Parses a size into bytes. A number without a unit counts bytes.
pub fn size(text: &str) -> Result<i64, String> {
    if let Some(bytes) = whole_number(text.trim()) {
        return Ok(bytes);
    }

    match sum(text, bytes_in) {
        Some(bytes) => fitting(bytes, text),
        None if sum(text, milliseconds_in).is_some() => {
            Err(format!("'{text:.100}' is a duration, not a size such as {SIZE_FORMS}"))
        }
        None => Err(format!("'{text:.100}' is not a size such as {SIZE_FORMS}")),
    }
}

/// Writes a duration exactly, as in `1d 12h`.
pub fn format_duration(ms: i64) -> String {
    let mut terms = Vec::new();
    let mut rest = ms;
    // `30d` is easier to check than `4w 2d`.
    for (length, names) in TIME_UNITS.into_iter().filter(|(length, _)| *length <= DAY) {
        if rest >= length {
            terms.push(format!("{}{}", rest / length, names[0]));
            rest %= length;
        }
    }
    if terms.is_empty() { format!("{ms}ms") } else { terms.join(" ") }
}

/// Writes a size exactly, in the largest unit that divides it.
pub fn format_size(bytes: i64) -> String {
    match SIZE_UNITS.into_iter().find(|(length, _)| bytes >= *length && bytes % length == 0) {
        Some((length, names)) => format!("{} {}", bytes / length, names[0]),
        None => format!("{bytes} B"),
    }
}

/// Parses `1500` or `1,500`.
pub(crate) fn whole_number(text: &str) -> Option<i64> {
    grouped_digits(text)?.try_into().ok()
}

fn fitting(total: u128, text: &str) -> Result<i64, String> {
    i64::try_from(total).map_err(|_| format!("'{text:.100}' is too large"))
}

fn milliseconds_in(unit: &str) -> Option<i64> {
    if unit == "M" { None } else { length_of(unit, &TIME_UNITS) }
}

fn bytes_in(unit: &str) -> Option<i64> {
    length_of(unit, &SIZE_UNITS)
}

fn length_of(unit: &str, units: &[Unit]) -> Option<i64> {
    let (length, _) =
        units.iter().find(|(_, names)| names.iter().any(|name| name.eq_ignore_ascii_case(unit)))?;
    Some(*length)
}

/// Adds up one or more terms, each a number and a unit. The sum saturates.
fn sum(text: &str, length_of: fn(&str) -> Option<i64>) -> Option<u128> {
    let mut total: u128 = 0;
    let mut rest = text.trim();
    loop {
        let (number, after_number) = split_before(rest, char::is_alphabetic);
        let (unit, after_unit) = split_before(after_number, |next| !next.is_alphabetic());
        total = total.saturating_add(product(number.trim(), length_of(unit)?)?);

        rest = after_unit;
        if rest.is_empty() {
            return Some(total);
        }
    }
}

fn split_before(text: &str, is_next: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(is_next).unwrap_or(text.len()))
}

/// Multiplies a number such as `15`, `1.5` or `1,500`, and rounds the product. It saturates.
fn product(number: &str, factor: i64) -> Option<u128> {
    let factor = u128::from(factor.unsigned_abs());
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));

    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let of_fraction = digits(fraction)?.checked_mul(factor)?.checked_add(divisor / 2)? / divisor;
    Some(grouped_digits(whole)?.saturating_mul(factor).saturating_add(of_fraction))
}

/// Commas must separate thousands, so that a decimal comma, as in `1,5` or `0,500`, is rejected.
fn grouped_digits(text: &str) -> Option<u128> {
    let Some((first, groups)) = text.split_once(',') else { return digits(text) };

    let is_grouped = (1..=3).contains(&first.len())
        && !first.starts_with('0')
        && groups.split(',').all(|group| group.len() == 3);
    if is_grouped { digits(&text.replace(',', "")) } else { None }
}

fn digits(text: &str) -> Option<u128> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations() {
        for (text, ms) in [
            ("250ms", 250),
            (" 1h30m ", 90 * MINUTE),
            ("1.5 Hours", 90 * MINUTE),
            ("1d 12h", 36 * HOUR),
            ("7 days", 7 * DAY),
            ("1 day 2 s", DAY + 2 * SECOND),
            ("1,500 ms", 1_500),
        ] {
            assert_eq!(duration(text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn a_compact_duration_has_one_spelling() {
        assert_eq!(compact_duration("1h30m250ms"), Some(90 * MINUTE + 250));
        for text in ["", "5", "h", "5 minutes", "5min", "1.5h", "1h 30m", "1H", "1,500ms"] {
            assert_eq!(compact_duration(text), None, "{text}");
        }
    }

    #[test]
    fn an_invalid_duration_is_explained() {
        for text in ["", "7", "h", "1h30", "5x", "-5s", "+5s", "1,5h", "0,500 d", "1.h", "1 2h", "1h ago"] {
            assert!(duration(text).unwrap_err().contains(DURATION_FORMS), "{text}");
        }
        for text in ["3M", "3mo", "2 months", "1 year"] {
            assert!(duration(text).unwrap_err().contains("months and years as days"), "{text}");
        }
        for text in ["2G", "1MB", "5MiB"] {
            assert!(duration(text).unwrap_err().contains("is a size"), "{text}");
        }
        assert!(duration("99999999999999999999s").unwrap_err().contains("too large"));
    }

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("2G", 2_000_000_000),
            ("2 gb", 2_000_000_000),
            ("2Gi", 2 << 30),
            ("1.5MiB", 3 << 19),
            ("1,024", 1024),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "G", "-1", "1.5", "2X", "30d"] {
            assert!(size(text).unwrap_err().contains(SIZE_FORMS), "{text}");
        }
    }

    proptest! {
        #[test]
        fn shown_and_parsed_again(number in 0..i64::MAX, shift in 0..63) {
            let number = number >> shift;
            prop_assert_eq!(duration(&format_duration(number)), Ok(number));
            prop_assert_eq!(size(&format_size(number)), Ok(number));
        }
    }
}
