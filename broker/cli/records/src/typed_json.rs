//! The lines of `--decode --jsonl`, in which keys and values are JSON, so that jq and DuckDB read their fields.
//! `produce --jsonl` reads these lines back.

use alluvium_formats::records::{
    field_time,
    json::{ConsumedRecord, bytes_to_json, headers_to_json},
    json_text::canonical,
};
use alluvium_schemas::Notes;
use serde::Serialize;
use serde_json::{Value, value::RawValue};

#[derive(Serialize)]
pub(crate) struct TypedLine<'a> {
    topic: &'a str,
    partition: i32,
    offset: i64,
    timestamp: Value,
    key: Part,
    value: Part,
    headers: Value,
    #[serde(flatten)]
    notes: &'a Notes,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Part {
    /// Kept as text, because a parsed number could lose digits.
    Json(Box<RawValue>),
    Bytes(Value),
}

impl<'a> TypedLine<'a> {
    /// `record` is decoded already.
    pub(crate) fn new(record: &'a ConsumedRecord, notes: &'a Notes) -> Self {
        let timestamp = match field_time::format(i128::from(record.timestamp) * 1_000_000) {
            Some(text) if record.timestamp >= 0 => Value::from(text),
            _ => Value::from(record.timestamp),
        };

        // A key without a schema stays as it is, because its bytes decide its partition.
        let value = record.value.as_deref();
        let is_object = value.is_some_and(|bytes| bytes.trim_ascii_start().starts_with(b"{"));
        Self {
            topic: &record.topic,
            partition: record.partition,
            offset: record.offset,
            timestamp,
            key: part(record.key.as_deref(), notes.key_schema_id.is_some()),
            value: part(value, notes.value_schema_id.is_some() || is_object),
            headers: headers_to_json(
                record.headers.iter().map(|(name, value)| (&name[..], value.as_deref())),
            ),
            notes,
        }
    }
}

fn part(bytes: Option<&[u8]>, is_json: bool) -> Part {
    match bytes.filter(|_| is_json).and_then(embedded) {
        Some(json) => Part::Json(json),
        None => Part::Bytes(bytes_to_json(bytes)),
    }
}

/// The JSON on one line. `None` if it is malformed, or if `produce` would take it for a tombstone, for bytes in
/// base64, or for a string of JSON.
fn embedded(bytes: &[u8]) -> Option<Box<RawValue>> {
    let json = canonical(serde_json::from_slice(bytes).ok()?);

    let is_string_of_json = serde_json::from_str::<String>(&json)
        .is_ok_and(|text| text == "null" || text.trim_start().starts_with(['{', '[', '"']));
    if json == "null" || json.starts_with(r#"{"base64":""#) || is_string_of_json {
        return None;
    }
    RawValue::from_string(json).ok()
}
