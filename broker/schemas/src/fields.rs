//! The types of a schema's fields, in terms that all formats share.
//!
//! Input without types of its own, such as CSV, needs them to build the JSON that an `Encoder` with `JsonStyle::Plain`
//! accepts.

use std::ops::RangeInclusive;

/// The values that a field accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldType {
    /// The alternatives besides null.
    pub branches: Vec<Branch>,
    pub is_nullable: bool,
    pub presence: Presence,
}

impl FieldType {
    /// Whether every value but null is a number.
    pub(crate) fn is_numeric(&self) -> bool {
        let is_number = |branch: &Branch| {
            matches!(branch.kind, Kind::Integer(_) | Kind::Float | Kind::Double | Kind::Decimal)
        };
        !self.branches.is_empty() && self.branches.iter().all(is_number)
    }
}

/// What it means to leave a field out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Required,
    Optional,
    /// Readers see the field's default value.
    Defaulted,
}

/// One of the types that a field accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    pub kind: Kind,
    /// If set, the JSON is an object that has the value under this key.
    pub wrapper: Option<String>,
}

impl From<Kind> for Branch {
    fn from(kind: Kind) -> Self {
        Self { kind, wrapper: None }
    }
}

/// A type, and its form in JSON. Each `unit_ns` is the length of the unit that the JSON number counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    NonEmptyText,
    Enum(Vec<String>),
    Boolean,
    Integer(RangeInclusive<i128>),
    Float,
    Double,
    /// A number that keeps all its digits.
    Decimal,
    /// A `Decimal` in a string.
    DecimalText,
    /// `confluent.type.Decimal`.
    DecimalMessage,
    /// Days since 1970.
    Date,
    /// `google.type.Date`.
    DateMessage,
    /// The time since midnight.
    Time {
        unit_ns: i128,
    },
    /// `google.type.TimeOfDay`.
    TimeMessage,
    /// The time since 1970 in UTC.
    Timestamp {
        unit_ns: i128,
    },
    /// The time since 1970, without a time zone.
    LocalTimestamp {
        unit_ns: i128,
    },
    /// A timestamp as a string in the format of RFC 3339.
    TimestampText,
    /// A UUID as a string of 16 characters, one for each byte.
    UuidBytes,
    /// An object or an array.
    Nested,
}

impl Kind {
    pub(crate) fn integer<T: Into<i128>>(min: T, max: T) -> Self {
        Self::Integer(min.into()..=max.into())
    }
}
