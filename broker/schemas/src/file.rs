//! Recognizes the schema in a file that a user brings. Nearly every JSON object is a valid JSON Schema that accepts all
//! values, so a file must show that it is meant as one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{
    Format, Reference,
    avro::without_comments,
    source::without_bom,
    tree::{self, Value},
};

/// The names of types that only Avro has, that both formats have, and that only JSON Schema has.
const AVRO_TYPES: &str = "record error enum fixed map int long float double bytes";
const SHARED_TYPES: &str = "null boolean string array";
const JSON_TYPES: &str = "object number integer";
/// JSON Schema's keywords: those that data is unlikely to have as keys, those that it may have, and the annotations.
const DISTINCT_KEYWORDS: &str = "$ref $defs $dynamicRef $recursiveRef allOf anyOf oneOf additionalProperties \
    patternProperties propertyNames prefixItems additionalItems unevaluatedItems unevaluatedProperties dependentRequired \
    dependentSchemas exclusiveMinimum exclusiveMaximum multipleOf minLength maxLength minItems maxItems uniqueItems \
    minProperties maxProperties";
const COMMON_KEYWORDS: &str = "properties definitions dependencies required items contains enum const not if then else \
    minimum maximum pattern format $id";
const ANNOTATIONS: &str = "$schema $comment title description default examples deprecated readOnly writeOnly";
const PROTOBUF_STATEMENTS: &str = "syntax edition package import option message enum service extend";
const IDL_STATEMENTS: &str = "protocol namespace schema record";

const IDL: &str =
    "it is Avro IDL or an Avro protocol: convert it to a schema (.avsc), as 'avro-tools idl2schemata' does";
const YAML: &str = "it is YAML: convert it to JSON";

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

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Export {
    schema: Box<RawValue>,
    /// `alluvium schema get` prints `type`.
    #[serde(alias = "type")]
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    metadata: Option<Box<RawValue>>,
    rule_set: Option<Box<RawValue>>,
}

fn is_among(word: &str, words: &str) -> bool {
    words.split(' ').any(|it| it == word)
}

impl SchemaRequest {
    /// `extension` is in lower case. `stated` is the format that the user has named.
    pub fn from_file(text: &str, extension: &str, stated: Option<Format>) -> Result<Self, String> {
        let bare = without_comments(without_bom(text));
        let Ok(json) = tree::parse(&bare) else { return Self::plain(text, extension, stated) };
        let data = if json.get("command").is_some() { json["data"].as_array() } else { None };
        let listed = json.as_array().or(data);
        match listed {
            Some([only]) if is_export(only) => Self::exported(only_item(&bare)?, stated),
            Some(all @ [first, ..]) if is_export(first) => Err(format!(
                "it is a list of {} exported schemas: save one in a file of its own, or use 'alluvium schema import'",
                all.len()
            )),
            _ if is_export(&json) => Self::exported(&bare, stated),
            // What `jq .schema` prints.
            _ if let Some(inner) = json.as_str().filter(|it| it.contains(['{', '[', '"'])) => {
                Ok(Self { was_wrapped: true, ..Self::plain(inner, "", stated)? })
            }
            _ => Self::plain(text, extension, stated),
        }
    }

    fn exported(json: &str, stated: Option<Format>) -> Result<Self, String> {
        let export: Export = serde_json::from_str(json)
            .map_err(|error| format!("it is a registry's export, but invalid: {error}"))?;
        let own = export.schema_type.filter(|it| !it.is_empty()).map(|it| Format::named(&it)).transpose()?;
        if let Some((own, stated)) = own.zip(stated).filter(|it| it.0 != it.1) {
            return Err(format!(
                "it is the export of a schema of type {}, not {}",
                own.name(),
                stated.name()
            ));
        }
        let text =
            serde_json::from_str(export.schema.get()).unwrap_or_else(|_| export.schema.get().to_owned());
        if tree::parse(&text).is_ok_and(|it| is_export(&it)) {
            return Err("its field 'schema' holds another export, not a schema".to_owned());
        }
        Ok(Self {
            references: export.references.unwrap_or_default(),
            metadata: export.metadata,
            rule_set: export.rule_set,
            was_wrapped: true,
            ..Self::plain(&text, "", own.or(stated))
                .map_err(|reason| format!("the field 'schema': {reason}"))?
        })
    }

    fn plain(text: &str, extension: &str, stated: Option<Format>) -> Result<Self, String> {
        if without_bom(text).trim().is_empty() {
            return Err("it is empty".to_owned());
        }
        let bare = without_comments(without_bom(text));
        let schema_type = match (stated, extension) {
            (Some(format), _) => format,
            (_, "avsc" | "avro") => Format::Avro,
            (_, "proto") => Format::Protobuf,
            (_, "avdl" | "avpr") => return Err(IDL.to_owned()),
            _ if bare.trim_start().starts_with(['{', '[', '"']) => {
                format_of_json(&tree::parse(&bare)?, extension)?
            }
            _ => format_of_text(bare.trim(), extension)?,
        };
        let schema = if schema_type == Format::Json { bare } else { text.to_owned() };
        Ok(Self { schema_type, schema, ..Self::default() })
    }
}

/// The text of the one item in a list, or in a command's output.
fn only_item(json: &str) -> Result<&str, String> {
    let fields = serde_json::from_str::<BTreeMap<String, &RawValue>>(json).unwrap_or_default();
    let list = fields.get("data").copied().map_or(json, RawValue::get);
    let [item]: [&RawValue; 1] = serde_json::from_str(list).map_err(|error| error.to_string())?;
    Ok(item.get())
}

fn is_export(json: &Value) -> bool {
    let has_no_type = json["type"].as_str().is_none_or(|it| Format::named(it).is_ok());
    // Kafka Connect's records have `schema` and `payload`.
    json.get("schema").is_some() && json.get("payload").is_none() && has_no_type && !is_json_schema(json)
}

fn is_json_schema(json: &Value) -> bool {
    let is_type =
        |it: &Value| it.as_str().is_some_and(|it| is_among(it, JSON_TYPES) || is_among(it, SHARED_TYPES));
    let has_any = |words| json.entries().any(|it| is_among(it.0, words));
    let mut nested = json["properties"].entries().chain(json["definitions"].entries());
    let has_only_keywords = json.entries().all(|(key, value)| match value.as_array() {
        Some(items) if key == "items" => !items.is_empty() && items.iter().all(is_json_schema),
        _ => is_among(key, COMMON_KEYWORDS) || is_among(key, ANNOTATIONS) || key.starts_with("x-"),
    });
    json["$schema"].as_str().is_some_and(|it| it.contains("json-schema.org"))
        || is_type(&json["type"])
        || json["type"].as_array().is_some_and(|it| !it.is_empty() && it.iter().all(is_type))
        || has_any(DISTINCT_KEYWORDS)
        || json["required"].as_array().or(json["enum"].as_array()).is_some()
        || has_only_keywords && has_any(COMMON_KEYWORDS)
        || json.get("swagger").is_none() && nested.any(|it| is_json_schema(it.1))
}

fn format_of_json(json: &Value, extension: &str) -> Result<Format, String> {
    let has_any = |words| json.entries().any(|it| is_among(it.0, words));
    let is_avro_type = |it: &Value| it["type"].as_str().is_some_and(|it| is_among(it, AVRO_TYPES));
    match json["type"].as_str() {
        _ if json.as_object().is_none() || is_avro_type(json) => Ok(Format::Avro),
        Some("array") if json["items"].as_str().is_some() || is_avro_type(&json["items"]) => Ok(Format::Avro),
        Some(name) if is_among(name, SHARED_TYPES) => {
            let is_json = has_any("$schema $id title") || extension == "json" && !has_any("logicalType");
            Ok(if is_json { Format::Json } else { Format::Avro })
        }
        _ if is_json_schema(json) => Ok(Format::Json),
        // The name of a type from a reference.
        Some(_) if extension != "json" => Ok(Format::Avro),
        _ if has_any("protocol") && has_any("types messages") => Err(IDL.to_owned()),
        _ => Err("it is JSON, but neither an Avro schema nor recognizably a JSON Schema; if it is one, pass --schema-type json".to_owned()),
    }
}

fn format_of_text(text: &str, extension: &str) -> Result<Format, String> {
    let rest = text.trim_start_matches(|it: char| it.is_alphanumeric() || "_$".contains(it));
    let word = &text[..text.len() - rest.len()];
    let is_descriptor =
        text.len() > 8 && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"+/=".contains(&it));
    if is_among(extension, "yaml yml") || rest.starts_with(':') || text.starts_with("---") {
        Err(YAML.to_owned())
    } else if is_among(text, AVRO_TYPES) || is_among(text, SHARED_TYPES) {
        Ok(Format::Avro)
    } else if is_among(word, PROTOBUF_STATEMENTS) || is_descriptor {
        Ok(Format::Protobuf)
    } else if is_among(word, IDL_STATEMENTS) || text.starts_with('@') {
        Err(IDL.to_owned())
    } else {
        Err("it is not an Avro schema, a JSON Schema or a Protobuf file".to_owned())
    }
}
