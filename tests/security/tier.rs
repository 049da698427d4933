//! The permissions for the routes of tiered storage.

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::json;

use super::{PASSWORD, run_ok, start};
use crate::support::{
    http::{each, send},
    wait::eventually,
};

#[test]
fn the_bucket_needs_permissions_on_the_cluster() {
    let bucket = tempfile::tempdir().expect("a directory");
    let url = format!("remote.log.storage.url=file://{}", bucket.path().display());
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0", &url]);
    let user = format!("Basic {}", BASE64_STANDARD.encode(format!("u1:{PASSWORD}")));
    let call = |line: &str| send(&broker.http, line, &[("Authorization", &user)], b"");
    let tasks = || ["flush", "verify", "reset"].map(|it| call(&format!("POST /v1/tier/{it}")).0);
    run_ok(&endpoints.open, "topic create own secret -p 1");
    run_ok(&endpoints.open, "acl create u1 all topic:own");
    assert_eq!(call("GET /v1/tier?topics=own").0, 403);
    assert!(call("GET /v1/stats/cluster").1["has_bucket"].is_null());

    run_ok(&endpoints.open, "acl create u1 describe cluster");
    eventually("the archive exists", || call("GET /v1/tier").1["archive"].is_string());
    assert_eq!(each(&call("GET /v1/tier").1["partitions"], "topic"), json!(["own"]));
    assert_eq!(["secret", "absent"].map(|it| call(&format!("GET /v1/tier?topics={it}")).0), [403; 2]);
    assert_eq!(tasks(), [403; 3]);
    assert_eq!(call("POST /v1/tier/detach").0, 403);

    run_ok(&endpoints.open, "acl create u1 alter cluster");
    assert_eq!(tasks(), [200; 3]);
    assert_eq!(call("POST /v1/tier/detach").0, 400);
    broker.wait_for_log("asks to discard conflicting objects");
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_undelete_needs_read_and_create_and_a_purge_needs_delete() {
    let bucket = tempfile::tempdir().expect("a directory");
    let url = format!("remote.log.storage.url=file://{}", bucket.path().display());
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0", &url]);
    let user = format!("Basic {}", BASE64_STANDARD.encode(format!("u1:{PASSWORD}")));
    let call =
        |line: &str, body: &str| send(&broker.http, line, &[("Authorization", &user)], body.as_bytes());
    let listed = || call("GET /v1/deleted-topics", "").1["deleted"].clone();
    eventually("the archive exists", || call("GET /v1/undelete-policy", "").1["delay_ms"].is_number());
    run_ok(&endpoints.open, "topic create old spare -p 1");
    run_ok(&endpoints.open, "topic delete old spare --yes");
    assert_eq!(listed(), json!([]));

    run_ok(&endpoints.open, "acl create u1 describe topic:old");
    run_ok(&endpoints.open, "acl create u1 describe topic:spare");
    let ids = each(&listed(), "id");
    let [old, spare] = [0, 1].map(|at| format!("/v1/deleted-topics/{}", ids[at].as_str().expect("an ID")));
    let undelete = |name: &str| call(&format!("POST {old}/undelete"), &json!({"name": name}).to_string()).0;

    run_ok(&endpoints.open, "acl create u1 create topic:new");
    assert_eq!(undelete("new"), 403);
    run_ok(&endpoints.open, "acl create u1 read topic:old");
    assert_eq!(undelete("other"), 403);
    assert_eq!(undelete("new"), 200);
    broker.wait_for_log("undeleted topic 'old' as 'new'");

    assert_eq!(call(&format!("DELETE {spare}"), "").0, 403);
    run_ok(&endpoints.open, "acl create u1 delete topic:spare");
    assert_eq!(call(&format!("DELETE {spare}"), "").0, 204);
    broker.wait_for_log("erased the deleted topic 'spare' from the bucket");
    assert_eq!(listed(), json!([]));
}
