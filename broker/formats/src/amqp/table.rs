//! Field tables, with the type tags that RabbitMQ and its clients use. They differ from those in the specification.

use std::fmt;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use super::wire::{Malformed, long_string, put_long_string, put_short_string, put_sized, short_string};

const MAX_DEPTH: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Value {
    Bool(bool),
    /// The tag gives the width and the sign, which a consumer must get back unchanged.
    Integer {
        tag: u8,
        value: i64,
    },
    /// The bits of an `f32`.
    Float(u32),
    /// The bits of an `f64`.
    Double(u64),
    Decimal {
        scale: u8,
        digits: u32,
    },
    /// A long string, which need not be UTF-8.
    Text(Bytes),
    Binary(Bytes),
    /// Seconds since the Unix epoch.
    Timestamp(u64),
    Array(Vec<Value>),
    Table(Table),
    Void,
}

/// The width in bytes of an integer type, and whether it is signed.
fn integer_type(tag: u8) -> Option<(usize, bool)> {
    Some(match tag {
        b'b' => (1, true),
        b'B' => (1, false),
        b's' => (2, true),
        b'u' => (2, false),
        b'I' => (4, true),
        b'i' => (4, false),
        b'l' | b'L' => (8, true),
        _ => return None,
    })
}

impl Value {
    pub fn as_integer(&self) -> Option<i64> {
        if let Self::Integer { value, .. } = self { Some(*value) } else { None }
    }

    pub fn as_str(&self) -> Option<&str> {
        if let Self::Text(bytes) = self { str::from_utf8(bytes).ok() } else { None }
    }

    /// Like `==`, but integers of different widths can be equal.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        self == other || self.as_integer().is_some_and(|value| other.as_integer() == Some(value))
    }

    fn decode(input: &mut Bytes, depth: usize) -> Result<Self, Malformed> {
        if depth > MAX_DEPTH {
            return Err(Malformed("tables and arrays are nested more than 32 deep"));
        }
        Ok(match input.try_get_u8()? {
            b't' => Self::Bool(input.try_get_u8()? != 0),
            b'f' => Self::Float(input.try_get_u32()?),
            b'd' => Self::Double(input.try_get_u64()?),
            b'D' => Self::Decimal { scale: input.try_get_u8()?, digits: input.try_get_u32()? },
            b'S' => Self::Text(long_string(input)?),
            b'x' => Self::Binary(long_string(input)?),
            b'T' => Self::Timestamp(input.try_get_u64()?),
            b'F' => Self::Table(Table::decode_at(input, depth + 1)?),
            b'V' => Self::Void,
            b'A' => {
                let (mut items, mut values) = (long_string(input)?, Vec::new());
                while !items.is_empty() {
                    values.push(Self::decode(&mut items, depth + 1)?);
                }
                Self::Array(values)
            }
            tag => match integer_type(tag).ok_or(Malformed("a table has a field of an unknown type"))? {
                (width, true) => Self::Integer { tag, value: input.try_get_int(width)? },
                (width, false) => Self::Integer { tag, value: input.try_get_uint(width)?.cast_signed() },
            },
        })
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let mut fixed = |tag, bytes: &[u8]| {
            out.put_u8(tag);
            out.put_slice(bytes);
        };
        match self {
            Self::Bool(value) => fixed(b't', &[(*value).into()]),
            Self::Integer { tag, value } => {
                fixed(*tag, &value.to_be_bytes()[8 - integer_type(*tag).map_or(8, |it| it.0)..])
            }
            Self::Float(bits) => fixed(b'f', &bits.to_be_bytes()),
            Self::Double(bits) => fixed(b'd', &bits.to_be_bytes()),
            Self::Decimal { scale, digits } => fixed(b'D', &[&[*scale][..], &digits.to_be_bytes()].concat()),
            Self::Timestamp(seconds) => fixed(b'T', &seconds.to_be_bytes()),
            Self::Void => fixed(b'V', &[]),
            Self::Text(bytes) | Self::Binary(bytes) => {
                out.put_u8(if matches!(self, Self::Text(_)) { b'S' } else { b'x' });
                put_long_string(out, bytes);
            }
            Self::Array(values) => {
                out.put_u8(b'A');
                put_sized(out, |out| values.iter().for_each(|value| value.encode(out)));
            }
            Self::Table(table) => {
                out.put_u8(b'F');
                table.encode(out);
            }
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<i64> for Value {
    fn from(value: i64) -> Self {
        Self::Integer { tag: b'l', value }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bool(value) => value.fmt(formatter),
            Self::Integer { value, .. } => value.fmt(formatter),
            Self::Float(bits) => f32::from_bits(*bits).fmt(formatter),
            Self::Double(bits) => f64::from_bits(*bits).fmt(formatter),
            Self::Decimal { scale, digits } => write!(formatter, "{digits}e-{scale}"),
            Self::Timestamp(seconds) => seconds.fmt(formatter),
            Self::Text(bytes) | Self::Binary(bytes) => String::from_utf8_lossy(bytes).fmt(formatter),
            Self::Array(values) => {
                write!(formatter, "[{}]", Vec::from_iter(values.iter().map(Self::to_string)).join(", "))
            }
            Self::Table(table) => write!(formatter, "{{{table}}}"),
            Self::Void => formatter.write_str("null"),
        }
    }
}

/// Names and values, in the order in which they were sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Table(pub Vec<(Bytes, Value)>);

impl Table {
    pub fn get(&self, name: impl AsRef<[u8]>) -> Option<&Value> {
        self.0.iter().find(|(it, _)| it == name.as_ref()).map(|(_, value)| value)
    }

    pub fn remove(&mut self, name: &str) -> Option<Value> {
        self.0.extract_if(.., |(it, _)| it == name).fold(None, |first, (_, value)| first.or(Some(value)))
    }

    pub fn set(&mut self, name: &'static str, value: impl Into<Value>) {
        self.remove(name);
        self.0.push((name.into(), value.into()));
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        Self::decode_at(input, 0)
    }

    fn decode_at(input: &mut Bytes, depth: usize) -> Result<Self, Malformed> {
        let (mut fields, mut table) = (long_string(input)?, Self::default());
        while !fields.is_empty() {
            table.0.push((short_string(&mut fields)?, Value::decode(&mut fields, depth)?));
        }
        Ok(table)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        put_sized(out, |out| {
            for (name, value) in &self.0 {
                put_short_string(out, name);
                value.encode(out);
            }
        });
    }
}

impl<const N: usize> From<[(&'static str, Value); N]> for Table {
    fn from(fields: [(&'static str, Value); N]) -> Self {
        Self(fields.map(|(name, value)| (name.into(), value)).into())
    }
}

impl fmt::Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields = self.0.iter().map(|(name, value)| format!("{}={value}", String::from_utf8_lossy(name)));
        formatter.write_str(&Vec::from_iter(fields).join(", "))
    }
}

/// A table is stored in its wire format, whose decoder limits the depth.
impl Serialize for Table {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        serializer.serialize_bytes(&bytes)
    }
}

impl<'a> Deserialize<'a> for Table {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        Self::decode(&mut Bytes::deserialize(deserializer)?)
            .map_err(|Malformed(reason)| Error::custom(reason))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    pub(in crate::amqp) fn tables() -> impl Strategy<Value = Table> {
        let bytes = || vec(any::<u8>(), 0..6).prop_map(Bytes::from);
        let names = || prop_oneof![bytes(), "amqp|reply-to|alluvium-ttl|a".prop_map(Bytes::from)];
        let leaf = prop_oneof![
            any::<bool>().prop_map(Value::Bool),
            any::<i8>().prop_map(|it| Value::Integer { tag: b'b', value: it.into() }),
            any::<u32>().prop_map(|it| Value::Integer { tag: b'i', value: it.into() }),
            any::<i64>().prop_map(Value::from),
            any::<u32>().prop_map(Value::Float),
            any::<u64>().prop_map(Value::Double),
            any::<(u8, u32)>().prop_map(|(scale, digits)| Value::Decimal { scale, digits }),
            any::<u64>().prop_map(Value::Timestamp),
            bytes().prop_map(Value::Text),
            bytes().prop_map(Value::Binary),
            Just(Value::Void),
        ];
        let value = leaf.prop_recursive(3, 16, 3, move |inner| {
            prop_oneof![
                vec(inner.clone(), 0..3).prop_map(Value::Array),
                vec((bytes(), inner), 0..3).prop_map(|fields| Value::Table(Table(fields))),
            ]
        });
        vec((names(), value), 0..6).prop_map(Table)
    }

    proptest! {
        #[test]
        fn a_table_is_decoded_as_it_was_encoded_and_not_if_truncated(table in tables()) {
            let mut bytes = Vec::new();
            table.encode(&mut bytes);
            let bytes = Bytes::from(bytes);
            prop_assert!((0..bytes.len()).all(|end| Table::decode(&mut bytes.slice(..end)).is_err()));
            prop_assert_eq!(Table::decode(&mut bytes.clone()), Ok(table));
        }
    }

    #[test]
    fn deep_nesting_is_rejected() {
        let nested = |depth| (0..depth).fold(Value::Void, |inner, _| Value::Array(vec![inner]));
        for (depth, is_accepted) in [(MAX_DEPTH, true), (MAX_DEPTH + 1, false)] {
            let mut bytes = Vec::new();
            Table::from([("a", nested(depth))]).encode(&mut bytes);
            assert_eq!(Table::decode(&mut bytes.into()).is_ok(), is_accepted);
        }
    }
}
