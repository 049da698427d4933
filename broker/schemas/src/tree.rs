//! JSON as a compact, immutable tree, whose clones share their contents.
//!
//! `serde_json::Value` rounds numbers to doubles, and takes 632 bytes for an object with one entry. Here a number keeps
//! its digits, and the memory is known before the tree is built (see `Counted`).

mod budget;
mod number;
mod parse;

use std::{fmt, ops::Index, sync::Arc};

use serde::{Serialize, Serializer};

pub(crate) use self::{
    budget::InlineBudget,
    number::{Digits, Number},
    parse::{Counted, LEVELS, MAX_VALUES, fuzz, parse},
};

/// A message shows this much of a string.
const BRIEF_STRING_BYTES: usize = 60;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Number(Number),
    String(Arc<str>),
    Array(Arc<[Value]>),
    Object(Object),
}

impl Value {
    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    pub(crate) fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(flag) = self { Some(*flag) } else { None }
    }

    pub(crate) fn as_number(&self) -> Option<&Number> {
        if let Self::Number(number) = self { Some(number) } else { None }
    }

    /// The value of a number that is written without a fraction or an exponent.
    pub(crate) fn as_u64(&self) -> Option<u64> {
        self.as_number()?.text().parse().ok()
    }

    pub(crate) fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    pub(crate) fn as_array(&self) -> Option<&[Self]> {
        if let Self::Array(items) = self { Some(items) } else { None }
    }

    pub(crate) fn as_object(&self) -> Option<&Object> {
        if let Self::Object(object) = self { Some(object) } else { None }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        self.as_object()?.get(key)
    }

    /// The keys and values of an object. Empty for other values.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&str, &Self)> {
        self.as_object().into_iter().flat_map(Object::iter)
    }

    /// Follows a JSON pointer (RFC 6901).
    pub(crate) fn pointer(&self, pointer: &str) -> Option<&Self> {
        let mut value = self;
        for token in pointer.split('/').skip(1) {
            value = match value {
                Self::Array(items) => items.get(token.parse::<usize>().ok()?)?,
                _ => value.get(&token.replace("~1", "/").replace("~0", "~"))?,
            };
        }
        Some(value)
    }

    /// The numbers in this tree that serializing would round.
    pub(crate) fn long_numbers(&self) -> Vec<Number> {
        match self {
            Self::Number(number) if number.is_long() => vec![number.clone()],
            _ => self.children().flat_map(Self::long_numbers).collect(),
        }
    }

    /// A short description of the value, for messages.
    pub(crate) fn brief(&self) -> String {
        match self {
            Self::Array(_) => "an array".to_owned(),
            Self::Object(_) => "an object".to_owned(),
            Self::String(text) => {
                let start = &text[..text.floor_char_boundary(BRIEF_STRING_BYTES)];
                Self::from(start).to_string()
            }
            Self::Number(number) => number.to_string(),
            Self::Null | Self::Bool(_) => self.to_string(),
        }
    }

    /// The items of an array, or the values of an object.
    fn children(&self) -> impl Iterator<Item = &Self> {
        let items = self.as_array().into_iter().flatten();
        items.chain(self.entries().map(|(_, value)| value))
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

/// A missing key yields null.
impl Index<&str> for Value {
    type Output = Self;

    fn index(&self, key: &str) -> &Self {
        self.get(key).unwrap_or(&Self::Null)
    }
}

/// Writes exactly what `serde_json::Value` would. Stored fingerprints and GUIDs depend on that.
impl Serialize for Value {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => out.serialize_unit(),
            Self::Bool(flag) => out.serialize_bool(*flag),
            Self::Number(number) => match number.text().parse::<serde_json::Number>() {
                Ok(rounded) => rounded.serialize(out),
                // The number is beyond the range of a double.
                Err(_) => out.serialize_f64(f64::MAX.copysign(number.to_f64())),
            },
            Self::String(text) => out.serialize_str(text),
            Self::Array(items) => out.collect_seq(items.iter()),
            Self::Object(object) => out.collect_map(object.iter()),
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

/// The entries of an object, sorted by their keys, which are unique.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Object(Arc<[(Arc<str>, Value)]>);

impl Object {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        let index = self.0.binary_search_by(|(name, _)| (**name).cmp(key)).ok()?;
        Some(&self.0[index].1)
    }

    pub(crate) fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.0.iter().map(|(key, value)| (&**key, value))
    }

    /// A copy that lacks these keys.
    pub(crate) fn without(&self, keys: &[&str]) -> Self {
        Self(self.0.iter().filter(|(name, _)| !keys.contains(&&**name)).cloned().collect())
    }

    /// A copy in which `key`, if it is present, has the value `new`.
    pub(crate) fn with(&self, key: &str, new: &Value) -> Self {
        let entries = self.0.iter().map(|(name, old)| {
            let value = if **name == *key { new } else { old };
            (Arc::clone(name), value.clone())
        });
        Self(entries.collect())
    }
}

/// If several entries have the same key, the last one is kept.
impl FromIterator<(Arc<str>, Value)> for Object {
    fn from_iter<I: IntoIterator<Item = (Arc<str>, Value)>>(entries: I) -> Self {
        let mut entries: Arc<[_]> = entries.into_iter().collect();
        if let Some(entries) = Arc::get_mut(&mut entries) {
            entries.sort_by(|(left, _), (right, _)| left.cmp(right));
        }

        let has_duplicates = entries.windows(2).any(|pair| pair[0].0 == pair[1].0);
        if !has_duplicates {
            return Self(entries);
        }

        let same_keys = entries.chunk_by(|(left, _), (right, _)| left == right);
        let mut unique = Vec::with_capacity(entries.len());
        unique.extend(same_keys.filter_map(<[_]>::last));
        Self(unique.into_iter().cloned().collect())
    }
}
