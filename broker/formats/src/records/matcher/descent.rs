//! Follows a comparison's path through a JSON document without building a tree, which would take many times the
//! document's size.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::{Verdict, comparison::Comparison};

/// `None` if the document is not JSON.
pub(super) fn apply(comparison: &Comparison, json: &str) -> Option<Verdict<'static>> {
    let descent = Descent { comparison, path: &comparison.path };
    descent.deserialize(&mut serde_json::Deserializer::from_str(json)).ok()
}

#[derive(Clone, Copy)]
struct Descent<'a> {
    comparison: &'a Comparison,
    /// What is left of the comparison's path.
    path: &'a [String],
}

impl Descent<'_> {
    fn below(self) -> Self {
        Self { path: &self.path[1..], ..self }
    }

    /// Compares the value at the end of the path. A list matches if one of its scalar items does.
    fn compare(self, json: &str, enters_list: bool) -> Verdict<'static> {
        if json.starts_with('[') && enters_list {
            return serde_json::Deserializer::from_str(json)
                .deserialize_seq(self)
                .unwrap_or(Verdict::NoMatch);
        }
        if json.starts_with(['[', '{']) {
            return Verdict::NoMatch;
        }
        self.comparison.apply(json)
    }
}

impl<'de> DeserializeSeed<'de> for Descent<'_> {
    type Value = Verdict<'static>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        match self.path {
            [] => Ok(self.compare(<&RawValue as serde::Deserialize>::deserialize(json)?.get(), true)),
            _ => json.deserialize_any(self),
        }
    }
}

/// Compares an object's key with a name.
struct IsNamed<'a>(&'a str);

impl<'de> DeserializeSeed<'de> for IsNamed<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
        json.deserialize_str(self)
    }
}

impl Visitor<'_> for IsNamed<'_> {
    type Value = bool;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a field name")
    }

    fn visit_str<E>(self, name: &str) -> Result<bool, E> {
        Ok(name == self.0)
    }
}

/// A scalar has no fields.
macro_rules! scalars {
    ($($visit:ident($($kind:ty)?)),*) => {$(
        fn $visit<E>(self $(, _: $kind)?) -> Result<Self::Value, E> {
            Ok(Verdict::NoMatch)
        }
    )*};
}

impl<'de> Visitor<'de> for Descent<'_> {
    type Value = Verdict<'static>;

    scalars!(visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Self::Value, A::Error> {
        let mut verdict = Verdict::NoMatch;
        while let Some(is_named) = fields.next_key_seed(IsNamed(&self.path[0]))? {
            if is_named {
                let field = fields.next_value_seed(self.below())?;
                verdict = verdict.or(|| field);
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(verdict)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
        let index = self.path.first().and_then(|it| it.parse::<usize>().ok());
        let mut verdict = Verdict::NoMatch;
        for at in 0.. {
            let item = match index {
                _ if self.path.is_empty() => {
                    items.next_element::<&RawValue>()?.map(|it| self.compare(it.get(), false))
                }
                None => items.next_element_seed(self)?,
                Some(index) if index == at => items.next_element_seed(self.below())?,
                Some(_) => items.next_element::<IgnoredAny>()?.map(|_| Verdict::NoMatch),
            };
            let Some(item) = item else { break };
            verdict = verdict.or(|| item);
        }
        Ok(verdict)
    }
}
