//! Processes JSON as raw text. A parsed tree would use up to a hundred times more memory, and would lose numeric
//! precision and field order.

use std::borrow::Cow;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

/// Fields beyond this count are ignored. No valid record has this many.
const MAX_FIELDS: usize = 32;

/// An object's fields with unparsed values, up to a fixed maximum count.
pub(super) struct Fields<'a>(pub(super) Vec<(Cow<'a, str>, &'a RawValue)>);

#[derive(serde::Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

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
        while let Some(Name(name)) = fields.next_key()? {
            self.0.retain(|(earlier, _)| *earlier != name);
            if self.0.len() < MAX_FIELDS {
                self.0.push((name, fields.next_value()?));
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        Ok(self)
    }
}

/// The bytes of a JSON string. `None` if it has an unpaired surrogate.
pub(super) fn unescape(string: &RawValue) -> Option<Vec<u8>> {
    let quoted = string.get();
    let content = &quoted.as_bytes()[1..quoted.len() - 1];

    // This loop has no branch, so the compiler vectorizes it.
    let mut backslashes = 0_u32;
    let mut escaped_quotes = 0_u32;
    for (byte, next) in content.iter().zip(&quoted.as_bytes()[2..]) {
        backslashes += u32::from(*byte == b'\\');
        escaped_quotes += u32::from((*byte == b'\\') & (*next == b'"'));
    }
    if backslashes == 0 {
        return Some(content.to_vec());
    }
    // The closing quote counts as escaped after `\\`, but the first of those two backslashes does not.
    if escaped_quotes < backslashes {
        return serde_json::from_str(quoted).ok().map(String::into_bytes);
    }

    // JSON inside a string has an escaped quote every few bytes, and the parser is slow to restart after each. Here, the
    // next byte overwrites each backslash.
    let mut bytes = vec![0; content.len() - backslashes as usize];
    let mut len = 0;
    for &byte in content {
        bytes[len] = byte;
        len += usize::from(byte != b'\\');
    }
    Some(bytes)
}

const PUNCTUATION: [char; 6] = ['[', ']', '{', '}', ':', ','];

/// Normalizes a number that has a fraction or exponent to its shortest decimal form. Returns `None` if that could lose
/// precision.
fn decimal(word: &str) -> Option<String> {
    if !word.contains(['.', 'e', 'E']) {
        return None;
    }
    let mantissa = word.split(['e', 'E']).next()?;
    let digits = mantissa.trim_matches(['-', '0', '.']).bytes().filter(u8::is_ascii_digit).count();
    let number: f64 = word.parse().ok()?;
    let is_exact = digits == 0 || digits <= f64::DIGITS as usize && (1e-15..1e15).contains(&number.abs());
    let text =
        is_exact.then(|| if number.fract() == 0.0 { format!("{number:.1}") } else { number.to_string() })?;
    (serde_json::from_str::<f64>(&text).ok() == serde_json::from_str(word).ok()).then_some(text)
}

/// The canonical text of a JSON value, without whitespace or unnecessary escapes. Equal keys thus have equal bytes and
/// go to the same partition.
pub fn canonical(json: &RawValue) -> String {
    rewritten(json, |_| None)
}

/// Like `canonical`, but also normalizes decimal numbers. This matches Confluent REST Proxy, which parses the numbers
/// in a record key instead of keeping their text.
pub fn canonical_with_numbers(json: &RawValue) -> String {
    rewritten(json, decimal)
}

fn rewritten(json: &RawValue, number: fn(&str) -> Option<String>) -> String {
    let mut rest = json.get();
    let mut out = Vec::with_capacity(rest.len());
    loop {
        let (between, quoted) = rest.split_at(rest.find('"').unwrap_or(rest.len()));
        for part in between.split_inclusive(PUNCTUATION) {
            let word = part.trim_end_matches(PUNCTUATION);
            out.extend_from_slice(number(word.trim()).as_deref().unwrap_or(word.trim()).as_bytes());
            out.extend_from_slice(&part.as_bytes()[word.len()..]);
        }
        let mut strings = serde_json::Deserializer::from_str(quoted).into_iter::<String>();
        let Some(Ok(string)) = strings.next() else {
            out.extend_from_slice(quoted.as_bytes());
            return String::from_utf8(out).expect("all pieces are text");
        };
        serde_json::to_writer(&mut out, &string).expect("writing to memory");
        rest = &quoted[strings.byte_offset()..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_canonicalized_without_losing_precision() {
        let of = |text| canonical_with_numbers(serde_json::from_str(text).unwrap());
        assert_eq!(of(r#"[1.50, 15e-1 ,{"1.50":-1E2},0.00,true]"#), r#"[1.5,1.5,{"1.50":-100.0},0.0,true]"#);
        let kept = "[100,12345678901234567890123,0.12345678901234567890,1e999,1e-999]";
        assert_eq!(of(kept), kept);
    }

    proptest::proptest! {
        #[test]
        fn strings_are_unescaped_as_the_parser_does(text in r#""(\\["\\/n]|\\u(00e9|d83d|de00)|[a-cé ]){0,12}""#) {
            let expected = serde_json::from_str(&text).ok().map(String::into_bytes);
            assert_eq!(unescape(serde_json::from_str(&text).unwrap()), expected);
        }
    }

    #[test]
    fn equal_keys_have_the_same_canonical_text() {
        for text in [
            r#"{"z":[7.0,"Zoë \" a"],"a":null}"#,
            "{ \"z\" : [7.0,\n\t\"Zo\\u00eb \\\" \\u0061\"], \"a\": null }",
        ] {
            assert_eq!(canonical(serde_json::from_str(text).unwrap()), r#"{"z":[7.0,"Zoë \" a"],"a":null}"#);
        }
    }
}
