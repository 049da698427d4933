//! Detects the format of a schema file from its extension and its contents.
//!
//! Nearly every JSON object is a valid JSON Schema that accepts all values, so a file must show that it is meant as one.
//! The first rule that applies decides:
//!
//! 1. An extension of Avro or Protobuf names the format.
//! 2. Text that is not JSON goes by its first word, except that base64 is a Protobuf descriptor.
//! 3. JSON that only Avro allows is Avro: `"int"`, `["null", "int"]`, `{"type": "record"}`, or an array of such a type.
//! 4. A type that both have, as in `{"type": "string"}`, is Avro, unless a key or the extension suggests JSON Schema.
//! 5. An object with JSON Schema's types or keywords, such as `{"minLength": 1}`, is a JSON Schema.
//! 6. Any other `type` is the name of an Avro type, unless the extension is `json`.
//!
//! The lists of words in this file are separated by spaces.

use crate::{
    Format,
    tree::{self, Value},
};

/// The names of types that only Avro has.
const AVRO_TYPES: &str = "record error enum fixed map int long float double bytes";
/// The names of types that both Avro and JSON Schema have.
const SHARED_TYPES: &str = "null boolean string array";
/// The names of types that only JSON Schema has.
const JSON_TYPES: &str = "object number integer";

/// JSON Schema's keywords that data is unlikely to have as keys.
const DISTINCT_KEYWORDS: &str = "$ref $defs $dynamicRef $recursiveRef allOf anyOf oneOf additionalProperties \
    patternProperties propertyNames prefixItems additionalItems unevaluatedItems unevaluatedProperties dependentRequired \
    dependentSchemas exclusiveMinimum exclusiveMaximum multipleOf minLength maxLength minItems maxItems uniqueItems \
    minProperties maxProperties";
/// JSON Schema's keywords that data may have as keys too.
const COMMON_KEYWORDS: &str = "properties definitions dependencies required items contains enum const not if then else \
    minimum maximum pattern format $id";
const ANNOTATIONS: &str = "$schema $comment title description default examples deprecated readOnly writeOnly";

/// The words with which a file can begin.
const PROTOBUF_STATEMENTS: &str = "syntax edition package import option message enum service extend";
const IDL_STATEMENTS: &str = "protocol namespace schema record";

const IDL_ERROR: &str =
    "it is Avro IDL or an Avro protocol: convert it to a schema (.avsc), as 'avro-tools idl2schemata' does";
const YAML_ERROR: &str = "it is YAML: convert it to JSON";
const UNKNOWN_JSON_ERROR: &str = "it is JSON, but neither an Avro schema nor recognizably a JSON Schema; if it is one, pass --schema-type json";

/// Detects the format of `text`, which has no comments.
pub(super) fn detect_format(text: &str, extension: &str) -> Result<Format, String> {
    match extension {
        "avsc" | "avro" => Ok(Format::Avro),
        "proto" => Ok(Format::Protobuf),
        "avdl" | "avpr" => Err(IDL_ERROR.to_owned()),
        _ if text.trim_start().starts_with(['{', '[', '"']) => format_of_json(&tree::parse(text)?, extension),
        _ => format_of_text(text.trim(), extension),
    }
}

/// Whether `json` is recognizably a JSON Schema.
pub(super) fn is_json_schema(json: &Value) -> bool {
    json["$schema"].as_str().is_some_and(|uri| uri.contains("json-schema.org"))
        || has_json_schema_type(json)
        || has_any_key(json, DISTINCT_KEYWORDS)
        || json["required"].as_array().is_some()
        || json["enum"].as_array().is_some()
        || (has_only_keywords(json) && has_any_key(json, COMMON_KEYWORDS))
        || has_subschema(json)
}

fn format_of_json(json: &Value, extension: &str) -> Result<Format, String> {
    // In Avro, a string names a type, and a list is a union.
    if json.as_object().is_none() || has_avro_type(json) {
        return Ok(Format::Avro);
    }

    let type_name = json["type"].as_str();
    let items = &json["items"];
    let has_avro_items = items.as_str().is_some() || has_avro_type(items);
    if type_name == Some("array") && has_avro_items {
        return Ok(Format::Avro);
    }

    if type_name.is_some_and(|name| is_among(name, SHARED_TYPES)) {
        let suggests_json_schema = has_any_key(json, "$schema $id title")
            || (extension == "json" && !has_any_key(json, "logicalType"));
        return Ok(if suggests_json_schema { Format::Json } else { Format::Avro });
    }

    if is_json_schema(json) {
        Ok(Format::Json)
    } else if type_name.is_some() && extension != "json" {
        // The type may be defined in a reference.
        Ok(Format::Avro)
    } else if has_any_key(json, "protocol") && has_any_key(json, "types messages") {
        Err(IDL_ERROR.to_owned())
    } else {
        Err(UNKNOWN_JSON_ERROR.to_owned())
    }
}

fn format_of_text(text: &str, extension: &str) -> Result<Format, String> {
    let after_word = text.trim_start_matches(|char: char| char.is_alphanumeric() || "_$".contains(char));
    let first_word = &text[..text.len() - after_word.len()];
    // A Protobuf descriptor is in base64.
    let is_descriptor =
        text.len() > 8 && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte));

    if is_among(extension, "yaml yml") || after_word.starts_with(':') || text.starts_with("---") {
        Err(YAML_ERROR.to_owned())
    } else if is_among(text, AVRO_TYPES) || is_among(text, SHARED_TYPES) {
        Ok(Format::Avro)
    } else if is_among(first_word, PROTOBUF_STATEMENTS) || is_descriptor {
        Ok(Format::Protobuf)
    } else if is_among(first_word, IDL_STATEMENTS) || text.starts_with('@') {
        Err(IDL_ERROR.to_owned())
    } else {
        Err("it is not an Avro schema, a JSON Schema or a Protobuf file".to_owned())
    }
}

fn has_avro_type(json: &Value) -> bool {
    json["type"].as_str().is_some_and(|name| is_among(name, AVRO_TYPES))
}

/// Whether `type` is one of JSON Schema's types, or a list of them.
fn has_json_schema_type(json: &Value) -> bool {
    let is_type_name = |value: &Value| {
        value.as_str().is_some_and(|name| is_among(name, JSON_TYPES) || is_among(name, SHARED_TYPES))
    };

    match json["type"].as_array() {
        Some(types) => !types.is_empty() && types.iter().all(is_type_name),
        None => is_type_name(&json["type"]),
    }
}

/// Whether each key is a common keyword, an annotation or an `x-` extension. A list of `items` must hold schemas, because
/// data often has such a list too.
fn has_only_keywords(json: &Value) -> bool {
    json.entries().all(|(key, value)| match value.as_array() {
        Some(items) if key == "items" => !items.is_empty() && items.iter().all(is_json_schema),
        _ => is_among(key, COMMON_KEYWORDS) || is_among(key, ANNOTATIONS) || key.starts_with("x-"),
    })
}

fn has_subschema(json: &Value) -> bool {
    // A Swagger document has `definitions` too.
    if json.get("swagger").is_some() {
        return false;
    }

    let mut nested = json["properties"].entries().chain(json["definitions"].entries());
    nested.any(|(_, value)| is_json_schema(value))
}

fn has_any_key(json: &Value, words: &str) -> bool {
    json.entries().any(|(key, _)| is_among(key, words))
}

fn is_among(word: &str, words: &str) -> bool {
    words.split(' ').any(|listed| listed == word)
}
