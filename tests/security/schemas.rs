//! The ACLs of topics also govern their subjects.

use base64::{Engine, prelude::BASE64_STANDARD};
use replication::metadata::access::acl::{
    Operation::{AlterConfigs, Describe, Read, Write},
    Permission::Allow,
    ResourceType::Topic,
};
use serde_json::{Value, json};

use super::{PASSWORD, requests::acl, run_ok, start};
use crate::support::{
    http::{each, send},
    wire::Wire,
};

#[test]
fn acls_hide_subjects_in_lists_by_id_in_records_and_in_asyncapi() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
    run_ok(&endpoints.open, "topic create t secret");
    let call = |user: &str, line: &str, body: Value| {
        let credentials = format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{PASSWORD}")));
        send(&broker.http, line, &[("Authorization", &credentials)], body.to_string().as_bytes())
    };
    let allow = |operation| {
        Wire::open(&endpoints.open).call(
            &make!(create_acls::CreateAclsRequest { creations: vec![acl("u1", Allow, (Topic, operation))] }),
            3,
        )
    };
    let schema =
        |name: &str| json!({"schema": json!({"type": "enum", "name": name, "symbols": [name]}).to_string()});
    assert_eq!(
        [("secret-value", "Canary"), ("t-value", "Open")].map(|(it, name)| call(
            "u0",
            &format!("POST /subjects/{it}/versions"),
            schema(name)
        )
        .0),
        [200; 2]
    );
    assert_eq!(call("u0", "POST /v1/topics/t/records?schema=1", json!([{"value": "Canary"}])).0, 200);
    assert_eq!(
        (call("nobody", "GET /subjects", json!({})).0, call("u1", "GET /subjects", json!({})).1),
        (401, json!([]))
    );
    let steps = [
        (Describe, "GET /subjects/t-value/versions/1", json!({})),
        (Write, "POST /subjects/t-key/versions", schema("Key")),
        (AlterConfigs, "PUT /config/t-value", json!({"compatibility": "NONE"})),
    ];
    for (at, (operation, line, body)) in steps.iter().enumerate() {
        assert!(
            steps[at..].iter().all(|(_, line, body)| call("u1", line, body.clone()).1["error_code"] == 40301),
            "{line}"
        );
        allow(*operation);
        assert_eq!(call("u1", line, body.clone()).0, 200, "{line}");
    }
    allow(Read);
    let referring = json!({"schema": "[\"Canary\"]", "references": [{"name": "Canary", "subject": "secret-value", "version": 1}]});
    for (line, body, status) in [
        ("GET /schemas", json!({}), 200),
        ("GET /v1/subjects", json!({}), 200),
        ("GET /v1/asyncapi.json", json!({}), 200),
        ("GET /v1/topics/t/records?decode=true", json!({}), 200),
        ("GET /schemas/ids/1", json!({}), 404),
        ("GET /schemas/ids/1/subjects", json!({}), 404),
        ("POST /v1/topics/t/records?schema=1", json!([]), 404),
        ("GET /config/secret-value", json!({}), 403),
        ("POST /subjects/t-value/versions", referring.clone(), 403),
        ("POST /compatibility/subjects/t-value/versions", referring, 403),
        ("POST /subjects/t-value/versions", json!({"schema": "\"int\"", "id": i32::MAX}), 403),
        ("DELETE /subjects/secret-value", json!({}), 403),
        ("PUT /config", json!({"compatibility": "NONE"}), 403),
        ("PUT /mode", json!({"mode": "READONLY"}), 403),
        ("POST /v1/schemas/adopt", json!({}), 403),
    ] {
        let (actual, response) = call("u1", line, body);
        let text = response.to_string();
        assert!(
            actual == status && !text.contains("Canary") && (status == 403 || !text.contains("secret")),
            "{line}: {actual} {text}"
        );
    }
    assert_eq!(each(&call("u1", "GET /schemas", json!({})).1, "subject"), json!(["t-key", "t-value"]));
}
