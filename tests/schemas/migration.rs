//! Moving from another registry: `schema import`, and `schema adopt` for its topic.

use serde_json::{Value, json};

use super::{
    ORDER, VALIDATED, append, assert_fails, avro, framed, get, register, run, run_ok, start, try_register,
};
use crate::support::{
    http::{each, ok},
    peer,
    wait::wait_for,
};

#[test]
fn an_import_keeps_ids_versions_and_deletions_and_can_be_repeated() {
    let (source, target) = (start(), start());
    for (subject, schema) in
        [("z", avro(&["a"])), ("z", avro(&["b"])), ("z", avro(&["c"])), ("old", ORDER.into())]
    {
        register(&source.http, subject, &schema);
    }
    run_ok(&source.bootstrap, "schema register a - --reference R=z:3", r#"["R"]"#);
    for line in ["delete z 2 --permanent --yes", "delete old --yes", "config z --compatibility FULL"] {
        run_ok(&source.bootstrap, &format!("schema {line}"), "");
    }
    // This is the state after an interrupted import.
    run_ok(&target.bootstrap, "schema mode --mode IMPORT", "");
    ok(&target.http, "POST /subjects/z/versions", get(&source.http, "subjects/z/versions/3"));
    let import = format!("schema import --from {}/", source.http);
    for _ in 0..2 {
        assert_eq!(run_ok(&target.bootstrap, &format!("{import} -O jsonl"), "").lines().count(), 4);
        for path in ["schemas?deleted=true", "config/z", "mode"] {
            assert_eq!(get(&target.http, path), get(&source.http, path), "{path}");
        }
    }
    assert_eq!(register(&target.http, "y", &avro(&["y"])), 2006, "each import skips IDs");
    run_ok(&source.bootstrap, "schema mode x --mode IMPORT", "");
    ok(&source.http, "POST /subjects/x/versions", json!({"schema": avro(&["x"]), "id": 2006}));
    assert_fails(
        run(&target.bootstrap, &import, ""),
        1,
        "x, version 1: the id 2006 belongs to a different schema",
    );
    assert_eq!(get(&target.http, "schemas/ids/2006")["schema"], avro(&["y"]));
    assert_fails(run(&target.bootstrap, &format!("{import}other"), ""), 2, "is not a schema registry");
}

/// A record as Karapace writes it.
fn foreign(subject: &str, id: i32, schema: &str) -> Value {
    let key = format!(r#"{{"subject": "{subject}", "version": 1, "magic": 1, "keytype": "SCHEMA"}}"#);
    json!({"key": key, "value": json!({"subject": subject, "version": 1, "id": id, "schema": schema, "deleted": false}).to_string()})
}

#[test]
fn a_lookup_of_the_topic_does_not_make_the_registry_read_only() {
    let broker = start();
    wait_for(|| peer::leader(&broker.bootstrap, "_schemas", 0).ok());

    assert_eq!(get(&broker.http, "mode")["mode"], "READWRITE");
    assert_eq!(register(&broker.http, "orders", ORDER), 1);
}

#[test]
fn the_topic_of_another_registry_is_served_read_only_until_it_is_adopted() {
    let broker = start();
    let (at, base) = (&broker.bootstrap, &broker.http);
    run_ok(at, "topic create _schemas --config cleanup.policy=compact", "");
    run_ok(at, &format!("topic create t {VALIDATED}"), "");
    let write = |records: Value| ok(base, "POST /v1/topics/_schemas/records", records);
    write(
        json!([foreign("t-value", 1, ORDER), {"key": "{", "value": "unreadable"}, foreign("double", 1, "\"int\""), foreign("odd", 2, "no schema")]),
    );
    assert_eq!(
        (get(base, "subjects"), get(base, "schemas/ids/2")["schema"].take()),
        (json!(["odd", "t-value"]), json!("no schema"))
    );
    assert_eq!((register(base, "t-value", ORDER), append(base, "t", &framed(1, b"\0\0")).0), (1, 200));
    assert_eq!(
        (try_register(base, "new", ORDER).1["error_code"].take(), get(base, "mode")["mode"].take()),
        (json!(42205), json!("READONLY"))
    );
    write(json!([foreign("late", 3, "\"long\"")]));
    assert_eq!(get(base, "schemas/ids/3")["schema"], "\"long\"");

    run_ok(at, "schema adopt", "");
    assert_eq!(each(&get(base, "schemas"), "id"), json!([1004, 3, 2, 1]));
    assert_eq!(register(base, "new", &avro(&[])), 1005);
    // Setting the owner by hand skips IDs too.
    run_ok(at, "topic config set _schemas schema.registry.owner=false", "");
    write(json!([foreign("again", 1006, "\"float\"")]));
    run_ok(at, "topic config set _schemas schema.registry.owner=true", "");
    assert_eq!(register(base, "new", &avro(&["a"])), 2007);
}
