//! Explains why JSON or URL parameters do not fit a type, without Rust or serde terminology.
//!
//! The parsers report such an error only as text. So after a failure, the input is deserialized once more, by a
//! deserializer whose errors are this module's own.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserializer,
    de::{
        self, DeserializeOwned, Error as _, IntoDeserializer, Unexpected, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
};
use serde_json::{error::Category, value::RawValue};

/// Maximum number of input characters quoted in an error.
const QUOTED: usize = 300;

/// Explains the `error` with which `json` failed to parse as a `T`.
pub fn explain<T: DeserializeOwned>(json: &str, error: &serde_json::Error) -> String {
    let at = |error: &serde_json::Error| format!("line {}, column {}", error.line(), error.column());
    let syntax = |error: &serde_json::Error| match error.classify() {
        Category::Eof => format!("the JSON ends early, at {}", at(error)),
        _ => format!("it is not valid JSON at {}", at(error)),
    };
    match serde_json::from_str::<&RawValue>(json) {
        Err(error) => syntax(&error),
        Ok(json) => match T::deserialize(Input::Json(json)) {
            Err(mismatch) if error.is_data() => format!("{mismatch} ({})", at(error)),
            _ => syntax(error),
        },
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
}

impl fmt::Display for Mismatch {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Found(found) => write!(out, "found {found}"),
            Self::Explained(text) => out.write_str(text),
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
    Json(&'a RawValue),
    Parameters(&'a [(String, String)]),
    /// The name and the value of one parameter.
    Parameter(&'a str, &'a str),
}

impl<'a> IntoDeserializer<'a, Mismatch> for Input<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

fn parameter((name, value): &(String, String)) -> Input<'_> {
    Input::Parameter(name, value)
}

impl<'a> Input<'a> {
    /// Visits the value. `expected` describes what the visitor takes.
    fn expect<V: Visitor<'a>>(self, expected: &str, visitor: V) -> Result<V::Value, Mismatch> {
        self.visit(visitor).map_err(|mismatch| match (mismatch, self) {
            (Mismatch::Found(_), Self::Parameter(name, _)) => {
                Mismatch::custom(format_args!("{name}: expected {expected}"))
            }
            (mismatch, Self::Parameter(name, _)) => Mismatch::Explained(format!("{name}: {mismatch}")),
            (Mismatch::Found(found), _) => Mismatch::Explained(format!("found {found}, expected {expected}")),
            (mismatch, _) => mismatch,
        })
    }

    fn visit<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        let json = match self {
            Self::Json(json) => json.get(),
            Self::Parameters(pairs) => {
                return visitor
                    .visit_map(MapDeserializer::new(pairs.iter().map(|it| (&*it.0, parameter(it)))));
            }
            Self::Parameter(_, text) => return visitor.visit_str(text),
        };
        let invalid = |_| Mismatch::custom("it is not valid JSON");
        match json.as_bytes().first() {
            Some(b'[') => {
                let items: Vec<&RawValue> = serde_json::from_str(json).map_err(invalid)?;
                visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Self::Json)))
            }
            Some(b'{') => {
                let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json).map_err(invalid)?;
                visitor.visit_map(MapDeserializer::new(
                    fields.into_iter().map(|(name, it)| (name, Self::Json(it))),
                ))
            }
            _ => match serde_json::from_str(json).map_err(invalid)? {
                serde_json::Value::Bool(it) => visitor.visit_bool(it),
                serde_json::Value::String(it) => visitor.visit_string(it),
                serde_json::Value::Number(it) => match it.as_i64() {
                    Some(whole) => visitor.visit_i64(whole),
                    None => visitor.visit_f64(it.as_f64().unwrap_or(f64::NAN)),
                },
                _ => visitor.visit_unit(),
            },
        }
    }

    /// Like `expect`, but reads a parameter's text as a JSON number or boolean.
    fn expect_scalar<V: Visitor<'a>>(self, expected: &str, visitor: V) -> Result<V::Value, Mismatch> {
        match self {
            Self::Parameters([only]) => parameter(only).expect_scalar(expected, visitor),
            Self::Parameter(name, text) => serde_json::from_str(text)
                .map_err(Mismatch::custom)
                .and_then(|json| Self::Json(json).visit(visitor))
                .map_err(|_| Mismatch::custom(format_args!("{name}: expected {expected}"))),
            _ => self.expect(expected, visitor),
        }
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
            Self::Json(json) if json.get() == "null" => visitor.visit_none(),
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
            Self::Json(json) if name.starts_with('$') => {
                json.deserialize_newtype_struct(name, visitor).map_err(Mismatch::custom)
            }
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_tuple<V: Visitor<'a>>(self, _: usize, visitor: V) -> Result<V::Value, Mismatch> {
        match self {
            Self::Parameters(pairs) => visitor.visit_seq(SeqDeserializer::new(pairs.iter().map(parameter))),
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
            Self::Json(json) if json.get().starts_with('[') => {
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
            ("{}", "missing field 'partitions'"),
            ("{\n\"partitions\": 1,", "the JSON ends early, at line 2"),
            ("{partitions}", "it is not valid JSON at line 1, column 2"),
        ] {
            let explained = explain::<Topic>(json, &serde_json::from_str::<Topic>(json).unwrap_err());
            assert!(explained.starts_with(words), "{explained}");
        }
        let pairs = [("partitions".to_owned(), "two".to_owned())];
        for explained in [explain_parameters::<Topic>(&pairs), explain_parameters::<i32>(&pairs)] {
            assert_eq!(explained.as_deref(), Some("partitions: expected a whole number"));
        }
    }
}
