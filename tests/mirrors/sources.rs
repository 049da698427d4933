//! Sources that are secured, hung, or send what cannot be stored.

use std::fs;

use bytes::Bytes;
use log_store::batch::BatchBuilder;
use serde_json::json;

use super::{batch_with, scripted::Scripted, site::Node};
use crate::{
    security::tls::certificates,
    support::{http::ok, ports::free_addresses, toolchain::run_checked, wait::eventually},
};

/// A message in format 1, without a key. It is shorter than the header of a batch.
fn old_message(offset: i64) -> Bytes {
    let body = [&[1, 0][..], &[0; 8], &[0xff; 4], &[0, 0, 0, 1], b"x"].concat();
    let length = body.len() as u32 + 4;
    [&offset.to_be_bytes()[..], &length.to_be_bytes(), &crc32fast::hash(&body).to_be_bytes(), &body]
        .concat()
        .into()
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_bad_partition_fails_with_its_reason_and_stops_no_other() {
    let source = Scripted::start();
    let target = Node::start(&["wal.file.bytes=1048576"]);
    let intact = {
        let mut script = source.script();
        script.topic("old").write("a").skip(1).batches.push((2, old_message(1)));
        script.topic("oversized").write("a").write(&"x".repeat(2 << 20));
        script.topic("denied").write("a").error_code = 29;
        script.topic("throttled").write("a").is_throttled = true;
        script.topic("beyond").start_at(1 << 47).write("a");
        script.topic("healthy").write("a").committed = Some(1);
        let stored = &mut script.topic("corrupt").write("a").write("b").batches[1].1;
        let mut flipped = stored.to_vec();
        *flipped.last_mut().expect("a byte") ^= 1;
        std::mem::replace(stored, flipped.into())
    };
    target.mirror(&source);
    for (topic, words) in [
        ("corrupt", "CRC"),
        ("old", "format"),
        ("oversized", "wal.file.bytes"),
        ("denied", "not authorized"),
        ("beyond", ""),
    ] {
        target.wait_for_problem(topic, "failed", words);
    }
    assert_eq!(target.run("mirror status").code, Some(6));
    source.script().topic("healthy").write("b");
    eventually("the healthy topic is copied", || target.read("healthy") == source.read("healthy"));
    // A throttled response does not confirm that the source has no more records.
    target.wait_for_topic("healthy", |it| {
        it["lag"].is_null() && it["lag_at_least"] == 0 && it["problems"][0].is_null()
    });
    target.wait_for_offset("g", "healthy", 1);
    eventually("the mirror has fetched again", || source.script().throttled_fetches > 5);
    assert_eq!(target.read("throttled").end, 0, "an empty response is no hole");
    for topic in ["corrupt", "old", "oversized"] {
        assert!(target.read(topic).end <= 1, "{topic}");
    }

    source.script().topic("corrupt").batches[1].1 = intact;
    source.script().topic("denied").error_code = 0;
    source.script().topic("throttled").is_throttled = false;
    for topic in ["corrupt", "denied", "throttled", "healthy"] {
        target.wait_for_copy(&source, topic, 1);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_hung_source_stops_neither_another_mirror_nor_its_own_failover() {
    let hung = Scripted::start();
    let healthy = Node::start(&[]);
    let target = Node::start(&[]);
    hung.script().topic("stuck").write("a");
    healthy.ok("topic create flowing");
    target.mirror(&hung);
    target.ok(&format!("mirror create other --from {}", healthy.bootstrap()));
    target.wait_for_copy(&hung, "stuck", 1);
    eventually("both sources are up", || target.metric("source_up") == Some(2.0));

    hung.script().is_hung = true;
    target.wait_for_problem("stuck", "retrying", "");
    healthy.write("flowing", "a b");
    healthy.commit("readers", "flowing", 2);
    target.wait_for_offset("readers", "flowing", 2);
    assert!(target.read("flowing") == healthy.read("flowing"));
    target.wait_for_problem("stuck", "failed", "");
    target.wait_for_status(|it| it["source_error"].is_string());
    assert_eq!(target.metric("source_up"), Some(1.0));
    target.fail_over();
    assert_eq!(target.write("stuck", "ours"), 1);
}

/// The budget has room for the state of 262,144 producers.
#[test]
#[ignore = ".ci/run long"]
fn copied_producer_ids_do_not_lock_out_local_producers() {
    const PRODUCERS: i64 = 300_000;
    let source = Scripted::start();
    let target = Node::start(&["queued.max.request.bytes=16777216", "socket.request.max.bytes=4194304"]);
    let first_batch = |producer| batch_with(BatchBuilder::default().producer(producer, 0, 0), "x");
    for producer in 0..PRODUCERS {
        source.script().topic("t").append(first_batch(producer));
    }
    target.ok("topic create local");
    target.mirror(&source);
    for left in [PRODUCERS / 3 * 2, PRODUCERS / 3, 0] {
        target.wait_for_topic("t", |it| it["lag"].as_i64().is_some_and(|lag| lag <= left));
    }
    eventually("a new producer is admitted", || target.produce("local", 0, &first_batch(PRODUCERS)).0 == 0);
    target.wait_for_copy(&source, "t", 1);
}

#[test]
#[ignore = ".ci/run cluster"]
fn tls_and_scram_come_from_client_properties_and_a_password_can_change() {
    let (_folder, certs) = certificates();
    let secured = free_addresses(1).remove(0);
    let keystore = format!("ssl.keystore.location={certs}/broker.pem");
    let settings = [
        &keystore,
        "http.listener.name=PLAINTEXT",
        "authorizer.class.name=StandardAuthorizer",
        "super.users=User:ANONYMOUS",
    ];
    let mut source = Node::start_with(None, &format!(",SASL_SSL://{secured}"), &settings);
    let target = Node::start(&[]);
    run_checked(&mut source.command("user create ann"), "first-canary");
    // The mirror needs no permission to write.
    source.ok("acl create ann read,describe,describe-configs topic:*");
    source.ok("acl create ann describe group:* cluster");
    source.ok("topic create t");
    source.write("t", "a");
    source.commit("g", "t", 1);
    let create = |password: &str| {
        let properties = format!(
            "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\n\
             sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \\\n  \
             username=\"ann\" password=\"{password}\";\n\
             ssl.truststore.type=PEM\nssl.truststore.location={certs}/ca.pem\n"
        );
        fs::write(format!("{certs}/client.properties"), properties).expect("a file");
        target.run(&format!("mirror create m --from {secured} --source-config {certs}/client.properties"))
    };
    let rejected = create("wrong-canary");
    assert!(!rejected.success && !rejected.stderr.contains("canary"), "{}", rejected.stderr);
    let created = create("first-canary");
    assert!(created.success, "{}", created.stderr);
    fs::remove_file(format!("{certs}/ca.pem")).expect("the broker does not need the file");
    target.wait_for_copy(&source, "t", 1);
    target.wait_for_offset("g", "t", 1);

    run_checked(&mut source.command("user create ann --replace"), "second-canary");
    source.restart();
    source.write("t", "b");
    let status = target.wait_for_status(|it| {
        it["source_error"].as_str().is_some_and(|it| it.to_lowercase().contains("authentication"))
    });
    assert_eq!(target.read("t").end, 1);
    ok(&target.urls[0], "PATCH /v1/mirrors/m", json!({"settings": {"sasl.password": "second-canary"}}));
    target.wait_for_copy(&source, "t", 1);
    assert!(!status.to_string().contains("canary") && !target.broker.log().contains("canary"));
}
