//! The REST API on one node.

use std::{io::ErrorKind, net::TcpListener};

use serde_json::{Value, json};

use super::{ORDER, SETTINGS, avro, code, get, register, run, run_ok, start, try_register};
use crate::support::{
    broker::{Broker, http_get},
    http::{each, ok, send, send_json},
    ports::free_addresses,
    wait::eventually,
};

#[test]
fn subjects_versions_and_settings_behave_as_in_confluents_api() {
    let broker = start();
    let base = &broker.http;
    assert_eq!(
        (get(base, "subjects/"), get(base, "config")),
        (json!([]), json!({"compatibilityLevel": "BACKWARD"}))
    );
    assert_eq!(run_ok(&broker.bootstrap, "topic list -O name", ""), "", "reading creates nothing");
    assert_eq!(
        [("a%2Fb", &["x"][..]), ("a%2Fb", &["x", "y"]), ("c", &["x"])].map(|(it, fields)| register(
            base,
            it,
            &avro(fields)
        )),
        [1, 2, 1]
    );
    assert_eq!(
        (get(base, "subjects?subjectPrefix=a"), get(base, "subjects?offset=1&limit=5")),
        (json!(["a/b"]), json!(["c"]))
    );
    let latest = get(base, "subjects/a%2Fb/versions/latest");
    assert_eq!((&latest["version"], &latest["schema"]), (&json!(2), &json!(avro(&["x", "y"]))));
    assert_eq!(
        get(base, &format!("schemas/guids/{}", latest["guid"].as_str().unwrap()))["schema"],
        latest["schema"]
    );
    assert_eq!(get(base, "schemas/ids/2/schema")["name"], "R");
    assert_eq!(
        get(base, "schemas/ids/1/versions"),
        json!([{"subject": "a/b", "version": 1}, {"subject": "c", "version": 1}])
    );
    assert_eq!(each(&get(base, "schemas?latestOnly=True"), "id"), json!([2, 1]));
    assert_eq!(ok(base, "POST /subjects/a%2Fb", json!({"schema": avro(&["x"])}))["version"], 1);

    let (status, rejected) = try_register(base, "c", &avro(&["x:string"]));
    let words = "with version 1 as the writer: TYPE_MISMATCH at /x: the reader's string cannot read the writer's int; keep the type";
    assert!(status == 409 && rejected["message"].as_str().unwrap().contains(words), "{rejected}");
    let check = || {
        ok(
            base,
            "POST /compatibility/subjects/c/versions/latest?verbose=true",
            json!({"schema": avro(&["x:string"])}),
        )
    };
    assert_eq!(check()["is_compatible"], false);
    assert_eq!(ok(base, "PUT /config/c", json!({"compatibility": "none"})), json!({"compatibility": "NONE"}));
    assert_eq!(check(), json!({"is_compatible": true, "messages": []}));

    assert_eq!(code(base, "DELETE /subjects/a%2Fb/versions/2?permanent=true"), 40407);
    assert_eq!(ok(base, "DELETE /subjects/a%2Fb/versions/latest", Value::Null), 2);
    assert_eq!(ok(base, "DELETE /subjects/c", Value::Null), json!([1]));
    assert_eq!(
        (get(base, "subjects"), get(base, "subjects/a%2Fb/versions?deleted=true")),
        (json!(["a/b"]), json!([1, 2]))
    );
    assert_eq!(get(base, "schemas/ids/2")["schema"], latest["schema"]);
    for (line, expected) in [
        ("GET /subjects/c/versions", 40401),
        ("GET /subjects/a%2Fb/versions/2", 40402),
        ("GET /schemas/ids/9", 40403),
        ("DELETE /subjects/c", 40404),
        ("DELETE /subjects/a%2Fb?permanent=true", 40405),
        ("DELETE /subjects/a%2Fb/versions/2", 40406),
        ("GET /config/c", 40408),
        ("GET /mode/c", 40409),
        ("POST /subjects/c/versions", 42201),
        ("GET /subjects/c/versions/0", 42202),
        ("PUT /config", 42203),
        ("GET /subjects/%00/versions", 42208),
        ("GET /associations/resources/-/t", 404),
    ] {
        assert_eq!(code(base, line), expected, "{line}");
    }
    assert!(http_get(&broker.admin, "/metrics").contains("alluvium_schema_ids 2"));
}

#[test]
fn metadata_and_rules_are_stored_and_inherited() {
    let broker = start();
    let (metadata, rules) = (
        json!({"properties": {"owner": "shop"}}),
        json!({"domainRules": [{"name": "r", "kind": "CONDITION"}]}),
    );
    ok(
        &broker.http,
        "POST /subjects/s/versions",
        json!({"schema": avro(&[]), "metadata": metadata, "ruleSet": rules}),
    );
    assert_eq!([&[][..], &["a"]].map(|it| register(&broker.http, "s", &avro(it))), [1, 2]);
    let found = get(&broker.http, "subjects/s/metadata?key=owner&value=shop");
    assert_eq!((&found["version"], &found["metadata"], &found["ruleSet"]), (&json!(2), &metadata, &rules));
    let empty = json!({"schema": avro(&["a"]), "metadata": {"properties": {}}, "ruleSet": {}});
    assert_eq!(
        [0, 1].map(|_| ok(&broker.http, "POST /subjects/s/versions", empty.clone())["id"].take()),
        [3, 3]
    );
    assert_eq!(register(&broker.http, "plain", &avro(&["a"])), 3);
}

#[test]
fn the_highest_id_is_not_reused_after_compaction_and_a_restart() {
    let data = tempfile::tempdir().expect("a directory");
    let settings = [&SETTINGS[..], &["--set=log.cleaner.backoff.ms=50"]].concat();
    let mut broker = Broker::on(data.path(), &settings);
    assert_eq!(
        [("kept", "a"), ("gone", "b")].map(|(subject, field)| register(
            &broker.http,
            subject,
            &avro(&[field])
        )),
        [1, 2]
    );
    run_ok(
        &broker.bootstrap,
        "topic config set _schemas segment.ms=1 delete.retention.ms=0 min.cleanable.dirty.ratio=0",
        "",
    );
    run_ok(&broker.bootstrap, "schema delete gone --permanent --yes", "");
    eventually("compaction removes the schema and its tombstone", || {
        ok(&broker.http, "PUT /config", json!({"compatibility": "FULL"}));
        !run_ok(&broker.bootstrap, "consume _schemas -e --jsonl", "").contains("gone")
    });
    broker.kill();
    let broker = Broker::on(data.path(), &settings);
    assert_eq!(register(&broker.http, "gone", &avro(&["c"])), 3);
    assert_eq!(code(&broker.http, "GET /schemas/ids/2"), 40403);
}

#[test]
fn clients_cannot_change_the_registrys_topic() {
    let broker = start();
    register(&broker.http, "s", ORDER);
    for (line, words) in [
        ("produce _schemas -k k v", "belongs to the schema registry"),
        ("topic delete _schemas --yes", "belongs to the schema registry"),
        ("topic add-partitions _schemas -p 2", "belongs to the schema registry"),
        ("topic config set _schemas cleanup.policy=delete", "needs cleanup.policy=compact"),
        ("topic trim _schemas --before end --yes", "compact"),
    ] {
        let ran = run(&broker.bootstrap, line, "");
        assert!(!ran.success && ran.stderr.contains(words), "{line}: {}", ran.stderr);
    }
    assert_eq!(
        send_json(&broker.http, "POST /v1/topics/_schemas/records?key=k", json!([{"value": "v"}])).0,
        403
    );
    run_ok(
        &broker.bootstrap,
        "topic create copy._schemas --config cleanup.policy=compact --config schema.registry.owner=true",
        "",
    );
    run_ok(&broker.bootstrap, "produce copy._schemas -k k v", "");
    assert_eq!(run_ok(&broker.bootstrap, "consume _schemas -e --jsonl", "").lines().count(), 1);
}

#[test]
#[ignore = ".ci/run timing"]
fn a_schema_opens_nothing_and_takes_bounded_memory() {
    let (broker, listener) = (start(), TcpListener::bind("127.0.0.1:0").expect("a port"));
    listener.set_nonblocking(true).expect("a socket");
    let (url, file) = (
        format!("http://{}/s.json", listener.local_addr().unwrap()),
        tempfile::NamedTempFile::new().unwrap(),
    );
    std::fs::write(&file, "{}").unwrap();
    let register = |kind, schema: String| {
        send_json(&broker.http, "POST /subjects/s/versions", json!({"schemaType": kind, "schema": schema})).1
            ["error_code"]
            .take()
    };
    assert_eq!(register("JSON", json!({"$schema": url, "$id": url}).to_string()), Value::Null);
    let before = broker.peak_resident_bytes();
    for (kind, schema, expected) in [
        ("JSON", json!({"$ref": url}).to_string(), 42201),
        ("JSON", json!({"$ref": format!("file://{}", file.path().display())}).to_string(), 42201),
        ("PROTOBUF", format!("import \"{}\";", file.path().display()), 42201),
        ("JSON", "[".repeat(1 << 20), 42201),
        ("JSON", json!({"allOf": vec![json!({}); 300_000]}).to_string(), 42201),
        ("JSON", json!({"pattern": "(((\\p{L}{99}){99}){99}){99}"}).to_string(), 42201),
        ("AVRO", json!(vec!["int"; 150_000]).to_string(), 42201),
        ("PROTOBUF", "message M {".repeat(90_000), 42201),
        ("AVRO", format!("{}\"int\"", " ".repeat(1 << 20)), 42209),
    ] {
        assert_eq!(register(kind, schema), expected, "{kind}");
    }
    assert_eq!(listener.accept().map(drop).map_err(|it| it.kind()), Err(ErrorKind::WouldBlock));
    assert!(
        broker.peak_resident_bytes() < before + (150 << 20),
        "{} after {before}",
        broker.peak_resident_bytes()
    );
}

#[test]
fn the_registrys_own_port_serves_nothing_else() {
    let address = free_addresses(1).remove(0);
    let broker = Broker::ephemeral_with(&[
        "--set=http.listen=",
        &format!("--set=schema.registry.listen={address}"),
        "--set=kafkastore.topic=mine",
    ]);
    let base = format!("http://{address}");
    assert_eq!((get(&base, ""), register(&base, "s", ORDER)), (json!({}), 1));
    assert_eq!(
        ["GET /v1/topics", "GET /topics", "GET /console/main.js"].map(|line| send(&base, line, &[], b"").0),
        [404; 3]
    );
    assert_eq!(run_ok(&broker.bootstrap, "topic list -O name", ""), "mine\n");
    assert_eq!(run_ok(&broker.bootstrap, &format!("schema list -O name --url {base}"), ""), "s\n");
    assert_eq!(run_ok(&broker.bootstrap, "schema list -O name", ""), "s\n", "through the Kafka port");
}
