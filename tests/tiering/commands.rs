//! `alluvium tier`, its routes, and the health signals of a bucket.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::Stdio,
};

use serde_json::{Value, json};

use super::{
    harness::Tiered,
    operator::{MANUAL_UPLOADS, fails, row},
};
use crate::{
    mirrors::site::Node,
    support::{
        broker::http_get,
        cluster::StopMode,
        http::{ok, send_json},
        wait::{eventually, wait_for},
    },
};

#[test]
fn a_flush_uploads_all_but_open_transactions_and_a_verification_replaces_a_corrupt_object() {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    tiered.ok("topic create t open -p 1");
    tiered.ok("topic create private -c remote.storage.enable=false");
    tiered.append("t", 0..20, 1000);
    tiered.commit("g", "t", 7);
    let mut producer = tiered.producer("p");
    assert_eq!(tiered.write_in(&mut producer, "open", "a"), 0);
    assert!(row(&tiered, "tier flush t", "__consumer_offsets")["uploaded_end"].as_i64() > Some(0));
    let status = row(&tiered, "tier status t", "t");
    let fields = ["state", "uploaded_end", "pending_bytes", "objects"].map(|it| &status[it]);
    assert_eq!(json!(fields), json!(["tiered", 20, 0, 1]));
    assert_eq!(status["remote_bytes"], tiered.node(0).metric(r#"alluvium_tier_remote_bytes{topic="t"}"#));
    fails(&tiered, "tier flush", 6, "open-0: an open transaction holds back 1 offset");
    fails(&tiered, "tier flush private", 2, "is not uploaded");
    fails(&tiered, "tier status absent", 3, "no topic 'absent'");
    tiered.end(&producer, true);
    tiered.wait_until_stable("open");
    for format in ["table", "wide", "json", "jsonl", "csv", "name"] {
        for command in ["flush", "status", "verify"] {
            assert!(
                tiered.ok(&format!("tier {command} -O {format}")).contains("open"),
                "{command} as {format}"
            );
        }
    }

    let object = tiered.objects("t").remove(0);
    let mut bytes = fs::read(&object).expect("an object");
    bytes[5000] ^= 1;
    fs::write(&object, bytes).expect("an object");
    fails(&tiered, "tier verify --records", 6, "were uploaded again");
    assert_eq!(tiered.json("tier reset")["data"], json!([]));
    tiered.ok("tier verify --records");
}

#[test]
fn a_broker_without_a_bucket_says_so_and_has_no_tier_metrics() {
    let node = Node::start(&[]);
    for line in ["tier status", "tier flush", "tier verify", "tier reset --yes"] {
        fails(&node, line, 2, "has no bucket");
    }
    fails(&node, "restore", 2, "--from");
    assert!(!http_get(&node.broker.admin, "/metrics").contains("alluvium_tier_"));
    assert!(ok(&node.urls[0], "GET /v1/stats/cluster", Value::Null).get("has_bucket").is_none());
    for (body, words) in [(json!({"dry_run": true}), "only a reset"), (json!({"id": "1"}), "UUID")] {
        let (status, response) = send_json(&node.urls[0], "POST /v1/tier/flush", body);
        assert!(status == 400 && response.to_string().contains(words), "{response}");
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_outage_fails_the_health_check_but_no_probe_or_rolling_restart() {
    let mut tiered = Tiered::three_nodes(&["controlled.shutdown.max.wait.ms=600000"]);
    tiered.create_released("t", 10, 10);
    tiered.begin_outage();
    tiered.append("t", 10..20, 10);
    fails(&tiered, "tier flush", 1, "t-0: ");
    eventually("the health check fails", || {
        let ran = tiered.run("cluster health");
        ran.code == Some(6) && (ran.stdout + &ran.stderr).contains("alluvium tier status")
    });
    eventually("the metrics show it", || tiered.node(1).metric("alluvium_tier_bucket_up") == 0);
    fails(&tiered, "tier status", 6, "node 2: ");
    for at in 0..3 {
        tiered.stop(at, StopMode::Stopped);
        tiered.start_all();
        for probe in ["/livez", "/readyz", "/readyz?caught-up=1", "/readyz?strict=1"] {
            let admin = format!("http://{}", tiered.node(at).admin);
            eventually(probe, || send_json(&admin, &format!("GET {probe}"), Value::Null).0 == 200);
        }
    }
    tiered.end_outage();
    tiered.wait_until_uploaded("t", 20);
    tiered.ok("cluster health --wait");
    eventually("the status has no problem", || tiered.run("tier status").success);
}

#[test]
#[ignore = ".ci/run cluster"]
fn sizes_in_the_bucket_are_unknown_after_a_restart_during_an_outage() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 10);
    tiered.begin_outage();
    tiered.stop(0, StopMode::Killed);
    tiered.start_all();

    let status = wait_for(|| {
        let document: Value = serde_json::from_str(&tiered.run("tier status t -O json").stdout).ok()?;
        let partition = document["data"][0].clone();
        (partition["high_watermark"] == 10).then_some(partition)
    });
    let fields = ["uploaded_end", "objects", "remote_bytes", "pending_bytes"].map(|field| &status[field]);
    assert_eq!(json!(fields), json!([null, null, null, null]), "{status}");

    let metrics = http_get(&tiered.node(0).admin, "/metrics");
    assert!(metrics.contains(r#"alluvium_tier_pending_seconds{topic="t"}"#), "{metrics}");
    for name in ["alluvium_tier_remote_bytes", "alluvium_tier_pending_bytes"] {
        assert!(!metrics.contains(&format!(r#"{name}{{topic="t"}}"#)), "{metrics}");
    }
    tiered.end_outage();
}

#[test]
#[ignore = ".ci/run long"]
fn every_one_of_many_partitions_is_reported_also_without_a_leader() {
    const PARTITIONS: usize = 2100;
    let mut tiered = Tiered::three_nodes(&[MANUAL_UPLOADS]);
    tiered.ok(&format!("topic create t -p {PARTITIONS} --replication-factor 1"));
    let counts = |tiered: &Tiered, line: &str| {
        let document: Value =
            serde_json::from_str(&tiered.run(&format!("{line} -O json")).stdout).expect("JSON");
        ["data", "errors"].map(|it| document[it].as_array().map_or(0, Vec::len))
    };
    for line in ["tier flush t", "tier verify t", "tier status t"] {
        assert_eq!(counts(&tiered, line), [PARTITIONS, 0], "{line}");
    }
    tiered.stop(tiered.leader_at("t"), StopMode::Killed);
    eventually("the leader is known to be down", || row(&tiered, "tier status", "t")["leader"].is_null());
    assert_eq!(counts(&tiered, "tier status t"), [PARTITIONS, 2]);
    fails(&tiered, "tier status", 6, "no report: it is down");
    let [verified, failed] = counts(&tiered, "tier verify t --timeout 1s");
    assert!(verified > 0 && failed > 0 && verified + failed == PARTITIONS, "{verified} and {failed}");
}

#[test]
#[ignore = ".ci/run long"]
fn a_flush_outlasts_its_requests_and_its_leader() {
    let mut tiered =
        Tiered::three_nodes(&[MANUAL_UPLOADS, "remote.log.manager.copy.max.bytes.per.second=100000"]);
    tiered.ok("topic create t u v w x y -p 1");
    tiered.ok("tier flush");
    for topic in ["t", "u", "v", "w", "x", "y"] {
        tiered.append(topic, 0..60, 10_000);
    }
    let first = ok(&tiered.urls[0], "POST /v1/tier/flush", json!({}));
    assert_eq!(first["done"], false, "{first}");
    tiered.stop(0, StopMode::Killed);
    wait_for(|| {
        let next = ok(&tiered.urls[0], "POST /v1/tier/flush", json!({"id": first["id"]}));
        let flushed = next["results"].as_array()?.iter().filter(|it| it["outcome"]["uploaded_end"] == 60);
        (flushed.count() == 6).then_some(())
    });
    tiered.append("t", 60..180, 10_000);
    tiered.ok("tier flush");
    // The throttle delays this object by the 12 s that the previous one was worth.
    tiered.append("t", 180..190, 10);
    assert_eq!(row(&tiered, "tier flush --timeout 2s", "t")["uploaded_end"], 190);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_bounded_consume_outlasts_an_outage() {
    let tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 3, 1);
    tiered.begin_outage();
    let mut command = tiered.command("consume t --offset start --exit --format %o");
    let mut consumer = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("a process");
    let mut lines = BufReader::new(consumer.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    let has_warned = lines.any(|it| it.contains("alluvium tier status"));
    tiered.end_outage();
    let output = consumer.wait_with_output().expect("its output");
    assert!(has_warned && output.status.success() && output.stdout == b"012", "{output:?}");
}
