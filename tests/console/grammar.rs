//! The broker reads the times, durations and sizes that are typed into the console or sent to the API.

use serde_json::{Value, json};

use super::{get, items, produce, run, start};
use crate::support::http::{ok, send_json};

fn typed(kind: &str, text: &str) -> Value {
    json!({"kind": kind, "text": text, "zone": "Europe/Berlin"})
}

#[test]
fn every_field_takes_the_same_forms() {
    let broker = start(&[]);
    typed_values_are_understood(&broker.http);
    errors_name_the_forms(&broker.http);

    run(&broker.bootstrap, "topic create t -p 1", "");
    the_api_takes_the_same_forms(&broker.http);
}

fn typed_values_are_understood(base: &str) {
    let eight = "2027-01-05 08:00:00 Europe/Berlin (UTC+01:00)";
    for (kind, text, value, shown) in [
        ("time", "2027-01-05 8:00", json!(1_799_132_400_000_i64), eight),
        ("position", "2027-01-05 8:00", json!("@2027-01-05T07:00:00.000Z"), eight),
        ("position", "2027-01-05 08:00", json!("@2027-01-05T07:00:00.000Z"), eight),
        ("position", " 1,200 ", json!("1200"), "offset 1200"),
        ("position", "-5", json!("-5"), "5 offsets before the end"),
        ("duration", "36 hours", json!(129_600_000), "1d 12h"),
        ("retention", "7 days", json!(604_800_000), "7d"),
        ("retention", "unlimited", json!(-1), "unlimited"),
        ("size", "2G", json!(2_000_000_000), "2 GB"),
    ] {
        assert_eq!(ok(base, "POST /v1/parse", typed(kind, text)), json!({"value": value, "text": shown}));
    }

    for (text, shown) in [("01:30", " 01:30:00 Europe/Berlin"), ("1h30m ago", " Europe/Berlin")] {
        let parsed = ok(base, "POST /v1/parse", typed("position", text));
        assert!(parsed["value"].as_str().is_some_and(|instant| instant.starts_with("@20")), "{parsed}");
        assert!(parsed["text"].as_str().is_some_and(|it| it.contains(shown)), "{parsed}");
    }

    for (name, text, plain) in [
        ("retention.ms", "7", "7"),
        ("retention.bytes", "5 bytes", "5"),
        ("retention.bytes", "1024", "1024"),
        ("retention.bytes", "0", "0"),
        ("retention.bytes", "-1", "-1"),
        ("retention.ms", "1d 12h", "129600000"),
        ("delete.retention.ms", "unlimited", "9223372036854775807"),
        ("producer_byte_rate", "10 MB/s", "10000000"),
        ("errors.deadletterqueue.topic.name", "forever", "forever"),
    ] {
        let parsed = ok(base, "POST /v1/parse", json!({"kind": "setting", "name": name, "text": text}));
        assert_eq!(parsed["value"], plain, "{name}={text}");
    }
}

fn errors_name_the_forms(base: &str) {
    for (line, body, words) in [
        ("POST /v1/parse", typed("retention", "7"), "90s, 1h30m or 7 days"),
        (
            "POST /v1/parse",
            json!({"kind": "setting", "name": "retention.bytes", "text": "5"}),
            "give 5 a unit",
        ),
        ("POST /v1/parse", typed("duration", "3M"), "months and years as days"),
        ("POST /v1/parse", typed("size", "large"), "500 MB, 2G or 1.5 GiB"),
        ("POST /v1/parse", typed("time", "7"), "08:00 or 1h30m ago"),
        ("POST /v1/parse", typed("position", "7 ago"), "08:00 or 1h30m ago"),
        ("POST /v1/parse", typed("position", "1:5"), "not a range"),
        ("PUT /v1/queues/q", json!({"ttl": 7}), "give each number a unit"),
        ("POST /v1/jobs/q?ttl=7", Value::Null, "give each number a unit"),
    ] {
        let (status, failure) = send_json(base, line, body);
        assert!(status == 400 && failure.to_string().contains(words), "{line}: {failure}");
    }
}

fn the_api_takes_the_same_forms(base: &str) {
    ok(base, "PUT /v1/queues/q", json!({"ttl": "7 days"}));

    ok(base, "PATCH /v1/topics/t/settings", json!({"retention.ms": "1d 12h", "retention.bytes": "2G"}));
    let shown = get(base, "topics/t/settings");
    for (name, plain) in [("retention.ms", "129600000"), ("retention.bytes", "2000000000")] {
        let setting = items(&shown["settings"]).iter().find(|setting| setting["name"] == name);
        assert_eq!(setting.expect(name)["value"], plain);
    }

    // The topic has no partition 1, so `01:30` must be a time.
    produce(base, "t", [json!({"value": "new"})]);
    for before in ["01:30", "1h30m ago"] {
        let preview = ok(base, "POST /v1/topics/t/trim", json!({"before": before, "preview": true}));
        assert_eq!(preview["records"], 0, "{before}");
    }
}
