//! Shows the keys and values of records as JSON. The caller looks up the schemas that `Decoder::missing` names.

use std::sync::Arc;

use alluvium_formats::records::json::ConsumedRecord;
use imbl::HashMap;
use serde::Serialize;

use crate::{
    JsonStyle, Schema,
    wire::{Part, Parts, SchemaKey},
};

/// `Decoder::trim` empties a decoder whose schemas take more memory than this.
const MEMORY: usize = 64 << 20;

/// A schema with its ID, or the reason why it is not available.
type Found = Result<(i32, Arc<Schema>), String>;

/// What became of a record's key and value. A part that names no schema has neither an ID nor an error.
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
    schemas: HashMap<SchemaKey, Found>,
    memory: usize,
}

impl Decoder {
    pub fn new(style: JsonStyle) -> Self {
        Self { style, schemas: HashMap::new(), memory: 0 }
    }

    pub fn missing<'a>(&'a self, record: Parts<'a>) -> impl Iterator<Item = SchemaKey> + 'a {
        let keys = Part::BOTH.into_iter().filter_map(move |part| Some(record.framed(part)?.ok()?.key));
        keys.filter(|key| !self.schemas.contains_key(key))
    }

    pub fn insert(&mut self, key: SchemaKey, found: Found) {
        self.memory += found.as_ref().map_or(200, |(_, schema)| schema.memory());
        self.schemas.insert(key, found);
    }

    pub fn memory(&self) -> usize {
        self.memory
    }

    pub fn clear(&mut self) {
        *self = Self::new(self.style);
    }

    pub fn is_full(&self) -> bool {
        self.memory > MEMORY
    }

    pub fn trim(&mut self) {
        if self.is_full() {
            self.clear();
        }
    }

    /// Replaces the key and the value by their JSON text, where they have one.
    pub fn replace(&self, record: &mut ConsumedRecord) -> Notes {
        let ([key, value], notes) = self.decode((&*record).into());
        record.key = key.map(Into::into).or(record.key.take());
        record.value = value.map(Into::into).or(record.value.take());
        notes
    }

    /// The key and the value as JSON text, or `None` where the bytes stay as they are.
    pub fn decode(&self, record: Parts<'_>) -> ([Option<Vec<u8>>; 2], Notes) {
        let [(key, key_schema_id, key_error), (value, value_schema_id, value_error)] =
            Part::BOTH.map(|part| {
                let Some(Ok(framed)) = record.framed(part) else { return (None, None, None) };
                match self.schemas.get(&framed.key) {
                    Some(Ok((id, schema))) => match schema.decode(&framed, self.style) {
                        Ok(json) => (Some(json), Some(*id), None),
                        Err(reason) => (None, None, Some(format!("does not match schema {id}: {reason}"))),
                    },
                    Some(Err(reason)) => (None, None, Some(reason.clone())),
                    None => (None, None, Some(format!("{}: the batch uses too many schemas", framed.key))),
                }
            });
        ([key, value], Notes { key_schema_id, value_schema_id, key_error, value_error })
    }
}
