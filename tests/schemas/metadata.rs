//! The metadata of the registry and of its versions, and exports that carry it.

use serde_json::json;

use super::{ORDER, assert_fails, get, register, run, run_ok, start};
use crate::support::http::{ok, send};

#[test]
fn tools_can_identify_the_registry_and_its_highest_id() {
    let broker = start();
    let base = &broker.http;
    assert_eq!(ok(base, "POST /", json!({})), json!({}));
    let identity = get(base, "v1/metadata/id");
    assert!(identity["scope"]["clusters"]["kafka-cluster"].as_str().is_some_and(|it| !it.is_empty()));
    assert_eq!(get(base, "v1/metadata/version")["version"], env!("CARGO_PKG_VERSION"));
    register(base, "a", ORDER);
    register(base, "b", "int");
    assert_eq!(get(base, "schemas/ids/1?fetchMaxId=true")["maxId"], 2);
    assert_eq!(get(base, "schemas/ids/1").get("maxId"), None);
}

#[test]
fn metadata_is_stored_whole_or_rejected() {
    let broker = start();
    let post = |field: &str, value: &str| {
        let body = format!(r#"{{"schema": "int", "{field}": {{"a": {value}}}}}"#);
        send(
            &broker.http,
            "POST /subjects/s/versions",
            &[("Content-Type", "application/json")],
            body.as_bytes(),
        )
    };
    let nested = |levels| "[".repeat(levels) + &"]".repeat(levels);
    for field in ["metadata", "ruleSet"] {
        for value in [&*nested(200), &*nested(125), "1e999", "100000000000000000001", r#""\ud800""#] {
            let (status, body) = post(field, value);
            assert!(status == 422 && body.to_string().contains(field), "{value}: {body}");
        }
    }
    assert_eq!(post("metadata", &nested(124)).0, 200);
    assert_eq!(get(&broker.http, "schemas")[0]["metadata"]["a"].to_string(), nested(124));
}

#[test]
fn an_export_is_registered_as_the_schema_in_it() {
    let broker = start();
    let at = &broker.bootstrap;
    register(&broker.http, "order", ORDER);
    let references = json!([{"name": "shop.Order", "subject": "order", "version": 1}]);
    let body = json!({"schema": r#"["shop.Order"]"#, "references": references, "metadata": {"properties": {"owner": "ann"}}});
    let exported = ok(&broker.http, "POST /subjects/a/versions", body);
    for file in [exported.to_string(), run_ok(at, "schema get a -O json", "")] {
        assert_eq!(run_ok(at, "schema register b - -O csv", &file), "subject,version,id,type\nb,1,2,AVRO\n");
    }
    assert_fails(run(at, "schema register c -", r#"{"id": 1}"#), 2, "--schema-type json");
    assert_fails(run(at, "schema check c -", "Obj\x01"), 2, "Avro data file");
}
