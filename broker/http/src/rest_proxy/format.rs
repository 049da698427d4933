//! How keys and values are written in JSON. REST Proxy calls this the "embedded format".

use alluvium_formats::records::json::{decode_base64, encode_base64};
use alluvium_schemas::Format as SchemaFormat;
use alluvium_service::error::ServiceError;
use bytes::Bytes;
use serde_json::value::{RawValue, to_raw_value};

#[derive(Clone, Copy)]
pub(super) enum Format {
    Binary,
    Json,
    Schema(SchemaFormat),
}

impl Format {
    pub(super) const ALL: [Self; 5] = [
        Self::Binary,
        Self::Json,
        Self::Schema(SchemaFormat::Avro),
        Self::Schema(SchemaFormat::Protobuf),
        Self::Schema(SchemaFormat::Json),
    ];

    /// The format that a consumer asks for. The default is `binary`.
    pub(super) fn named(name: Option<&str>) -> Result<Self, ServiceError> {
        let name = name.unwrap_or("binary");
        let found = Self::ALL.into_iter().find(|format| format.name().eq_ignore_ascii_case(name));

        found.ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            ServiceError::invalid(format!("the format '{name:.40}' is not one of {names}"))
        })
    }

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::Binary => "application/vnd.kafka.binary.v2+json",
            Self::Json => "application/vnd.kafka.json.v2+json",
            Self::Schema(SchemaFormat::Avro) => "application/vnd.kafka.avro.v2+json",
            Self::Schema(SchemaFormat::Protobuf) => "application/vnd.kafka.protobuf.v2+json",
            Self::Schema(SchemaFormat::Json) => "application/vnd.kafka.jsonschema.v2+json",
        }
    }

    /// Decodes a key or value. In the formats other than `binary`, `as_text` gives its JSON text.
    pub(super) fn read(
        self,
        json: Option<Box<RawValue>>,
        as_text: fn(&RawValue) -> String,
    ) -> Result<Option<Bytes>, ServiceError> {
        let Some(json) = json else { return Ok(None) };

        let bytes = match self {
            Self::Json | Self::Schema(_) => Bytes::from(as_text(&json)),
            Self::Binary => {
                let text = serde_json::from_str::<String>(json.get()).ok();
                let decoded = text.and_then(|text| decode_base64(&text));
                Bytes::from(decoded.ok_or_else(|| ServiceError::invalid("the key or value is not base64"))?)
            }
        };
        Ok(Some(bytes))
    }

    /// Encodes a key or value. So that one bad record cannot block a consumer, invalid JSON is returned as a string, and
    /// what a schema cannot decode as base64.
    pub(super) fn write(self, bytes: Option<Bytes>) -> Option<Box<RawValue>> {
        let bytes = bytes?;
        let json = match self {
            Self::Json => {
                serde_json::from_slice(&bytes).or_else(|_| to_raw_value(&String::from_utf8_lossy(&bytes)))
            }
            Self::Schema(_) => {
                serde_json::from_slice(&bytes).or_else(|_| to_raw_value(&encode_base64(&bytes)))
            }
            Self::Binary => to_raw_value(&encode_base64(&bytes)),
        };
        json.ok()
    }

    fn name(self) -> &'static str {
        match self {
            Self::Binary => "binary",
            Self::Json => "json",
            Self::Schema(SchemaFormat::Avro) => "avro",
            Self::Schema(SchemaFormat::Protobuf) => "protobuf",
            Self::Schema(SchemaFormat::Json) => "jsonschema",
        }
    }
}
