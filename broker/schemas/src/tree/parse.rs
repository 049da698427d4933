//! Parses JSON (RFC 8259) in two passes. The first counts the values, and the second allocates exactly that much.

use std::sync::Arc;

use serde::de::IgnoredAny;

use super::{Number, Value};

pub(crate) const MAX_VALUES: usize = 1 << 19;
/// The nesting that `serde_json` reads.
pub(crate) const LEVELS: usize = 127;
/// A value or a key in its parent, and the header and padding of its own allocation.
const VALUE_BYTES: usize = 48;

/// JSON text within the limits. Its syntax is not checked yet.
pub(crate) struct Counted<'a> {
    text: &'a str,
    /// The length of each array and object, in the order in which they begin.
    lengths: Vec<u32>,
    pub(crate) values: usize,
    keys: usize,
}

/// For text whose size is limited already.
pub(crate) fn parse(text: &str) -> Result<Value, String> {
    Counted::up_to(text.as_bytes(), LEVELS, usize::MAX)?.parse()
}

fn place(json: &[u8], at: usize) -> String {
    let mut lines = json[..at.min(json.len())].rsplit(|it| *it == b'\n');
    let column = lines.next().map_or(0, <[u8]>::len) + 1;
    format!("line {} column {column}", lines.count() + 1)
}

/// The position of the closing quote, and whether the string has neither escapes nor control characters.
fn end_of_string(json: &[u8], mut at: usize) -> (usize, bool) {
    let mut is_plain = true;
    while at < json.len() && json[at] != b'"' {
        if json[at] == b'\\' || json[at] < b' ' {
            is_plain = false;
            at += usize::from(json[at] == b'\\');
        }
        at += 1;
    }
    (at, is_plain)
}

impl<'a> Counted<'a> {
    pub(crate) fn new(json: &'a [u8], levels: usize) -> Result<Self, String> {
        Self::up_to(json, levels, MAX_VALUES)
    }

    pub(crate) fn up_to(json: &'a [u8], levels: usize, max_values: usize) -> Result<Self, String> {
        let text = str::from_utf8(json)
            .map_err(|it| format!("it is not JSON: invalid UTF-8 at {}", place(json, it.valid_up_to())))?;
        let mut this = Self { text, lengths: Vec::new(), values: 0, keys: 0 };
        let mut open = Vec::new();
        let mut at = 0;
        while at < json.len() {
            match json[at] {
                b'"' => at = end_of_string(json, at + 1).0,
                b'[' | b'{' if open.len() == levels => {
                    return Err(format!(
                        "it is nested more than {levels} levels deep at {}",
                        place(json, at)
                    ));
                }
                b'[' | b'{' => {
                    let has_items = !matches!(json[at + 1..].trim_ascii_start(), [b']' | b'}', ..]);
                    open.push(this.lengths.len());
                    this.lengths.push(has_items.into());
                    this.values += usize::from(has_items);
                }
                b']' | b'}' => _ = open.pop(),
                b',' if let Some(parent) = open.last() => {
                    this.lengths[*parent] += 1;
                    this.values += 1;
                }
                b':' => this.keys += 1,
                _ => {}
            }
            if this.values > max_values || this.lengths.len() > max_values {
                return Err(format!("it has more than {max_values} JSON values"));
            }
            at += 1;
        }
        Ok(this)
    }

    /// At least the memory of the tree.
    pub(crate) fn memory(&self) -> usize {
        VALUE_BYTES * (1 + self.values + self.keys) + self.text.len()
    }

    pub(crate) fn parse(self) -> Result<Value, String> {
        let mut parser =
            Parser { text: self.text, at: 0, lengths: self.lengths.into_iter(), has_failed: false };
        if let Some(value) = parser.value()
            && parser.peek().is_none()
        {
            return Ok(value);
        }
        let place = place(self.text.as_bytes(), parser.at);
        Err(match serde_json::from_str::<IgnoredAny>(self.text) {
            Err(error) => format!("it is not JSON: {error}"),
            Ok(_) => format!("the string at {place} has an unpaired Unicode surrogate"),
        })
    }
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
    lengths: std::vec::IntoIter<u32>,
    has_failed: bool,
}

impl Parser<'_> {
    /// Skips whitespace.
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.text.as_bytes().get(self.at)? {
                b' ' | b'\t' | b'\n' | b'\r' => self.at += 1,
                other => return Some(other),
            }
        }
    }

    fn token(&mut self, byte: u8) -> Option<()> {
        (self.peek()? == byte).then(|| self.at += 1)
    }

    fn word(&mut self, word: &str, value: Value) -> Option<Value> {
        self.text[self.at..].starts_with(word).then(|| self.at += word.len())?;
        Some(value)
    }

    fn value(&mut self) -> Option<Value> {
        match self.peek()? {
            b'n' => self.word("null", Value::Null),
            b't' => self.word("true", Value::Bool(true)),
            b'f' => self.word("false", Value::Bool(false)),
            b'"' => self.string().map(Value::String),
            b'[' => self.items(b']', Self::value, || Value::Null).map(Value::Array),
            b'{' => self.items(b'}', Self::entry, || (Arc::default(), Value::Null)).map(Value::Object),
            _ => self.number().map(Value::Number),
        }
    }

    /// After an error, `filler` keeps the iterator at its stated length, for which `Arc` allocates only once.
    fn items<T, C: FromIterator<T>>(
        &mut self,
        end: u8,
        item: fn(&mut Self) -> Option<T>,
        filler: fn() -> T,
    ) -> Option<C> {
        self.at += 1;
        let items = C::from_iter((0..self.lengths.next()?).map(|at| {
            let goes_on = !self.has_failed && (at == 0 || self.token(b',').is_some());
            let item = if goes_on { item(self) } else { None };
            self.has_failed = item.is_none();
            item.unwrap_or_else(filler)
        }));
        (!self.has_failed && self.token(end).is_some()).then_some(items)
    }

    fn entry(&mut self) -> Option<(Arc<str>, Value)> {
        self.peek().filter(|it| *it == b'"')?;
        let key = self.string()?;
        self.token(b':')?;
        Some((key, self.value()?))
    }

    fn string(&mut self) -> Option<Arc<str>> {
        let (end, is_plain) = end_of_string(self.text.as_bytes(), self.at + 1);
        let quoted = self.text.get(self.at..=end)?;
        let string = if is_plain {
            quoted[1..quoted.len() - 1].into()
        } else {
            serde_json::from_str::<String>(quoted).ok()?.into()
        };
        self.at = end + 1;
        Some(string)
    }

    fn number(&mut self) -> Option<Number> {
        let rest = &self.text[self.at..];
        let length = rest
            .bytes()
            .take_while(|it| matches!(it, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E'))
            .count();
        let text = &rest[..length];
        let number = match text.as_bytes() {
            b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if let Ok(whole) = text.parse() => {
                Number::Whole(whole)
            }
            _ if serde_json::from_str::<IgnoredAny>(text).is_ok() => Number::Text(text.into()),
            _ => return None,
        };
        self.at += length;
        Some(number)
    }
}

/// Compares this parser with `serde_json`.
pub(crate) fn fuzz(input: &[u8]) {
    let ours = Counted::new(input, LEVELS).and_then(Counted::parse);
    match (ours, serde_json::from_slice::<serde_json::Value>(input)) {
        // `serde_json` gives objects with this key a meaning of its own.
        _ if String::from_utf8_lossy(input).contains("$serde_json") => {}
        (Ok(ours), Ok(theirs)) => assert_eq!(ours.to_string(), theirs.to_string()),
        (Ok(_), Err(error)) => assert!(error.to_string().starts_with("number out of range"), "{error}"),
        (Err(reason), Ok(_)) => assert!(reason.contains("has more than"), "{reason}"),
        (Err(_), Err(_)) => {}
    }
}
