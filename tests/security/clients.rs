//! Listing connections needs DESCRIBE on the cluster, and closing one needs ALTER.

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::json;

use super::{PASSWORD, run_ok, start};
use crate::{
    amqp,
    support::{
        http::{each, send},
        wait::eventually,
    },
};

#[test]
fn listing_and_closing_are_authorized_and_closing_is_audited() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0", "amqp.listen=127.0.0.1:0"]);
    let _amqp = amqp::client::Client::open_as(&broker.amqp, "u0", PASSWORD, "/").unwrap();
    let mut wire = endpoints.connect_as("u2");
    let user = format!("Basic {}", BASE64_STANDARD.encode(format!("u1:{PASSWORD}")));
    let call = |line: &str| send(&broker.http, line, &[("Authorization", &user)], b"");
    assert_eq!(call("GET /v1/clients").0, 403);
    run_ok(&endpoints.open, "acl create u1 describe cluster");
    let of = |user: &str| call(&format!("GET /v1/clients?user={user}")).1["clients"].take();
    for (user, protocol) in [("u0", "amqp"), ("u1", "http"), ("u2", "kafka")] {
        eventually(protocol, || each(&of(user), "protocol") == json!([protocol]));
    }
    let close = format!("DELETE /v1/clients/{}", of("u2")[0]["id"].as_str().unwrap());
    assert_eq!(call(&close).0, 403);
    run_ok(&endpoints.open, "acl create u1 alter cluster");
    assert_eq!(call(&close).0, 204);
    wire.assert_closed();
    let is_audited = |line: &str| ["closed a connection", "User:u1", "u2"].iter().all(|it| line.contains(it));
    eventually("the audit line", || broker.log().lines().any(is_audited));
}
