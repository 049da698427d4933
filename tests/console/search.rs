//! Paging through records in both directions, and searching them.

use serde_json::{Value, json};

use super::{get, items, produce, run, start};
use crate::{
    conformance::transactions::Transactional,
    support::{
        http::{each, ok, send_json},
        seed::seed,
        wait::eventually,
        wire::Wire,
    },
};

/// Follows `next` to the end. Returns all records, and the last page.
fn all(base: &str, topic: &str, mut request: Value) -> (Vec<Value>, Value) {
    let mut records = Vec::new();
    loop {
        let page = ok(base, &format!("POST /v1/topics/{topic}/search"), request.clone());
        assert_eq!(page["unavailable"], json!([]));
        records.extend_from_slice(items(&page["records"]));
        if page["remaining"] == 0 {
            return (records, page);
        }
        assert_ne!(request["from"], page["next"], "the search makes no progress");
        request["from"] = page["next"].clone();
    }
}

fn number(record: &Value) -> u64 {
    let value: Value = serde_json::from_str(record["value"].as_str().expect("text")).expect("JSON");
    value["n"].as_u64().expect("a number")
}

/// Batches and records of very different sizes, in partitions of very different lengths.
#[test]
#[ignore = ".ci/run long"]
fn pages_in_either_direction_hold_every_record_once_in_time_order() {
    let (broker, mut state) = (start(&[]), seed() | 1);
    let mut below = |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    };
    run(&broker.bootstrap, "topic create t -p 4 --config segment.bytes=1048576 --config retention.ms=-1", "");
    let mut count = 0_u64;
    for _ in 0..30 {
        let (length, padding) = [(1, 200_000), (3, 10), (150, 10), (20, 3000)][below(4) as usize];
        let records = Vec::from_iter((count..count + length).map(|n| {
            let headers = json!({"padding": "x".repeat(padding)});
            let partition = [0, 0, 0, 0, 1, 1, 3][below(7) as usize];
            json!({"partition": partition, "timestamp": 1_700_000_000_000 + n, "value": {"n": n, "rest": n % 7}, "headers": headers})
        }));
        produce(&broker.http, "t", records);
        count += length;
    }
    for (limit, field) in [(37, None), (500, None), (1, Some("rest = 3")), (20, Some("rest = 3"))] {
        let mut expected = Vec::from_iter((0..count).filter(|n| field.is_none() || n % 7 == 3));
        for forward in [true, false] {
            let (found, _) =
                all(&broker.http, "t", json!({"forward": forward, "limit": limit, "field": field}));
            assert_eq!(
                Vec::from_iter(found.iter().map(number)),
                expected,
                "limit {limit}, forward {forward}"
            );
            expected.reverse();
        }
    }
    let page = |request| ok(&broker.http, "POST /v1/topics/t/search", request);
    let (since, last) =
        all(&broker.http, "t", json!({"forward": true, "from": "@1700000000010", "limit": 500}));
    assert_eq!((number(&since[0]), since.len() as u64), (10, count - 10));
    assert_eq!(last["preceding"].as_u64().zip(last["scanned"].as_u64()).map(|(a, b)| a + b), Some(count));
    let first = page(json!({"forward": true, "from": "@1700000000010", "limit": 1}))["first"].clone();
    let (before, _) = all(&broker.http, "t", json!({"from": first}));
    assert_eq!(Vec::from_iter(before.iter().map(number)), Vec::from_iter((0..10).rev()));
}

#[test]
#[ignore = ".ci/run long"]
fn the_newest_records_come_first_whatever_their_size() {
    let broker = start(&[]);
    for offset in 0..40 {
        produce(&broker.http, "large", [json!({"value": format!("{offset} {}", "é".repeat(450_000))})]);
    }
    let (found, _) = all(&broker.http, "large", json!({}));
    assert_eq!(each(&found.clone().into(), "offset"), json!(Vec::from_iter((0..40).rev())));
    assert!(found[0]["value"].as_str().is_some_and(|it| it.starts_with("39 éé") && it.len() <= 4096));
    assert_eq!([&found[0]["truncated"], &found[0]["bytes"]], [&json!(true), &json!(900_003)]);
}

#[test]
fn records_of_aborted_and_open_transactions_are_marked() {
    let broker = start(&[]);
    produce(&broker.http, "t", [json!({"value": "plain"})]);
    let mut wire = Wire::open(&broker.bootstrap);
    let mut producer = Transactional::begin(&mut wire, "writer");
    for (value, commits) in [("committed", Some(true)), ("aborted", Some(false)), ("open", None)] {
        eventually("the partition is added", || producer.add(&mut wire, 3, "t", 0) == 0);
        assert_eq!(producer.produce(&mut wire, 9, ("t", Default::default()), value), 0);
        if let Some(commits) = commits {
            assert_eq!(producer.end(&mut wire, 3, commits), 0);
            producer.ended(&mut wire);
        }
    }
    produce(&broker.http, "t", [json!({"key": "k", "value": null})]);
    for limit in [1, 50] {
        let found =
            Value::from(all(&broker.http, "t", json!({"limit": limit, "isolation": "read_uncommitted"})).0);
        assert_eq!(each(&found, "value"), json!([null, "open", "aborted", "committed", "plain"]));
        assert_eq!(each(&found, "transaction"), json!([null, "open", "aborted", "committed", null]));
    }

    // The open transaction begins at offset 5, and holds back the plain record after it too.
    let (found, page) = all(&broker.http, "t", json!({}));
    assert_eq!(each(&found.into(), "value"), json!(["committed", "plain"]));
    assert_eq!(each(&page["undecided"]["records"], "offset"), json!([6, 5]));
    assert_eq!(each(&page["undecided"]["records"], "held_back"), json!([true, true]));
    assert_eq!(all(&broker.http, "t", json!({"text": "plain"})).1["undecided"]["count"], 0);

    let (_, tail) = all(&broker.http, "t", json!({"from": "stable"}));
    assert_eq!(json!([tail["first"], tail["undecided"]["count"]]), json!(["0:5", 0]));
}

#[test]
fn a_bad_search_is_explained_and_trimmed_records_are_gone() {
    let broker = start(&[]);
    produce(&broker.http, "t", (0..10).map(|n| json!({"value": {"n": n}})));
    for (request, words) in [
        (json!({"field": "customer.id"}), "is not a comparison"),
        (json!({"from": "yesterday"}), "is not a valid position"),
        (json!({"limit": 0}), "from 1 to 500"),
        (json!({"text": "x".repeat(5000)}), "at most 4096 bytes"),
        (json!({"txt": "x"}), "unknown field 'txt'"),
    ] {
        let (status, error) = send_json(&broker.http, "POST /v1/topics/t/search", request);
        assert!(status == 400 && error["message"].to_string().contains(words), "{status} {error}");
    }
    let trim =
        |preview| ok(&broker.http, "POST /v1/topics/t/trim", json!({"before": "-3", "preview": preview}));
    let preview = trim(true);
    assert_eq!(json!([preview["records"], preview["before"]]), json!([7, "0:7"]));
    assert_eq!(get(&broker.http, "topics/t")["partitions"][0]["start"], 0, "a preview deletes nothing");
    assert_eq!(trim(false)["records"], 7);
    assert_eq!(Vec::from_iter(all(&broker.http, "t", json!({"from": "0:9"})).0.iter().map(number)), [8, 7]);
}

#[test]
fn a_preview_does_not_apply_to_another_topic_of_the_same_name() {
    let broker = start(&[]);
    let post = |path: &str, body| send_json(&broker.http, &format!("POST /v1/{path}"), body);
    produce(&broker.http, "t", [json!({"value": "old"})]);
    let id = &post("topics/t/trim", json!({"before": "end", "preview": true})).1["topic_id"];
    ok(&broker.http, "DELETE /v1/topics/t", Value::Null);
    produce(&broker.http, "t", [json!({"value": "new"})]);
    run(&broker.bootstrap, "consume t -g g -o start -n 1", "");
    for (status, error) in [
        post("topics/t/trim", json!({"before": "0:1", "topic_id": id})),
        post("groups/g/seek", json!({"topic": "t", "to": "0:1", "topic_id": id})),
    ] {
        assert!(status == 400 && error.to_string().contains("replaced since the preview"), "{error}");
    }
    assert_eq!(all(&broker.http, "t", json!({})).0.len(), 1);
    run(&broker.bootstrap, "topic create compacted --config cleanup.policy=compact", "");
    assert_eq!(post("topics/compacted/trim", json!({"before": "end", "preview": true})).0, 400);
}

#[test]
fn one_direction_is_the_reverse_of_the_other_if_timestamps_are_equal() {
    let broker = start(&[]);
    run(&broker.bootstrap, "topic create t -p 3", "");
    produce(&broker.http, "t", (0..30).map(|n| json!({"partition": n % 3, "value": {"n": n}})));
    let [forward, mut backward] =
        [true, false].map(|forward| all(&broker.http, "t", json!({"forward": forward, "limit": 7})).0);
    backward.reverse();
    assert_eq!((forward.len(), &forward), (30, &backward));
}

#[test]
fn comparisons_are_joined_and_may_also_be_text() {
    let broker = start(&[]);
    let values = [r#"{"city":"Kyoto","cents":5000}"#, r#"{"city":"Kyoto","cents":7}"#, "paid cents=7"];
    produce(
        &broker.http,
        "t",
        values.map(|it| json!({"partition": 0, "value": it, "headers": {"trace": "ab12"}})),
    );
    for (request, offsets) in [
        (json!({"field": "city = Kyoto and cents > 4000"}), json!([0])),
        (json!({"field": "cents = 7 or cents = 5000"}), json!([1, 0])),
        (json!({"text_or_field": "cents=7"}), json!([2, 1])),
        (json!({"text_or_field": "paid"}), json!([2])),
        (json!({"text": "cents=7"}), json!([2])),
        (json!({"text_or_field": "trace=ab12"}), json!([2, 1, 0])),
        (json!({"field": "cents = 7", "invert": true}), json!([2, 0])),
    ] {
        assert_eq!(each(&all(&broker.http, "t", request.clone()).0.into(), "offset"), offsets, "{request}");
    }
}
