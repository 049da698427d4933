//! Parses JSON (RFC 8259) in two passes. The first counts the values, and the second allocates exactly that much.

use std::sync::Arc;

use serde::de::IgnoredAny;

use super::{Number, Value};

pub(crate) const MAX_VALUES: usize = 1 << 19;
/// The deepest nesting that `serde_json` reads.
pub(crate) const LEVELS: usize = 127;
/// The memory of a value or a key: its slot in its parent, and the header and padding of its own allocation.
const VALUE_BYTES: usize = 48;

/// Parses text without limiting its number of values. The caller must have limited its size.
pub(crate) fn parse(text: &str) -> Result<Value, String> {
    Counted::up_to(text.as_bytes(), LEVELS, usize::MAX)?.parse()
}

/// The result of the first pass: JSON text that is within the limits. Its syntax is not checked yet.
pub(crate) struct Counted<'a> {
    text: &'a str,
    /// The length of each array and object, in the order in which they begin.
    lengths: Vec<u32>,
    /// The number of values inside arrays and objects.
    pub(crate) values: usize,
    keys: usize,
}

impl<'a> Counted<'a> {
    pub(crate) fn new(json: &'a [u8], levels: usize) -> Result<Self, String> {
        Self::up_to(json, levels, MAX_VALUES)
    }

    /// Counts the values of `json`. Fails if it has more than `max_values`, or is nested deeper than `levels`.
    pub(crate) fn up_to(json: &'a [u8], levels: usize, max_values: usize) -> Result<Self, String> {
        let text = str::from_utf8(json).map_err(|error| {
            format!("it is not JSON: invalid UTF-8 at {}", line_and_column(json, error.valid_up_to()))
        })?;

        let mut counted = Self { text, lengths: Vec::new(), values: 0, keys: 0 };
        // The index in `lengths` of each array and object that is open.
        let mut parents = Vec::new();
        let mut position = 0;
        while position < json.len() {
            match json[position] {
                b'"' => position = scan_string(json, position + 1).end,
                b'[' | b'{' => {
                    if parents.len() == levels {
                        let place = line_and_column(json, position);
                        return Err(format!("it is nested more than {levels} levels deep at {place}"));
                    }

                    // The first item is counted here, and each further one at its comma.
                    let has_items = !matches!(json[position + 1..].trim_ascii_start(), [b']' | b'}', ..]);
                    parents.push(counted.lengths.len());
                    counted.lengths.push(has_items.into());
                    counted.values += usize::from(has_items);
                }
                b']' | b'}' => _ = parents.pop(),
                b',' if let Some(parent) = parents.last() => {
                    counted.lengths[*parent] += 1;
                    counted.values += 1;
                }
                b':' => counted.keys += 1,
                _ => {}
            }

            if counted.values > max_values || counted.lengths.len() > max_values {
                return Err(format!("it has more than {max_values} JSON values"));
            }
            position += 1;
        }
        Ok(counted)
    }

    /// An upper bound on the memory of the tree.
    pub(crate) fn memory(&self) -> usize {
        VALUE_BYTES * (1 + self.values + self.keys) + self.text.len()
    }

    /// Runs the second pass, which checks the syntax and builds the tree.
    pub(crate) fn parse(self) -> Result<Value, String> {
        let mut parser =
            Parser { text: self.text, position: 0, lengths: self.lengths.into_iter(), has_failed: false };
        if let Some(value) = parser.value()
            && parser.peek().is_none()
        {
            return Ok(value);
        }

        // `serde_json` describes the error. When it only skips values, it finds every error but an unpaired surrogate.
        if let Err(error) = serde_json::from_str::<IgnoredAny>(self.text) {
            return Err(format!("it is not JSON: {error}"));
        }
        let place = line_and_column(self.text.as_bytes(), parser.position);
        Err(format!("the string at {place} has an unpaired Unicode surrogate"))
    }
}

/// Checks that this parser agrees with `serde_json` on `input`.
pub(crate) fn fuzz(input: &[u8]) {
    let ours = Counted::new(input, LEVELS).and_then(Counted::parse);
    let theirs = serde_json::from_slice::<serde_json::Value>(input);

    // `serde_json` gives objects with this key a meaning of its own.
    if String::from_utf8_lossy(input).contains("$serde_json") {
        return;
    }

    match (ours, theirs) {
        (Ok(ours), Ok(theirs)) => assert_eq!(ours.to_string(), theirs.to_string()),
        (Ok(_), Err(error)) => assert!(error.to_string().starts_with("number out of range"), "{error}"),
        (Err(reason), Ok(_)) => assert!(reason.contains("has more than"), "{reason}"),
        (Err(_), Err(_)) => {}
    }
}

/// The second pass. Each method returns `None` for a syntax error.
struct Parser<'a> {
    text: &'a str,
    position: usize,
    /// The lengths of the arrays and objects that have not begun yet.
    lengths: std::vec::IntoIter<u32>,
    /// Whether `items` has met a syntax error, after which it parses no further item.
    has_failed: bool,
}

impl Parser<'_> {
    fn value(&mut self) -> Option<Value> {
        match self.peek()? {
            b'n' => self.keyword("null", Value::Null),
            b't' => self.keyword("true", Value::Bool(true)),
            b'f' => self.keyword("false", Value::Bool(false)),
            b'"' => self.string().map(Value::String),
            b'[' => self.items(b']', Self::value, || Value::Null).map(Value::Array),
            b'{' => self.items(b'}', Self::entry, || (Arc::default(), Value::Null)).map(Value::Object),
            _ => self.number().map(Value::Number),
        }
    }

    /// Parses an array or an object, from its opening bracket to the bracket `closing`.
    ///
    /// The items are collected into `C`, an `Arc` of a slice. That takes a single allocation only if the iterator has an
    /// exact length, so it always yields as many items as the first pass has counted. From a syntax error on, it yields
    /// placeholders from `filler`, and the result is discarded: `[1, x, 3]` collects `[1, null, null]` and returns `None`.
    fn items<T, C: FromIterator<T>>(
        &mut self,
        closing: u8,
        parse_item: fn(&mut Self) -> Option<T>,
        filler: fn() -> T,
    ) -> Option<C> {
        // Skip the opening bracket.
        self.position += 1;
        let length = self.lengths.next()?;

        let next_item = |index: u32| {
            // Each item but the first follows a comma.
            let is_at_item = !self.has_failed && (index == 0 || self.skip(b','));
            let item = if is_at_item { parse_item(self) } else { None };
            self.has_failed = item.is_none();
            item.unwrap_or_else(filler)
        };
        let items: C = (0..length).map(next_item).collect();

        if self.has_failed || !self.skip(closing) {
            return None;
        }
        Some(items)
    }

    fn entry(&mut self) -> Option<(Arc<str>, Value)> {
        if self.peek()? != b'"' {
            return None;
        }

        let key = self.string()?;
        if !self.skip(b':') {
            return None;
        }
        Some((key, self.value()?))
    }

    fn string(&mut self) -> Option<Arc<str>> {
        let ScannedString { end, is_plain } = scan_string(self.text.as_bytes(), self.position + 1);
        let quoted = self.text.get(self.position..=end)?;

        let string = if is_plain {
            quoted[1..quoted.len() - 1].into()
        } else {
            serde_json::from_str::<String>(quoted).ok()?.into()
        };
        self.position = end + 1;
        Some(string)
    }

    fn number(&mut self) -> Option<Number> {
        let rest = &self.text[self.position..];
        let is_in_number = |byte: &u8| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e' | b'E');
        let text = &rest[..rest.bytes().take_while(is_in_number).count()];

        // Rust would also parse a plus sign, leading zeros and `-0` as an integer.
        let may_be_whole = matches!(text.as_bytes(), b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
        let number = if may_be_whole && let Ok(whole) = text.parse() {
            Number::Whole(whole)
        } else if serde_json::from_str::<IgnoredAny>(text).is_ok() {
            Number::Text(text.into())
        } else {
            return None;
        };

        self.position += text.len();
        Some(number)
    }

    fn keyword(&mut self, keyword: &str, value: Value) -> Option<Value> {
        if !self.text[self.position..].starts_with(keyword) {
            return None;
        }

        self.position += keyword.len();
        Some(value)
    }

    /// Skips `byte` if it is next, and returns whether it was.
    fn skip(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        if is_next {
            self.position += 1;
        }
        is_next
    }

    /// Skips whitespace, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.text.as_bytes().get(self.position)? {
                b' ' | b'\t' | b'\n' | b'\r' => self.position += 1,
                other => return Some(other),
            }
        }
    }
}

struct ScannedString {
    /// The position of the closing quote. If there is none, it is outside the text.
    end: usize,
    /// Whether the string has neither escapes nor control characters.
    is_plain: bool,
}

/// Finds the end of a string, starting after its opening quote.
fn scan_string(json: &[u8], mut position: usize) -> ScannedString {
    let mut is_plain = true;
    while position < json.len() && json[position] != b'"' {
        if json[position] == b'\\' || json[position] < b' ' {
            is_plain = false;
            // An escaped character cannot end the string.
            position += usize::from(json[position] == b'\\');
        }
        position += 1;
    }
    ScannedString { end: position, is_plain }
}

fn line_and_column(json: &[u8], position: usize) -> String {
    let mut lines = json[..position.min(json.len())].rsplit(|byte| *byte == b'\n');
    let column = lines.next().map_or(0, <[u8]>::len) + 1;
    format!("line {} column {column}", lines.count() + 1)
}
