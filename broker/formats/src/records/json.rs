//! Converts records to and from JSON.
//!
//! ```text
//! {"topic":"t","partition":0,"offset":7,"timestamp":1700000000000,"key":"k","value":"v","headers":[["h","x"]]}
//! ```
//! Bytes are written as a string if they are valid UTF-8, and otherwise as `{"base64":".."}`. A null key, value
//! or header value is `null`. On input, a key or value of any other JSON type is produced as its JSON text.
//!
//! A record to produce needs only `value` or `key`. `topic` and `offset` are ignored: the command line names the topic,
//! and the broker assigns the offset. Input may be JSON Lines, an array of objects, or multi-line objects. The output
//! of `kcat -J` and `rpk` is accepted, as are the timestamp formats of [`crate::time`]. Anything else is an error that
//! names the line and what to write instead.

use std::io::BufRead;

use base64::{
    Engine, alphabet,
    engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD},
};
use bytes::Bytes;
use log_store::config::closest;
use serde_json::{Map, Value, value::RawValue};

use super::{
    json_parts::parse_headers,
    json_text::{Fields, canonical, unescape},
};
use crate::{
    text_input::{InputError, TextInput},
    time::{Instant, TIME_FORMS},
};

/// A record as a consumer sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumedRecord {
    pub topic: std::sync::Arc<str>,
    pub partition: i32,
    pub offset: i64,
    /// Milliseconds since the epoch, or -1 if the record has no timestamp.
    pub timestamp: i64,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    pub headers: Vec<(Bytes, Option<Bytes>)>,
}

/// A record to produce.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducedRecord {
    /// `None` chooses the partition from the key.
    pub partition: Option<i32>,
    /// Milliseconds since the epoch, or `None` for now.
    pub timestamp: Option<i64>,
    pub key: Option<Bytes>,
    pub value: Option<Bytes>,
    pub headers: Vec<(Bytes, Option<Bytes>)>,
    /// A warning for the user if part of the input was ambiguous.
    pub remark: Option<&'static str>,
    /// What an export says about the schemas of the key and of the value, in this order.
    pub exported: Option<Box<[Exported; 2]>>,
}

/// How `consume --jsonl` has written a key or a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Exported {
    #[default]
    Plain,
    /// As JSON, by `--decode`.
    Decoded,
    /// As it is stored. Its schema ID meant the schema with this GUID, which is the same in each registry.
    Encoded(uuid::Uuid),
}

/// The record as a JSON object.
pub fn to_json(record: &ConsumedRecord) -> Value {
    let headers = record.headers.iter().map(|(name, value)| (&name[..], value.as_deref()));
    let mut object = Map::new();
    object.insert("topic".to_owned(), Value::from(&*record.topic));
    object.insert("partition".to_owned(), Value::from(record.partition));
    object.insert("offset".to_owned(), Value::from(record.offset));
    object.insert("timestamp".to_owned(), Value::from(record.timestamp));
    object.insert("key".to_owned(), bytes_to_json(record.key.as_deref()));
    object.insert("value".to_owned(), bytes_to_json(record.value.as_deref()));
    object.insert("headers".to_owned(), headers_to_json(headers));
    Value::Object(object)
}

/// Encodes headers as an array of `[name, value]` pairs.
pub fn headers_to_json<'a>(headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>) -> Value {
    headers.map(|(name, value)| Value::Array(vec![bytes_to_json(Some(name)), bytes_to_json(value)])).collect()
}

/// Encodes a key or value as `null`, a string, or `{"base64": ..}` if it is not UTF-8.
pub fn bytes_to_json(bytes: Option<&[u8]>) -> Value {
    match bytes {
        None => Value::Null,
        Some(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => Value::from(text),
            Err(_) => serde_json::json!({ "base64": encode_base64(bytes) }),
        },
    }
}

/// How the records are arranged in the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// One record per line.
    Lines,
    /// A sequence of multi-line objects, as `jq .` prints them.
    Objects,
    /// A JSON array, with the parser's current state.
    Array(ArrayState),
}

/// What the parser expects next in an array.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArrayState {
    RecordOrEnd,
    Record,
    CommaOrEnd,
    /// Outside an array: expects the end of the input or another array.
    Closed,
}

/// Maximum size of one record's JSON text.
const MAX_RECORD_BYTES: usize = 100 << 20;

/// Maximum size of a field other than key and value.
const FIELD_BYTES: usize = 1 << 20;

/// The warning for a record without a `value` field.
pub const NO_VALUE: &str = "a record without 'value' is a tombstone, which deletes its key in a compacted topic; write \"value\":null if that is intended";

/// An invalid record.
struct RecordError {
    reason: String,
    hint: Option<Hint>,
}

impl From<String> for RecordError {
    fn from(reason: String) -> Self {
        Self { reason, hint: None }
    }
}

/// A suggestion for CLI users on how to send input that is not in the JSON record format.
#[derive(Clone, Copy)]
enum Hint {
    SendAsValue,
    UnwrapList,
}

impl Hint {
    fn text(self, layout: Option<Layout>) -> &'static str {
        match (self, layout) {
            (Self::UnwrapList, _) => {
                "to send the records of this list: jq -c '.records[]' FILE | alluvium produce TOPIC --jsonl"
            }
            (Self::SendAsValue, Some(Layout::Array(_))) => {
                "to send each element as a value: jq -c '.[]' FILE | alluvium produce TOPIC"
            }
            (Self::SendAsValue, Some(Layout::Objects)) => {
                "to send each object as a value: jq -c . FILE | alluvium produce TOPIC"
            }
            (Self::SendAsValue, _) => {
                "to send each line as it is, leave out --jsonl; --key-column takes its key from a field"
            }
        }
    }
}

/// A streaming JSON record reader that holds only one record in memory.
#[derive(Debug, Default)]
pub struct JsonReader {
    layout: Option<Layout>,
    record: Vec<u8>,
    /// The line number reported for the previous array element.
    number: u64,
    has_values: bool,
}

impl JsonReader {
    /// A reader for plain objects, each of which is a record's value.
    pub fn of_values() -> Self {
        Self { has_values: true, ..Self::default() }
    }

    /// Returns the next record and the line it starts on, or `None` at the end. Records that share a line get
    /// consecutive line numbers, so that each has a unique position to resume from.
    ///
    /// # Errors
    /// The error includes the line number. Reading can continue with the next record unless `InputError::last` is set.
    pub fn next(&mut self, text: &mut TextInput) -> Result<Option<(u64, ProducedRecord)>, InputError> {
        let mut read = self.read(text);
        let (number, reason) = match &mut read {
            _ if !matches!(self.layout, Some(Layout::Array(_))) => return read,
            Ok(None) => return read,
            Ok(Some((number, _))) => (number, None),
            Err(InputError { number, reason, .. }) => (number, Some(reason)),
        };
        if let Some(reason) = reason
            && *number <= self.number
        {
            reason.insert_str(0, "counting each record as a line: ");
        }
        self.number = (self.number + 1).max(*number);
        *number = self.number;
        read
    }

    fn read(&mut self, text: &mut TextInput) -> Result<Option<(u64, ProducedRecord)>, InputError> {
        self.record.clear();
        let first = self.layout.is_none();
        let layout = match self.layout {
            Some(layout) => layout,
            None => match first_byte(text)? {
                Some(b'[') => Layout::Array(ArrayState::Closed),
                _ => Layout::Lines,
            },
        };
        self.layout = Some(layout);
        let number = match layout {
            Layout::Lines => {
                if !self.next_line(text)? {
                    return Ok(None);
                }
                let number = text.number();
                // A lone `{` on the first line means that the input has multi-line objects.
                if self.record.trim_ascii() == b"{" && first {
                    self.layout = Some(Layout::Objects);
                    self.next_object(text, number)?;
                }
                number
            }
            Layout::Objects => {
                let Some(first) = first_byte(text)? else { return Ok(None) };
                let number = text.number() + 1;
                if first != b'{' {
                    return Err(unexpected_byte(number, first, "a JSON object"));
                }
                self.next_object(text, number)?;
                number
            }
            Layout::Array(between) => {
                if !self.next_element(text, between)? {
                    return Ok(None);
                }
                let number = text.number() + 1;
                self.next_object(text, number)?;
                self.layout = Some(Layout::Array(ArrayState::CommaOrEnd));
                number
            }
        };
        let parsed = if self.has_values { self.plain_value() } else { parse_with_hint(&self.record) };
        match parsed {
            Ok(record) => Ok(Some((number, record))),
            Err(RecordError { reason, hint }) => {
                Err(InputError { number, reason, hint: hint.map(|hint| hint.text(self.layout)), last: false })
            }
        }
    }

    /// A line stays as it is. An object in another layout loses its indentation.
    fn plain_value(&self) -> Result<ProducedRecord, RecordError> {
        let text = self.record.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.record);
        let json: &RawValue = serde_json::from_slice(text).map_err(|error| match not_json(text, &error) {
            RecordError { hint: Some(_), .. } => "not JSON; --csv reads a table".to_owned().into(),
            other => other,
        })?;
        let value = if self.layout == Some(Layout::Lines) { json.get().to_owned() } else { canonical(json) };
        Ok(ProducedRecord { value: Some(value.into()), ..ProducedRecord::default() })
    }

    /// Reads the next line that is not blank.
    fn next_line(&mut self, text: &mut TextInput) -> Result<bool, InputError> {
        loop {
            if !text.next_line(&mut self.record).map_err(|reason| text.read_error(reason))? {
                return Ok(false);
            }
            if !self.record.trim_ascii().is_empty() {
                return Ok(true);
            }
        }
    }

    /// Skips brackets and commas up to the next array element. Returns false at the end of the input.
    fn next_element(&mut self, text: &mut TextInput, mut between: ArrayState) -> Result<bool, InputError> {
        loop {
            between = match (first_byte(text)?, between) {
                (None, ArrayState::Closed) => return Ok(false),
                (None, _) => {
                    let reason = "the array ends without its ']': is the file truncated?".to_owned();
                    return Err(InputError { number: text.number() + 1, reason, hint: None, last: true });
                }
                (Some(b'{'), ArrayState::Record | ArrayState::RecordOrEnd) => return Ok(true),
                (Some(b'['), ArrayState::Closed) => ArrayState::RecordOrEnd,
                (Some(b','), ArrayState::CommaOrEnd) => ArrayState::Record,
                (Some(b']'), ArrayState::CommaOrEnd | ArrayState::RecordOrEnd) => ArrayState::Closed,
                (Some(other), ArrayState::CommaOrEnd) => {
                    return Err(unexpected_byte(text.number() + 1, other, "a comma or ']'"));
                }
                (Some(other), ArrayState::Closed) => {
                    return Err(unexpected_byte(
                        text.number() + 1,
                        other,
                        "the end of the input or another array",
                    ));
                }
                (Some(other), _) => {
                    return Err(unexpected_byte(text.number() + 1, other, "a JSON object"));
                }
            };
            text.consume(1);
            self.layout = Some(Layout::Array(between));
        }
    }

    /// Reads up to the object's closing brace. The opening brace may already be in `self.record`.
    fn next_object(&mut self, text: &mut TextInput, number: u64) -> Result<(), InputError> {
        let last = |reason: String| InputError { number, reason, hint: None, last: true };
        let mut depth = u32::from(!self.record.is_empty());
        let (mut quoted, mut escaped) = (false, false);
        loop {
            let piece = text.piece().map_err(last)?;
            if piece.is_empty() {
                return Err(last("the record that starts here has no closing brace".to_owned()));
            }
            let mut taken = 0;
            for byte in piece {
                taken += 1;
                match byte {
                    _ if escaped => escaped = false,
                    b'\\' if quoted => escaped = true,
                    b'"' => quoted = !quoted,
                    b'{' if !quoted => depth += 1,
                    b'}' if !quoted => depth -= 1,
                    _ => {}
                }
                if depth == 0 {
                    break;
                }
            }
            self.record.extend_from_slice(&piece[..taken]);
            text.consume(taken);
            if depth == 0 {
                return Ok(());
            }
            if self.record.len() > MAX_RECORD_BYTES {
                return Err(last(format!("the record is longer than {} MiB", MAX_RECORD_BYTES >> 20)));
            }
        }
    }
}

/// Skips whitespace and peeks at the next byte.
fn first_byte(text: &mut TextInput) -> Result<Option<u8>, InputError> {
    loop {
        let number = text.number() + 1;
        let piece = text.piece().map_err(|reason| InputError { number, reason, hint: None, last: true })?;
        let blanks = piece.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
        let (first, ended) = (piece.get(blanks).copied(), piece.is_empty());
        text.consume(blanks);
        if first.is_some() || ended {
            return Ok(first);
        }
    }
}

fn unexpected_byte(number: u64, found: u8, wanted: &str) -> InputError {
    let reason = format!("found '{}', expected {wanted}", found.escape_ascii());
    InputError { number, reason, hint: None, last: true }
}

/// `FIELDS` lists the known fields of a JSON record. `IGNORED_FIELDS` are accepted but unused, and include the extra
/// fields printed by `kcat -J` and `alluvium dump segment`.
const FIELDS: [&str; 7] = ["value", "key", "headers", "timestamp", "partition", "topic", "offset"];
const IGNORED_FIELDS: [&str; 6] = ["topic", "offset", "tstype", "broker", "file", "uncommitted"];

/// Parses one record.
///
/// # Errors
/// Returns a message that describes the problem and suggests a fix.
pub fn parse_record(text: &[u8]) -> Result<ProducedRecord, String> {
    parse_with_hint(text).map_err(|error| error.reason)
}

fn parse_with_hint(text: &[u8]) -> Result<ProducedRecord, RecordError> {
    // Concatenating files can put a byte-order mark in the middle of the input.
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    let no_object =
        || RecordError { reason: "it is not a JSON object".to_owned(), hint: Some(Hint::SendAsValue) };
    // The parser's error would quote the whole string.
    if text.trim_ascii_start().starts_with(b"\"") {
        return Err(no_object());
    }
    let fields = serde_json::from_slice(text)
        .map_err(|error| if error.is_data() { no_object() } else { not_json(text, &error) })?;
    record_of(fields)
}

/// A record inside a larger document, parsed in the same pass. Its error gives no reason; [`parse_record`] does.
pub struct ListedRecord(pub ProducedRecord);

impl<'de> serde::Deserialize<'de> for ListedRecord {
    fn deserialize<D: serde::Deserializer<'de>>(object: D) -> Result<Self, D::Error> {
        record_of(Fields::deserialize(object)?)
            .map(Self)
            .map_err(|_| serde::de::Error::custom("an invalid record"))
    }
}

fn record_of(Fields(fields): Fields<'_>) -> Result<ProducedRecord, RecordError> {
    let has = |field: &str| fields.iter().any(|(name, _)| name == field);
    if !["value", "key", "payload"].iter().any(|field| has(field)) {
        let present: Vec<String> =
            fields.iter().take(3).map(|(field, _)| format!("'{field:.100}'")).collect();
        let present = if present.is_empty() { "braces".to_owned() } else { present.join(", ") };
        let hint = Some(if has("records") { Hint::UnwrapList } else { Hint::SendAsValue });
        return Err(RecordError { reason: format!("found neither 'value' nor 'key', only {present}"), hint });
    }
    let is_exported = has("offset");
    let mut record = ProducedRecord::default();
    for (field, json) in &fields {
        let type_error = |wanted: &str| format!("field '{field}' is not {wanted}");
        let value = &match &**field {
            "partition" | "timestamp" | "ts" | "headers" if json.get().len() > FIELD_BYTES => {
                return Err(format!("field '{field}' has more than {FIELD_BYTES} bytes").into());
            }
            // A list or an object is invalid here, and its tree could be far larger than its text.
            "partition" | "timestamp" | "ts" if json.get().starts_with(['[', '{']) => {
                Value::from(format!("{:.100}", json.get()))
            }
            "partition" | "timestamp" | "ts" => {
                serde_json::from_str(json.get()).map_err(|_| type_error("valid JSON"))?
            }
            _ => Value::Null,
        };
        match &**field {
            "partition" => {
                let partition = value.as_i64().and_then(|number| i32::try_from(number).ok());
                record.partition = match (partition.filter(|number| *number >= 0), value.is_null()) {
                    (None, false) => return Err(type_error("a partition number").into()),
                    (partition, _) => partition,
                };
            }
            "timestamp" | "ts" => {
                let time = parse_time(value, is_exported).ok_or_else(|| {
                    let value = value.to_string();
                    format!("field '{field}' is {value:.100}, which is not a valid time; write {TIME_FORMS}")
                })?;
                record.timestamp = time.map(|time| time.ms);
                record.remark = time.and_then(|time| time.remark);
            }
            "key" => record.key = parse_bytes(field, json, canonical)?,
            "value" | "payload" => record.value = parse_value(field, json)?,
            "headers" => {
                record.headers = parse_headers(json).ok_or_else(|| {
                    type_error("[[\"name\", \"value\"], ..] with text, numbers, booleans or null as values")
                })?;
            }
            "key_schema_id" | "value_schema_id" | "key_schema_guid" | "value_schema_guid" => {
                let exported = if json.get() == "null" {
                    continue;
                } else if field.ends_with("_guid") {
                    let guid = json.get().trim_matches('"').parse().map_err(|_| type_error("a GUID"))?;
                    Exported::Encoded(guid)
                } else {
                    Exported::Decoded
                };
                record.exported.get_or_insert_default()[usize::from(field.starts_with("value"))] = exported;
            }
            field if IGNORED_FIELDS.contains(&field) => {}
            field => {
                let field = &field[..field.floor_char_boundary(100)];
                let suggestion = closest(field, FIELDS)
                    .map(|suggestion| format!("did you mean '{suggestion}'? "))
                    .unwrap_or_default();
                return Err(format!(
                    "unknown field '{field}'; {suggestion}a record has {}; put any other data in its value",
                    FIELDS[..5].join(", ")
                )
                .into());
            }
        }
    }
    if !has("value") && !has("payload") {
        record.remark = Some(NO_VALUE);
    }
    Ok(record)
}

/// Explains why the input is not valid JSON, with hints for common mistakes.
fn not_json(text: &[u8], error: &serde_json::Error) -> RecordError {
    let trimmed = text.trim_ascii();
    let reason = if trimmed.starts_with(b"{\"v\":") {
        "this is the output of -O json; convert it to JSON Lines with jq -c '.data[]' FILE"
    } else if trimmed.starts_with(b"{'") {
        "not JSON, but a printed Python dict; use json.dumps"
    } else if trimmed.ends_with(b"},") {
        "trailing comma after the record; remove it, or wrap the records in brackets to form an array"
    } else if trimmed.starts_with(b"{") {
        let problem = if error.is_eof() { "ends early" } else { "has a syntax error" };
        return format!("not JSON: it {problem} at column {}", error.column()).into();
    } else {
        return RecordError { reason: "not JSON".to_owned(), hint: Some(Hint::SendAsValue) };
    };
    reason.to_owned().into()
}

/// Parses a timestamp in any format that [`crate::time`] accepts. Returns `Some(None)` for JSON null and `None` for an
/// invalid value. A number is read as milliseconds if the record was exported from a log (`is_exported`), or if it has
/// too few digits to infer a unit.
fn parse_time(value: &Value, is_exported: bool) -> Option<Option<Instant>> {
    match value {
        Value::Null => Some(None),
        Value::String(text) => Instant::parse(text).map(Some),
        Value::Number(number) => match number.as_i64() {
            Some(ms) if is_exported => Some(Some(Instant::exact(ms))),
            Some(number) => Some(Some(Instant::from_number(number))),
            // A float such as 1358244000000.0. `to_string` formats it without an exponent.
            None => {
                let text = number.as_f64()?.to_string();
                match text.parse() {
                    Ok(number) => Some(Some(Instant::from_number(number))),
                    Err(_) => Instant::parse(&text).map(Some),
                }
            }
        },
        _ => None,
    }
}

/// Parses a JSON field that holds bytes, in the same way as a record's value.
pub fn parse_value(field: &str, json: &RawValue) -> Result<Option<Bytes>, String> {
    parse_bytes(field, json, |json| json.get().to_owned())
}

/// Parses a record's key or value from JSON. `as_text` converts a JSON value that is not a string into the text to
/// store.
fn parse_bytes(
    field: &str,
    json: &RawValue,
    as_text: fn(&RawValue) -> String,
) -> Result<Option<Bytes>, String> {
    let string = |json| {
        unescape(json).ok_or_else(|| format!("field '{field}' contains an unpaired Unicode surrogate"))
    };
    // The error for a string would quote all of it.
    let may_be_base64 =
        json.get().starts_with('{') && (json.get().contains("base64") || json.get().contains("\\u"));
    let object = may_be_base64.then(|| serde_json::from_str(json.get()).ok()).flatten();
    let fields = object.map(|Fields(fields)| fields).unwrap_or_default();
    let bytes = match (json.get(), &fields[..]) {
        ("null", _) => return Ok(None),
        (text, _) if text.starts_with('"') => string(json)?,
        (_, [(name, encoded)]) if name == "base64" && encoded.get().starts_with('"') => {
            decode_base64(&String::from_utf8_lossy(&string(encoded)?))
                .ok_or_else(|| format!("field '{field}' is not {{\"base64\": \"..\"}} with base64 in it"))?
        }
        _ => as_text(json).into_bytes(),
    };
    Ok(Some(bytes.into()))
}

/// Returns `Some(None)` for null, and `None` for a value of the wrong type.
pub fn json_to_bytes(value: &Value) -> Option<Option<Bytes>> {
    match value {
        Value::Null => Some(None),
        Value::String(text) => Some(Some(Bytes::from(text.clone()))),
        Value::Object(object) if object.len() == 1 => {
            Some(Some(Bytes::from(decode_base64(object.get("base64")?.as_str()?)?)))
        }
        _ => None,
    }
}

/// Base64 (RFC 4648, standard alphabet, padded).
pub fn encode_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// The inverse of [`encode_base64`]. Accepts any amount of padding, and nonzero trailing bits.
pub fn decode_base64(text: &str) -> Option<Vec<u8>> {
    static LENIENT: GeneralPurpose =
        GeneralPurpose::new(&alphabet::STANDARD, NO_PAD.with_decode_allow_trailing_bits(true));
    LENIENT.decode(text.trim_end_matches('=')).ok()
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::{collection::vec, option, prelude::*};

    use super::*;
    use crate::time::UTC_ASSUMED;

    #[test]
    fn base64_of_rfc_4648() {
        for (plain, encoded) in [
            ("", ""),
            ("f", "Zg=="),
            ("fo", "Zm8="),
            ("foo", "Zm9v"),
            ("foob", "Zm9vYg=="),
            ("foobar", "Zm9vYmFy"),
        ] {
            assert_eq!(encode_base64(plain.as_bytes()), encoded);
            assert_eq!(decode_base64(encoded).unwrap(), plain.as_bytes());
        }
        assert_eq!(decode_base64("Zm9*"), None);
        assert_eq!(decode_base64("Z"), None);
        assert_eq!(decode_base64("Zg==Zg=="), None);
        for lenient in ["Zg", "Zg=", "Zg=====", "Zh=="] {
            assert_eq!(decode_base64(lenient).unwrap(), b"f", "{lenient}");
        }
    }

    #[test]
    fn lines_in() {
        let record = parse_record(
            br#"{"key":"N1","value":null,"timestamp":"2013-01-15T00:00Z","headers":[["a",null],["a","b"]]}"#,
        )
        .unwrap();
        assert_eq!(record.key.as_deref(), Some(&b"N1"[..]));
        assert_eq!(record.value, None);
        assert_eq!(record.timestamp, Some(1_358_208_000_000));
        assert_eq!((record.headers.len(), record.remark), (2, None));
        let record = parse_record(br#"{"key": {"id": 7}, "value": {"z": 19.90, "a": 1}}"#).unwrap();
        assert_eq!(
            [record.key, record.value],
            [r#"{"id":7}"#, r#"{"z": 19.90, "a": 1}"#].map(|it| Some(it.into()))
        );
        assert_eq!(parse_record(br#"{"key":"k"}"#).unwrap().remark, Some(NO_VALUE));
    }

    #[test]
    fn invalid_records_get_a_hint() {
        for (line, reason) in [
            ("", "not JSON"),
            ("[1]", "not a JSON object"),
            ("plain text", "not JSON"),
            ("{'key': 'k'}", "json.dumps"),
            (r#"{"v":1,"command":"consume","data":["#, "jq -c '.data[]'"),
            (r#"{"val":"x"}"#, "only 'val'"),
            (r#"{"value":"x","time":1}"#, "unknown field 'time'"),
            (r#"{"value":"x","partitoin":1}"#, "did you mean 'partition'"),
            (r#"{"value":{"base64":"*"}}"#, "field 'value'"),
            (r#"{"value":"x","partition":-1}"#, "field 'partition'"),
            (r#"{"value":"x","timestamp":1.5}"#, "field 'timestamp' is 1.5"),
            (r#"{"value":"x","timestamp":"noon"}"#, "2013-01-15T10:00:00Z"),
            (r#"{"value":"x","headers":[["a"]]}"#, "field 'headers'"),
            (r#"{"value":"x","headers":["a","b","c"]}"#, "field 'headers'"),
            (r#"{"value":"x""#, "at column 12"),
            (r#"{"value":"x"}, "#, "trailing comma after the record"),
            (r#"{"timestamp":1}"#, "neither"),
        ] {
            let error = parse_record(line.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
        for (text, hint) in [
            ("plain text", "leave out --jsonl"),
            (r#"[{"a":1}]"#, "each element"),
            ("{\n}", "each object"),
            (r#"{"records":[]}"#, ".records[]"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.hint.unwrap().contains(hint) && !error.reason.contains(hint), "{error:?}");
        }
    }

    #[test]
    fn times_of_any_unit_and_form() {
        for written in [
            "1358244000",
            "1358244000.0",
            "1358244000000",
            "1358244000000.0",
            "1358244000000000",
            "1358244000000000000",
            "\"2013-01-15 10:00:00+00\"",
            "\"1358244000\"",
        ] {
            let record =
                parse_record(format!("{{\"value\":\"v\",\"timestamp\":{written}}}").as_bytes()).unwrap();
            assert_eq!(record.timestamp, Some(1_358_244_000_000), "{written}");
        }
        // A record exported from a log always has a millisecond timestamp, even if that puts it in 1970.
        let record = parse_record(br#"{"offset":0,"value":"v","timestamp":1358244000}"#).unwrap();
        assert_eq!(record.timestamp, Some(1_358_244_000));
        let record = parse_record(br#"{"value":"v","timestamp":"2013-01-15 10:00"}"#).unwrap();
        assert_eq!((record.timestamp, record.remark), (Some(1_358_244_000_000), Some(UTC_ASSUMED)));
        // A number that looks like a date is read as milliseconds, with a warning.
        let record = parse_record(br#"{"value":"v","timestamp":20130115}"#).unwrap();
        assert!(record.remark.is_some_and(|remark| remark.contains("write a date as a string")));
    }

    #[test]
    fn other_tools_header_formats_are_accepted() {
        let shop = vec![(Bytes::from("source"), Some(Bytes::from("shop"))), (Bytes::from("x"), None)];
        for written in [
            r#"[["source","shop"],["x",null]]"#,
            r#"["source","shop","x",null]"#,
            r#"{"source":"shop","x":null}"#,
            r#"[{"key":"source","value":"shop"},{"key":"x","value":null}]"#,
        ] {
            let record =
                parse_record(format!("{{\"value\":\"v\",\"headers\":{written}}}").as_bytes()).unwrap();
            assert_eq!(record.headers, shop, "{written}");
        }
    }

    /// Reads all records with their line numbers, stopping at the first error.
    fn read(text: &str) -> Result<Vec<(u64, ProducedRecord)>, InputError> {
        let mut text = TextInput::new("text".to_owned(), Box::new(Cursor::new(text.as_bytes().to_vec())));
        let mut reader = JsonReader::default();
        std::iter::from_fn(|| reader.next(&mut text).transpose()).collect()
    }

    #[test]
    fn an_invalid_record_is_found_in_any_layout() {
        for (text, line, last) in [
            ("{\"value\":\"1\"}\n\n{\"valu\":\"2\"}\n{\"value\":\"3\"}", 3, false),
            ("[\n{\"value\":\"1\"},\n{\"valu\":\"2\"}]", 3, false),
            ("{\n\"value\":\"1\"\n}\n{\n\"valu\":\"2\"\n}", 4, false),
            ("[{\"value\":\"1\"},\n\n]", 3, true),
            ("[{\"value\":\"1\"}\n{\"value\":\"2\"}]", 2, true),
            ("[{\"value\":\"1\"}\n", 2, true),
            ("[{\"value\":\"1\"}]\n\nmore", 3, true),
            ("{\n\"value\":\"1\"", 1, true),
            ("[1]", 1, true),
        ] {
            let invalid = read(text).expect_err(text);
            assert_eq!((invalid.number, invalid.last), (line, last), "{text}: {invalid:?}");
        }
    }

    #[test]
    fn an_invalid_record_can_be_skipped() {
        let text = "[{\"value\":\"1\"},{\"valu\":\"{[\"},{\"value\":\"3\"}]";
        let mut text = TextInput::new("text".to_owned(), Box::new(Cursor::new(text.as_bytes())));
        let mut reader = JsonReader::default();
        assert!(reader.next(&mut text).is_ok_and(|record| record.is_some()));
        assert!(reader.next(&mut text).is_err_and(|invalid| !invalid.last));
        let third = reader.next(&mut text).unwrap().unwrap();
        assert_eq!(third.1.value.as_deref(), Some(&b"3"[..]));
        assert_eq!(reader.next(&mut text), Ok(None));
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn json_round_trip(
            partition in 0..100_i32,
            offset in 0..i64::MAX,
            timestamp in any::<i64>(),
            key in option::of(bytes()),
            value in option::of(bytes()),
            headers in vec((bytes(), option::of(bytes())), 0..3),
        ) {
            let record = ConsumedRecord { topic: "t".into(), partition, offset, timestamp, key, value, headers };
            let line = serde_json::to_vec(&to_json(&record)).unwrap();
            let parsed = parse_record(&line).unwrap();
            prop_assert_eq!(parsed.partition, Some(record.partition));
            prop_assert_eq!(parsed.timestamp, Some(record.timestamp));
            prop_assert_eq!(parsed.key, record.key);
            prop_assert_eq!(parsed.value, record.value);
            prop_assert_eq!(parsed.headers, record.headers);
        }

        /// JSON Lines, arrays and pretty-printed objects all yield the same records, with the correct line numbers.
        #[test]
        fn the_layout_makes_no_difference(
            records in vec((option::of("[a-z{}\\[\\]\"\\\\,\n😀]{0,8}"), option::of("[a-z]{0,4}")), 0..6),
            blank in 0..3_usize,
        ) {
            let values: Vec<Value> =
                records.iter().map(|(key, value)| serde_json::json!({"key": key, "value": value})).collect();
            let expected: Vec<ProducedRecord> = records
                .into_iter()
                .map(|(key, value)| ProducedRecord {
                    key: key.map(Bytes::from),
                    value: value.map(Bytes::from),
                    ..Default::default()
                })
                .collect();
            let blank = "\n".repeat(blank);
            let compact = values.iter().map(Value::to_string).collect::<Vec<_>>();
            let pretty = values.iter().map(|value| format!("{value:#}")).collect::<Vec<_>>();
            for (layout, text, lines) in [
                ("lines", blank.clone() + &compact.join("\n"), 1),
                ("spread lines", compact.join(&format!("\n{blank}")), 1 + blank.len()),
                ("array", format!("{blank}{}", Value::from(values.clone())), 1),
                ("array of lines", format!("{blank}[\n{}\n]\n", compact.join(",\n")), 1),
                ("pretty array", format!("{blank}{:#}", Value::from(values.clone())), 4),
                ("pretty objects", blank.clone() + &pretty.join("\n"), 4),
            ] {
                let read = read(&text).unwrap_or_else(|invalid| panic!("{layout}: {invalid:?}: {text}"));
                let numbers: Vec<u64> = read.iter().map(|(number, _)| *number).collect();
                let records: Vec<ProducedRecord> = read.into_iter().map(|(_, record)| record).collect();
                prop_assert_eq!(&records, &expected, "{}", layout);
                prop_assert!(numbers.windows(2).all(|pair| pair[1] - pair[0] == lines as u64), "{layout}: {numbers:?}");
            }
        }

        #[test]
        fn never_panics(text in "[{}\\[\\],:\"a-z0-9\n ]{0,40}|\\PC{0,20}") {
            let _ = read(&text);
        }
    }
}
