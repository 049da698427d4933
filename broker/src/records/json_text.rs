//! JSON that stays text. As a tree it would take up to a hundred times its size, and lose digits and the order of fields.

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

/// More fields than any record has.
const MOST_FIELDS: usize = 32;

/// The first fields of an object.
pub(super) struct Fields<'a>(pub(super) Vec<(String, &'a RawValue)>);

impl<'a> Deserialize<'a> for Fields<'a> {
    fn deserialize<D: Deserializer<'a>>(object: D) -> Result<Self, D::Error> {
        object.deserialize_map(Self(Vec::new()))
    }
}

impl<'a> Visitor<'a> for Fields<'a> {
    type Value = Self;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some(name) = fields.next_key::<String>()? {
            self.0.retain(|(earlier, _)| *earlier != name);
            match self.0.len() < MOST_FIELDS {
                true => self.0.push((name, fields.next_value()?)),
                false => _ = fields.next_value::<IgnoredAny>()?,
            }
        }
        Ok(self)
    }
}

/// The one text of a JSON value, as Jackson writes it: without blanks and needless escapes. Equal keys then have equal bytes, and one partition.
pub(crate) fn canonical(json: &RawValue) -> String {
    let (mut rest, mut out) = (json.get(), String::new());
    loop {
        let (between, quoted) = rest.split_at(rest.find('"').unwrap_or(rest.len()));
        out.extend(between.chars().filter(|it| !it.is_ascii_whitespace()));
        let mut strings = serde_json::Deserializer::from_str(quoted).into_iter::<String>();
        let Some(Ok(string)) = strings.next() else { return out + quoted };
        out += &serde_json::Value::String(string).to_string();
        rest = &quoted[strings.byte_offset()..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_keys_have_one_text() {
        for text in [
            r#"{"z":[7.0,"Zoë \" a"],"a":null}"#,
            "{ \"z\" : [7.0,\n\t\"Zo\\u00eb \\\" \\u0061\"], \"a\": null }",
        ] {
            assert_eq!(canonical(serde_json::from_str(text).unwrap()), r#"{"z":[7.0,"Zoë \" a"],"a":null}"#);
        }
    }
}
