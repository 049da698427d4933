//! The requests of Confluent's Protobuf serializers, and `schema indexes`.

use serde_json::{Value, json};

use super::{run_ok, start};
use crate::support::http::send_json;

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
    let missing = post("", FROM_JAVA);
    assert!(missing["error_code"] == 40403 && missing.to_string().contains("message indexes"), "{missing}");
    assert_eq!(post("/versions", FROM_JAVA)["id"], 2);
    for path in ["?normalize=true", "/versions?normalize=true"] {
        assert_eq!(post(path, FROM_JAVA)["id"], 1, "{path}");
    }

    let descriptor = post("?format=serialized", FROM_JAVA)["schema"].take();
    let registered = post("/versions", descriptor.as_str().expect("base64"));
    assert_eq!([&registered["id"], &registered["schema"]], [&json!(2), &descriptor]);

    run_ok(&broker.bootstrap, "schema delete s 1 --yes", "");
    let listed = run_ok(&broker.bootstrap, "schema indexes -O jsonl", "");
    let rows = listed.lines().map(|line| {
        let row: Value = serde_json::from_str(line).expect("JSON");
        Value::from_iter(["id", "message", "indexes", "old_indexes", "old_read_as"].map(|it| row[it].clone()))
    });
    assert_eq!(
        Value::from_iter(rows),
        json!([
            [1, "Order.Created", [0, 0], [0, 1], "Order.Cancelled"],
            [1, "Order.Cancelled", [0, 1], [0, 2], "Order.Cancelled"]
        ])
    );
}
