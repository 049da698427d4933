//! Field tables, with the type tags that RabbitMQ and its clients use. They differ from those in the specification.
//!
//! Tables and arrays stay encoded, because a `Value` takes up to 40 times its size on the wire. They are validated when
//! they are received, and each value is decoded when it is read.

mod encoded;

use std::{cmp::Ordering, fmt};

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use super::wire::{Malformed, long_string, put_long_string, put_short_string};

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
    Array(Array),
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

    /// Decodes a valid value that lies within `container`.
    fn within(container: &Bytes, mut input: &[u8]) -> Self {
        let contents = move || container.slice_ref(&input[encoded::PREFIX_BYTES..]);
        match input.get_u8() {
            b't' => Self::Bool(input.get_u8() != 0),
            b'f' => Self::Float(input.get_u32()),
            b'd' => Self::Double(input.get_u64()),
            b'D' => Self::Decimal { scale: input.get_u8(), digits: input.get_u32() },
            b'S' => Self::Text(contents()),
            b'x' => Self::Binary(contents()),
            b'T' => Self::Timestamp(input.get_u64()),
            b'F' => Self::Table(Table(contents())),
            b'A' => Self::Array(Array(contents())),
            tag => match integer_type(tag) {
                Some((width, true)) => Self::Integer { tag, value: input.get_int(width) },
                Some((width, false)) => Self::Integer { tag, value: input.get_uint(width).cast_signed() },
                None => Self::Void,
            },
        }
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
                put_long_string(out, &values.0);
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
                formatter.write_str("[")?;
                for (at, value) in values.iter().enumerate() {
                    write!(formatter, "{}{value}", separator(at))?;
                }
                formatter.write_str("]")
            }
            Self::Table(table) => write!(formatter, "{{{table}}}"),
            Self::Void => formatter.write_str("null"),
        }
    }
}

fn separator(position: usize) -> &'static str {
    if position == 0 { "" } else { ", " }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Array(Bytes);

impl Array {
    pub fn iter(&self) -> impl Iterator<Item = Value> {
        encoded::values(&self.0).map(|it| Value::within(&self.0, it))
    }
}

impl FromIterator<Value> for Array {
    fn from_iter<I: IntoIterator<Item = Value>>(values: I) -> Self {
        let mut out = Vec::new();
        for value in values {
            value.encode(&mut out);
        }
        Self(out.into_boxed_slice().into())
    }
}

/// Names and values, in the order in which they were sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Table(Bytes);

impl Table {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The size of the fields on the wire, and in memory.
    pub fn size(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Value)> {
        encoded::fields(&self.0).map(|(name, value)| (name, Value::within(&self.0, value)))
    }

    fn find(&self, name: &[u8]) -> Option<&[u8]> {
        encoded::fields(&self.0).find(|it| it.0 == name).map(|it| it.1)
    }

    pub fn get(&self, name: impl AsRef<[u8]>) -> Option<Value> {
        self.find(name.as_ref()).map(|it| Value::within(&self.0, it))
    }

    /// A field that is a long string in UTF-8.
    pub fn text(&self, name: &str) -> Option<&str> {
        str::from_utf8(encoded::text(self.find(name.as_bytes())?)?).ok()
    }

    /// The strings in a field that is an array.
    pub fn texts<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        let array =
            self.find(name.as_bytes()).filter(|it| it[0] == b'A').map(|it| &it[encoded::PREFIX_BYTES..]);
        encoded::values(array.unwrap_or_default()).filter_map(|it| str::from_utf8(encoded::text(it)?).ok())
    }

    /// The number of fields that are long strings.
    pub(super) fn text_count(&self) -> usize {
        encoded::fields(&self.0).filter_map(|it| encoded::text(it.1)).count()
    }

    /// Passes the long strings whose names are wanted to `take`, and returns the other fields.
    pub(super) fn without_texts(
        &self,
        is_wanted: fn(&[u8]) -> bool,
        mut take: impl FnMut(Bytes, Bytes),
    ) -> Self {
        self.rebuilt(encoded::fields(&self.0).filter(|(name, value)| {
            let Some(text) = encoded::text(value) else { return true };
            if !is_wanted(name) {
                return true;
            }
            take(self.0.slice_ref(name), self.0.slice_ref(text));
            false
        }))
    }

    /// A table of some of this one's encoded fields.
    fn rebuilt<'a>(&self, fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let mut out = Vec::with_capacity(self.size());
        for (name, value) in fields {
            put_short_string(&mut out, name);
            out.put_slice(value);
        }
        Self(out.into())
    }

    /// Removes all fields of this name, and returns the first.
    pub fn remove(&mut self, name: &str) -> Option<Value> {
        let first = self.get(name)?;
        *self = self.rebuilt(encoded::fields(&self.0).filter(|it| it.0 != name.as_bytes()));
        Some(first)
    }

    pub fn set(&mut self, name: &'static str, value: impl Into<Value>) {
        self.remove(name);
        self.extend([(name, value.into())]);
    }

    /// Sorts by name, and then by value.
    pub fn sort(&mut self) {
        let mut end = 0;
        let mut starts = Vec::with_capacity(encoded::fields(&self.0).count());
        for (name, value) in encoded::fields(&self.0) {
            starts.push(end as u32);
            end += 1 + name.len() + value.len();
        }
        let field = |start: &u32| encoded::fields(&self.0[*start as usize..]).next();
        starts
            .sort_unstable_by_key(|it| field(it).map(|(name, value)| (name, Value::within(&self.0, value))));
        *self = self.rebuilt(starts.iter().filter_map(field));
    }

    pub fn decode(input: &mut Bytes) -> Result<Self, Malformed> {
        encoded::normalized(long_string(input)?).map(Self)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        put_long_string(out, &self.0);
    }
}

/// Each call copies the table.
impl<N: AsRef<[u8]>> Extend<(N, Value)> for Table {
    fn extend<I: IntoIterator<Item = (N, Value)>>(&mut self, fields: I) {
        let mut added = Vec::new();
        for (name, value) in fields {
            put_short_string(&mut added, name.as_ref());
            value.encode(&mut added);
        }
        self.0 = [&self.0[..], &added].concat().into();
    }
}

impl<N: AsRef<[u8]>> FromIterator<(N, Value)> for Table {
    fn from_iter<I: IntoIterator<Item = (N, Value)>>(fields: I) -> Self {
        let mut table = Self::default();
        table.extend(fields);
        table
    }
}

impl<const N: usize> From<[(&'static str, Value); N]> for Table {
    fn from(fields: [(&'static str, Value); N]) -> Self {
        Self::from_iter(fields)
    }
}

/// The keys of stored bindings have their arguments in the order of the decoded values, which is not that of the bytes.
macro_rules! ordered_by_values {
    ($($type:ty)*) => {$(
        impl Ord for $type {
            fn cmp(&self, other: &Self) -> Ordering {
                self.iter().cmp(other.iter())
            }
        }

        impl PartialOrd for $type {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
    )*};
}
ordered_by_values!(Array Table);

impl fmt::Display for Table {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().enumerate().try_for_each(|(at, (name, value))| {
            write!(formatter, "{}{}={value}", separator(at), String::from_utf8_lossy(name))
        })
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
        fields().prop_map(Table::from_iter)
    }

    fn fields() -> impl Strategy<Value = Vec<(Bytes, Value)>> {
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
                vec(inner.clone(), 0..3).prop_map(|it| Value::Array(Array::from_iter(it))),
                vec((bytes(), inner), 0..3).prop_map(|fields| Value::Table(Table::from_iter(fields))),
            ]
        });
        vec((names(), value), 0..6)
    }

    #[test]
    fn any_nonzero_byte_is_the_same_true() {
        let decoded = Table::decode(&mut Bytes::from_static(b"\0\0\0\x09\x01aA\0\0\0\x02t\x07"));
        assert_eq!(decoded, Ok([("a", Value::Array(Array::from_iter([Value::Bool(true)])))].into()));
    }

    proptest! {
        #[test]
        fn a_table_behaves_like_a_list_of_its_fields(mut fields in fields()) {
            let mut table = Table::from_iter(fields.clone());
            prop_assert_eq!(table.remove("a"), fields.iter().find(|it| it.0 == "a").map(|it| it.1.clone()));
            fields.retain(|it| it.0 != "a");
            table.sort();
            fields.sort();
            prop_assert!(table.iter().eq(fields.iter().map(|(name, value)| (&name[..], value.clone()))));
        }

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
        let nested = |depth| (0..depth).fold(Value::Void, |inner, _| Value::Array(Array::from_iter([inner])));
        for (depth, is_accepted) in [(MAX_DEPTH, true), (MAX_DEPTH + 1, false)] {
            let mut bytes = Vec::new();
            Table::from([("a", nested(depth))]).encode(&mut bytes);
            assert_eq!(Table::decode(&mut bytes.into()).is_ok(), is_accepted);
        }
    }
}
