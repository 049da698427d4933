//! Tests of `alluvium user`, `acl` and `quota`, and of CLI authentication.

use std::process::Command;

use serde_json::{Value, json};

use super::{PASSWORD, fails, run, run_ok, start};
use crate::support::broker::{Broker, http_get};

fn rows(brokers: &str, line: &str) -> Value {
    serde_json::from_str::<Value>(&run_ok(brokers, &format!("{line} -O json"))).expect("JSON")["data"].take()
}

#[test]
fn a_user_gets_permissions() {
    let (broker, endpoints) = start(&["sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512"]);
    let (admin, ann) = (&endpoints.open, format!("-X user=a=n,n -X password={PASSWORD}"));
    run_ok(admin, "topic create orders-eu orders-us");
    run_ok(admin, "user create a=n,n");
    fails(admin, "user create a=n,n", 1, "--replace");
    assert_eq!(
        rows(admin, "user list"),
        json!([{"user": "a=n,n", "mechanisms": ["SCRAM-SHA-256", "SCRAM-SHA-512"]}])
    );
    fails(&endpoints.secured, &format!("produce orders-eu x {ann}"), 5, "AUTHORIZATION_FAILED");
    run_ok(admin, "acl create a=n,n Read,write topic:orders-* group:billing");
    run_ok(admin, "acl create * write orders-us --deny --from-host 127.0.0.1");
    for mechanism in ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] {
        run_ok(&endpoints.secured, &format!("produce orders-eu x {ann} -X mechanism={mechanism}"));
        fails(
            &endpoints.secured,
            &format!("topic list {ann}x -X mechanism={mechanism}"),
            5,
            "cannot authenticate",
        );
    }
    assert_eq!(
        run_ok(&endpoints.secured, &format!("consume orders-eu -g billing -o start -e -f %v {ann}")),
        "xxx"
    );
    fails(&endpoints.secured, &format!("produce orders-us x {ann}"), 5, "TOPIC_AUTHORIZATION_FAILED");
    fails(&endpoints.secured, &format!("produce orders-us x --dry-run {ann}"), 5, "orders-us");
    run_ok(&endpoints.secured, &format!("produce orders-eu x --dry-run {ann}"));
    for line in ["topic list", "produce orders-eu x", "schema list", "bench produce"] {
        fails(&endpoints.secured, line, 5, "requires SASL authentication");
    }
    fails(&endpoints.secured, "topic list", 5, "-X user=");
    fails(&endpoints.secured, "topic list -X user=ann", 2, "ALLUVIUM_SASL_PASSWORD");

    // Without credentials, a connection opens, and its Metadata request fails.
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("bundle.tar.zst");
    let line = format!("bundle -f {} --admin {} --unit no-such-unit", file.display(), broker.admin);
    let parts = run_ok(&endpoints.secured, &line);
    assert!(parts.contains("settings-of-brokers") && file.exists(), "{parts}");

    assert_eq!(
        rows(admin, "acl check a=n,n read orders-us"),
        json!([{"result": "allowed", "rule": "allow User:a=n,n read topic:orders-*"}])
    );
    assert_eq!(rows(admin, "acl check u0 alter cluster")[0]["rule"], "super.users");
    fails(
        admin,
        "acl check a=n,n write orders-us --from-host 127.0.0.1",
        5,
        "deny User:* write topic:orders-us from",
    );
    fails(admin, "acl check a=n,n reed orders-us", 2, "is not one of all, read");
    fails(admin, "acl delete a=n,n read topic:orders-*", 2, "--yes");
    run_ok(admin, "acl delete a=n,n read topic:orders-* --dry-run");
    run_ok(admin, "acl delete a=n,n read topic:orders-* --yes");
    fails(admin, "acl delete a=n,n read topic:orders-* --yes", 3, "there is no ACL");
    fails(admin, "acl check a=n,n read orders-us", 5, "no ACL allows it");
    assert_eq!(rows(admin, "acl list a=n,n").as_array().map(Vec::len), Some(3));
    fails(admin, "user delete bob --yes", 3, "there is no user");

    fails(admin, "quota set --for-user * producer_rate=5", 1, "producer_byte_rate");
    run_ok(admin, "quota set --for-user * --for-client app producer_byte_rate=5");
    assert_eq!(
        rows(admin, "quota list"),
        json!([{"user": "*", "client_id": "app", "ip": null, "quota": "producer_byte_rate", "value": 5}])
    );
}

#[test]
fn maintenance_counts_hidden_topics_and_free_space_needs_describe() {
    let (_broker, endpoints) = start(&[]);
    let (admin, user) = (&endpoints.open, format!("-X user=u1 -X password={PASSWORD} -X mechanism=PLAIN"));
    run_ok(admin, "topic create secret -p 1");
    let free_bytes = || rows(&endpoints.secured, &format!("cluster info {user}"))[0]["free_bytes"].take();
    let maintenance = format!("cluster maintenance on 1 --wait {user}");

    assert_eq!(free_bytes(), Value::Null);
    fails(&endpoints.secured, &maintenance, 5, "CLUSTER_AUTHORIZATION_FAILED");

    run_ok(admin, "acl create u1 alter_configs cluster");
    let rejected = run(&endpoints.secured, &maintenance, "");
    let counts_without_name =
        rejected.stderr.contains("writes would fail") && !rejected.stderr.contains("secret");
    assert!(rejected.code == Some(6) && counts_without_name, "{}", rejected.stderr);

    run_ok(admin, "acl create u1 describe cluster");
    assert!(free_bytes().is_u64());
}

/// A broker without security settings logs who can reach it, and rejects ACL changes.
#[test]
fn a_broker_reports_that_security_is_disabled() {
    let broker = Broker::ephemeral();
    broker.wait_for_log("only clients on this machine");
    fails(&broker.bootstrap, "acl create ann read orders", 5, "--secure");
}

#[test]
fn no_secret_is_shown_or_stored() {
    let folder = tempfile::tempdir().expect("a directory");
    let jaas = format!("--set=sasl.jaas.config=user_root='{PASSWORD}'");
    let listens = "--listen SASL_PLAINTEXT://127.0.0.1:0 --set=sasl.enabled.mechanisms=PLAIN --set=wal.file.bytes=4194304";
    let broker =
        Broker::on(&folder.path().join("data"), &listens.split(' ').chain([&*jaas]).collect::<Vec<_>>());
    let root = format!("-X mechanism=PLAIN -X user=root -X password={PASSWORD}");
    let [bundle, broken] =
        ["bundle", "broken.toml"].map(|name| folder.path().join(name).display().to_string());
    std::fs::write(&broken, format!("\"sasl.jaas.config\" = \"{PASSWORD}")).expect("writing");
    let mut shown = String::new();
    for line in [
        format!("user create ann {root}"),
        format!("topic list {root}x"),
        format!("topic list {root} -X user={PASSWORD}"),
        format!("topic list -X pasword={PASSWORD}"),
        format!("server --check-config {listens} {jaas}"),
        format!("server --check-config {listens} {jaas}'"),
        format!("server --check-config -c {broken}"),
        format!("bundle -f {bundle} --admin {} {root}", broker.admin),
    ] {
        let ran = run(&broker.bootstrap, &line, PASSWORD);
        shown.extend([ran.stdout, ran.stderr]);
    }
    let bundle = zstd::decode_all(std::fs::File::open(bundle).expect("the bundle")).expect("its contents");
    broker.wait_for_log("unknown user");
    shown.extend([
        String::from_utf8_lossy(&bundle).into_owned(),
        broker.log(),
        http_get(&broker.admin, "/metrics"),
    ]);
    for expected in [
        "[hidden]",
        "sasl.jaas.config=\n",
        "security.version",
        "asks to set a password",
        "alluvium_sign_ins_total",
    ] {
        assert!(shown.contains(expected), "{expected}");
    }
    assert_eq!(shown.lines().find(|line| line.contains(PASSWORD)), None);
    let found = Command::new("grep").args(["-rqF", PASSWORD]).arg(folder.path().join("data")).status();
    assert_eq!(found.expect("grep").code(), Some(1));
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", broker.pid())).expect("its limits");
    let core = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max core file size"))
        .expect("the core file size limit");
    assert_eq!(Vec::from_iter(core.split_whitespace()), ["0", "0", "bytes"]);
}

#[test]
fn a_seek_that_lacks_a_permission_moves_nothing() {
    let (_broker, endpoints) = start(&["sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512"]);
    let (admin, ann) = (&endpoints.open, format!("-X user=ann -X password={PASSWORD}"));
    for line in [
        "topic create open closed",
        "produce open x",
        "produce closed x",
        "group seek billing --topics open,closed --to end --create",
        "user create ann",
        "acl create ann read topic:open group:billing",
        "acl create ann describe topic:closed",
    ] {
        run_ok(admin, line);
    }

    fails(
        &endpoints.secured,
        &format!("group seek billing --to start --live {ann}"),
        5,
        "alter-configs on that group",
    );
    fails(&endpoints.secured, &format!("group seek billing --to start {ann}"), 5, "was not moved");
    assert_eq!(run_ok(admin, "group export billing"), "closed 0 1\nopen 0 1\n");
}
