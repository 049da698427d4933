//! Times in the fields of records, as nanoseconds since 1970.

use jiff::{Timestamp, tz::Offset};

use crate::time::Instant;

/// Whether the text begins like `2026-02-14`.
pub(super) fn begins_with_date(text: &str) -> bool {
    let Some(date) = text.as_bytes().get(..10) else { return false };
    let is_separator = |at: usize| matches!(date[at], b'-' | b'/');
    is_separator(4) && is_separator(7) && date.iter().filter(|byte| byte.is_ascii_digit()).count() == 8
}

/// Parses a date, with or without a time of day. A time without a zone is in UTC.
pub fn parse(text: &str) -> Option<i128> {
    if !begins_with_date(text) {
        return None;
    }
    let ms = Instant::parse(text)?.ms;

    let fraction = text.split_once(['.', ',']).map_or("", |(_, fraction)| fraction);
    let below_ms: String = fraction.chars().take_while(char::is_ascii_digit).skip(3).take(6).collect();
    let ns: i128 = format!("{below_ms:0<6}").parse().ok()?;
    Some(i128::from(ms) * 1_000_000 + ns)
}

/// RFC 3339 in UTC. A whole second has no fraction, which jq's `fromdate` requires. `None` outside the years 0 to 9999.
pub fn format(ns: i128) -> Option<String> {
    let time = Timestamp::from_nanosecond(ns).ok()?;
    (Offset::UTC.to_datetime(time).year() >= 0).then(|| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_digit_of_a_time_is_kept() {
        for text in ["2026-01-01T00:00:00Z", "2026-01-01T00:00:00.000000001Z", "1969-12-31T23:59:59.9995Z"] {
            assert_eq!(parse(text).and_then(format).as_deref(), Some(text));
        }
    }
}
