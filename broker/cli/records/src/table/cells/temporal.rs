//! Converts the cells of date and time fields, and of the timestamp column. Times are counted in nanoseconds, because jiff's `Timestamp`
//! ends before 9999-12-31, which databases use for "never".
//!
//! A cell is either `Written` as a date and time, or is a plain count of units since 1970 or since midnight.

use std::ops::Range;

use alluvium_formats::time::{Instant, Rfc3339, UTC_ASSUMED};
use alluvium_schemas::fields::Kind;
use jiff::{
    civil::{Date, DateTime, Time},
    tz::{AmbiguousOffset, Offset},
};
use serde_json::json;

use super::{Cell, CellError, Converted, Fallback, quoted};
use crate::table::{
    dates::{self, Order, Written},
    numbers::are_digits,
};

const MILLISECOND: i128 = 1_000_000;
const SECOND: i128 = 1000 * MILLISECOND;
const DAY: i128 = 86_400 * SECOND;
/// The valid counts since 1970. The limit keeps the impossible date 20240231 from being taken as a count of days.
const YEARS_1_TO_9999: Range<i128> = -719_162 * DAY..2_932_897 * DAY;

pub(super) fn has_date(kind: &Kind) -> bool {
    matches!(
        kind,
        Kind::Date
            | Kind::DateMessage
            | Kind::Timestamp { .. }
            | Kind::LocalTimestamp { .. }
            | Kind::TimestampText
    )
}

fn since_epoch(civil: DateTime) -> i128 {
    civil.duration_since(Date::constant(1970, 1, 1).to_datetime(Time::midnight())).as_nanos()
}

impl Cell<'_> {
    pub(super) fn timestamp_ms(&mut self) -> Converted<i64> {
        let arguments = &self.context.arguments;
        // `standard` is a form that all commands accept. It yields to the flags if it names no zone, or if --date-format fits.
        let standard = Instant::parse(self.text)
            .filter(|instant| !instant.utc_assumed() || !arguments.describes_times());
        if (standard.is_none() || !arguments.date_format.is_empty())
            && let Some(written) = self.written()?
        {
            return Ok(i64::try_from(self.instant(&written)?.div_euclid(MILLISECOND)).ok());
        }
        Ok(standard.map(|instant| self.announced(instant)))
    }

    pub(super) fn temporal(&mut self, kind: &Kind) -> Converted {
        if !has_date(kind) {
            return Ok(self.time_of_day(kind));
        }

        let Some(written) = self.written()? else { return Ok(self.counted(kind)) };
        let civil = written.civil;
        Ok(Some(match kind {
            Kind::Date | Kind::DateMessage if civil.time() != Time::midnight() => {
                return Err(self.invalid("but its field is a date without a time"));
            }
            Kind::Date => (since_epoch(civil) / DAY).to_string(),
            Kind::DateMessage => {
                json!({"year": civil.year(), "month": civil.month(), "day": civil.day()}).to_string()
            }
            Kind::LocalTimestamp { .. } if written.offset.is_some() => {
                return Err(self.invalid("but its field is a local time without a zone"));
            }
            Kind::LocalTimestamp { unit_ns } => self.in_units(since_epoch(civil), *unit_ns),
            Kind::Timestamp { unit_ns } => {
                let instant = self.instant(&written)?;
                self.in_units(instant, *unit_ns)
            }
            _ => rfc3339(self.instant(&written)?),
        }))
    }

    fn time_of_day(&mut self, kind: &Kind) -> Option<String> {
        let Some((time, None)) = dates::clock(self.text) else { return self.counted(kind) };
        Some(match kind {
            Kind::Time { unit_ns } => self.in_units(time.duration_since(Time::midnight()).as_nanos(), *unit_ns),
            _ => json!({"hours": time.hour(), "minutes": time.minute(), "seconds": time.second(), "nanos": time.subsec_nanosecond()})
                .to_string(),
        })
    }

    /// Takes a whole number as the field's stored value, which is how `consume --decode` prints it.
    fn counted(&mut self, kind: &Kind) -> Option<String> {
        let count: i64 = self.text.strip_suffix(".0").unwrap_or(self.text).parse().ok()?;
        let unit_ns = match kind {
            Kind::Date => DAY,
            Kind::Time { unit_ns } | Kind::Timestamp { unit_ns } | Kind::LocalTimestamp { unit_ns } => {
                *unit_ns
            }
            // This type has no unit, so the number of digits decides between seconds, milli-, micro- and nanoseconds.
            Kind::TimestampText => match count.checked_ilog10()? + 1 {
                ..9 => return None,
                9 | 10 => SECOND,
                11..=14 => MILLISECOND,
                15..=17 => 1000,
                _ => 1,
            },
            _ => return None,
        };

        let nanos = i128::from(count) * unit_ns;
        let range = if has_date(kind) { YEARS_1_TO_9999 } else { 0..DAY };
        if !range.contains(&nanos) {
            return None;
        }

        self.note("count", || {
            let shown = Rfc3339(nanos.div_euclid(MILLISECOND) as i64).to_string();
            if has_date(kind) {
                format!("which is counted from 1970, and means {shown}")
            } else {
                format!("which is counted from midnight, and means {}", &shown[11..23])
            }
        });
        Some(if *kind == Kind::TimestampText { rfc3339(nanos) } else { count.to_string() })
    }

    /// Parses the date and time by `--date-format`, or else in the order of day and month that the column's cells show.
    fn written(&mut self) -> Converted<Written> {
        let text = self.text;
        let formats = &self.context.arguments.date_format;
        let is_detected = formats.is_empty();
        let written = if is_detected {
            let fallback = if dates::has_points(text) {
                Fallback::Customary(Order::DayFirst)
            } else {
                Fallback::ReadAhead(self.context.orders.unanimous())
            };
            self.settle(
                |cell| {
                    [&mut cell.orders[usize::from(dates::has_points(cell.text))], &mut cell.context.orders]
                },
                fallback,
                |order| Written::parse(text, order),
            )?
        } else {
            Written::by_formats(text, formats)
        };

        if let Some(written) = &written
            && (written.has_short_year || (is_detected && are_digits(text)))
        {
            self.note("year", || {
                format!("which is read as {}; --date-format names another form", written.civil.date())
            });
        }
        Ok(written)
    }

    /// Nanoseconds since 1970.
    fn instant(&mut self, written: &Written) -> Result<i128, CellError> {
        let offset = match written.offset {
            Some(offset) => offset,
            None => self.zone_offset(written.civil)?,
        };
        Ok(since_epoch(written.civil) - i128::from(offset.seconds()) * SECOND)
    }

    /// The offset of `--time-zone` at a local time, or else UTC.
    fn zone_offset(&mut self, civil: DateTime) -> Result<Offset, CellError> {
        let Some(zone) = &self.context.arguments.time_zone else {
            self.remark(UTC_ASSUMED);
            return Ok(Offset::UTC);
        };

        let offset = zone.to_ambiguous_timestamp(civil).offset();
        match offset {
            AmbiguousOffset::Unambiguous { offset, .. } => Ok(offset),
            AmbiguousOffset::Fold { before, .. } => {
                self.note("fold", || {
                    "which occurs twice when the clocks go back; the earlier time is used".to_owned()
                });
                Ok(before)
            }
            // Where the clocks go forward at midnight, the day still has a start.
            AmbiguousOffset::Gap { before, .. } if civil.time() == Time::midnight() => Ok(before),
            _ => Err(self.invalid("which --time-zone skips when the clocks go forward")),
        }
    }

    /// A count of the field's unit, with a note if that loses precision.
    fn in_units(&mut self, nanos: i128, unit_ns: i128) -> String {
        if nanos % unit_ns != 0 {
            self.note("precision", || {
                format!("but its field keeps only {} decimals of a second", 9 - unit_ns.ilog10())
            });
        }
        nanos.div_euclid(unit_ns).to_string()
    }

    /// Returns the milliseconds, and tells the user of any assumption that was made in parsing them.
    fn announced(&mut self, instant: Instant) -> i64 {
        if let Some(remark) = instant.remark {
            self.remark(remark);
        }
        instant.ms
    }

    fn remark(&mut self, remark: &'static str) {
        let advice = if remark == UTC_ASSUMED { "; --time-zone names another zone" } else { "" };
        self.context.notes.note(remark, None, || format!("{remark}{advice}"));
    }
}

/// A JSON string with nine decimals.
fn rfc3339(nanos: i128) -> String {
    let shown = Rfc3339(nanos.div_euclid(MILLISECOND) as i64).to_string();
    quoted(&format!("{}{:06}Z", shown.trim_end_matches('Z'), nanos.rem_euclid(MILLISECOND)))
}
