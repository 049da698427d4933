//! Converts JSON to the wire format of a schema, and describes the values that the schema accepts.

use std::sync::Arc;

use alluvium_formats::records::json::ProducedRecord;
use serde_json::Value;

use super::{JsonStyle, Parsed, Schema};
use crate::{
    Format,
    fields::FieldType,
    wire::{self, Part},
};

/// Converts JSON to the wire format of one schema.
#[derive(Clone)]
pub struct Encoder {
    pub id: i32,
    schema: Arc<Schema>,
    /// What precedes each payload: the schema ID and, for Protobuf, the message indexes.
    prefix: Vec<u8>,
    style: JsonStyle,
}

impl Encoder {
    /// Creates an encoder for the schema with this ID. `message` names a Protobuf message, by default the first.
    pub fn new(
        id: i32,
        schema: Arc<Schema>,
        message: Option<&str>,
        style: JsonStyle,
    ) -> Result<Self, String> {
        let mut prefix = wire::prefix(id);
        if let Parsed::Protobuf(protobuf) = &schema.parsed {
            prefix.extend(protobuf.indexes_of(message)?);
        } else if message.is_some() {
            return Err(format!("schema {id} is not Protobuf, so it has no messages to choose from"));
        }

        Ok(Self { id, schema, prefix, style })
    }

    /// Encodes one key or value. Text that is not JSON is encoded as a string, if the schema accepts that.
    pub fn encode(&self, json: &[u8]) -> Result<Vec<u8>, String> {
        let reason = match self.encode_json(json) {
            Ok(encoded) => return Ok(encoded),
            Err(reason) => reason,
        };

        self.encode_as_string(json).ok_or_else(|| format!("does not match schema {}: {reason}", self.id))
    }

    /// The declared fields of the top-level record, message or object.
    pub fn field_names(&self) -> Vec<String> {
        match &self.schema.parsed {
            Parsed::Avro(avro) => avro.field_names(),
            Parsed::Json(json) => json.field_names(),
            Parsed::Protobuf(protobuf) => protobuf.field_names(self.message_indexes()),
        }
    }

    /// Whether the schema gives `field_names` an order.
    pub fn has_field_order(&self) -> bool {
        self.schema.format() != Format::Json
    }

    /// The type of a top-level field, or of the whole value if `name` is `None`. Returns `None` if the schema forbids
    /// the field.
    pub fn field_type(&self, name: Option<&str>) -> Option<FieldType> {
        match &self.schema.parsed {
            Parsed::Avro(avro) => avro.field_type(name),
            Parsed::Json(json) => json.field_type(name),
            Parsed::Protobuf(protobuf) => protobuf.field_type(self.message_indexes(), name),
        }
    }

    fn encode_json(&self, json: &[u8]) -> Result<Vec<u8>, String> {
        let mut out = self.prefix.clone();
        match &self.schema.parsed {
            Parsed::Avro(avro) => avro.encode(json, self.style, &mut out)?,
            Parsed::Json(schema) => {
                schema.validate(json)?;
                out.extend(json.trim_ascii());
            }
            Parsed::Protobuf(protobuf) => protobuf.encode(self.message_indexes(), json, &mut out)?,
        }
        Ok(out)
    }

    /// Encodes unquoted text as a string, unless it looks like an attempt at JSON.
    fn encode_as_string(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let text = str::from_utf8(bytes).ok()?;
        if self.style != JsonStyle::Plain || text.trim_start().starts_with(['{', '[', '"']) {
            return None;
        }

        self.encode_json(Value::from(text).to_string().as_bytes()).ok()
    }

    fn message_indexes(&self) -> &[u8] {
        &self.prefix[wire::PREFIX_BYTES..]
    }
}

/// Encodes the keys or the values of records, or both.
#[derive(Clone, Default)]
pub struct Encoders {
    pub key: Option<Encoder>,
    pub value: Option<Encoder>,
}

impl Encoders {
    /// Encodes a record in place. A null stays null. Headers that name another schema are removed.
    pub fn encode(&self, record: &mut ProducedRecord) -> Result<(), String> {
        let parts = [(Part::Key, &self.key, &mut record.key), (Part::Value, &self.value, &mut record.value)];
        for (part, encoder, data) in parts {
            let (Some(encoder), Some(data)) = (encoder, data) else { continue };

            let encoded = encoder.encode(data).map_err(|reason| format!("the {} {reason}", part.name()))?;
            *data = encoded.into();
            record.headers.retain(|(name, _)| name != part.header());
        }
        Ok(())
    }
}
