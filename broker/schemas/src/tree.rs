//! JSON as a compact, immutable tree, whose clones share their contents.
//!
//! `serde_json::Value` rounds numbers to doubles, and takes 632 bytes for an object with one entry. Here a number keeps its
//! digits, and the memory is known before the tree is built (`Counted`).

mod number;
mod parse;

use std::{fmt, ops::Index, sync::Arc};

use serde::{Serialize, Serializer};

pub(crate) use self::{
    number::{Digits, Number},
    parse::{Counted, LEVELS, MAX_VALUES, fuzz, parse},
};

/// The limit of `InlineBudget`.
const SERDE_BYTES: usize = 48 << 20;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Number(Number),
    String(Arc<str>),
    Array(Arc<[Value]>),
    Object(Object),
}

/// Sorted by key. Of entries with the same key, the last one counts.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Object(Arc<[(Arc<str>, Value)]>);

impl FromIterator<(Arc<str>, Value)> for Object {
    fn from_iter<I: IntoIterator<Item = (Arc<str>, Value)>>(entries: I) -> Self {
        let mut entries: Arc<[_]> = entries.into_iter().collect();
        if let Some(entries) = Arc::get_mut(&mut entries) {
            entries.sort_by(|left, right| left.0.cmp(&right.0));
        }
        if entries.windows(2).any(|it| it[0].0 == it[1].0) {
            let same = entries.chunk_by(|left, right| left.0 == right.0);
            let mut last = Vec::with_capacity(entries.len());
            last.extend(same.filter_map(<[_]>::last));
            return Self(last.into_iter().cloned().collect());
        }
        Self(entries)
    }
}

impl Object {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        self.0.binary_search_by(|it| (*it.0).cmp(key)).ok().map(|at| &self.0[at].1)
    }

    pub(crate) fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Value)> {
        self.0.iter().map(|(key, value)| (&**key, value))
    }

    pub(crate) fn without(&self, keys: &[&str]) -> Self {
        Self(self.0.iter().filter(|it| !keys.contains(&&*it.0)).cloned().collect())
    }

    /// A copy in which `key`, if it is present, has another value.
    pub(crate) fn with(&self, key: &str, new: &Value) -> Self {
        let entries = self.0.iter();
        Self(
            entries
                .map(|(name, old)| (Arc::clone(name), if **name == *key { new } else { old }.clone()))
                .collect(),
        )
    }
}

impl Value {
    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    pub(crate) fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(it) = self { Some(*it) } else { None }
    }

    pub(crate) fn as_number(&self) -> Option<&Number> {
        if let Self::Number(it) = self { Some(it) } else { None }
    }

    /// Only a number that is written without a fraction or an exponent.
    pub(crate) fn as_u64(&self) -> Option<u64> {
        self.as_number()?.text().parse().ok()
    }

    pub(crate) fn as_str(&self) -> Option<&str> {
        if let Self::String(it) = self { Some(it) } else { None }
    }

    pub(crate) fn as_array(&self) -> Option<&[Self]> {
        if let Self::Array(it) = self { Some(it) } else { None }
    }

    pub(crate) fn as_object(&self) -> Option<&Object> {
        if let Self::Object(it) = self { Some(it) } else { None }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        self.as_object()?.get(key)
    }

    /// Empty unless this is an object.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&str, &Self)> {
        self.as_object().into_iter().flat_map(Object::iter)
    }

    fn children(&self) -> impl Iterator<Item = &Self> {
        self.as_array().into_iter().flatten().chain(self.entries().map(|it| it.1))
    }

    /// RFC 6901.
    pub(crate) fn pointer(&self, pointer: &str) -> Option<&Self> {
        pointer.split('/').skip(1).try_fold(self, |value, token| match value {
            Self::Array(items) => items.get(token.parse::<usize>().ok()?),
            _ => value.get(&token.replace("~1", "/").replace("~0", "~")),
        })
    }

    /// The numbers that serializing would round.
    pub(crate) fn long_numbers(&self) -> Vec<Number> {
        match self {
            Self::Number(number) if number.is_long() => vec![number.clone()],
            _ => self.children().flat_map(Self::long_numbers).collect(),
        }
    }

    /// Names a value in a message.
    pub(crate) fn brief(&self) -> String {
        match self {
            Self::Array(_) => "an array".to_owned(),
            Self::Object(_) => "an object".to_owned(),
            Self::String(text) => Self::from(&text[..text.floor_char_boundary(60)]).to_string(),
            Self::Number(number) => number.to_string(),
            other => other.to_string(),
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

/// Null for a missing key.
impl Index<&str> for Value {
    type Output = Self;

    fn index(&self, key: &str) -> &Self {
        self.get(key).unwrap_or(&Self::Null)
    }
}

/// Writes what `serde_json::Value` would, which stored fingerprints and GUIDs depend on.
impl Serialize for Value {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => out.serialize_unit(),
            Self::Bool(it) => out.serialize_bool(*it),
            Self::Number(it) => match it.text().parse::<serde_json::Number>() {
                Ok(number) => number.serialize(out),
                Err(_) => out.serialize_f64(f64::MAX.copysign(it.to_f64())),
            },
            Self::String(it) => out.serialize_str(it),
            Self::Array(it) => out.collect_seq(it.iter()),
            Self::Object(it) => out.collect_map(it.iter()),
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

/// Limits the memory of one inlined schema, which is built as a `serde_json::Value`.
#[derive(Default)]
pub(crate) struct InlineBudget(usize);

impl InlineBudget {
    pub(crate) fn convert(&mut self, value: &Value) -> Result<serde_json::Value, String> {
        self.take_value(value)?;
        Ok(serde_json::json!(value))
    }

    /// For the object and its keys, without its values.
    pub(crate) fn take_object(&mut self, object: &Object) -> Result<(), String> {
        self.take(640 * object.len().div_ceil(6) + object.iter().map(|it| it.0.len()).sum::<usize>())
    }

    fn take_value(&mut self, value: &Value) -> Result<(), String> {
        self.take(size_of::<serde_json::Value>() + value.as_str().map_or(0, str::len))?;
        value.as_object().map_or(Ok(()), |it| self.take_object(it))?;
        value.children().try_for_each(|it| self.take_value(it))
    }

    fn take(&mut self, bytes: usize) -> Result<(), String> {
        self.0 += bytes;
        if self.0 > SERDE_BYTES {
            return Err("it is too large with its references inlined".to_owned());
        }
        Ok(())
    }
}
