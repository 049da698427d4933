//! Converts Avro's dates and timestamps to and from RFC 3339.

use alluvium_formats::records::field_time;

use super::{Type, fields::kind_of};
use crate::fields::Kind;

const DAY_NS: i128 = 86_400_000_000_000;

/// A logical type that counts units since 1970.
#[derive(Clone, Copy)]
pub(super) struct TimeType {
    unit_ns: i128,
    /// The end of an instant's text that this type leaves out.
    omitted: &'static str,
}

impl TimeType {
    pub(super) fn of(avro_type: &Type, logical_type: &str) -> Option<Self> {
        match kind_of(avro_type, logical_type)? {
            Kind::Date => Some(Self { unit_ns: DAY_NS, omitted: "T00:00:00Z" }),
            Kind::Timestamp { unit_ns } => Some(Self { unit_ns, omitted: "" }),
            Kind::LocalTimestamp { unit_ns } => Some(Self { unit_ns, omitted: "Z" }),
            _ => None,
        }
    }

    /// `None` outside the years that RFC 3339 has.
    pub(super) fn format(self, count: i64) -> Option<String> {
        let mut text = field_time::format(i128::from(count) * self.unit_ns)?;
        text.truncate(text.len() - self.omitted.len());
        Some(text)
    }

    /// `None` also if the time would have to be rounded.
    pub(super) fn parse(self, text: &str) -> Option<i64> {
        let ns = field_time::parse(text).filter(|ns| ns % self.unit_ns == 0)?;
        i64::try_from(ns / self.unit_ns).ok()
    }
}
