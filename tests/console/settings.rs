//! The settings of brokers over HTTP.

use serde_json::{Value, json};

use super::{PASSWORD, base_of, call_as, get, items, run, start_secured, with_http};
use crate::support::{
    cluster::{Cluster, StopMode},
    http::{ok, send_json},
    wait::eventually,
};

fn setting(response: &Value, name: &str) -> Value {
    items(&response["settings"]).iter().find(|setting| setting["name"] == name).expect(name).clone()
}

#[test]
fn broker_settings_need_acls_and_hide_secrets() {
    let broker = start_secured(&["--set=otlp.headers=token=hunter2"]);
    run(&broker.bootstrap, "user create ann", PASSWORD);
    let id = call_as(&broker, "admin", "GET /v1/session", Value::Null).1["broker"].clone();
    let own = format!("/v1/brokers/{id}/settings");

    for path in [own.as_str(), "/v1/brokers/99/settings", "/v1/cluster/settings"] {
        assert_eq!(call_as(&broker, "ann", &format!("GET {path}"), Value::Null).0, 403, "{path}");
        let change = json!({"log.retention.ms": 1});
        assert_eq!(call_as(&broker, "ann", &format!("PATCH {path}"), change).0, 403, "{path}");
    }

    let (_, all) = call_as(&broker, "admin", &format!("GET {own}"), Value::Null);
    assert!(!all.to_string().contains("hunter2"));
    let secret = setting(&all, "otlp.headers");
    assert!(
        secret["sensitive"] == true && secret["read_only"] == true && secret["source"] == "static",
        "{secret}"
    );
    assert_eq!(setting(&all, "log.preallocate")["has_effect"], false);
    assert_eq!(call_as(&broker, "admin", "GET /v1/brokers/99/settings", Value::Null).0, 404);
}

#[test]
#[ignore = ".ci/run cluster"]
fn any_node_shows_and_changes_the_settings_of_another() {
    let mut cluster = Cluster::start(&mut with_http);
    let base = &base_of(&cluster, 0);
    let wait_for_value = |node: i32, value: &str, source: &str| {
        eventually(&format!("broker {node} has {value} from {source}"), || {
            let found = setting(&get(base, &format!("brokers/{node}/settings")), "log.cleaner.backoff.ms");
            found["value"] == value && found["source"] == source
        });
    };
    assert_eq!(setting(&get(base, "brokers/3/settings"), "node.id")["value"], "3");

    ok(base, "PATCH /v1/cluster/settings", json!({"log.cleaner.backoff.ms": 2_000_000}));
    ok(base, "PATCH /v1/brokers/3/settings", json!({"log.cleaner.backoff.ms": 3_000_000}));
    wait_for_value(2, "2000000", "cluster");
    wait_for_value(3, "3000000", "broker");
    let changed = ok(base, "PATCH /v1/cluster/settings", json!({"log.cleaner.backoff.ms": 2_000_000}));
    assert_eq!(changed["overrides"]["log.cleaner.backoff.ms"], json!([3]));
    ok(base, "PATCH /v1/brokers/3/settings", json!({"log.cleaner.backoff.ms": null}));
    wait_for_value(3, "2000000", "cluster");

    let (status, error) = send_json(base, "PATCH /v1/cluster/settings", json!({"node.id": 7}));
    assert!(status == 400 && error["message"].to_string().contains("node.id"), "{error}");

    cluster.end(2, StopMode::Killed);
    eventually("broker 3 is down", || {
        send_json(base, "GET /v1/brokers/3/settings", Value::Null).1["message"] == "broker 3 is down"
    });
}
