//! Encoding and decoding over HTTP and REST Proxy, and the AsyncAPI document.

use serde_json::{Value, json};

use super::{ORDER, append, framed, get, register, run_ok, start};
use crate::support::{
    http::{each, ok, send, send_json},
    wait::wait_for,
};

#[test]
fn http_encodes_decodes_filters_and_searches() {
    let broker = start();
    let base = &broker.http;
    let id = register(base, "t-value", ORDER);
    ok(
        base,
        "POST /v1/topics/t/records?schema=latest&key=k",
        json!([{"value": {"id": 1042}}, {"value": {"id": 7, "note": "é"}}, {"value": null}]),
    );
    let (status, body) = send_json(
        base,
        "POST /v1/topics/t/records?schema=1",
        json!([{"value": {"id": 1}}, {"value": {"id": "x"}}]),
    );
    assert_eq!(
        (status, &body["message"]),
        (400, &json!(r#"records[1]: the value does not match schema 1: /id: expected long, not "x""#))
    );
    for value in [b"plain".to_vec(), framed(id, b"\x02"), framed(99, b"")] {
        assert_eq!(append(base, "t", &value).0, 200);
    }
    // Records stay readable after a soft deletion.
    ok(base, "DELETE /subjects/t-value", Value::Null);
    let records = get(base, "v1/topics/t/records?decode=true")["records"].take();
    let (first, second) = (r#"{"id":1042,"note":null}"#, r#"{"id":7,"note":"é"}"#);
    assert_eq!(
        each(&records, "value"),
        json!([first, second, null, "plain", "\0\0\0\0\x01\x02", "\0\0\0\0c"])
    );
    assert_eq!(each(&records, "value_schema_id"), json!([1, 1, null, null, null, null]));
    assert_eq!(records[4]["value_error"], "does not match schema 1: /note: the data ends within the value");
    assert!(records[5]["value_error"].as_str().unwrap().starts_with("schema 99 is not registered"));
    assert_eq!(get(base, "v1/topics/t/records")["records"][1]["value"], "\0\0\0\0\x01\x0e\x02\x04é");
    assert_eq!(
        each(&get(base, "v1/topics/t/records?decode=true&filter=1042")["records"], "offset"),
        json!([0])
    );
    let found = ok(base, "POST /v1/topics/t/search", json!({"field": "id < 100", "decode": true}));
    assert_eq!(each(&found["records"], "value"), json!([second]));
    assert_eq!(found["undecided"]["count"], 3);
    assert_eq!(each(&found["undecided"]["records"], "offset"), json!([5, 4, 3]));
    let undecodable = ok(base, "POST /v1/topics/t/search", json!({"undecodable": true}));
    assert_eq!(each(&undecodable["records"], "offset"), json!([5, 4, 3]));
    assert_eq!(found["records"][0]["bytes"], 11, "the stored size");
    assert_eq!(
        ok(base, "POST /v1/queues/q/receive?topic=t&wait=30&decode=true", Value::Null)["records"][0]["value"],
        first
    );
}

#[test]
fn decoded_pages_and_searches_return_each_match_once() {
    let broker = start();
    register(&broker.http, "t-value", ORDER);
    let records =
        (0..300).map(|at| json!({"value": {"id": at, "note": if at % 7 == 0 { "seven" } else { "other" }}}));
    ok(&broker.http, "POST /v1/topics/t/records?schema=latest", records.collect());
    let page = |kind, from: &Value| match kind {
        "read" => get(
            &broker.http,
            &format!(
                "v1/topics/t/records?decode=true&filter=seven&limit=5&offset={}",
                from.as_str().unwrap_or("start")
            ),
        ),
        _ => ok(
            &broker.http,
            "POST /v1/topics/t/search",
            json!({"text": "seven", "decode": true, "limit": 5, "forward": kind == "forward", "from": from}),
        ),
    };
    for kind in ["read", "forward", "backward"] {
        let (mut from, mut offsets) = (Value::Null, Vec::new());
        for _ in 0..10 {
            let mut page = page(kind, &from);
            offsets.extend(page["records"].as_array().unwrap().iter().filter_map(|it| it["offset"].as_i64()));
            from = page["next"].take();
        }
        if kind == "backward" {
            offsets.reverse();
        }
        assert_eq!(offsets, Vec::from_iter((0..300).step_by(7)), "{kind}");
    }
}

#[test]
fn a_read_ends_within_a_batch_that_is_slow_to_decode() {
    let broker = start();
    let fields = String::from_iter((1..1000).map(|it| format!("int32 field_{it} = {it};")));
    run_ok(
        &broker.bootstrap,
        "schema register t-value -",
        &format!("syntax = 'proto3'; message M {{ repeated N n = 1; }} message N {{ {fields} }}"),
    );
    let value = format!("\0\0\0\0\x01\0{}", "\n\0".repeat(10));
    ok(&broker.http, "POST /v1/topics/t/records", json!(vec![json!({"value": value}); 5000]));
    let read = get(&broker.http, "v1/topics/t/records?decode=true&filter=absent");
    let next: u64 =
        read["next"].as_str().and_then(|it| it.strip_prefix("0:")?.parse().ok()).expect("a cursor");
    assert!((1..5000).contains(&next), "the read must end before the batch does: {next}");
}

#[test]
fn rest_proxy_has_the_three_schema_formats() {
    let broker = start();
    let base = &broker.http;
    for (format, schema, value) in [
        ("avro", ORDER, json!({"id": 1, "note": {"string": "n"}})),
        ("protobuf", "syntax = 'proto3'; message M { int32 id = 1; }", json!({"id": 1})),
        ("jsonschema", r#"{"properties": {"id": {"type": "integer"}}}"#, json!({"id": 1})),
    ] {
        let kind = format!("application/vnd.kafka.{format}.v2+json");
        let post = |body: Value| {
            send(
                base,
                &format!("POST /topics/{format}"),
                &[("Content-Type", &kind)],
                body.to_string().as_bytes(),
            )
        };
        let id =
            post(json!({"value_schema": schema, "records": [{"value": value}]})).1["value_schema_id"].take();
        assert_eq!(get(base, &format!("subjects/{format}-value/versions/1"))["id"], id);
        let [bad, keyed, again] =
            [json!({"value": {"id": "x"}}), json!({"key": "k"}), json!({"value": value})]
                .map(|it| post(json!({"value_schema_id": id, "records": [it]})).1);
        assert_eq!(
            (&bad["error_code"], &keyed["error_code"], &again["offsets"][0]["offset"]),
            (&json!(42203), &json!(42201), &json!(1))
        );
        ok(
            base,
            &format!("POST /consumers/{format}"),
            json!({"name": "c", "format": format, "auto.offset.reset": "earliest"}),
        );
        ok(base, &format!("POST /consumers/{format}/instances/c/subscription"), json!({"topics": [format]}));
        let polled = wait_for(|| {
            Some(get(base, &format!("consumers/{format}/instances/c/records"))).filter(|it| *it != json!([]))
        });
        assert_eq!(each(&polled, "value"), json!([value, value]));
    }
}

#[test]
fn asyncapi_describes_topics_with_inlined_schemas_and_their_groups() {
    let broker = start();
    run_ok(&broker.bootstrap, "topic create orders plain -p 2", "");
    register(&broker.http, "order", ORDER);
    let references = json!([{"name": "shop.Order", "subject": "order", "version": 1}]);
    ok(
        &broker.http,
        "POST /subjects/orders-value/versions",
        json!({"schema": r#"{"type":"array","items":"shop.Order"}"#, "references": references}),
    );
    run_ok(&broker.bootstrap, "produce orders --schema latest []", "");
    run_ok(&broker.bootstrap, "consume orders -g billing -n 1", "");
    let document = wait_for(|| {
        serde_json::from_str::<Value>(&run_ok(&broker.bootstrap, "asyncapi", ""))
            .ok()
            .filter(|it| it["operations"] != json!({}))
    });
    assert_eq!(Vec::from_iter(document["channels"].as_object().unwrap().keys()), ["orders", "plain"]);
    let follow = |reference: &Value| document.pointer(&reference["$ref"].as_str().unwrap()[1..]).unwrap();
    let channel = follow(&document["operations"]["billing receives orders"]["channel"]);
    assert_eq!(channel["bindings"]["kafka"]["partitions"], 2);
    assert_eq!(
        follow(&channel["messages"]["record"]["payload"])["schema"]["items"]["fields"][0],
        json!({"name": "id", "type": "long"})
    );
}
