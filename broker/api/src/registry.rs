//! The schema registry: the list of subjects under `/v1`, and the parts of Confluent's API that the CLI uses.
//!
//! `openapi.json` does not describe Confluent's API.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::UnknownFields;

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Subjects {
    pub subjects: Vec<Subject>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Subject {
    pub subject: String,
    /// `AVRO`, `PROTOBUF` or `JSON`.
    pub r#type: String,
    /// The latest version, and its schema ID.
    pub version: i32,
    pub id: i32,
    /// The number of versions that are not deleted.
    pub versions: usize,
    pub compatibility: String,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

/// A version of a subject. It has only `id` and `version` if the broker has registered a schema and cannot describe it.
///
/// The broker writes a complete description from `alluvium_schemas::registry::SchemaValue`.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SchemaVersion {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub references: Option<Vec<SchemaReference>>,
    /// Absent if the schema was requested by its ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted: Option<bool>,
}

/// A type, import or `$ref` that another subject defines.
#[derive(Serialize, Deserialize)]
pub struct SchemaReference {
    pub name: String,
    pub subject: String,
    pub version: i32,
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// The result of a compatibility check.
#[derive(Serialize, Deserialize)]
pub struct Compatibility {
    pub is_compatible: bool,
    /// Why the schema is incompatible. Present only with `verbose=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages: Option<Vec<String>>,
}

/// The compatibility settings in a response. The broker stores further settings, and returns them too.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConfigInEffect {
    pub compatibility_level: Option<String>,
    /// Absent for the default, `STRICT`.
    pub compatibility_policy: Option<String>,
}

/// A change of the compatibility settings.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NewConfig {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compatibility: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compatibility_policy: Option<String>,
}

/// The mode in a response, such as `READWRITE`, `READONLY` or `IMPORT`.
#[derive(Serialize, Deserialize)]
pub struct ModeInEffect {
    pub mode: RegistryMode,
}

/// Which changes the registry, or a subject, accepts.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum RegistryMode {
    ReadWrite,
    ReadOnly,
    #[serde(rename = "READONLY_OVERRIDE")]
    ReadOnlyOverride,
    Import,
    #[serde(untagged)]
    Other(String),
}

impl fmt::Display for RegistryMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// A change of the mode. The broker checks the name.
#[derive(Serialize, Deserialize)]
pub struct NewMode {
    pub mode: String,
}

/// An error response of Confluent's API.
#[derive(Serialize, Deserialize)]
pub struct RegistryFailure {
    /// The HTTP status, usually followed by two more digits.
    pub error_code: u32,
    pub message: String,
}
