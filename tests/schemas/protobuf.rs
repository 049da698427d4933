//! The requests of Confluent's Protobuf serializers.

use serde_json::{Value, json};

use super::{run_ok, start};
use crate::support::http::{ok, send, send_json};

const WRITTEN: &str = "syntax = 'proto3'; message Order { map<string, string> labels = 1; message Created {} message Cancelled {} }";
const FROM_JAVA: &str = "syntax = 'proto3'; message Order { repeated LabelsEntry labels = 1;
    message LabelsEntry { option map_entry = true; string key = 1; string value = 2; } message Created {} message Cancelled {} }";

#[test]
fn each_serializer_gets_an_id_whose_text_has_its_message_indexes() {
    let broker = start();
    let post = |path: &str, schema: &str| {
        send_json(
            &broker.http,
            &format!("POST /subjects/s{path}"),
            json!({"schemaType": "PROTOBUF", "schema": schema}),
        )
        .1
    };
    assert_eq!(post("/versions", WRITTEN)["id"], 1);
    let identify = |path: &str| {
        let found = post(path, FROM_JAVA);
        json!([found["id"], found["version"], found["schema"]])
    };
    let own_id = json!([2, 1, FROM_JAVA]);
    for (mode, expected) in
        [("READONLY", &json!([null, null, null])), ("READWRITE", &own_id), ("READONLY", &own_id)]
    {
        ok(&broker.http, "PUT /mode/s", json!({"mode": mode}));
        for path in ["", "?deleted=true", "/versions"] {
            assert_eq!(identify(path), *expected, "{mode} {path}");
        }
    }
    ok(&broker.http, "DELETE /mode/s", Value::Null);
    assert_eq!(ok(&broker.http, "GET /subjects/s/versions", Value::Null), json!([1]));
    assert_eq!(ok(&broker.http, "GET /schemas/ids/2", Value::Null)["schema"], FROM_JAVA);
    assert_eq!(post("", &FROM_JAVA.replace("Created", "Paid"))["error_code"], 40403);
    for path in ["?normalize=true", "/versions?normalize=true"] {
        assert_eq!(post(path, FROM_JAVA)["id"], 1, "{path}");
    }

    let descriptor = post("?format=serialized", FROM_JAVA)["schema"].take();
    assert_eq!(post("/versions", descriptor.as_str().expect("base64"))["schema"], FROM_JAVA);
    let body = json!({"schemaType": "PROTOBUF", "schema": descriptor}).to_string();
    let python = [("Confluent-Client-Version", "python/2.16.0")];
    let registered = send(&broker.http, "POST /subjects/s/versions", &python, body.as_bytes()).1;
    assert_eq!([&registered["id"], &registered["schema"]], [&json!(2), &descriptor]);

    run_ok(&broker.bootstrap, "schema delete s 1 --yes", "");
    assert_eq!(post("", FROM_JAVA)["error_code"], 40401);
}
