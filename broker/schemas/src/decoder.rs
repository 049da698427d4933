//! Converts the keys and values of records to JSON.
//!
//! A decoder does not look up schemas. Its caller asks `Decoder::missing` which ones a record needs, and inserts them.

use std::sync::Arc;

use alluvium_formats::records::json::ConsumedRecord;
use imbl::HashMap;
use serde::Serialize;

use crate::{
    JsonStyle, Schema,
    wire::{Part, Parts, SchemaKey},
};

/// A decoder is full once its schemas take more memory than this.
const MAX_MEMORY_BYTES: usize = 64 << 20;
/// The memory that is counted for a lookup that failed.
const FAILED_LOOKUP_BYTES: usize = 200;

/// A schema with its ID, or the reason why it is not available.
type Lookup = Result<(i32, Arc<Schema>), String>;

/// The result of decoding a record's key and value. A part that names no schema has neither an ID nor an error.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Notes {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_schema_id: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_schema_id: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_error: Option<String>,
}

#[derive(Clone)]
pub struct Decoder {
    style: JsonStyle,
    schemas: HashMap<SchemaKey, Lookup>,
    memory: usize,
}

impl Decoder {
    pub fn new(style: JsonStyle) -> Self {
        Self { style, schemas: HashMap::new(), memory: 0 }
    }

    /// The schemas that `record` names, and that have not been inserted.
    pub fn missing<'a>(&'a self, record: Parts<'a>) -> impl Iterator<Item = SchemaKey> + 'a {
        let keys = Part::BOTH.into_iter().filter_map(move |part| Some(record.framed(part)?.ok()?.key));
        keys.filter(|key| !self.schemas.contains_key(key))
    }

    pub fn insert(&mut self, key: SchemaKey, lookup: Lookup) {
        self.memory += lookup.as_ref().map_or(FAILED_LOOKUP_BYTES, |(_, schema)| schema.memory());
        self.schemas.insert(key, lookup);
    }

    pub(crate) fn style(&self) -> JsonStyle {
        self.style
    }

    pub fn memory(&self) -> usize {
        self.memory
    }

    pub fn clear(&mut self) {
        *self = Self::new(self.style);
    }

    pub fn is_full(&self) -> bool {
        self.memory > MAX_MEMORY_BYTES
    }

    /// Drops all schemas if the decoder is full.
    pub fn trim(&mut self) {
        if self.is_full() {
            self.clear();
        }
    }

    /// Replaces the key and the value by their JSON text, if they can be decoded.
    pub fn replace(&self, record: &mut ConsumedRecord) -> Notes {
        let ([key, value], notes) = self.decode((&*record).into());

        if let Some(json) = key {
            record.key = Some(json.into());
        }
        if let Some(json) = value {
            record.value = Some(json.into());
        }
        notes
    }

    /// Returns the key and the value as JSON text. Each is `None` if it names no schema, or cannot be decoded.
    pub fn decode(&self, record: Parts<'_>) -> ([Option<Vec<u8>>; 2], Notes) {
        self.decode_as(record, self.style)
    }

    pub(crate) fn decode_as(&self, record: Parts<'_>, style: JsonStyle) -> ([Option<Vec<u8>>; 2], Notes) {
        let key = self.decode_part(record, Part::Key, style);
        let value = self.decode_part(record, Part::Value, style);

        let notes = Notes {
            key_schema_id: key.schema_id,
            value_schema_id: value.schema_id,
            key_error: key.error,
            value_error: value.error,
        };
        ([key.json, value.json], notes)
    }

    fn decode_part(&self, record: Parts<'_>, part: Part, style: JsonStyle) -> DecodedPart {
        let Some(Ok(framed)) = record.framed(part) else { return DecodedPart::default() };

        let (id, schema) = match self.schemas.get(&framed.key) {
            Some(Ok(found)) => found,
            Some(Err(reason)) => return DecodedPart::failed(reason.clone()),
            None => return DecodedPart::failed(format!("{}: the batch uses too many schemas", framed.key)),
        };

        match schema.decode(&framed, style) {
            Ok(json) => DecodedPart { json: Some(json), schema_id: Some(*id), error: None },
            Err(reason) => DecodedPart::failed(format!("does not match schema {id}: {reason}")),
        }
    }
}

/// A decoded key or value, and its share of the `Notes`.
#[derive(Default)]
struct DecodedPart {
    json: Option<Vec<u8>>,
    schema_id: Option<i32>,
    error: Option<String>,
}

impl DecodedPart {
    fn failed(reason: String) -> Self {
        Self { error: Some(reason), ..Self::default() }
    }
}
