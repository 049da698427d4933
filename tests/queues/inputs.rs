//! Real-world request bodies and files: each is read correctly, or gets a warning or a clear rejection.

use serde_json::{Value, json};

use super::{run, run_ok, start};
use crate::support::http::{each, ok, send, send_json};

const POST: &str = "POST /v1/topics/t/records";

#[test]
fn http_parses_a_body_or_explains_the_error() {
    let broker = start(&[]);
    let post = |kind: &str, body: &str| {
        send(&broker.http, POST, &[("Content-Type", kind), ("Idempotency-Key", "1")], body.as_bytes())
    };
    let envelope = r#"{"records":[{"value":{"name": "M\u00fcller"}}]}"#;
    for (kind, body) in [
        ("application/json", r#" [{"value":"listed"}]"#),
        ("application/vnd.kafka.json.v2+json", envelope),
        ("application/octet-stream", envelope),
        ("application/x-ndjson", r#"{"value":{"n": 1.50}}"#),
    ] {
        assert_eq!(post(kind, body).0, 200, "{kind}");
    }
    let values = |query: &str| {
        each(&ok(&broker.http, &format!("GET /v1/topics/t/records{query}"), Value::Null)["records"], "value")
    };
    assert_eq!(values(""), json!(["listed", r#"{"name": "M\u00fcller"}"#, envelope, r#"{"n": 1.50}"#]));
    assert_eq!(values("?filter=M%C3%BCller").as_array().map(Vec::len), Some(2));
    for (kind, body, status, words) in [
        ("application/json", r#"[{"key":"k"}]"#, 200, "tombstone"),
        ("text/csv", "a,b\n1,2\n", 200, "--csv"),
        ("multipart/form-data; boundary=x", "--x--", 415, "--data-binary"),
        ("", "orders.json", 400, "@FILE"),
        ("", r#"{"records": 7}"#, 400, ", expected a list"),
        ("", r#"[{"value":"x","timestamp":2013011510}]"#, 400, "2033-10-15"),
    ] {
        let response = post(kind, body);
        assert!(response.0 == status && response.1.to_string().contains(words), "{body}: {response:?}");
    }
    assert_eq!(
        send(&broker.http, POST, &[("Content-Type", "text/plain"), ("Content-Encoding", "gzip")], b"x").0,
        415
    );
    let response = send_json(&broker.http, "GET /v1/topics/t/records?limit=many", Value::Null);
    assert_eq!(response.1["message"], "limit: expected a whole number");
}

#[test]
fn cli_parses_a_file_or_explains_the_error() {
    let (broker, folder) = (start(&[]), tempfile::tempdir().expect("a directory"));
    let (at, table) = (&broker.bootstrap, "id,name,at\n1,\"Meyer,\nAnna\",2013-01-15T10:00Z\n");
    run_ok(at, "topic create t", "");
    run_ok(at, "produce t --csv --key-column id --timestamp-column at", table);
    let expected = r#"1 1358244000000 {"id":"1","name":"Meyer,\nAnna","at":"2013-01-15T10:00Z"}"#;
    assert_eq!(run_ok(at, r"consume t -e -f%k\x20%d\x20%v", ""), expected);
    let file = folder.path().join("orders.json");
    std::fs::write(&file, "{}").expect("a file");
    let objects = "[\n  {\n    \"id\": 1\n  }\n]\n";
    for (line, input, succeeds, words) in [
        ("produce t", table, true, "warning: standard input: it looks like a table"),
        ("produce t", "id,price (EUR)\n1,2\n", true, "it looks like a table"),
        ("produce t", r#"[{"id":1},{"id":2}]"#, true, "one JSON document"),
        ("produce t --csv", "Report,,\nid,name,at\n", true, "names only 'Report'"),
        ("produce t --jsonl", r#"{"value":"x","timestamp":201301151000}"#, true, "12 or 14 digits"),
        ("topic config set t retention-hours=2", "", false, "'retention.ms', which is in milliseconds"),
        ("produce t", objects, true, "one JSON document"),
        ("produce t --jsonl", objects, false, "jq -c '.[]'"),
        (
            "produce t --jsonl",
            r#"{"key":"k"}"#,
            true,
            "warning: standard input, line 1: a record without 'value'",
        ),
        ("produce t --jsonl", r#"{"value":"x","timestamp":2013011510}"#, false, "2033-10-15"),
        (&format!("produce t {}", file.display()), "", true, "sends its contents"),
        ("group seek g --to-file /dev/stdin --create", "t,0,999999", false, "t-0 has no offset 999999"),
        ("topic config set t retention.days=1", "", false, "'retention.ms', which is in milliseconds"),
        ("topic create u -c log.retention.days=1", "", false, "'retention.ms', which is in milliseconds"),
        (
            "produce t --jsonl",
            r#"[{"value":"a"},{"value":"b"},{"value":"c","ts":"soon"}]"#,
            false,
            "--from-line 3,",
        ),
        ("produce t --from-line 2", "a\n", true, "before --from-line 2"),
        ("produce t --csv", "1,Anna\n2,Bob\n", true, "is taken as the header"),
        ("produce t --csv", "Report\nid;name\n", true, "the header has one column"),
        ("produce t --csv", r#"[{"value":"a"}]"#, false, "--jsonl"),
    ] {
        let ran = run(at, line, input);
        assert!(ran.success == succeeds && ran.stderr.contains(words), "{line}: {}", ran.stderr);
    }
}

#[test]
fn names_stay_text_in_every_output() {
    let broker = start(&[]);
    let at = &broker.bootstrap;
    run_ok(at, "topic create t", "");
    run_ok(at, "produce t x", "");
    let name = "=a\nbilling\u{1b}[2J\u{202e}";
    run_ok(at, &format!("consume t -g {name} -o start -n 1"), "");
    assert_eq!(run_ok(at, "group list -O name", ""), "=a\\nbilling\\u{1b}[2J\\u{202e}\n");
    assert!(run_ok(at, "group list -O csv", "").contains(&format!("\n\"{name}\",")));
    assert!(run_ok(at, "group list -O csv --escape-formulas", "").contains(&format!("\n\"'{name}\",")));
    for text in
        [run_ok(at, "group list", ""), run(at, &format!("queue describe {name}"), "").stderr, broker.log()]
    {
        assert!(!text.contains(['\u{1b}', '\u{202e}']) && !text.contains("\nbilling"), "{text}");
    }
    assert!(!broker.log().contains("\nbilling"));
}

#[test]
fn rest_proxy_accepts_its_clients_formats() {
    let broker = start(&["num.partitions=12"]);
    let base = &broker.http;
    let produce = |path: &str, body: &str| {
        send(
            base,
            &format!("POST {path}"),
            &[("Content-Type", "application/vnd.kafka.json.v2+json")],
            body.as_bytes(),
        )
    };
    let keys = r#"{"records":[{"key":{"id":7,"n":"Zoë"},"value":1},{"key":{ "id": 7, "n": "Zo\u00eb" },"value":2}]}"#;
    let partitions = each(&produce("/topics/t/", keys).1["offsets"], "partition");
    assert!(partitions[0].is_number() && partitions[0] == partitions[1], "{partitions}");
    assert_eq!(
        produce("/topics/u/partitions/1", r#"{"records":[{"partition":"0","value":1}]}"#).1["offsets"][0]["partition"],
        0
    );
    assert_eq!(send_json(base, "GET /topics/u/partitions/99", Value::Null).1["error_code"], 40402);

    let (instance, topic_partition) = ("/consumers/g/instances/i", json!({"topic": "u", "partition": 0}));
    let read = || {
        let new = json!({"id": "i", "format": "JSON", "auto.offset.reset": "earliest", "auto.commit.enable": "False"});
        ok(base, "POST /consumers/g/", new);
        ok(base, &format!("POST {instance}/assignments"), json!({"partitions": [topic_partition]}));
        each(&ok(base, &format!("GET {instance}/records?max_bytes=-1"), Value::Null), "value")
    };
    assert_eq!(read(), json!([1]));
    assert_eq!(
        [json!({"offsets": []}), json!({})].map(|body| send_json(
            base,
            &format!("POST {instance}/offsets"),
            body
        )
        .0),
        [200, 400]
    );
    ok(base, &format!("DELETE {instance}"), Value::Null);
    assert_eq!(read(), json!([1]), "nothing was committed");
    ok(
        base,
        &format!("POST {instance}/offsets"),
        json!({"offsets": [{"topic": "u", "partition": 0, "offset": 0, "metadata": "mine"}]}),
    );
    assert_eq!(
        ok(base, &format!("GET {instance}/offsets"), json!({"partitions": [topic_partition]}))["offsets"][0]
            ["metadata"],
        "mine"
    );
    for timestamp in [json!("2020-01-01T00:00:00Z"), json!(0), json!(1_577_836_800_000_i64)] {
        let time = json!({"topic": "u", "partition": 0, "timestamp": timestamp});
        ok(base, &format!("POST {instance}/positions"), json!({"timestamps": [time]}));
        assert_eq!(each(&ok(base, &format!("GET {instance}/records"), Value::Null), "value"), json!([1]));
    }
    assert_eq!(send_json(base, "POST /consumers/g", json!({"auto.commit.enable": "no"})).0, 400);
}

#[test]
fn every_response_is_described() {
    let document = ok(&start(&[]).http, "GET /v1/openapi.json", Value::Null);
    let values = |object: &Value| Vec::from_iter(object.as_object().expect("an object").values().cloned());
    let responses = Vec::from_iter(
        values(&document["paths"]).iter().flat_map(values).flat_map(|it| values(&it["responses"])),
    );
    assert!(responses.len() > 30 && responses.iter().all(|it| it["description"].as_str() > Some("")));
}
