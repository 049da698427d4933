//! The previews of the commands that can lock an administrator out.

use crate::security::{Endpoints, PASSWORD, fails, run, run_ok, start};

const MECHANISMS: &str = "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512";

fn as_ann(line: &str) -> String {
    format!("{line} -X user=ann -X password={PASSWORD} -X mechanism=PLAIN")
}

/// Runs a command that must succeed, and returns its warnings.
fn warnings(brokers: &str, line: &str) -> String {
    let ran = run(brokers, line, PASSWORD);
    assert!(ran.success, "{line}: {}{}", ran.stdout, ran.stderr);
    ran.stderr.lines().filter(|line| line.starts_with("warning:")).collect()
}

#[track_caller]
fn assert_preview(brokers: &str, line: &str, expected: Option<&str>) {
    let warnings = warnings(brokers, &format!("{line} --dry-run"));
    match expected {
        Some(expected) => assert!(warnings.contains(expected), "{line}: {warnings}"),
        None => assert_eq!(warnings, "", "{line}"),
    }
}

#[test]
fn a_command_that_can_lock_its_user_out_says_so() {
    let (_broker, Endpoints { open, secured }) = start(&[MECHANISMS]);
    for line in ["user create ann", "user create bob", "acl create ann alter,alter-configs cluster"] {
        assert_eq!(warnings(&open, line), "", "{line}");
    }
    run_ok(&open, "quota set --for-user ann consumer_byte_rate=1MB");
    run_ok(&open, "quota set --for-user * consumer_byte_rate=10");
    let state = || ["acl list", "user list", "quota list"].map(|line| run_ok(&open, line));
    let before = state();

    for (line, expected) in [
        ("acl delete ann alter cluster", Some("User:ann could no longer change ACLs")),
        ("acl delete ann alter-configs cluster", None),
        ("acl create * all cluster --deny", Some("User:ann could no longer change ACLs")),
        ("acl create ann alter cluster --deny --from-host 127.0.0.1", Some("change ACLs from 127.0.0.1")),
        ("acl create ann describe cluster --deny", Some("could no longer list ACLs")),
        ("acl create bob all cluster --deny", None),
        ("user delete ann", Some("you are logged in as 'ann', and could no longer log in")),
        ("user delete bob", None),
        ("user create ann --replace", Some("could log in only with the new password")),
        ("user create bob --replace", None),
        (
            "quota set --for-user ann request_percentage=0.01",
            Some("request_percentage=0.01 would apply to you"),
        ),
        ("quota set --for-client alluvium-cli controller_mutation_rate=0.001", Some("would apply to you")),
        ("quota set --for-ip 127.0.0.1 connection_creation_rate=1", Some("if you connect from 127.0.0.1")),
        ("quota unset --for-user ann consumer_byte_rate", Some("consumer_byte_rate=10 would apply to you")),
        ("quota set --for-user * consumer_byte_rate=1", None),
        ("quota set --for-user bob request_percentage=0.01", None),
        ("quota set --for-user ann request_percentage=50", None),
    ] {
        assert_preview(&secured, &as_ann(line), expected);
    }

    // The super user ANONYMOUS loses nothing itself.
    assert_preview(&open, "acl delete ann alter cluster", None);
    let last = Some("no other user with a stored password may change ACLs");
    assert_preview(&open, "user delete ann", last);
    assert_preview(&open, "user create ann --replace", last);
    assert_eq!(state(), before);

    let file = tempfile::NamedTempFile::new().expect("a file");
    let definitions = "[[quota]]\nuser = 'ANONYMOUS'\nlimits = { request_percentage = 0.01 }\n[file]\ncomplete = ['user']\n";
    std::fs::write(&file, definitions).expect("its contents");
    let apply = format!("cluster apply {} --delete", file.path().display());
    assert_preview(&open, &apply, last);
    assert_preview(&open, &apply, Some("request_percentage=0.01 would apply to you"));

    std::fs::write(&file, "[file]\ncomplete = ['acl']\n").expect("its contents");
    run_ok(&open, "acl create ann describe,describe-configs topic:* group:*");
    fails(&secured, &as_ann(&format!("{apply} --yes")), 1, "User:ann could no longer change ACLs");

    // A script is warned, but not asked. The preview was right.
    assert!(
        warnings(&secured, &as_ann("acl create * alter cluster --deny"))
            .contains("could no longer change ACLs")
    );
    fails(&secured, &as_ann("acl delete * alter cluster --deny --yes"), 5, "CLUSTER_AUTHORIZATION_FAILED");
}

#[test]
fn the_first_acl_on_an_open_resource_says_that_it_closes_it() {
    let (_broker, Endpoints { open, secured }) = start(&[MECHANISMS, "allow.everyone.if.no.acl.found=true"]);
    run_ok(&open, "user create ann");

    assert_preview(
        &secured,
        &as_ann("acl create bob describe cluster"),
        Some("User:ann could no longer change ACLs"),
    );
    assert_preview(&open, "acl create bob describe cluster", Some("the first ACL on the cluster"));

    assert!(
        warnings(&open, "acl create bob read topic:orders-*").contains("the first ACL on topic:orders-*")
    );
    assert_preview(&open, "acl create ann read topic:orders-eu", None);
}

#[test]
fn deleting_the_last_access_key_of_a_user_says_so() {
    let (broker, Endpoints { open, .. }) =
        start(&[MECHANISMS, "http.listen=127.0.0.1:0", "http.listener.name=PLAINTEXT"]);
    run_ok(&open, "user create ann");
    let create = format!("user key create ann --url {} -O json", broker.http);
    let created: serde_json::Value = serde_json::from_str(&run_ok(&open, &create)).expect("JSON");
    let delete = format!(
        "user key delete {} --url {}",
        created["data"][0]["id"].as_str().expect("an ID"),
        broker.http
    );

    assert_preview(&open, &delete, Some("the last access key of 'ann'"));
    run_ok(&open, &create);
    assert_preview(&open, &delete, None);
}
