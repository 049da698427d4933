//! Describes the values that an encoder takes.

use super::{Encoder, Parsed};
use crate::{Format, fields::FieldType, wire::PREFIX_BYTES};

impl Encoder {
    /// The declared fields of the top-level record, message or object.
    pub fn field_names(&self) -> Vec<String> {
        match &self.schema.parsed {
            Parsed::Avro(avro) => avro.field_names(),
            Parsed::Json(json) => json.field_names(),
            Parsed::Protobuf(protobuf) => protobuf.field_names(&self.prefix[PREFIX_BYTES..]),
        }
    }

    /// Whether the schema gives `field_names` an order.
    pub fn has_field_order(&self) -> bool {
        self.schema.format() != Format::Json
    }

    /// The type of a top-level field, or of the whole value if there is no name. `None` if the schema forbids the field.
    pub fn field_type(&self, name: Option<&str>) -> Option<FieldType> {
        match &self.schema.parsed {
            Parsed::Avro(avro) => avro.field_type(name),
            Parsed::Json(json) => json.field_type(name),
            Parsed::Protobuf(protobuf) => protobuf.field_type(&self.prefix[PREFIX_BYTES..], name),
        }
    }
}
