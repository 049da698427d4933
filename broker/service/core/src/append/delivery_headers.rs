//! The record headers that control delivery from a queue. They are validated on append.

use alluvium_formats::{quantity::compact_duration, time::Instant};

pub const DELAY: &[u8] = b"alluvium-delay";
pub const DELIVER_AT: &[u8] = b"alluvium-deliver-at";
pub const ONLY_GROUP: &[u8] = b"alluvium-only-group";
pub const PRIORITY: &[u8] = b"alluvium-priority";
pub const TIME_TO_LIVE: &[u8] = b"alluvium-ttl";

/// A delivery option set by a record header.
pub enum DeliveryOption {
    Delay(i64),
    At(i64),
    Priority(u8),
    TimeToLive(i64),
}

/// Parses a queue header. Returns `None` for other headers. The error describes the expected format.
pub fn parse_delivery_header(name: &[u8], value: &[u8]) -> Result<Option<DeliveryOption>, &'static str> {
    let text = || str::from_utf8(value).unwrap_or_default().trim();
    let duration_ms = || text().parse::<i64>().ok().or_else(|| compact_duration(text()));

    let option = match name {
        DELAY => duration_ms()
            .map(DeliveryOption::Delay)
            .ok_or("the header alluvium-delay takes milliseconds, or a duration such as 1h30m")?,
        DELIVER_AT => Instant::parse(text())
            .map(|time| DeliveryOption::At(time.ms))
            .ok_or("the header alluvium-deliver-at takes a time such as 2027-01-31T08:00Z")?,
        TIME_TO_LIVE => duration_ms()
            .filter(|ms| *ms > 0)
            .map(DeliveryOption::TimeToLive)
            .ok_or("the header alluvium-ttl takes milliseconds above 0, or a duration such as 1h30m")?,
        PRIORITY => text()
            .parse()
            .map(DeliveryOption::Priority)
            .map_err(|_| "the header alluvium-priority takes 0 to 255")?,
        _ => return Ok(None),
    };
    Ok(Some(option))
}
