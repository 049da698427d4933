//! Converts settings with units, such as `retention.ms=30d` or `segment.bytes=5GiB`, to plain numbers.
//!
//! Brokers accept only numbers, so the conversion happens here and also works against Kafka. A setting's name tells what
//! it measures. The console accepts the same units, in `http/src/console/format.js`.

const SECOND: u128 = 1_000;
const MINUTE: u128 = 60 * SECOND;
const HOUR: u128 = 60 * MINUTE;
const DAY: u128 = 24 * HOUR;

/// The queue settings that are not turned off by the largest number, each with the value that does turn it off.
const NO_LIMIT: [(&str, &str); 7] = [
    ("share.delivery.count.limit", "32767"),
    ("share.record.ttl.ms", "0"),
    ("share.max.records", "-1"),
    ("amqp.max.length", "-1"),
    ("amqp.max.length.bytes", "-1"),
    ("amqp.expires.ms", "-1"),
    ("amqp.consumer.timeout.ms", "-1"),
];

/// The endings of the names that count bytes without saying so.
const OTHER_SIZES: [&str; 4] = ["_byte_rate", ".throttled.rate", ".buffer.size", ".receive.size"];

/// What a setting measures.
#[derive(Clone, Copy)]
enum Measure {
    /// A duration, as a number of `unit`, which is `unit_ms` long.
    Time {
        unit: &'static str,
        unit_ms: u128,
    },
    Size,
}

/// A parser for `KEY=VALUE` arguments. It leaves an argument without `=` for the command to reject.
pub fn plain_pair(pair: &str) -> Result<String, String> {
    match pair.split_once('=') {
        Some((name, value)) => Ok(format!("{name}={}", plain_value(name.trim(), value)?)),
        None => Ok(pair.to_owned()),
    }
}

/// Converts a value with a unit, or `unlimited`, to the number that the setting `name` takes. Any other value, and any
/// value of a setting that is neither a duration nor a size, is returned as it is.
pub fn plain_value(name: &str, value: &str) -> Result<String, String> {
    let text = value.trim();
    let is_unlimited = text.eq_ignore_ascii_case("unlimited") || text.eq_ignore_ascii_case("forever");
    if is_unlimited && let Some(number) = no_limit(name) {
        return Ok(number);
    }

    // `1e6` is a plain number, which a quota accepts.
    let has_unit = text.starts_with(|first: char| first.is_ascii_digit())
        && text.contains(char::is_alphabetic)
        && text.parse::<f64>().is_err();
    if has_unit && let Some(measure) = Measure::of(name) {
        let number = measure.convert(text).map_err(|reason| format!("{name} {reason}"))?;
        return Ok(number.to_string());
    }

    Ok(value.to_owned())
}

/// The value with which the setting sets no limit, if it is a limit.
fn no_limit(name: &str) -> Option<String> {
    for (setting, number) in NO_LIMIT {
        if setting == name {
            return Some(number.to_owned());
        }
    }

    if Measure::of(name).is_none() && !name.ends_with(".messages") {
        return None;
    }

    let unprefixed = name.trim_start_matches("log.").trim_start_matches("local.");
    let is_retention = unprefixed.rsplit_once('.').is_some_and(|(stem, _)| stem == "retention");
    Some(if is_retention { "-1".to_owned() } else { i64::MAX.to_string() })
}

impl Measure {
    fn of(name: &str) -> Option<Self> {
        let is_size = name.split('.').any(|word| word == "bytes")
            || OTHER_SIZES.iter().any(|ending| name.ends_with(ending));

        match name.rsplit_once('.').map(|(_, last_word)| last_word) {
            Some("ms") => Some(Self::Time { unit: "milliseconds", unit_ms: 1 }),
            Some("seconds") => Some(Self::Time { unit: "seconds", unit_ms: SECOND }),
            Some("minutes") => Some(Self::Time { unit: "minutes", unit_ms: MINUTE }),
            Some("hours") => Some(Self::Time { unit: "hours", unit_ms: HOUR }),
            _ => is_size.then_some(Self::Size),
        }
    }

    /// Adds up the terms of `text`, as in `1h30m`. An error continues a sentence that starts with the setting's name.
    fn convert(self, text: &str) -> Result<i64, String> {
        let mut total: u128 = 0;
        let mut rest = text;
        while !rest.is_empty() {
            let (number, after_number) = split_before(rest, char::is_alphabetic);
            let (unit, after_unit) = split_before(after_number, |next| !next.is_alphabetic());
            rest = after_unit;

            let factor = self.factor(unit).ok_or_else(|| self.wrong_unit(text, unit))?;
            let number = Decimal::parse(number.trim()).ok_or_else(|| self.wrong_unit(text, ""))?;
            total = total.saturating_add(number.times(factor));
        }

        if let Self::Time { unit, unit_ms } = self {
            if !total.is_multiple_of(unit_ms) {
                return Err(format!("takes whole {unit}, and {text} is not a whole number of them"));
            }
            total /= unit_ms;
        }
        i64::try_from(total).map_err(|_| format!("cannot be as large as {text}"))
    }

    fn factor(self, unit: &str) -> Option<u128> {
        match self {
            Self::Time { .. } => milliseconds_in(unit),
            Self::Size => bytes_in(unit),
        }
    }

    fn wrong_unit(self, text: &str, unit: &str) -> String {
        match self {
            Self::Time { .. } if bytes_in(unit).is_some() => {
                format!("is a duration, such as 30s or 7d, but {text} is a size")
            }
            Self::Time { .. } => format!(
                "is a duration, and {text} is not one: use ms, s, m (minutes), h, d or w, and write months and years as days"
            ),
            // `5m` is more likely meant as megabytes than as minutes.
            Self::Size if milliseconds_in(unit).is_some() && unit != "m" => {
                format!("is a size, such as 500MB or 5GiB, but {text} is a duration")
            }
            Self::Size => {
                format!("is a size, and {text} is not one: use B, kB, MB, GB, TB, KiB, MiB, GiB or TiB")
            }
        }
    }
}

fn split_before(text: &str, is_next: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(is_next).unwrap_or(text.len()))
}

fn milliseconds_in(unit: &str) -> Option<u128> {
    // Many tools write months as `M`, and reading `3M` as three minutes would delete records.
    if unit == "M" {
        return None;
    }

    match unit.to_ascii_lowercase().as_str() {
        "ms" => Some(1),
        "s" | "sec" | "secs" | "second" | "seconds" => Some(SECOND),
        "m" | "min" | "mins" | "minute" | "minutes" => Some(MINUTE),
        "h" | "hour" | "hours" => Some(HOUR),
        "d" | "day" | "days" => Some(DAY),
        "w" | "week" | "weeks" => Some(7 * DAY),
        _ => None,
    }
}

fn bytes_in(unit: &str) -> Option<u128> {
    match unit.to_ascii_lowercase().as_str() {
        "b" | "byte" | "bytes" => Some(1),
        "kb" => Some(1_000),
        "mb" => Some(1_000_000),
        "gb" => Some(1_000_000_000),
        "tb" => Some(1_000_000_000_000),
        "kib" => Some(1 << 10),
        "mib" => Some(1 << 20),
        "gib" => Some(1 << 30),
        "tib" => Some(1 << 40),
        _ => None,
    }
}

/// The number `digits / divisor`.
struct Decimal {
    digits: u128,
    divisor: u128,
}

impl Decimal {
    /// Parses `15`, `1.5` or `1,500`.
    fn parse(text: &str) -> Option<Self> {
        let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());

        if let Some((first, groups)) = text.split_once(',') {
            let is_grouped = is_digits(first)
                && first.len() <= 3
                && !first.starts_with('0')
                && groups.split(',').all(|group| is_digits(group) && group.len() == 3);
            let digits = text.replace(',', "").parse().ok()?;
            return is_grouped.then_some(Self { digits, divisor: 1 });
        }

        let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
        if !is_digits(whole) || !is_digits(fraction) {
            return None;
        }
        let digits = format!("{whole}{fraction}").parse().ok()?;
        let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        Some(Self { digits, divisor })
    }

    /// The product, rounded to the nearest whole number, or `u128::MAX` if it overflows.
    fn times(&self, factor: u128) -> u128 {
        match self.digits.checked_mul(factor) {
            Some(product) => product.saturating_add(self.divisor / 2) / self.divisor,
            None => u128::MAX,
        }
    }
}
