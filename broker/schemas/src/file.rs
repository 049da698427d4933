//! Reads a schema from a user's file, which holds either the schema itself or a registry's export of it.

mod detection;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use self::detection::{detect_format, is_json_schema};
use crate::{
    Format, Reference,
    avro::without_comments,
    source::without_bom,
    tree::{self, Value},
};

/// A schema as the body of a request to the registry.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SchemaRequest {
    pub schema_type: Format,
    pub schema: String,
    pub references: Vec<Reference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule_set: Option<Box<RawValue>>,
    /// Whether the file had the schema inside a registry's request or response.
    #[serde(skip)]
    pub was_wrapped: bool,
}

/// A registry's request or response that contains a schema.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Export {
    schema: Box<RawValue>,
    /// `alluvium schema get` prints this field as `type`.
    #[serde(alias = "type")]
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    metadata: Option<Box<RawValue>>,
    rule_set: Option<Box<RawValue>>,
}

impl SchemaRequest {
    /// Finds the schema and its format in the text of a file.
    ///
    /// `extension` is the file's, in lower case. `stated` is the format that the user has named.
    pub fn from_file(text: &str, extension: &str, stated: Option<Format>) -> Result<Self, String> {
        let uncommented = without_comments(without_bom(text));
        let Ok(json) = tree::parse(&uncommented) else { return Self::from_schema(text, extension, stated) };

        // A list of exports is a bare array, or is inside the envelope of the CLI's JSON output:
        // `{"command": <the command's name>, "data": [<its results>]}`.
        let cli_results = if json.get("command").is_some() { json["data"].as_array() } else { None };
        if let Some(exports) = json.as_array().or(cli_results)
            && exports.first().is_some_and(is_export)
        {
            if exports.len() > 1 {
                return Err(format!(
                    "it is a list of {} exported schemas: save one in a file of its own, or use 'alluvium schema import'",
                    exports.len()
                ));
            }
            return Self::from_export(only_item(&uncommented)?, stated);
        }

        if is_export(&json) {
            return Self::from_export(&uncommented, stated);
        }

        // `jq .schema` prints the schema as a JSON string.
        if let Some(quoted) = json.as_str()
            && quoted.contains(['{', '[', '"'])
        {
            return Ok(Self { was_wrapped: true, ..Self::from_schema(quoted, "", stated)? });
        }

        Self::from_schema(text, extension, stated)
    }

    fn from_export(json: &str, stated: Option<Format>) -> Result<Self, String> {
        let export: Export = serde_json::from_str(json)
            .map_err(|error| format!("it is a registry's export, but invalid: {error}"))?;

        let exported = match export.schema_type.as_deref() {
            None | Some("") => None,
            Some(name) => Some(Format::named(name)?),
        };
        if let (Some(exported), Some(stated)) = (exported, stated)
            && exported != stated
        {
            return Err(format!(
                "it is the export of a schema of type {}, not {}",
                exported.name(),
                stated.name()
            ));
        }

        // The field is either a string with the schema's text, or the schema's JSON itself.
        let field = export.schema.get();
        let text: String = serde_json::from_str(field).unwrap_or_else(|_| field.to_owned());
        if tree::parse(&text).is_ok_and(|inner| is_export(&inner)) {
            return Err("its field 'schema' holds another export, not a schema".to_owned());
        }

        let request = Self::from_schema(&text, "", exported.or(stated))
            .map_err(|reason| format!("the field 'schema': {reason}"))?;
        Ok(Self {
            references: export.references.unwrap_or_default(),
            metadata: export.metadata,
            rule_set: export.rule_set,
            was_wrapped: true,
            ..request
        })
    }

    fn from_schema(text: &str, extension: &str, stated: Option<Format>) -> Result<Self, String> {
        if without_bom(text).trim().is_empty() {
            return Err("it is empty".to_owned());
        }

        let uncommented = without_comments(without_bom(text));
        let schema_type = match stated {
            Some(format) => format,
            None => detect_format(&uncommented, extension)?,
        };

        // The parsers of the other formats accept comments.
        let schema = if schema_type == Format::Json { uncommented } else { text.to_owned() };
        Ok(Self { schema_type, schema, ..Self::default() })
    }
}

/// The text of the only item in a list, or in the `data` of a command's output.
fn only_item(json: &str) -> Result<&str, String> {
    let fields = serde_json::from_str::<BTreeMap<String, &RawValue>>(json).unwrap_or_default();
    let list = fields.get("data").copied().map_or(json, RawValue::get);

    let [item]: [&RawValue; 1] = serde_json::from_str(list).map_err(|error| error.to_string())?;
    Ok(item.get())
}

fn is_export(json: &Value) -> bool {
    // Kafka Connect's records have `schema` and `payload`.
    if json.get("schema").is_none() || json.get("payload").is_some() {
        return false;
    }

    // In an export, `type` can only name a format.
    json["type"].as_str().is_none_or(|name| Format::named(name).is_ok()) && !is_json_schema(json)
}
