//! The files that people pass for a schema.

use alluvium_schemas::{
    Format::{Avro, Json, Protobuf},
    SchemaRequest,
};
use serde_json::json;

use super::{assert_fails, parse};

const AVRO: &str = r#"{"fields":[],"name":"R","type":"record"}"#;

#[test]
fn schemas_are_recognized_and_exports_unwrapped() {
    let proto = "// A comment\nmessage M {}";
    for (text, format, was_wrapped) in [
        (format!("/* Licence */ {AVRO}"), Avro, false),
        ("// Orders\n{\"type\": \"object\"}".into(), Json, false),
        (json!({"type": "array", "items": "long"}).to_string(), Avro, false),
        (json!({"name": "Order", "required": ["id"]}).to_string(), Json, false),
        (json!({"version": 1, "properties": {"schema": {"type": "string"}}}).to_string(), Json, false),
        (json!({"type": "object", "schema": "a keyword of its own"}).to_string(), Json, false),
        (proto.into(), Protobuf, false),
        (json!({"subject": "s", "version": 1, "id": 7, "schema": AVRO}).to_string(), Avro, true),
        (json!([{"schemaType": "PROTOBUF", "schema": proto}]).to_string(), Protobuf, true),
        (
            json!({"command": "schema get", "data": [{"type": "JSON", "schema": "{}"}]}).to_string(),
            Json,
            true,
        ),
        (format!(r#"{{"schema": {AVRO}}}"#), Avro, true),
        (json!(AVRO).to_string(), Avro, true),
    ] {
        let request = SchemaRequest::from_file(&text, "json", None).unwrap();
        assert_eq!((request.schema_type, request.was_wrapped), (format, was_wrapped), "{text}");
        parse(format, request.schema);
    }
    assert!(SchemaRequest::from_file("{}", "", Some(Json)).is_ok());
}

#[test]
fn other_files_are_rejected_by_what_they_are() {
    for (text, words) in [
        (r#"{"id": 1}"#, "pass --schema-type json"),
        (r#"{"title": "Dune", "description": "A novel"}"#, "neither"),
        (r#"{"items": [{"sku": 7}]}"#, "neither"),
        (r#"{"event": "click", "properties": {"page": {"id": 1}}}"#, "neither"),
        (r#"{"schema": {"type": "struct"}, "payload": {}}"#, "neither"),
        (r#"{"error_code": 40401, "message": "Subject not found."}"#, "neither"),
        (r#"{"openapi": "3.1.0", "components": {}}"#, "neither"),
        (r#"{"schema": "public", "table": "orders"}"#, "the field 'schema'"),
        (r#"[{"schema": "int"}, {"schema": "long"}]"#, "2 exported schemas"),
        (r#"{"protocol": "P", "types": []}"#, "Avro protocol"),
        ("/** Doc */ @namespace(\"a\") protocol P {}", "Avro IDL"),
        ("$schema: http://json-schema.org/schema\ntype: object", "YAML"),
        ("id,total\n1,2", "not an Avro schema"),
        ("{\n\"type\" 1", "line 2 column"),
        (" \n", "empty"),
    ] {
        assert_fails(SchemaRequest::from_file(text, "", None), words);
    }
    let export = json!({"schemaType": "AVRO", "schema": AVRO}).to_string();
    assert_fails(SchemaRequest::from_file(&export, "", Some(Json)), "AVRO, not JSON");
}
