//! Converts settings with units, such as `retention.ms=30d` or `segment.bytes=5GiB`, to plain numbers.
//!
//! Kafka's protocol and the metadata carry only numbers, so a value is converted where it enters: in the CLI, the HTTP
//! API and the configuration. A setting's name tells what it measures.

use crate::quantity::{self, HOUR, MINUTE, SECOND};

/// The queue settings that are not turned off by the largest number, each with the value that does turn it off.
const NO_LIMIT: [(&str, i64); 7] = [
    ("share.delivery.count.limit", 32767),
    ("share.record.ttl.ms", 0),
    ("share.max.records", -1),
    ("amqp.max.length", -1),
    ("amqp.max.length.bytes", -1),
    ("amqp.expires.ms", -1),
    ("amqp.consumer.timeout.ms", -1),
];
const UNLIMITED_RETENTION: i64 = -1;

/// The endings of the names that count bytes without saying so.
const OTHER_SIZES: [&str; 4] = ["_byte_rate", ".throttled.rate", ".buffer.size", ".receive.size"];
/// The endings of the names of limits that are neither durations nor sizes.
const OTHER_LIMITS: [&str; 3] = [".messages", "_rate", "_percentage"];
/// The endings of the names whose values may end in `/s`.
const RATES: [&str; 3] = ["_rate", ".rate", ".per.second"];

/// What a setting measures.
#[derive(Clone, Copy)]
enum Measure {
    /// A duration, as a number of `unit`, which is `unit_ms` long.
    Time {
        unit: &'static str,
        unit_ms: i64,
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

/// Like [`convert`], with the setting's name in the error.
pub fn plain_value(name: &str, value: &str) -> Result<String, String> {
    convert(name, value).map_err(|reason| format!("{name:.200}: {reason}"))
}

/// Converts a value with a unit, or `unlimited`, to the number that the setting `name` takes. Any other value, and any
/// value of a setting that is neither a duration nor a size, is returned as it is.
pub fn convert(name: &str, value: &str) -> Result<String, String> {
    if is_unlimited(value)
        && let Some(number) = no_limit(name)
    {
        return Ok(number.to_string());
    }

    let value = if ends_with_any(name, &RATES) { value.trim().trim_end_matches("/s") } else { value };
    let text = value.trim();

    // `1e6` is a plain number, which a quota accepts.
    let has_unit = text.starts_with(|first: char| first.is_ascii_digit())
        && text.contains(char::is_alphabetic)
        && text.parse::<f64>().is_err();
    if has_unit && let Some(measure) = Measure::of(name) {
        return Ok(measure.parse(text)?.to_string());
    }

    Ok(value.to_owned())
}

/// The value of `retention.ms` for a field that does not name its unit, where a bare number is rejected. `None` stands
/// for no limit.
pub fn retention_ms(text: &str) -> Result<Option<i64>, String> {
    if is_unlimited(text) || text.trim().parse() == Ok(UNLIMITED_RETENTION) {
        return Ok(None);
    }
    quantity::duration(text).map(Some)
}

/// Like [`plain_value`], for a form. It also rejects a bare retention size that is too small to have been meant as bytes.
pub fn typed_value(name: &str, value: &str) -> Result<String, String> {
    match tiny_retention(name, value) {
        Some(bytes) => Err(format!("{name:.200}: give {bytes} a unit, as in {bytes} GiB or {bytes} B")),
        None => plain_value(name, value),
    }
}

/// Describes the loss from a retention size that probably lacks its unit. It also concerns a topic without records.
pub fn tiny_retention_loss(name: &str, plain: &str) -> Option<String> {
    // The local limit only releases records to the bucket.
    let bytes = tiny_retention(name, plain).filter(|_| !name.contains("local."))?;
    Some(format!(
        "{name:.200}: a limit of {bytes} B deletes nearly every record that is written; a size takes a unit, as in {bytes}GiB."
    ))
}

fn tiny_retention(name: &str, value: &str) -> Option<i64> {
    let bytes = value.trim().parse::<i64>().ok()?;
    (name.ends_with("retention.bytes") && (1..1024).contains(&bytes)).then_some(bytes)
}

fn is_unlimited(value: &str) -> bool {
    ["unlimited", "forever"].iter().any(|word| word.eq_ignore_ascii_case(value.trim()))
}

fn ends_with_any(name: &str, endings: &[&str]) -> bool {
    endings.iter().any(|ending| name.ends_with(ending))
}

/// The value with which the setting sets no limit, if it is a limit.
fn no_limit(name: &str) -> Option<i64> {
    for (setting, number) in NO_LIMIT {
        if setting == name {
            return Some(number);
        }
    }

    if Measure::of(name).is_none() && !ends_with_any(name, &OTHER_LIMITS) {
        return None;
    }

    let unprefixed = name.trim_start_matches("log.").trim_start_matches("local.");
    let is_retention = unprefixed.rsplit_once('.').is_some_and(|(stem, _)| stem == "retention");
    Some(if is_retention { UNLIMITED_RETENTION } else { i64::MAX })
}

impl Measure {
    fn of(name: &str) -> Option<Self> {
        let is_size = name.split('.').any(|word| word == "bytes") || ends_with_any(name, &OTHER_SIZES);

        match name.rsplit_once('.').map(|(_, last_word)| last_word) {
            Some("ms") => Some(Self::Time { unit: "milliseconds", unit_ms: 1 }),
            Some("seconds") => Some(Self::Time { unit: "seconds", unit_ms: SECOND }),
            Some("minutes") => Some(Self::Time { unit: "minutes", unit_ms: MINUTE }),
            Some("hours") => Some(Self::Time { unit: "hours", unit_ms: HOUR }),
            _ => is_size.then_some(Self::Size),
        }
    }

    fn parse(self, text: &str) -> Result<i64, String> {
        let Self::Time { unit, unit_ms } = self else { return quantity::size(text) };

        let ms = quantity::duration(text)?;
        if ms % unit_ms != 0 {
            return Err(format!("it takes whole {unit}, and '{text:.100}' is not a whole number of them"));
        }
        Ok(ms / unit_ms)
    }
}
