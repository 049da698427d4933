//! HTTP uses a Kafka listener's TLS and authentication settings, and the same ACLs.

use alluvium::protocol::messages::{alter_configs, incremental_alter_configs as incremental};
use base64::{Engine, prelude::BASE64_STANDARD};
use replication::metadata::access::acl::{
    Operation::{Describe, Read, Write},
    Permission::Allow,
    ResourceType::{Group, Topic},
};
use serde_json::json;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use super::{PASSWORD, fails, requests::acl, run, run_ok, start, tls::certificates};
use crate::support::{broker::Broker, http::send, tokens::Issuer, wire::Wire};

/// The Kafka listener relays the requests, as the connection's user.
#[test]
fn commands_and_previews_work_without_the_http_port() {
    let (_broker, endpoints) = start(&[]);
    let as_u1 = format!("-X user=u1 -X password={PASSWORD} -X sasl.mechanism=PLAIN");
    fails(&endpoints.secured, &format!("queue create q {as_u1}"), 5, "AUTHORIZATION_FAILED");
    for right in ["all topic:q*", "all group:q", "describe-configs,alter-configs cluster"] {
        run_ok(&endpoints.open, &format!("acl create u1 {right}"));
    }
    run_ok(&endpoints.secured, &format!("queue create q {as_u1}"));

    for line in [
        "topic create secret",
        "produce q a b",
        "produce secret a b c",
        "group seek spy --topics q --to start --create",
    ] {
        run_ok(&endpoints.open, line);
    }
    let preview = |line: &str| run(&endpoints.secured, &format!("{line} --dry-run {as_u1}"), "").stderr;

    let deletion = preview("topic delete q");
    assert!(
        deletion.contains("deletes 2 records") && deletion.contains("Not read by: 'q' (2)."),
        "{deletion}"
    );
    assert!(!deletion.contains("spy") && deletion.contains("Groups that are not shown"), "{deletion}");

    run_ok(&endpoints.open, "topic create seen");
    run_ok(&endpoints.open, "produce seen a");
    run_ok(&endpoints.open, "acl create u1 describe,describe-configs topic:seen");
    let denied = preview("topic config set seen retention.ms=1");
    assert!(denied.contains("deletes 1 record") && denied.contains("AUTHORIZATION_FAILED"), "{denied}");

    let defaults = preview("cluster config set log.retention.ms=1");
    assert!(defaults.contains("topics that you may not describe: deletes up to 3 records"), "{defaults}");
    assert!(!defaults.contains("secret"), "{defaults}");
}

#[test]
fn requests_are_authenticated_and_authorized() {
    assert_eq!(start(&[]).0.http, "", "a secured broker has no HTTP listener by default");
    let (issuer, keys) = (Issuer::new("only"), tempfile::NamedTempFile::new().expect("a file"));
    std::fs::write(&keys, issuer.keys()).expect("the keys");
    let url = format!("sasl.oauthbearer.jwks.endpoint.url=file:{}", keys.path().display());
    let (broker, endpoints) =
        start(&["http.listen=127.0.0.1:0", "sasl.enabled.mechanisms=SCRAM-SHA-256,OAUTHBEARER", &url]);
    run_ok(&endpoints.open, "user create ann");
    run_ok(&endpoints.open, "topic create t");
    let basic = |pair: &str| format!("Basic {}", BASE64_STANDARD.encode(pair));
    let bearer = |exp: u64| format!("Bearer {}", issuer.token(&json!({"sub": "ann", "exp": exp})));
    let ann = basic(&format!("ann:{PASSWORD}"));
    let call = |who: &str, line: &str| {
        send(&broker.http, line, &[("Authorization", who), ("Content-Type", "text/plain")], b"")
    };
    for wrong in ["", "Basic *", &basic("ann:wrong"), &basic(&format!("u0:{PASSWORD}")), &bearer(1000)] {
        assert_eq!(
            ["GET /", "GET /v1/topics", "GET /topics"].map(|line| call(wrong, line).0),
            [401; 3],
            "{wrong}"
        );
    }
    assert_eq!(call(&bearer(1 << 34), "GET /v1/topics"), (200, json!({"topics": []})));
    let steps = [
        ((Topic, Describe), "GET /v1/topics/t"),
        ((Topic, Write), "POST /v1/topics/t/records"),
        ((Topic, Read), "GET /v1/topics/t/records"),
        ((Group, Read), "POST /v1/queues/g/receive?topic=t"),
    ];
    for (at, (right, line)) in steps.into_iter().enumerate() {
        assert!(steps[at..].iter().all(|(_, line)| call(&ann, line).0 == 403), "{line}");
        Wire::open(&endpoints.open)
            .call(&make!(create_acls::CreateAclsRequest { creations: vec![acl("ann", Allow, right)] }), 3);
        assert_eq!(call(&ann, line).0, 200, "{line}");
    }
    for line in [
        "DELETE /v1/topics/t",
        "PATCH /v1/topics/t/settings",
        "DELETE /v1/groups/g",
        "GET /v1/groups/g/settings",
        "GET /v1/topics/secret/tail",
        "POST /consumers/other",
    ] {
        assert_eq!(call(&ann, line).0, 403, "{line}");
    }
    let audited = |it: &&str| it.contains("signed in") && it.contains("User:ann");
    assert!(broker.log().lines().filter(audited).count() > 1, "{}", broker.log());
    run_ok(&endpoints.open, "user delete ann --yes");
    assert_eq!(call(&ann, "GET /v1/topics").0, 401);
    assert!(!broker.log().contains(PASSWORD));
}

#[test]
fn dead_letters_respect_acls() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
    run_ok(&endpoints.open, "user create ann");
    run_ok(&endpoints.open, "topic create dead --config errors.deadletterqueue.group.enable=true");
    let ann = format!("Basic {}", BASE64_STANDARD.encode(format!("ann:{PASSWORD}")));
    let set = |body: &str| {
        send(&broker.http, "PATCH /v1/groups/g/settings", &[("Authorization", &ann)], body.as_bytes()).0
    };
    let (name, copy) = (
        r#"{"errors.deadletterqueue.topic.name":"dead"}"#,
        r#"{"errors.deadletterqueue.copy.record.enable":"#,
    );
    run_ok(&endpoints.open, "acl create ann alter-configs group:g");
    assert_eq!([set(name), set(&format!("{copy}false}}")), set(&format!("{copy}null}}"))], [403, 200, 403]);
    let (mut wire, resource_type, copies) =
        (endpoints.connect_as("u1"), 32, "errors.deadletterqueue.copy.record.enable");
    run_ok(&endpoints.open, "acl create u1 alter-configs group:g");
    let resources = vec![alter_configs::AlterConfigsResource {
        resource_type,
        resource_name: "g".into(),
        configs: vec![],
    }];
    let replaced = wire.call(&alter_configs::AlterConfigsRequest { resources, validate_only: false }, 2);
    let configs = vec![incremental::AlterableConfig {
        name: copies.into(),
        config_operation: 1,
        value: Some("false".into()),
    }];
    let resources =
        vec![incremental::AlterConfigsResource { resource_type, resource_name: "g".into(), configs }];
    let deleted =
        wire.call(&incremental::IncrementalAlterConfigsRequest { resources, validate_only: false }, 1);
    assert_eq!(
        [replaced.responses[0].error_code, deleted.responses[0].error_code],
        [30, 30],
        "the default copies records"
    );
    run_ok(&endpoints.open, "acl create ann read group:g");
    assert_eq!(set(name), 403);
    run_ok(&endpoints.open, "acl create ann write topic:dead");
    assert_eq!(set(name), 200);
}

#[test]
fn the_mutation_quota_limits_auto_creation() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
    run_ok(&endpoints.open, "quota set --for-user u0 controller_mutation_rate=0.001");
    let user = format!("Basic {}", BASE64_STANDARD.encode(format!("u0:{PASSWORD}")));
    let headers = [("Authorization", &*user), ("Content-Type", "text/plain")];
    let produce = |topic| send(&broker.http, &format!("POST /v1/topics/{topic}/records"), &headers, b"a").0;
    assert_eq!(["first", "second", "first"].map(produce), [200, 429, 200]);
    assert!(!run_ok(&endpoints.open, "topic list").contains("second"));
}

#[test]
fn a_client_certificate_sets_the_principal() {
    let (_folder, certs) = certificates();
    let line = format!(
        "--listen SSL://127.0.0.1:0 --set=http.listen=127.0.0.1:0 --set=ssl.client.auth=required \
         --set=ssl.keystore.location={certs}/broker.pem --set=ssl.truststore.location={certs}/ca.pem"
    );
    let broker = Broker::ephemeral_with(&line.split(' ').collect::<Vec<_>>());
    let [ca, client] =
        ["ca", "client"].map(|name| std::fs::read(format!("{certs}/{name}.pem")).expect("a file"));
    let certificate = |pem: &[u8]| [Certificate::from_pem(pem).expect("a certificate")];
    let is_served = |own| {
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(rustls::crypto::aws_lc_rs::default_provider().into());
        let tls = tls.root_certs(RootCerts::new_with_certs(&certificate(&ca))).client_cert(own).build();
        ureq::Agent::config_builder()
            .proxy(None)
            .https_only(true)
            .tls_config(tls)
            .build()
            .new_agent()
            .get(&broker.http)
            .call()
            .is_ok()
    };
    assert!(
        is_served(Some(ClientCert::new_with_certs(
            &certificate(&client),
            PrivateKey::from_pem(&client).expect("a key")
        ))) && !is_served(None)
    );
    broker.wait_for_log("User:CN=");
}

#[test]
fn one_user_cannot_load_all_queues() {
    // This memory budget allows 512 share-partitions (queues) to be loaded at once.
    let (broker, endpoints) = start(&[
        "http.listen=127.0.0.1:0",
        "queued.max.request.bytes=16777216",
        "socket.request.max.bytes=4194304",
    ]);
    run_ok(&endpoints.open, "topic create wide --partitions 530");
    run_ok(&endpoints.open, "topic create narrow --partitions 1");
    for (user, topic) in [("ann", "wide"), ("bob", "narrow")] {
        run_ok(&endpoints.open, &format!("user create {user}"));
        for right in
            [format!("read topic:{topic}"), format!("write topic:{topic}"), format!("read group:{user}")]
        {
            run_ok(&endpoints.open, &format!("acl create {user} {right}"));
        }
        let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{PASSWORD}")));
        let call = |line: String, body: String| {
            send(&broker.http, &line, &[("Authorization", &basic)], body.as_bytes())
        };
        let job = json!({"records": [{"value": "job", "partition": 0}]});
        assert_eq!(call(format!("POST /v1/topics/{topic}/records"), job.to_string()).0, 200);
        let (_, received) =
            call(format!("POST /v1/queues/{user}/receive?topic={topic}&wait=20"), String::new());
        assert_eq!(received["records"][0]["value"], "job", "{user}: {received}");
    }
}

#[test]
fn a_connection_that_does_not_authenticate_is_closed() {
    use std::io::{Read, Write};
    let (broker, _) = start(&["http.listen=127.0.0.1:0"]);
    for method in ["GET", "OPTIONS"] {
        let mut stream =
            std::net::TcpStream::connect(broker.http.trim_start_matches("http://")).expect("a connection");
        write!(stream, "{method} /v1/topics HTTP/1.1\r\nHost: localhost\r\n\r\n").expect("a request");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        assert!(response.contains("connection: close"), "{response}");
    }
}

#[test]
fn jobs_and_keys_respect_acls() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
    for line in ["user create ann", "topic create q -c jobs.enable=true", "acl create ann describe topic:q"] {
        run_ok(&endpoints.open, line);
    }
    let ann = format!("Basic {}", BASE64_STANDARD.encode(format!("ann:{PASSWORD}")));
    let call = |line: &str, body: &str| send(&broker.http, line, &[("Authorization", &ann)], body.as_bytes());
    let steps: [(&str, &[&str]); 3] = [
        ("write topic:q", &["POST /v1/jobs/q?id=a", "PUT /v1/jobs/q/schedules/s"]),
        (
            "read topic:q",
            &[
                "GET /v1/jobs/q/a",
                "GET /v1/jobs/q",
                "GET /v1/jobs/q/schedules",
                "GET /v1/topics/q/records?key=a",
                "POST /v1/jobs/q?id=b&wait=1ms",
                "DELETE /v1/jobs/q/a",
                "POST /v1/jobs/q/a/retry",
            ],
        ),
        ("read group:q", &["POST /v1/queues/q/receive", "POST /v1/queues/q/purge"]),
    ];
    let body = |line: &str| if line.starts_with("PUT") { r#"{"cron": "* * * * * *"}"# } else { "" };
    for (at, (right, lines)) in steps.into_iter().enumerate() {
        for line in steps[at..].iter().flat_map(|(_, lines)| *lines) {
            assert_eq!(call(line, body(line)).0, 403, "{line}");
        }
        run_ok(&endpoints.open, &format!("acl create ann {right}"));
        for line in lines.iter() {
            assert!([200, 201].contains(&call(line, body(line)).0), "{line}");
        }
        if at == 0 {
            assert_eq!(
                call("POST /v1/jobs/q?id=a", ""),
                (200, json!({"id": "a"})),
                "the job is not revealed"
            );
        }
    }
    assert_eq!([call("POST /v1/jobs/other", "").0, call("PUT /v1/queues/q", "").0], [403; 2]);
    let secret = format!("-X user=ann -X password={PASSWORD}");
    assert!(
        run_ok(&endpoints.open, &format!("job list -O name --url {} {secret}", broker.http)).contains('q')
    );
    run_ok(&endpoints.open, "user delete ann --yes");
    broker.wait_for_log("the user who created the schedule no longer exists");
}
