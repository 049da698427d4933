//! Users, ACLs and quotas over HTTP.

use serde_json::{Value, json};

use super::{PASSWORD, call_as, run, start_secured};
use crate::support::http::{each, send};

#[test]
fn a_user_is_created_granted_limited_and_deleted() {
    let broker = start_secured(&[]);
    let admin = |line: &str, body: Value| call_as(&broker, "admin", line, body);
    let produce = || call_as(&broker, "ann", "POST /v1/topics/orders-eu/records", json!([{"value": "x"}])).0;
    let check = |name: &str| {
        admin(
            &format!("GET /v1/acls/check?principal=User:ann&operation=write&resource_type=topic&name={name}"),
            Value::Null,
        )
        .1
    };
    run(&broker.bootstrap, "topic create orders-eu", "");
    assert_eq!(produce(), 401);
    let ann = json!({"name": "ann", "password": PASSWORD});
    assert_eq!(
        [admin("POST /v1/users", ann.clone()).0, admin("POST /v1/users", ann).0, produce()],
        [204, 409, 403]
    );
    assert_eq!(each(&admin("GET /v1/users", Value::Null).1["users"], "name"), json!(["admin", "ann"]));
    assert_eq!(call_as(&broker, "ann", "GET /v1/session", Value::Null).1["user"], "ann");

    let acl = json!({"principal": "User:ann", "operation": "write", "resource_type": "topic", "name": "orders-", "pattern": "prefixed"});
    for (field, value) in
        [("operation", "wirte"), ("principal", "ann"), ("host", "example.com"), ("name", "")]
    {
        let mut wrong = acl.clone();
        wrong[field] = value.into();
        let (status, error) = admin("POST /v1/acls", json!({"acls": [acl, wrong]}));
        assert!(status == 400 && error["message"].to_string().contains("acls[1]"), "{error}");
    }
    for (field, value) in [("principal", "User:ann "), ("principal", "User: ann"), ("name", "orders- ")] {
        let mut padded = acl.clone();
        padded[field] = value.into();
        let (status, error) = admin("POST /v1/acls", json!({"acls": [acl, padded]}));
        assert!(status == 400 && error["message"].to_string().contains("whitespace"), "{error}");
    }
    for (line, body) in [
        ("POST /v1/users", json!({"name": "ann ", "password": PASSWORD})),
        ("POST /subjects/ann%20/versions", json!({"schema": "\"string\""})),
    ] {
        let (status, error) = admin(line, body);
        assert!(status >= 400 && error["message"].to_string().contains("whitespace"), "{line}: {error}");
    }
    assert_eq!(admin("GET /v1/acls", Value::Null).1, json!({"acls": []}));
    assert_eq!([admin("POST /v1/acls", json!({"acls": [acl]})).0, produce()], [204, 200]);
    assert_eq!(check("orders-eu"), json!({"allowed": true, "rule": "allow User:ann write topic:orders-*"}));
    assert_eq!(check("payments"), json!({"allowed": false, "rule": "no ACL allows it"}));

    let quota = |value: Value| json!({"entity": {"user": "ann"}, "values": {"producer_byte_rate": value}});
    assert_eq!(admin("PATCH /v1/quotas", quota(json!(1_000_000))).0, 204);
    assert_eq!(admin("GET /v1/quotas", Value::Null).1, json!({"quotas": [quota(json!(1e6))]}));
    let delete = "DELETE /v1/acls?principal=User:ann&operation=write&resource_type=topic&name=orders-&pattern=prefixed";
    for (line, body) in [
        ("GET /v1/users", Value::Null),
        ("POST /v1/users", json!({"name": "bob", "password": "x"})),
        ("PATCH /v1/users/admin", json!({"password": "x"})),
        ("DELETE /v1/users/admin", Value::Null),
        ("GET /v1/acls", Value::Null),
        ("POST /v1/acls", json!({"acls": [acl]})),
        (delete, Value::Null),
        ("GET /v1/acls/check?principal=User:admin&operation=alter&resource_type=cluster", Value::Null),
        ("GET /v1/quotas", Value::Null),
        ("PATCH /v1/quotas", quota(Value::Null)),
    ] {
        assert_eq!(call_as(&broker, "ann", line, body).0, 403, "{line}");
    }

    assert_eq!(admin("PATCH /v1/quotas", quota(Value::Null)).0, 204);
    assert_eq!(admin("GET /v1/quotas", Value::Null).1, json!({"quotas": []}));
    assert_eq!([admin(delete, Value::Null).0, admin(delete, Value::Null).0, produce()], [204, 404, 403]);
    assert_eq!([admin("PATCH /v1/users/ann", json!({"password": "another"})).0, produce()], [204, 401]);
    assert_eq!(["DELETE /v1/users/ann"; 2].map(|line| admin(line, Value::Null).0), [204, 404]);

    for name in ["svc", "svc:billing"] {
        assert_eq!(admin("POST /v1/users", json!({"name": name, "password": PASSWORD})).0, 204);
    }
    for name in ["svc", "svc:billing"] {
        assert_eq!(call_as(&broker, name, "GET /v1/session", Value::Null).1["user"], name);
    }
    assert_eq!(call_as(&broker, "svc:other", "GET /v1/session", Value::Null).0, 401);
    assert!(!broker.log().contains(PASSWORD));
}

#[test]
fn only_the_static_files_and_the_identity_provider_are_served_without_authentication() {
    let broker = start_secured(&[]);
    let status =
        |line: &str| send(&broker.http, line, &[("Accept", "text/html"), ("X-Requested-With", "x")], b"").0;
    assert_eq!(
        ["GET /console/main.js", "GET /", "GET /console/other.js", "GET /v1/openapi.json"].map(status),
        [200, 401, 401, 401]
    );
    let described = call_as(&broker, "admin", "GET /v1/openapi.json", Value::Null).1;
    for (path, operations) in described["paths"].as_object().expect("paths") {
        for method in operations.as_object().expect("operations").keys() {
            let line = format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], ""));
            // This broker has no provider.
            let expected = if line == "GET /v1/login" { 404 } else { 401 };
            assert_eq!(status(&line), expected, "{line}");
        }
    }
}

#[test]
fn lockouts_are_previewed() {
    let broker = start_secured(&[]);
    for line in ["user create ann", "user create bob", "acl create ann alter,alter-configs cluster"] {
        run(&broker.bootstrap, line, PASSWORD);
    }

    let own_acl = json!({"principal": "User:ann", "operation": "alter", "resource_type": "cluster"});
    let denial =
        json!({"principal": "User:*", "operation": "all", "resource_type": "cluster", "permission": "deny"});
    let quota =
        |user: &str| json!({"quotas": {"entity": {"user": user}, "values": {"request_percentage": 0.01}}});
    for (user, change, warning) in [
        ("ann", json!({"delete_acls": [own_acl]}), Some("User:ann could no longer change ACLs")),
        ("admin", json!({"delete_acls": [own_acl]}), None),
        ("ann", json!({"create_acls": [denial]}), Some("User:ann could no longer change ACLs")),
        ("ann", json!({"delete_user": "ann"}), Some("you are logged in as 'ann'")),
        ("ann", json!({"delete_user": "bob"}), None),
        ("ann", json!({"change_password": "ann"}), Some("only with the new password")),
        ("ann", quota("ann"), Some("request_percentage=0.01 would apply to you")),
        ("ann", quota("bob"), None),
    ] {
        let (status, preview) = call_as(&broker, user, "POST /v1/lockouts/preview", change.clone());
        assert_eq!(status, 200, "{change}: {preview}");

        match warning {
            Some(warning) => assert!(preview.to_string().contains(warning), "{change}: {preview}"),
            None => assert_eq!(preview, json!({"warnings": []}), "{change}"),
        }
    }

    for change in [json!({"delete_user": "admin"}), quota("bob")] {
        assert_eq!(call_as(&broker, "bob", "POST /v1/lockouts/preview", change).0, 403);
    }
}
