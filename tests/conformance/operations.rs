//! Metrics, health checks and graceful shutdown.

use std::{
    collections::HashMap,
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use alluvium::protocol::{
    encode_request,
    messages::{
        create_topics::CreateTopicsRequest,
        fetch::FetchRequest,
        metadata::MetadataRequest,
        offset_commit::{OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        produce::ProduceRequest,
    },
};

use super::{
    groups::{commit_offset, find_coordinator, join, member_id},
    requests::{
        batch, begin_slow_sync, create, fetch_all, fetch_from, named, new_topic, produce, produce_to,
    },
};
use crate::support::{
    broker::{Broker, http_get, try_http_get},
    wait::{DEADLINE, eventually},
    wire::Wire,
};

/// The metric families that dashboards and alerts use exist and match the log's state.
#[test]
fn metrics_match_the_log() {
    let broker = Broker::ephemeral_with(&["--set", "metrics.partition.level=all"]);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "orders", 2, &[]);
    let records = batch(&["a", "b", "c"]);
    let size = records.len();
    assert_eq!(produce(&mut wire, 9, "orders", id, 1, records).error_code, 0);
    wire.call(&fetch_from(id, 1, 0, 0), 13);
    let text = http_get(&broker.admin, "/metrics");
    for line in [
        "kafka_brokers 1".to_owned(),
        format!("kafka_broker_info{{id=\"1\",address=\"{}\"}} 1", broker.bootstrap),
        "kafka_topic_partitions{topic=\"orders\"} 2".to_owned(),
        "kafka_topic_partition_current_offset{topic=\"orders\",partition=\"1\"} 3".to_owned(),
        "kafka_topic_partition_current_offset{topic=\"orders\",partition=\"0\"} 0".to_owned(),
        "kafka_topic_partition_oldest_offset{topic=\"orders\",partition=\"1\"} 0".to_owned(),
        "kafka_topic_partition_leader{topic=\"orders\",partition=\"1\"} 1".to_owned(),
        "kafka_topic_partition_leader_is_preferred{topic=\"orders\",partition=\"1\"} 1".to_owned(),
        "kafka_topic_partition_replicas{topic=\"orders\",partition=\"1\"} 1".to_owned(),
        "kafka_topic_partition_in_sync_replica{topic=\"orders\",partition=\"1\"} 1".to_owned(),
        "kafka_topic_partition_under_replicated_partition{topic=\"orders\",partition=\"1\"} 0".to_owned(),
        "kafka_server_brokertopicmetrics_messagesin_total{topic=\"orders\"} 3".to_owned(),
        format!("kafka_server_brokertopicmetrics_bytesin_total{{topic=\"orders\"}} {size}"),
        format!("kafka_server_brokertopicmetrics_bytesout_total{{topic=\"orders\"}} {size}"),
        "kafka_cluster_partition_underminisr{topic=\"orders\"} 0".to_owned(),
        "kafka_cluster_partition_atminisr{topic=\"orders\"} 2".to_owned(),
        "kafka_controller_kafkacontroller_offlinepartitionscount 0".to_owned(),
        "kafka_server_replicamanager_underreplicatedpartitions 0".to_owned(),
        "kafka_server_raftmetrics_current_leader 1".to_owned(),
        "kafka_controller_controllerstats_uncleanleaderelections_total 0".to_owned(),
        "kafka_server_replicamanager_underminisrpartitioncount 0".to_owned(),
        "kafka_log_logmanager_offlinelogdirectorycount 0".to_owned(),
        "alluvium_request_seconds_count{api=\"Produce\",phase=\"local\"} 1".to_owned(),
        format!(
            "alluvium_build_info{{commit=\"{}\",version=\"{}\"}} 1",
            env!("BUILT_FROM_COMMIT"),
            env!("CARGO_PKG_VERSION")
        ),
    ] {
        assert!(text.lines().any(|known| known == line), "{line} is not in:\n{text}");
    }
    for name in [
        "kafka_network_socketserver_networkprocessoravgidle_percent ",
        "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent ",
    ] {
        let idle = text.lines().find_map(|line| line.strip_prefix(name)).expect("it");
        assert!((0.0..=1.0).contains(&idle.parse::<f64>().expect("a number")), "{idle}");
    }
    let syncs =
        text.lines().find_map(|line| line.strip_prefix("alluvium_fsync_seconds_count ")).expect("syncs");
    assert!(syncs.parse::<u64>().expect("a number") > 0);
    for name in [
        "process_resident_memory_bytes",
        "process_open_fds",
        "alluvium_received_bytes_total",
        "alluvium_append_bytes_total",
        "alluvium_storage_free_bytes",
        "kafka_server_raftmetrics_commit_latency_avg",
    ] {
        assert!(text.contains(name), "{name}");
    }
    let disk_bytes = text.contains("kafka_server_kafkaserver_linux_disk_write_bytes");
    assert_eq!(disk_bytes, !log_store::sys::IS_PORTABLE);
}

/// The metrics count each request once in each phase, labeled with the request's API. Time must go to the right phase.
/// A long poll spends its time in the handler, while the next request on the same connection spends that time in the
/// queue.
#[test]
fn requests_are_timed_by_api_and_phase() {
    const WAIT: Duration = Duration::from_millis(300);
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "timed", 1, &[]);
    assert_eq!(produce(&mut wire, 9, "timed", id, 0, batch(&["a"])).error_code, 0);
    let poll = fetch_from(id, 0, 1, WAIT.as_millis() as i32);
    let frames =
        [encode_request(&poll, 13, 1, &"t".into()), encode_request(&named(&["timed"]), 12, 2, &"t".into())];
    wire.raw(&frames.concat());
    wire.receive::<FetchRequest>(13, 1);
    wire.receive::<MetadataRequest>(12, 2);
    // Once this response arrives, the metrics of the connection's earlier requests have been recorded.
    assert_eq!(produce(&mut wire, 9, "timed", id, 0, batch(&["b"])).error_code, 0);
    let text = http_get(&broker.admin, "/metrics");
    let value = |what: &str, api: &str, phase: &str| -> f64 {
        let name = format!("alluvium_request_seconds_{what}{{api=\"{api}\",phase=\"{phase}\"}} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&name));
        value.unwrap_or_else(|| panic!("no {name}in:\n{text}")).parse().expect("a number")
    };
    for phase in ["queue", "local", "send"] {
        for api in ["CreateTopics", "Fetch", "Metadata"] {
            assert_eq!(value("count", api, phase), 1.0, "{api} {phase}");
        }
        assert_eq!(value("count", "ListOffsets", phase), 0.0, "{phase}");
    }
    assert_eq!(["queue", "local", "remote"].map(|phase| value("count", "Produce", phase)), [2.0; 3]);
    let longest = [("Fetch", "local"), ("Fetch", "remote"), ("Metadata", "queue")];
    for (api, phase) in longest {
        assert!(value("sum", api, phase) > 0.9 * WAIT.as_secs_f64(), "{api} {phase}: {text}");
    }
}

/// kafka_exporter dashboards use metric series per partition and per (group, partition). The broker exports these
/// series unless they are disabled. If their number would exceed `metrics.partition.series.max`, the broker omits whole
/// topics. Another metric counts the omitted series.
#[test]
fn metrics_of_partitions_have_a_bound() {
    const OFFSETS_TOPIC: usize = 10 * 8;
    let few = "metrics.partition.series.max=20";
    for (set, by_partition, left_out) in [
        ("log.level=info", true, Some(0)),
        ("metrics.partition.level=leaders", true, None),
        ("metrics.partition.level=off", false, None),
        (few, true, Some(OFFSETS_TOPIC)),
        ("metrics.partition.series.max=1", false, Some(OFFSETS_TOPIC + 2 * 8 + 2)),
    ] {
        let broker = Broker::ephemeral_with(&["--set", "offsets.topic.num.partitions=10", "--set", set]);
        let mut wire = Wire::open(&broker.bootstrap);
        let id = create(&mut wire, "counted", 2, &[]);
        assert_eq!(produce(&mut wire, 9, "counted", id, 1, batch(&["a", "b", "c"])).error_code, 0);
        let partitions = vec![OffsetCommitRequestPartition {
            partition_index: 1,
            committed_offset: 1,
            ..OffsetCommitRequestPartition::default()
        }];
        let commit = OffsetCommitRequest {
            group_id: "readers".into(),
            generation_id_or_member_epoch: -1,
            topics: vec![OffsetCommitRequestTopic {
                name: "counted".into(),
                partitions,
                ..Default::default()
            }],
            ..OffsetCommitRequest::default()
        };
        find_coordinator(&mut wire, "readers");
        assert_eq!(wire.call(&commit, 8).topics[0].partitions[0].error_code, 0);
        let text = http_get(&broker.admin, "/metrics");
        for line in [
            "kafka_topic_partitions{topic=\"counted\"} 2",
            "kafka_server_brokertopicmetrics_messagesin_total{topic=\"counted\"} 3",
            "kafka_consumergroup_lag_sum{consumergroup=\"readers\",topic=\"counted\"} 2",
            "alluvium_consumer_group_lag_max{group=\"readers\"} 2",
        ] {
            assert!(text.lines().any(|known| known == line), "{set}: {line} is not in:\n{text}");
        }
        for line in [
            "kafka_topic_partition_current_offset{topic=\"counted\",partition=\"1\"} 3",
            "kafka_consumergroup_current_offset{consumergroup=\"readers\",topic=\"counted\",partition=\"1\"} 1",
            "kafka_consumergroup_lag{consumergroup=\"readers\",topic=\"counted\",partition=\"1\"} 2",
        ] {
            assert_eq!(text.lines().any(|known| known == line), by_partition, "{set}: {line} in:\n{text}");
        }
        assert_eq!(text.contains(",partition=\""), by_partition, "{set}:\n{text}");
        let has_internal = text.contains("{topic=\"__consumer_offsets\",partition=\"");
        assert_eq!(has_internal, by_partition && set != few, "{set}:\n{text}");
        let reported = text.lines().find_map(|line| line.strip_prefix("alluvium_metrics_series_left_out "));
        assert_eq!(reported.map(|reported| reported.parse().expect("a number")), left_out, "{set}");
    }
}

/// Lag comes from a consistent reading of the committed and end offsets. It is never negative under load, and is exact
/// when idle.
#[test]
fn lag_metric_is_never_negative() {
    let broker = Broker::ephemeral_with(&[
        "--set",
        "offsets.topic.num.partitions=2",
        "--set",
        "metrics.partition.level=all",
    ]);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "read", 1, &[]);
    find_coordinator(&mut wire, "readers");
    assert_eq!(commit_offset(&mut wire, "readers", "read", 0), 0);
    let scrape = || -> HashMap<String, i64> {
        let text = http_get(&broker.admin, "/metrics");
        let lines = text.lines().filter(|line| line.contains("\"readers\""));
        let samples = lines.filter_map(|line| line.rsplit_once(' '));
        samples.map(|(name, value)| (name.to_owned(), value.parse().expect("a number"))).collect()
    };
    let labels = "consumergroup=\"readers\",topic=\"read\"";
    let reported = |samples: &HashMap<String, i64>| {
        [
            format!("kafka_consumergroup_current_offset{{{labels},partition=\"0\"}}"),
            format!("kafka_consumergroup_lag{{{labels},partition=\"0\"}}"),
            format!("kafka_consumergroup_current_offset_sum{{{labels}}}"),
            format!("kafka_consumergroup_lag_sum{{{labels}}}"),
            "alluvium_consumer_group_lag_max{group=\"readers\"}".to_owned(),
            "alluvium_consumer_group_lag_sum{group=\"readers\"}".to_owned(),
        ]
        .map(|name| *samples.get(&name).unwrap_or_else(|| panic!("{name} is not in {samples:?}")))
    };
    let bootstrap = broker.bootstrap.as_str();
    std::thread::scope(|threads| {
        let reading = threads.spawn(move || {
            let mut wire = Wire::open(bootstrap);
            for _ in 0..300 {
                let response = produce(&mut wire, 9, "read", id, 0, batch(&["a", "b"]));
                // Commit the offset just past the new batch, as a consumer that is caught up would.
                assert_eq!(commit_offset(&mut wire, "readers", "read", response.base_offset + 2), 0);
            }
        });
        while !reading.is_finished() {
            let samples = reported(&scrape());
            assert!(samples.iter().all(|value| *value >= 0), "{samples:?}");
        }
    });
    assert_eq!(reported(&scrape()), [600, 0, 600, 0, 0, 0]);
    assert_eq!(commit_offset(&mut wire, "readers", "read", 590), 0);
    assert_eq!(reported(&scrape()), [590, 10, 590, 10, 10, 10]);
    let begun = Instant::now();
    while scrape()["alluvium_consumer_group_lag_seconds{group=\"readers\"}"] < 1 {
        assert!(begun.elapsed() < DEADLINE, "the lag in seconds does not grow");
        std::thread::sleep(Duration::from_millis(100));
    }
    let members = || scrape().get("kafka_consumergroup_members{consumergroup=\"readers\"}").copied();
    assert_eq!(members(), Some(0));
    let id = member_id(&mut wire, "readers");
    assert_eq!(wire.call(&join("readers", &id, &["p"]), 9).error_code, 0);
    assert_eq!(members(), Some(1));
    let events = http_get(&broker.admin, "/events");
    let reported = events.lines().find(|line| line.contains(r#""group":"readers""#)).expect("a rebalance");
    assert!(reported.contains(&format!("member {id} joined")), "{events}");
}

#[test]
fn health_endpoints_succeed_after_startup() {
    let broker = Broker::ephemeral();
    for (path, words) in [("/livez", "ok"), ("/readyz", "ready"), ("/healthz", "\"healthy\":true")] {
        let text = http_get(&broker.admin, path);
        assert!(text.starts_with("HTTP/1.1 200") && text.contains(words), "{path}: {text}");
    }
    assert!(http_get(&broker.admin, "/nothing").starts_with("HTTP/1.1 404"));
}

/// A starting broker is live but not ready. The admin port is served before the data directory is read.
#[test]
fn a_starting_broker_is_live_but_not_ready() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &[]);
    broker.terminate();
    assert!(broker.wait().success());
    // Block startup by replacing `meta.toml` with a FIFO that has no writer.
    let meta = data.path().join("meta.toml");
    std::fs::remove_file(&meta).expect("removing the identity");
    assert!(Command::new("mkfifo").arg(&meta).status().expect("mkfifo").success());
    let starting = Starting::on(data.path());
    let deadline = Instant::now() + DEADLINE;
    while TcpStream::connect(&starting.admin).is_err() {
        assert!(Instant::now() < deadline, "the admin port is not served");
        std::thread::sleep(Duration::from_millis(5));
    }
    for (path, code, words) in [
        ("/livez", 200, "ok\n"),
        ("/readyz", 503, "starting\n"),
        ("/healthz", 503, "\"check\":\"recovery\",\"ok\":false,\"reason\":\"not begun\""),
        ("/metrics", 503, "the broker is starting\n"),
    ] {
        assert_http_response(path, &http_get(&starting.admin, path), code, words);
    }
}

fn assert_http_response(path: &str, text: &str, code: u16, words: &str) {
    assert!(text.starts_with(&format!("HTTP/1.1 {code} ")) && text.contains(words), "{path}: {text}");
}

/// A server spawned without waiting for readiness. It is killed on drop.
struct Starting {
    child: Child,
    admin: String,
}

impl Starting {
    fn on(data: &Path) -> Self {
        // The test needs the admin address during startup, but the server prints its addresses only afterwards. So use
        // a fixed port, on a loopback address derived from this process's PID.
        let [.., a, b, c] = std::process::id().to_be_bytes();
        let admin = format!("127.{}.{b}.{}:9644", a | 0x80, c.clamp(1, 254));
        let child = Command::new(env!("CARGO_BIN_EXE_alluvium"))
            .args(["server", "--port", "0", "--admin-listen", &admin, "--data-dir"])
            .arg(data)
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("starting alluvium");
        Self { child, admin }
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// On SIGTERM, the broker completes long polls and exits with status 0. The next start needs no recovery, unlike a
/// start after a kill.
#[test]
fn shutdown_completes_pending_fetches() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &["--set=node.threads=1"]);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "stopping", 1, &[]);
    assert_eq!(produce(&mut wire, 9, "stopping", id, 0, batch(&["kept"])).error_code, 0);
    let correlation = wire.send(&fetch_from(id, 0, 1, 25_000), 13);
    // Complete a round trip on a second connection, so that the long-poll fetch above has been read before SIGTERM.
    // That holds only if one thread serves both.
    Wire::open(&broker.bootstrap).call(&fetch_from(id, 0, 0, 0), 13);
    broker.terminate();
    wire.receive::<FetchRequest>(13, correlation);
    assert!(broker.wait().success());
    let mut again = Broker::on(data.path(), &[]);
    let mut wire = Wire::open(&again.bootstrap);
    assert_eq!(super::batches::values(&fetch_all(&mut wire, id, 0)), ["kept"]);
    let reads_rounds = |broker: &Broker| {
        broker.wait_for_log(" ready ");
        broker.log().contains("recovery: reading the write-ahead log")
    };
    assert!(!reads_rounds(&again), "{}", again.log());
    assert_eq!(produce(&mut wire, 9, "stopping", id, 0, batch(&["kept, too"])).error_code, 0);
    again.kill();
    let again = Broker::on(data.path(), &[]);
    assert!(reads_rounds(&again), "{}", again.log());
    let mut wire = Wire::open(&again.bootstrap);
    assert_eq!(super::batches::values(&fetch_all(&mut wire, id, 0)), ["kept", "kept, too"]);
}

/// On SIGTERM during a slow fsync, a pending produce still succeeds and is durable. Meanwhile the broker reports itself
/// as live, stopping and not ready.
#[test]
fn shutdown_completes_pending_writes() {
    // The test must observe the shutdown while the slow fsync is still running. A slow machine may miss that window, so
    // retry.
    assert!(
        (0..10).any(|_| stopped_in_a_slow_sync()),
        "this machine is too slow to observe the intermediate state"
    );
}

/// During a slow fsync, a produce times out, but Metadata and Fetch do not wait for the fsync.
#[test]
fn a_slow_disk_holds_up_only_writes() {
    let responds_meanwhile = |_| {
        let data = tempfile::tempdir().expect("a data directory");
        let broker = Broker::on(data.path(), &["--simulate-power-cuts", "slow-sync=60"]);
        let (mut writer, mut reader) = (Wire::open(&broker.bootstrap), Wire::open(&broker.bootstrap));
        let id = create(&mut writer, "slow", 1, &[]);
        begin_slow_sync(&mut writer, "slow", id);
        writer.send(&produce_to("slow", id, 0, batch(&["waits"])), 9);
        let partition = super::requests::describe(&mut reader, "slow").partitions.remove(0);
        assert_eq!((partition.error_code, partition.leader_id), (0, partition.replica_nodes[0]));
        assert_eq!(super::requests::fetch_all(&mut reader, id, 0).error_code, 0);
        !writer.is_readable()
    };
    assert!((0..10).any(responds_meanwhile), "the sync always ended first");
}

fn stopped_in_a_slow_sync() -> bool {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &["--simulate-power-cuts", "slow-sync=60"]);
    let (mut wire, mut other) = (Wire::open(&broker.bootstrap), Wire::open(&broker.bootstrap));
    let id = create(&mut wire, "slow", 1, &[]);
    begin_slow_sync(&mut other, "slow", id);
    let started = || {
        let metrics = http_get(&broker.admin, "/metrics");
        let name = r#"alluvium_request_seconds_count{api="Produce",phase="queue"}"#;
        metrics.lines().find(|line| line.starts_with(name)).expect("the metric").to_owned()
    };
    let before = started();
    let correlation = wire.send(&produce_to("slow", id, 0, batch(&["last"])), 9);
    eventually("the broker has started the request", || started() != before);
    broker.terminate();
    broker.wait_for_log("stopping: finishing requests");
    let expected = [
        ("/livez", 200, "ok\n"),
        ("/readyz", 503, "stopping\n"),
        ("/healthz", 503, "\"check\":\"broker\",\"ok\":false,\"reason\":\"stopping\""),
        ("/metrics", 200, "kafka_brokers 1\n"),
    ];
    let reported = expected.map(|(path, ..)| try_http_get(&broker.admin, path));
    let in_between = !wire.is_readable();
    if in_between {
        for ((path, code, words), text) in expected.into_iter().zip(reported) {
            assert_http_response(path, &text.expect("a response from the admin port"), code, words);
        }
    }
    let response = wire.receive::<ProduceRequest>(9, correlation);
    assert_eq!(response.responses[0].partitions[0].error_code, 0);
    assert!(broker.wait().success());
    broker.wait_for_log(" stopped");
    let again = Broker::on(data.path(), &[]);
    let found = fetch_all(&mut Wire::open(&again.bootstrap), id, 0);
    assert_eq!(super::batches::values(&found).last().map(String::as_str), Some("last"));
    in_between
}

/// Each line on stderr is one JSON object, even if values contain quotes or newlines.
#[test]
fn log_lines_are_objects_where_json_is_set() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("a \"quoted\"\nname");
    let mut broker = Broker::on(&data, &["--set", "log.format=json"]);
    broker.terminate();
    assert!(broker.wait().success());
    broker.wait_for_log("\"stopped\"");
    let log = broker.log();
    let lines: Vec<serde_json::Map<String, serde_json::Value>> = log
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")))
        .collect();
    for line in &lines {
        let text = |name: &str| line[name].as_str().unwrap_or_else(|| panic!("{name} in {line:?}"));
        let shape: String =
            text("timestamp").chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
        assert_eq!(shape, "0000-00-00T00:00:00.000000Z");
        assert!(["ERROR", "WARN", "INFO"].contains(&text("level")), "{line:?}");
        assert!(!text("message").is_empty() && !text("target").is_empty(), "{line:?}");
    }
    // A busy disk adds a line.
    let lines: Vec<_> =
        lines.iter().filter(|line| !line["message"].to_string().contains("slow group commit")).collect();
    let messages: Vec<_> = lines.iter().map(|line| line["message"].as_str().unwrap_or_default()).collect();
    assert_eq!(messages, ["ready", "stopping: finishing requests", "stopped"]);
    let ready = &lines[0];
    assert_eq!((&ready["level"], &ready["node_id"]), (&"INFO".into(), &1.into()));
    assert_eq!(ready["bootstrap"], broker.bootstrap);
    assert_eq!(ready["admin"], broker.admin);
    assert_eq!(ready["data_dir"], data.to_str().expect("a path in UTF-8"));
}

/// An ephemeral server removes its data on shutdown. If it is killed, the next ephemeral server removes the data on
/// startup.
#[test]
fn ephemeral_data_is_removed() {
    let folder = tempfile::tempdir().expect("a directory");
    let start = || {
        // Use a private temporary directory, so that concurrent tests do not interfere.
        Broker::ephemeral_in(folder.path())
    };
    let left = || std::fs::read_dir(folder.path()).expect("the directory").count();
    let mut stopped = start();
    assert_eq!(left(), 1);
    stopped.terminate();
    assert!(stopped.wait().success());
    assert_eq!(left(), 0);
    let mut killed = start();
    killed.kill();
    assert_eq!(left(), 1);
    let living = start();
    assert_eq!(left(), 1, "only the running broker's directory remains");
    drop(living);
}

/// As in Kafka, a `default.replication.factor` above the broker count makes both automatic and explicit topic creation
/// fail. Topics with an explicit factor, and the offsets topic, are unaffected.
#[test]
fn default_replication_factor_is_kept_or_rejected() {
    let broker = Broker::ephemeral_with(&["--set", "default.replication.factor=2"]);
    let mut wire = Wire::open(&broker.bootstrap);
    let mut topic = new_topic("asked-for", 1, &[]);
    topic.replication_factor = -1;
    let request =
        CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, ..CreateTopicsRequest::default() };
    assert_eq!(wire.call(&request, 7).topics[0].error_code, 38);
    assert_eq!(wire.call(&named(&["by-itself"]), 12).topics[0].error_code, 38);
    assert_eq!(wire.call(&named(&["by-itself"]), 12).topics[0].error_code, 38, "nothing was created");
    create(&mut wire, "numbered", 1, &[]);
    eventually("the offsets topic is created", || {
        let offsets = wire.call(&named(&["__consumer_offsets"]), 12).topics.remove(0);
        (offsets.error_code, offsets.partitions.len()) == (0, 12)
    });
}

#[test]
#[ignore = ".ci/run long"]
fn an_idle_broker_returns_the_memory_of_a_burst() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &[]);
    let mut wires: Vec<_> = (0..32).map(|_| Wire::open(&broker.bootstrap)).collect();
    let id = create(&mut wires[0], "burst", 32, &[]);
    let (before, large) = (broker.anonymous_bytes(), batch(&[&"x".repeat(900_000)]));
    let mut sent = Vec::new();
    for (partition, wire) in (0..).zip(&mut wires) {
        sent.push([(); 3].map(|()| wire.send(&produce_to("burst", id, partition, large.clone()), 9)));
    }
    for (wire, correlations) in wires.iter_mut().zip(sent) {
        for correlation in correlations {
            assert_eq!(
                wire.receive::<ProduceRequest>(9, correlation).responses[0].partitions[0].error_code,
                0
            );
        }
    }
    eventually("the memory is released", || broker.anonymous_bytes() < before + (16 << 20));
}
