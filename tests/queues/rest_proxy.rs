//! Compatibility with the routes and payloads of REST Proxy v2.

use serde_json::{Value, json};

use super::start;
use crate::support::{
    http::{each, ok, send, send_json},
    wait::wait_for,
};

#[test]
fn producers_and_consumers_of_rest_proxy_work() {
    let broker = start(&["num.partitions=2"]);
    let base = &broker.http;
    let post = |path: &str, format: &str, value: Value| {
        let kind = format!("application/vnd.kafka.{format}.v2+json");
        send(
            base,
            &format!("POST /topics/{path}"),
            &[("Content-Type", &kind)],
            json!({"records": [{"value": value}]}).to_string().as_bytes(),
        )
    };
    let get = |base: &str, path: &str| ok(base, &format!("GET {path}"), Value::Null);
    assert_eq!(
        post("t/partitions/1", "json", json!({"a": 1})).1["offsets"],
        json!([{"partition": 1, "offset": 0, "error_code": null, "error": null}])
    );
    assert_eq!(
        [
            post("t/partitions/1", "binary", json!("Nw==")).0,
            post("t", "binary", json!("*")).0,
            post("t", "avro", json!(1)).0,
            post("t", "xml", json!(1)).0
        ],
        [200, 400, 422, 415]
    );
    assert_eq!([get(base, "/topics"), get(base, "/brokers")], [json!(["t"]), json!({"brokers": [1]})]);
    assert_eq!(get(base, "/topics/t")["partitions"][1], get(base, "/topics/t/partitions/1"));
    assert_eq!(get(base, "/topics/t/partitions/1/offsets"), json!({"beginning_offset": 0, "end_offset": 2}));
    assert_eq!(send_json(base, "GET /topics/none", Value::Null).1["error_code"], 40401);

    let create = |name: &str, format: &str| {
        send_json(
            base,
            "POST /consumers/g",
            json!({"name": name, "format": format, "auto.offset.reset": "earliest"}),
        )
        .1
    };
    let [a, b] = [("a", "json"), ("b", "binary")]
        .map(|(name, format)| create(name, format)["base_uri"].as_str().expect("a URI").to_owned());
    assert_eq!(create("a", "json")["error_code"], 40902);
    assert_eq!(send_json(&a, "POST /subscription", json!({"topics": vec!["t"; 100_001]})).0, 400);
    ok(&a, "POST /subscription", json!({"topics": ["t"]}));
    assert_eq!(each(&get(&a, "/records?timeout=9000"), "value"), json!([{"a": 1}, 7]));
    assert_eq!(get(&a, "/records?timeout=0"), json!([]), "this commits them");
    ok(&b, "POST /subscription", json!({"topic_pattern": "t.*"}));
    wait_for(|| (get(&b, "/assignments")["partitions"] != json!([])).then_some(()));
    ok(&a, "DELETE ", Value::Null);
    assert_eq!(send_json(&a, "GET /records", Value::Null).1["error_code"], 40403);
    let second = json!({"partitions": [{"topic": "t", "partition": 1}]});
    assert_eq!(ok(&b, "GET /offsets", second.clone())["offsets"][0]["offset"], 2);

    ok(&b, "DELETE /subscription", Value::Null);
    ok(&b, "POST /offsets", json!({"offsets": [{"topic": "t", "partition": 1, "offset": 0}]}));
    ok(&b, "POST /assignments", second.clone());
    assert_eq!(each(&get(&b, "/records"), "value"), json!(["Nw=="]));
    ok(&b, "POST /positions/beginning", second);
    assert_eq!(each(&get(&b, "/records"), "offset"), json!([0, 1]));
}

/// The first client fetches records and then crashes. Its consumer instance remains on the server, and loses a
/// partition to the second client. The instance must not commit the offsets of the fetched records at that point.
#[test]
#[ignore = ".ci/run long"]
fn records_of_a_crashed_client_are_redelivered() {
    let broker = start(&["num.partitions=2"]);
    let records = json!([{"value": 0, "partition": 0}, {"value": 1, "partition": 1}]);
    ok(&broker.http, "POST /v1/topics/t/records", json!({"records": records}));
    for count in [2, 1] {
        let new =
            ok(&broker.http, "POST /consumers/g", json!({"format": "json", "auto.offset.reset": "earliest"}));
        let instance = new["base_uri"].as_str().expect("a URI");
        ok(instance, "POST /subscription", json!({"topics": ["t"]}));
        let polled =
            wait_for(|| Some(ok(instance, "GET /records", Value::Null)).filter(|it| *it != json!([])));
        assert_eq!(polled.as_array().map(Vec::len), Some(count));
    }
}
