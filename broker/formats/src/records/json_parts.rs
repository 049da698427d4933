//! Converts a record's headers, key and value to and from JSON without building a tree of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use super::{
    Header,
    json::{decode_base64, encode_base64},
    json_text::Fields,
};

/// Serializes like `json::bytes_to_json`.
pub struct Part(pub Option<Bytes>);

impl Serialize for Part {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(bytes) = &self.0 else { return serializer.serialize_none() };
        match str::from_utf8(bytes) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => serializer.collect_map([("base64", encode_base64(bytes))]),
        }
    }
}

/// Serializes like `json::headers_to_json`.
pub fn header_parts(headers: impl IntoIterator<Item = Header>) -> Vec<[Part; 2]> {
    headers.into_iter().map(|(name, value)| [Part(Some(name)), Part(value)]).collect()
}

/// Parses headers given as `[name, value]` pairs, as an object, in `rpk` format (`{"key": .., "value": ..}`), or in
/// `kcat` format (alternating names and values).
pub(super) fn parse_headers(json: &RawValue) -> Option<Vec<Header>> {
    if json.get().starts_with('{') {
        let object: BTreeMap<String, &RawValue> = serde_json::from_str(json.get()).ok()?;
        return collect(
            object.into_iter().map(|(name, value)| Some((name.into(), parse_header_value(value)?))),
        );
    }
    if !json.get().starts_with('[') {
        return (json.get() == "null").then(Vec::new);
    }
    let items: Vec<&RawValue> = serde_json::from_str(json.get()).ok()?;
    let header = |[name, value]: [&RawValue; 2]| Some((parse_part(name)??, parse_header_value(value)?));
    if items.first().is_some_and(|it| it.get().starts_with('"')) {
        let (pairs, []) = items.as_chunks::<2>() else { return None };
        return collect(pairs.iter().copied().map(header));
    }
    collect(items.into_iter().map(|item| header(parse_pair(item)?)))
}

/// Leaves no spare capacity.
fn collect(headers: impl ExactSizeIterator<Item = Option<Header>>) -> Option<Vec<Header>> {
    let mut all = Vec::with_capacity(headers.len());
    for header in headers {
        all.push(header?);
    }
    Some(all)
}

fn parse_pair(json: &RawValue) -> Option<[&RawValue; 2]> {
    if json.get().starts_with('[') {
        return serde_json::from_str(json.get()).ok();
    }
    parse_object(json, ["key", "value"])
}

/// The values of an object that has exactly these fields.
fn parse_object<'a, const N: usize>(json: &'a RawValue, names: [&str; N]) -> Option<[&'a RawValue; N]> {
    let Fields(fields) = json.get().starts_with('{').then(|| serde_json::from_str(json.get()))?.ok()?;
    let mut values = [json; N];
    for (value, name) in values.iter_mut().zip(names) {
        *value = fields.iter().find(|it| it.0 == name)?.1;
    }
    (fields.len() == N).then_some(values)
}

/// Like `parse_part`, but also takes a number or a boolean, as the text that it is written with.
fn parse_header_value(json: &RawValue) -> Option<Option<Bytes>> {
    let text = json.get();
    let is_number = text.starts_with(|first: char| first == '-' || first.is_ascii_digit());
    if is_number || text == "true" || text == "false" {
        return Some(Some(Bytes::copy_from_slice(text.as_bytes())));
    }
    parse_part(json)
}

/// Returns `Some(None)` for null, and `None` for a value of the wrong type.
fn parse_part(json: &RawValue) -> Option<Option<Bytes>> {
    if !json.get().starts_with('{') {
        return Some(serde_json::from_str::<Option<String>>(json.get()).ok()?.map(Bytes::from));
    }
    let [encoded] = parse_object(json, ["base64"])?;
    Some(Some(decode_base64(&serde_json::from_str::<String>(encoded.get()).ok()?)?.into()))
}
