//! Selects records by text, key, header or JSON field.

mod comparison;

use std::{borrow::Cow, cmp::Ordering, fmt};

use log_store::batch::record::Record;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use self::comparison::{Alternatives, Comparison, Number};
use super::any_text;

/// Conditions that must all hold. The default matches every record.
#[derive(Debug, Default)]
pub struct Matcher {
    matches_case: bool,
    text: Option<String>,
    key: Option<String>,
    headers: Vec<(String, Option<String>)>,
    fields: Vec<Alternatives>,
    text_or_field: Option<(String, Alternatives)>,
}

impl Matcher {
    pub fn new(matches_case: bool) -> Self {
        Self { matches_case, ..Self::default() }
    }

    /// Requires `text` in the key, the value or a header, as stored or in a decoded JSON string.
    pub fn with_text(self, text: &str) -> Self {
        Self { text: Some(self.fold(text).into_owned()), ..self }
    }

    /// Requires the key to equal `key`.
    pub fn with_key(self, key: &str) -> Self {
        Self { key: Some(self.fold(key).into_owned()), ..self }
    }

    /// Requires a header, given as `NAME` or `NAME=VALUE`, besides those that are already required.
    pub fn with_header(mut self, header: &str) -> Self {
        let header = self.fold(header);
        let (name, value) = header.split_once('=').map_or((&*header, None), |(name, it)| (name, Some(it)));
        let wanted = (name.trim().to_owned(), value.map(|value| value.trim().to_owned()));
        self.headers.push(wanted);
        self
    }

    /// Requires a comparison such as `customer.id = 7` to hold for the JSON value. A path leads into every item of a
    /// list, unless it names an index. Field names always match case. `and` and `or` join comparisons.
    ///
    /// # Errors
    /// The text is not a comparison.
    pub fn with_field(mut self, text: &str) -> Result<Self, String> {
        let alternatives = self.alternatives(text)?;
        self.fields.push(alternatives);
        Ok(self)
    }

    /// Requires `text` as in `with_text`, or else that it holds as in `with_field`. `id=7` can be meant either way.
    pub fn with_text_or_field(self, text: &str) -> Self {
        let either = (self.fold(text).into_owned(), self.alternatives(text).unwrap_or_default());
        Self { text_or_field: Some(either), ..self }
    }

    fn alternatives(&self, text: &str) -> Result<Alternatives, String> {
        let mut alternatives = comparison::parse(text)?;
        for comparison in alternatives.iter_mut().flatten() {
            comparison.operand = self.fold(&comparison.operand).into_owned();
        }
        Ok(alternatives)
    }

    pub fn is_empty(&self) -> bool {
        self.text.is_none()
            && self.key.is_none()
            && self.headers.is_empty()
            && self.fields.is_empty()
            && self.text_or_field.is_none()
    }

    fn fold<'a>(&self, text: &'a str) -> Cow<'a, str> {
        if self.matches_case {
            return text.into();
        }
        // A sigma has another lowercase form at the end of a word, which the end of a search text need not be.
        let lower = text.to_lowercase();
        if lower.contains('ς') { lower.replace('ς', "σ") } else { lower }.into()
    }

    pub fn matches(&self, record: &Record<'_>) -> bool {
        let equals = |bytes: Option<&[u8]>, wanted: &str| {
            bytes.is_some_and(|it| self.fold(&String::from_utf8_lossy(it)) == wanted)
        };
        self.key.as_ref().is_none_or(|key| equals(record.key, key))
            && self.headers.iter().all(|(name, value)| {
                let mut headers = record.headers;
                headers.any(|it| {
                    equals(Some(it.0), name) && value.as_ref().is_none_or(|value| equals(it.1, value))
                })
            })
            && self.text.as_ref().is_none_or(|text| self.contains(record, text))
            && self.fields.iter().all(|field| self.holds(record, field))
            && self
                .text_or_field
                .as_ref()
                .is_none_or(|(text, field)| self.holds(record, field) || self.contains(record, text))
    }

    fn contains(&self, record: &Record<'_>, text: &str) -> bool {
        let headers = record.headers.flat_map(|(name, value)| [Some(name), value]);
        let mut parts = [record.value, record.key].into_iter().chain(headers).flatten();
        parts.any(|part| any_text(part, |it| self.fold(it).contains(text)))
    }

    fn holds(&self, record: &Record<'_>, alternatives: &Alternatives) -> bool {
        let Some(json) = record.value.and_then(|it| str::from_utf8(it).ok()) else { return false };
        let holds = |comparison: &Comparison| {
            Descent { matcher: self, comparison, path: &comparison.path }.holds(json)
        };
        alternatives.iter().any(|all| all.iter().all(holds))
    }
}

/// Follows a path through a JSON document without building a tree, which would take many times the document's size.
#[derive(Clone, Copy)]
struct Descent<'a> {
    matcher: &'a Matcher,
    comparison: &'a Comparison,
    path: &'a [String],
}

impl Descent<'_> {
    fn holds(self, json: &str) -> bool {
        self.deserialize(&mut serde_json::Deserializer::from_str(json)).unwrap_or(false)
    }

    fn below(self) -> Self {
        Self { path: &self.path[1..], ..self }
    }

    /// Compares the value at the end of the path. A list matches if one of its scalar items does.
    fn compare(self, json: &str, enters_list: bool) -> bool {
        let Comparison { orders, operand, number, .. } = self.comparison;
        if json.starts_with('[') && enters_list {
            return serde_json::Deserializer::from_str(json).deserialize_seq(self).unwrap_or(false);
        }
        if json.starts_with(['[', '{']) {
            return false;
        }
        let text = serde_json::from_str::<String>(json).map_or(Cow::from(json), Cow::from);
        // A number that is stored as a string, as rows of a CSV file are, compares as a number too.
        let order = match number.zip(Number::parse(&text)) {
            Some((wanted, found)) => found.compare(wanted),
            None if number.is_some()
                && orders.contains(&Ordering::Less) != orders.contains(&Ordering::Greater) =>
            {
                None
            }
            None => Some((*self.matcher.fold(&text)).cmp(operand)),
        };
        order.is_some_and(|it| orders.contains(&it))
    }
}

impl<'de> DeserializeSeed<'de> for Descent<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<bool, D::Error> {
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
        fn $visit<E>(self $(, _: $kind)?) -> Result<bool, E> {
            Ok(false)
        }
    )*};
}

impl<'de> Visitor<'de> for Descent<'_> {
    type Value = bool;

    scalars!(visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<bool, A::Error> {
        let mut holds = false;
        while let Some(is_named) = fields.next_key_seed(IsNamed(&self.path[0]))? {
            if is_named {
                holds |= fields.next_value_seed(self.below())?;
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(holds)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<bool, A::Error> {
        let (index, mut holds) = (self.path.first().and_then(|it| it.parse::<usize>().ok()), false);
        for at in 0.. {
            let item = match index {
                _ if self.path.is_empty() => {
                    items.next_element::<&RawValue>()?.map(|it| self.compare(it.get(), false))
                }
                None => items.next_element_seed(self)?,
                Some(index) if index == at => items.next_element_seed(self.below())?,
                Some(_) => items.next_element::<IgnoredAny>()?.map(|_| false),
            };
            let Some(item) = item else { break };
            holds |= item;
        }
        Ok(holds)
    }
}

#[cfg(test)]
mod tests {
    use log_store::batch::BatchBuilder;
    use proptest::prelude::*;

    use super::*;

    const ORDER: &str = r#"{"id": 9007199254740993, "customer": {"id": 7, "name": "M\u00fcller"}, "total": "12.50",
        "items": [{"sku": "a"}, null, {"sku": "B"}], "tags": ["new", 3], "paid": true, "note": null}"#;

    fn matches(matcher: &Matcher, value: &str) -> bool {
        let (mut batch, mut holds) = (BatchBuilder::default(), false);
        batch.append(0, Some(b"Key-1"), Some(value.as_bytes()), &[(b"Trace", Some(b"a=b"))]);
        super::super::for_each(&batch.build(), |it| holds = matcher.matches(&it)).expect("a batch");
        holds
    }

    #[test]
    fn a_final_sigma_matches_inside_a_word() {
        assert!(matches(&Matcher::default().with_text("ΟΔΟΣ"), "ΟΔΟΣΑ"));
    }

    #[test]
    fn fields_compare_by_value() {
        let holds = |text| matches(&Matcher::default().with_field(text).expect("a comparison"), ORDER);
        for text in [
            "customer.id = 7",
            "customer.id==7.0",
            "$.customer.id <= 7",
            "customer.id != 70",
            "customer.name = müller",
            "customer.name = 'MÜLLER'",
            "id = 9007199254740993",
            "total > 9",
            "items.sku = b",
            "items[0].sku = \"a\"",
            "tags = new",
            "tags > 2",
            "paid = true",
            "note = null",
            "customer.name = Müller and total > 9",
            "paid=true && tags = 'new' AND items.sku = \"a\"",
            "paid = true or id = 1 and id = 2",
            "id = 1 || total > 9",
        ] {
            assert!(holds(text), "{text}");
        }
        for text in [
            "customer.id = 70",
            "id = 7",
            "id = 9007199254740992",
            "items.0.sku = b",
            "missing != 1",
            "customer = 7",
            "customer.name > 3",
            "paid.x = true",
            "customer.name != x and total > 99",
            "id = 1 or paid = true and id = 2",
            "customer.name = mül",
        ] {
            assert!(!holds(text), "{text}");
        }
        for text in [
            "customer.id",
            "= 7",
            "a..b = 1",
            "a =",
            "a ! b",
            "a = and b = 1",
            "(a = 1 or a = 2) and b = 3",
            &["a = 1"; 17].join(" or "),
        ] {
            assert!(Matcher::default().with_field(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_conjunction_may_be_part_of_a_name_or_value() {
        let book = r#"{"title": "War and Peace", "rule": "a and b = 1", "terms and fees": 2, "state": "OR"}"#;
        for text in [
            "title = War and Peace",
            "title = War and Peace and rule != x",
            "rule = 'a and b = 1'",
            r#"rule == "a and b = 1" and title > a"#,
            "terms and fees = 2",
            "state = OR and title > a",
        ] {
            assert!(matches(&Matcher::default().with_field(text).expect(text), book), "{text}");
        }
    }

    #[test]
    fn text_ignores_case_and_json_escapes() {
        let any_case = Matcher::default;
        for matcher in [
            any_case().with_text("MÜLLER"),
            any_case().with_text("key-1"),
            any_case().with_key("KEY-1"),
            any_case().with_header("trace"),
            any_case().with_header("trace = A=b"),
            Matcher::new(true).with_text("Müller"),
        ] {
            assert!(matches(&matcher, ORDER), "{matcher:?}");
        }
        for matcher in [
            any_case().with_key("key"),
            any_case().with_header("trace=a"),
            Matcher::new(true).with_text("müller"),
        ] {
            assert!(!matches(&matcher, ORDER), "{matcher:?}");
        }
    }

    #[test]
    fn deep_nesting_does_not_overflow_the_stack() {
        let nested = format!("{}1{}", "[".repeat(100_000), "]".repeat(100_000));
        let matcher = Matcher::default().with_field("a = 1").expect("a comparison");
        assert!(!matches(&matcher, &nested) && !matches(&matcher, &format!(r#"{{"a": {nested}}}"#)));
    }

    proptest! {
        #[test]
        fn any_comparison_and_value_are_handled(text in r#"[a0-1ü.\[\]$ '"]{0,6}[!<>=]{0,3}[a0-1e ü'"-]{0,5}( (and|or) [aü=' ]{0,5}){0,3}"#, value in r#"[a01,:"\[\]{}\\]{0,24}"#) {
            if let Ok(matcher) = Matcher::default().with_field(&text) {
                prop_assert!(!matches(&matcher, &value) || value.starts_with(['[', '{']), "a scalar has a field");
            }
        }
    }
}
