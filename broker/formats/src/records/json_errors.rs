//! Explains why JSON or URL parameters do not fit a type, without Rust or serde terminology.
//!
//! The parsers report such an error only as text. So after a failure, the input is deserialized once more, by a
//! deserializer whose errors are this module's own. It stops at the same place, and collects no lists or objects.

use std::fmt;

use serde::{
    Deserializer,
    de::{
        self, DeserializeOwned, DeserializeSeed, Error as _, IgnoredAny, IntoDeserializer, MapAccess,
        SeqAccess, Unexpected, Visitor,
    },
};
use serde_json::{error::Category, value::RawValue};

/// Maximum number of input characters quoted in an error.
const QUOTED: usize = 300;
/// serde_json's own limit on nesting.
const MAX_DEPTH: u8 = 128;

/// Explains the `error` with which `json` failed to parse as a `T`.
pub fn explain<T: DeserializeOwned>(json: &str, error: &serde_json::Error) -> String {
    let at = |error: &serde_json::Error| format!("line {}, column {}", error.line(), error.column());
    let syntax = |error: &serde_json::Error| match error.classify() {
        Category::Eof => format!("the JSON ends early, at {}", at(error)),
        _ => format!("it is not valid JSON at {}", at(error)),
    };
    if !error.is_data() {
        return syntax(error);
    }
    match T::deserialize(Input::Json(json.trim(), 0)) {
        Ok(_) | Err(Mismatch::Syntax) => {
            syntax(serde_json::from_str::<IgnoredAny>(json).as_ref().err().unwrap_or(error))
        }
        Err(mismatch) => format!("{mismatch} ({})", at(error)),
    }
}

/// Rejects text whose error in serde_json could take many times its memory: that quotes a misplaced string in full, with
/// six bytes or more for each unprintable character. Call it before parsing a large text.
///
/// # Errors
/// Why the text is not a `T`.
pub fn check_long_strings<T: DeserializeOwned>(json: &str) -> Result<(), String> {
    const LONG: usize = 64 << 10;
    let may_grow = || !json.is_ascii() || json.contains('\x7f') || json.contains('\\');
    if json.len() <= LONG
        || !may_grow()
        || crate::json_shape::Shape::of(json.as_bytes()).longest_string <= LONG
    {
        return Ok(());
    }
    match T::deserialize(Input::Json(json.trim(), 0)) {
        Ok(_) => Ok(()),
        Err(Mismatch::Syntax) => {
            serde_json::from_str(json).map(|IgnoredAny| ()).map_err(|it| explain::<T>(json, &it))
        }
        Err(mismatch) => Err(mismatch.to_string()),
    }
}

/// Explains why the (name, value) pairs of a URL's query or path are not a `T`. Returns `None` if they are.
pub fn explain_parameters<T: DeserializeOwned>(pairs: &[(String, String)]) -> Option<String> {
    T::deserialize(Input::Parameters(pairs)).err().map(|mismatch| mismatch.to_string())
}

#[derive(Debug)]
enum Mismatch {
    /// A value of the wrong kind. The `Input` that holds the value adds what was expected.
    Found(String),
    Explained(String),
    Syntax,
}

impl fmt::Display for Mismatch {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Found(found) => write!(out, "found {found}"),
            Self::Explained(text) => out.write_str(text),
            Self::Syntax => out.write_str("it is not valid JSON"),
        }
    }
}

impl std::error::Error for Mismatch {}

fn one_of(names: &[&str]) -> String {
    names.iter().map(|name| format!("'{name}'")).collect::<Vec<_>>().join(", ")
}

impl de::Error for Mismatch {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::Explained(format!("{:.QUOTED$}", message.to_string()))
    }

    fn invalid_type(found: Unexpected<'_>, _: &dyn de::Expected) -> Self {
        Self::Found(match found {
            Unexpected::Bool(it) => format!("'{it}'"),
            Unexpected::Unsigned(it) => format!("'{it}'"),
            Unexpected::Signed(it) => format!("'{it}'"),
            Unexpected::Float(it) => format!("'{it:?}'"),
            Unexpected::Str(it) => format!("{:?}", &it[..it.floor_char_boundary(QUOTED)]),
            Unexpected::Seq => "a list".to_owned(),
            Unexpected::Map => "an object".to_owned(),
            _ => "null".to_owned(),
        })
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn de::Expected) -> Self {
        match found {
            Unexpected::Unsigned(_) | Unexpected::Signed(_) => Self::custom("the number is out of range"),
            _ => Self::invalid_type(found, expected),
        }
    }

    fn invalid_length(length: usize, expected: &dyn de::Expected) -> Self {
        Self::custom(format_args!("found a list of {length} items, expected {expected}"))
    }

    fn unknown_variant(name: &str, known: &[&str]) -> Self {
        Self::Explained(format!("unknown value '{name:.QUOTED$}', expected one of {}", one_of(known)))
    }

    fn unknown_field(name: &str, known: &[&str]) -> Self {
        Self::Explained(format!("unknown field '{name:.QUOTED$}', expected one of {}", one_of(known)))
    }

    fn missing_field(name: &str) -> Self {
        Self::custom(format_args!("missing field '{name}'"))
    }

    fn duplicate_field(name: &str) -> Self {
        Self::custom(format_args!("duplicate field '{name}'"))
    }
}

#[derive(Clone, Copy)]
enum Input<'a> {
    /// The text of a value, and how deeply it is nested.
    Json(&'a str, u8),
    Parameters(&'a [(String, String)]),
    /// The name and the value of one parameter.
    Parameter(&'a str, &'a str),
}

impl<'a> Input<'a> {
    /// Visits the value. `expected` describes what the visitor takes.
    fn expect<V: Visitor<'a>>(self, expected: &str, visitor: V) -> Result<V::Value, Mismatch> {
        self.visit(visitor).map_err(|mismatch| self.locate(mismatch, expected))
    }

    fn locate(self, mismatch: Mismatch, expected: &str) -> Mismatch {
        match (mismatch, self) {
            (Mismatch::Found(_), Self::Parameter(name, _)) => {
                Mismatch::custom(format_args!("{name}: expected {expected}"))
            }
            (mismatch, Self::Parameter(name, _)) => Mismatch::Explained(format!("{name}: {mismatch}")),
            (Mismatch::Found(found), _) => Mismatch::Explained(format!("found {found}, expected {expected}")),
            (mismatch, _) => mismatch,
        }
    }

    fn visit<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        let (json, depth) = match self {
            Self::Json(json, depth) => (json, depth),
            Self::Parameters(pairs) => return visitor.visit_map(Items(&mut pairs.iter())),
            Self::Parameter(_, text) => return visitor.visit_str(text),
        };
        if json.starts_with(['[', '{']) {
            let mut result = Err(Mismatch::Syntax);
            let visit = |items: Items<'_, 'a>| {
                result =
                    if json.starts_with('[') { visitor.visit_seq(items) } else { visitor.visit_map(items) };
            };
            Container { visit: Box::new(visit), depth: depth + 1 }.read(json);
            return result;
        }
        match serde_json::from_str(json).map_err(|_| Mismatch::Syntax)? {
            serde_json::Value::Bool(it) => visitor.visit_bool(it),
            serde_json::Value::String(it) => visitor.visit_string(it),
            serde_json::Value::Number(_) => visit_number(json, visitor),
            _ => visitor.visit_unit(),
        }
    }

    /// Like `expect`, but reads a parameter's text as a number or a boolean.
    fn expect_scalar<V: Visitor<'a>>(self, expected: &str, visitor: V) -> Result<V::Value, Mismatch> {
        let (name, text) = match self {
            Self::Parameters([(name, text)]) => (name.as_str(), text.as_str()),
            Self::Parameter(name, text) => (name, text),
            _ => return self.expect(expected, visitor),
        };
        let result = match text.parse() {
            Ok(flag) => visitor.visit_bool(flag),
            Err(_) => visit_number(text, visitor),
        };
        result.map_err(|mismatch| match mismatch {
            Mismatch::Explained(reason) => Mismatch::Explained(format!("{name}: {reason}")),
            _ => Mismatch::custom(format_args!("{name}: expected {expected}")),
        })
    }
}

fn visit_number<'a, V: Visitor<'a>>(text: &str, visitor: V) -> Result<V::Value, Mismatch> {
    match (text.parse(), text.parse(), text.parse()) {
        (Ok(signed), ..) => visitor.visit_i64(signed),
        (_, Ok(unsigned), _) => visitor.visit_u64(unsigned),
        (.., Ok(float)) => visitor.visit_f64(float),
        _ => Err(Mismatch::Syntax),
    }
}

/// Passes the items of a JSON list or object to a function. It is not generic, so that the parser is compiled once.
struct Container<'r, 'a> {
    visit: Box<dyn FnOnce(Items<'_, 'a>) + 'r>,
    /// How deeply the items are nested.
    depth: u8,
}

impl<'a> Container<'_, 'a> {
    fn read(self, json: &'a str) {
        if self.depth <= MAX_DEPTH {
            // serde_json fails if `visit` stops early, but that has its outcome by then.
            _ = serde_json::Deserializer::from_str(json).deserialize_any(self);
        }
    }
}

impl<'a> Visitor<'a> for Container<'_, 'a> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a list or an object")
    }

    fn visit_seq<A: SeqAccess<'a>>(self, items: A) -> Result<(), A::Error> {
        (self.visit)(Items(&mut List(items, self.depth)));
        Ok(())
    }

    fn visit_map<A: MapAccess<'a>>(self, fields: A) -> Result<(), A::Error> {
        (self.visit)(Items(&mut Object(fields, self.depth)));
        Ok(())
    }
}

/// Reads the items of a list, or the names and values of fields, one at a time.
trait Source<'a> {
    fn next_name(&mut self) -> Result<Option<String>, Mismatch>;
    fn next_value(&mut self) -> Result<Option<Input<'a>>, Mismatch>;
}

/// The items that serde_json reads, and their depth.
struct List<A>(A, u8);

impl<'a, A: SeqAccess<'a>> Source<'a> for List<A> {
    fn next_name(&mut self) -> Result<Option<String>, Mismatch> {
        Ok(None)
    }

    fn next_value(&mut self) -> Result<Option<Input<'a>>, Mismatch> {
        let item: Option<&RawValue> = self.0.next_element().map_err(|_| Mismatch::Syntax)?;
        Ok(item.map(|it| Input::Json(it.get(), self.1)))
    }
}

/// The fields that serde_json reads, and their depth.
struct Object<A>(A, u8);

impl<'a, A: MapAccess<'a>> Source<'a> for Object<A> {
    fn next_name(&mut self) -> Result<Option<String>, Mismatch> {
        self.0.next_key().map_err(|_| Mismatch::Syntax)
    }

    fn next_value(&mut self) -> Result<Option<Input<'a>>, Mismatch> {
        let value: &RawValue = self.0.next_value().map_err(|_| Mismatch::Syntax)?;
        Ok(Some(Input::Json(value.get(), self.1)))
    }
}

impl<'a> Source<'a> for std::slice::Iter<'a, (String, String)> {
    fn next_name(&mut self) -> Result<Option<String>, Mismatch> {
        Ok(self.as_slice().first().map(|(name, _)| name.clone()))
    }

    fn next_value(&mut self) -> Result<Option<Input<'a>>, Mismatch> {
        Ok(self.next().map(|(name, value)| Input::Parameter(name, value)))
    }
}

struct Items<'r, 'a>(&'r mut dyn Source<'a>);

impl<'a> SeqAccess<'a> for Items<'_, 'a> {
    type Error = Mismatch;

    fn next_element_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>, Mismatch> {
        self.0.next_value()?.map(|item| seed.deserialize(item)).transpose()
    }
}

impl<'a> MapAccess<'a> for Items<'_, 'a> {
    type Error = Mismatch;

    fn next_key_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<Option<S::Value>, Mismatch> {
        self.0.next_name()?.map(|name| seed.deserialize(name.into_deserializer())).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'a>>(&mut self, seed: S) -> Result<S::Value, Mismatch> {
        seed.deserialize(self.0.next_value()?.ok_or(Mismatch::Syntax)?)
    }
}

macro_rules! expect {
    ($($how:ident $expected:literal: $($method:ident)+;)+) => {$($(
        fn $method<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Mismatch> {
            self.$how($expected, visitor)
        }
    )+)+};
}

impl<'a> Deserializer<'a> for Input<'a> {
    type Error = Mismatch;

    expect! {
        expect_scalar "a whole number": deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64;
        expect_scalar "a whole number": deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64;
        expect_scalar "a number": deserialize_f32 deserialize_f64;
        expect_scalar "true or false": deserialize_bool;
        expect "a string": deserialize_char deserialize_str deserialize_string deserialize_identifier;
        expect "a list": deserialize_seq deserialize_bytes deserialize_byte_buf;
        expect "an object": deserialize_map;
        expect "null": deserialize_unit;
    }

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        self.expect(&(&visitor as &dyn de::Expected).to_string(), visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self {
            Self::Json("null", _) => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_unit_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        match self {
            // Only serde_json can deserialize a `RawValue`, whose name is no Rust identifier.
            Self::Json(json, _) if name.starts_with('$') => serde_json::Deserializer::from_str(json)
                .deserialize_newtype_struct(name, visitor)
                .map_err(|_| Mismatch::Syntax),
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_tuple<V: Visitor<'a>>(self, _: usize, visitor: V) -> Result<V::Value, Mismatch> {
        match self {
            Self::Parameters(pairs) => visitor.visit_seq(Items(&mut pairs.iter())),
            _ => self.deserialize_seq(visitor),
        }
    }

    fn deserialize_tuple_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        match self {
            Self::Json(json, _) if json.starts_with('[') => {
                Err(Mismatch::custom("found a list, expected an object"))
            }
            _ => self.deserialize_map(visitor),
        }
    }

    fn deserialize_enum<V: Visitor<'a>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        let name = <String as serde::Deserialize>::deserialize(self)
            .map_err(|_| Mismatch::custom(format_args!("expected one of {}", one_of(known))))?;
        visitor.visit_enum(name.into_deserializer())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_avoid_parser_terminology() {
        #[derive(Debug, serde::Deserialize)]
        #[expect(dead_code, reason = "only errors are read")]
        struct Topic {
            partitions: i32,
            raw: Option<Box<RawValue>>,
        }
        for (json, words) in [
            (r#"{"partitions": "two"}"#, r#"found "two", expected a whole number (line 1, column 20)"#),
            (r#"{"partitions": {}}"#, "found an object, expected a whole number"),
            ("7", "found '7', expected an object"),
            ("[]", "found a list, expected an object"),
            (r#"{"partitions": 3000000000}"#, "the number is out of range"),
            (r#"{"raw": [1], "partitions": 1.5}"#, "found '1.5', expected a whole number"),
            (r#"{"partitions": 18446744073709551615}"#, "the number is out of range"),
            (r#"{"partitions": 1, "partitions": 2}"#, "duplicate field 'partitions'"),
            // Nothing after the first mistake is read.
            (r#"{"partitions": "two", "a": [[[[["#, r#"found "two", expected a whole number"#),
            ("{}", "missing field 'partitions'"),
            ("{\n\"partitions\": 1,", "the JSON ends early, at line 2"),
            ("{partitions}", "it is not valid JSON at line 1, column 2"),
        ] {
            let explained = explain::<Topic>(json, &serde_json::from_str::<Topic>(json).unwrap_err());
            assert!(explained.starts_with(words), "{explained}");
        }
        let nested = "[".repeat(50_000) + &"]".repeat(50_000);
        let error = serde_json::from_str::<serde_json::Value>(&nested).unwrap_err();
        assert!(explain::<serde_json::Value>(&nested, &error).starts_with("it is not valid JSON"));
        let pairs = |value: &str| [("partitions".to_owned(), value.to_owned())];
        assert_eq!(explain_parameters::<Topic>(&pairs("05")), None);
        let too_large = explain_parameters::<Topic>(&pairs("99999999999"));
        assert_eq!(too_large.as_deref(), Some("partitions: the number is out of range"));
        let pairs = pairs("two");
        for explained in [explain_parameters::<Topic>(&pairs), explain_parameters::<i32>(&pairs)] {
            assert_eq!(explained.as_deref(), Some("partitions: expected a whole number"));
        }
    }
}
