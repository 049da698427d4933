//! `queue import`, and the routes that it uses.

use serde_json::{Value, json};

use super::{Broker, CliOutput, json::document, run_with};
use crate::{
    amqp::{SETTINGS, client::Client},
    console::{PASSWORD, call_as, start_secured},
    support::{
        http::{ok, send_json},
        wait::wait_for,
    },
};

/// Written in the form of RabbitMQ 4's `rabbitmqctl export_definitions`.
const EXPORT: &str = r#"{
"rabbitmq_version": "4.2.0", "plugin_things": [{"a": 1}],
"users": [{"name": "ann", "password_hash": "secret"}], "permissions": [{"user": "ann", "vhost": "/"}],
"vhosts": [{"name": "/", "metadata": {"default_queue_type": "undefined"}}, {"name": "eu", "metadata": {"default_queue_type": "quorum"}}],
"parameters": [
  {"vhost": "/", "component": "shovel", "name": "mover", "value": {"src-uri": "secret"}},
  {"vhost": "/", "component": "operator_policy", "name": "cap", "value": {"pattern": "ill", "definition": [["max-length", 1]]}}],
"policies": [
  {"vhost": "/", "name": "low", "pattern": "^b", "priority": 0, "definition": {"expires": 1}},
  {"vhost": "/", "name": "quorum", "pattern": "", "priority": 9, "definition": {"delivery-limit": 3, "overflow": "reject-publish"}},
  {"vhost": "/", "name": "main", "pattern": "^(?!dead)", "apply-to": "queues", "priority": 1, "definition":
    {"max-length": 5, "message-ttl": 900000, "dead-letter-exchange": "", "dead-letter-routing-key": "dead", "ha-mode": "all"}}],
"exchanges": [{"vhost": "/", "name": "shop", "type": "topic", "colour": 1}, {"vhost": "/", "name": "hash", "type": "x-consistent-hash"}],
"queues": [
  {"vhost": "/", "name": "billing", "type": "classic", "arguments": {"x-queue-type": "classic", "x-max-length": 9, "x-message-ttl": 600000}},
  {"vhost": "/", "name": "dead", "durable": true, "auto_delete": false, "arguments": {"x-queue-mode": "lazy"}},
  {"vhost": "/", "name": "safe one", "type": "quorum", "arguments": {"x-queue-type": "quorum", "x-delivery-limit": -1, "x-overflow": "drop-head"}},
  {"vhost": "/", "name": "log\u001b", "type": "stream", "arguments": {"x-queue-type": "stream"}},
  {"vhost": "eu", "name": "mail", "type": "quorum", "arguments": {"x-queue-type": "quorum"}}],
"bindings": [
  {"vhost": "/", "source": "shop", "destination": "billing", "destination_type": "queue", "routing_key": "order.*", "arguments": {}},
  {"vhost": "/", "source": "amq.fanout", "destination": "shop", "destination_type": "exchange", "routing_key": "", "arguments": []},
  {"vhost": "/", "source": "hash", "destination": "billing", "destination_type": "queue", "routing_key": "1"}]
}"#;

fn import(broker: &Broker, flags: &str, export: &str) -> CliOutput {
    run_with(&broker.bootstrap, &format!("queue import - {flags}"), export)
}

fn row(ran: &CliOutput, name: &str) -> Value {
    document(ran)["data"].as_array().expect("rows").iter().find(|it| it["name"] == name).expect(name).clone()
}

#[test]
fn the_preview_names_what_has_no_counterpart_and_changes_nothing() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    assert_eq!(run_with(&broker.bootstrap, "topic create eu.mail", "").code, 0);
    let unconfirmed = import(&broker, "", EXPORT);
    assert_eq!(unconfirmed.code, 2);
    for words in [
        "user 'ann'",
        "permission 'ann'",
        "shovel 'mover'",
        "plugin_things",
        "type stream",
        "x-consistent-hash",
        "ha-mode",
        "x-queue-mode",
        "colour",
        "hash -> billing",
        "declared later",
        "'low': applies to no",
        "existing topic",
        "--yes",
    ] {
        assert!(unconfirmed.stderr.contains(words), "{words}: {unconfirmed:?}");
    }
    for format in ["table", "wide", "json", "jsonl", "csv", "name"] {
        let ran = import(&broker, &format!("--dry-run -O {format}"), EXPORT);
        assert!(ran.code == 0 && ran.stdout.contains("billing"), "{ran:?}");
        assert!(!format!("{ran:?}").contains("secret") && !ran.stderr.contains('\x1b'), "{ran:?}");
    }
    assert_eq!(ok(&broker.http, "GET /v1/queues", Value::Null)["queues"], json!([]));
}

#[test]
fn policies_take_effect_and_clients_declare_as_before() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let ran = import(&broker, "--yes -O json", EXPORT);
    assert_eq!(ran.code, 0, "{ran:?}");
    for (name, settings) in [
        (
            "billing",
            vec![
                "amqp.dead.letter.exchange=amq.default",
                "amqp.dead.letter.routing.key=dead",
                "amqp.max.length=1",
            ],
        ),
        ("dead", Vec::new()),
        ("safe one", vec!["amqp.overflow=reject-publish", "share.delivery.count.limit=4"]),
        ("mail", vec!["share.delivery.count.limit=21"]),
    ] {
        assert_eq!(row(&ran, name)["settings"], json!(settings), "{name}");
    }
    Client::open_as(&broker.amqp, "guest", "guest", "eu").expect("a connection").queue("mail", []);
    let mut client = Client::open(&broker.amqp);
    client.queue("billing", [("x-max-length", 9.into()), ("x-message-ttl", 600_000.into())]);
    client.publish(["amq.fanout", "order.paid"], "a b");
    assert_eq!(wait_for(|| client.try_get("dead", true).expect("an answer")).body, "a");
    crate::support::http::ok(
        &broker.http,
        "PATCH /v1/groups/billing/settings",
        json!({"amqp.max.length": 2}),
    );
    assert_eq!(import(&broker, "--yes -O json", EXPORT).stdout, ran.stdout);
    client.publish(["", "billing"], "c");
    assert_eq!(client.drain("billing"), "b c", "the operator's setting stays");
}

#[test]
fn one_virtual_host_of_version_3_is_read_in_any_encoding() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let export = json!({"rabbit_version": "3.12.1", "queues": [{"name": "q", "arguments": {"x-queue-type": "quorum"}}]});
    let text = format!("\u{feff}{export}\r\n");
    let utf_16 = Vec::from_iter(text.bytes().skip(3).flat_map(|byte| [byte, 0]));
    let file = tempfile::NamedTempFile::new().expect("a file");
    for bytes in [[vec![0xff, 0xfe], utf_16].concat(), text.into_bytes()] {
        std::fs::write(&file, bytes).expect("writing");
        let line = format!("queue import {} --vhost eu --yes -O json", file.path().display());
        let queue = row(&run_with(&broker.bootstrap, &line, ""), "q");
        assert_eq!(
            json!([queue["topic"], queue["settings"]]),
            json!(["eu.q", ["share.delivery.count.limit=32767"]])
        );
    }
    let mut client = Client::open_as(&broker.amqp, "guest", "guest", "eu").expect("a connection");
    client.queue("q", [("x-queue-type", "quorum".into())]);
}

#[test]
fn bad_input_is_rejected_with_its_cause_and_place() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    for (export, words) in [
        ("{\n\"queues\": [,", "line 2"),
        ("[]", "export_definitions"),
        (r#"{"queues": [{"name": "a"}, {}]}"#, "queues[1].name is missing"),
        (r#"{"queues": [{"name": "a", "durable": 1}]}"#, "queues[0].durable: expected true or false"),
        (r#"{"policies": [{"name": "p", "pattern": "("}]}"#, "policies[0].pattern"),
        (
            r#"{"policies": [{"name": "p", "pattern": "", "definition": {"expires": "1"}}]}"#,
            "policies[0].definition.expires",
        ),
        (
            r#"{"queues": [{"name": "a", "arguments": {"x-expires": 0}}, {"name": "b"}]}"#,
            "queues[0] 'a': invalid arg",
        ),
    ] {
        let ran = import(&broker, "--yes", export);
        assert!(ran.code == 2 && ran.stderr.contains(words), "{export}: {ran:?}");
    }
    assert_eq!(import(&broker, "--yes --vhost eu", EXPORT).code, 2);
    let long = "x".repeat(256);
    let deep = (0..40).fold(json!({}), |inner, _| json!({"a": inner}));
    for body in [
        json!({"name": ""}),
        json!({"name": long}),
        json!({"name": "a", "arguments": {long.as_str(): 1}}),
        json!({"name": "a", "arguments": deep}),
    ] {
        assert_eq!(send_json(&broker.http, "POST /v1/amqp/queues", body).0, 400);
    }
    let queues = ok(&broker.http, "GET /v1/queues", Value::Null)["queues"].take();
    assert!(queues[0]["name"] == "b" && queues[1].is_null(), "{queues}");
}

#[test]
fn declarations_need_the_acls_of_amqp() {
    let broker = start_secured(&[]);
    assert_eq!(run_with(&broker.bootstrap, "user create ann", PASSWORD).code, 0);
    for (path, body, status) in [
        ("exchanges", json!({"name": "e", "type": "fanout"}), 204),
        ("queues", json!({"name": "q"}), 200),
        ("bindings", json!({"source": "e", "destination": "q"}), 204),
    ] {
        let line = format!("POST /v1/amqp/{path}");
        assert_eq!(["ann", "admin"].map(|user| call_as(&broker, user, &line, body.clone()).0), [403, status]);
    }
}

#[test]
fn an_import_that_cannot_read_a_queues_settings_does_not_overwrite_them() {
    let broker = start_secured(&[]);
    let admin = |line: &str, input: &str| {
        let ran = run_with(&broker.bootstrap, line, input);
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.stdout
    };
    let export = r#"{"queues": [{"vhost": "/", "name": "q"}],
        "policies": [{"vhost": "/", "name": "p", "pattern": "q", "definition": {"max-length": 5}}]}"#;
    admin("queue import - --yes", export);
    admin("group config q amqp.max.length=99", "");
    admin("user create ann", PASSWORD);
    admin("acl create ann all cluster topic:* group:*", "");

    let as_ann = format!("--yes --url {} -X user=ann -X password={PASSWORD}", broker.http);
    for denied in ["describe-configs group:q topic:q", "describe group:q"] {
        admin(&format!("acl create ann {denied} --deny"), "");
        let ran = import(&broker, &as_ann, export);
        assert!(admin("group config q -O csv", "").contains("amqp.max.length,99"), "{denied}: {ran:?}");
        assert!(ran.code == 5 && ran.stderr.contains("without its policy"), "{denied}: {ran:?}");
    }
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn two_thousand_queues_are_imported() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let queues = Vec::from_iter((0..2000).map(|it| json!({"name": format!("q{it}")})));
    let policy = json!({"name": "p", "pattern": "0$", "definition": {"max-length": 5}});
    let ran = import(&broker, "--yes", &json!({"queues": queues, "policies": [policy]}).to_string());
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    assert_eq!(
        ok(&broker.http, "GET /v1/queues", Value::Null)["queues"].as_array().map(Vec::len),
        Some(2000)
    );
}
