//! Admin operations through Kafka's command-line tools, confluent-kafka, kafka-python, KafkaJS and franz-go.

use std::process::Command;

use super::{
    java::{java, tool},
    python::script,
    target::{Target, fresh},
};
use crate::support::{
    cluster::Cluster,
    toolchain::{self, Printed, run, run_checked},
    wait::eventually,
};

/// Runs one of Kafka's tools against the broker.
fn run_tool(target: &Target, class: &str, arguments: &[&str]) -> Printed {
    let arguments = [&[class, "--bootstrap-server", &target.bootstrap], arguments].concat();
    run(&mut java(&arguments), "")
}

/// Runs one of Kafka's tools, asserts that it succeeds, and returns its stdout.
fn run_ok(target: &Target, class: &str, arguments: &[&str]) -> String {
    let printed = run_tool(target, class, arguments);
    assert!(printed.success, "{class} {arguments:?}\n{}\n{}", printed.stdout, printed.stderr);
    printed.stdout
}

const CONFIGS: &str = "org.apache.kafka.tools.ConfigCommand";
const TOPICS: &str = "org.apache.kafka.tools.TopicCommand";

/// kafka-configs sets, shows and deletes topic, per-broker and cluster-wide configs, and can describe every entity
/// type.
#[test]
#[ignore = ".ci/run interop"]
fn kafka_configs() {
    let target = Target::start();
    let topic = fresh("configs");
    run_ok(&target, TOPICS, &["--create", "--topic", &topic]);
    let configs = |arguments: &[&str]| run_ok(&target, CONFIGS, arguments);
    let of_topic = ["--entity-type", "topics", "--entity-name", &topic];
    let of_broker = ["--entity-type", "brokers", "--entity-name", "1"];
    let of_all = ["--entity-type", "brokers", "--entity-default"];
    let alter = |of: &[&str], change: [&str; 2]| configs(&[&["--alter"], of, &change].concat());
    let describe = |of: &[&str]| configs(&[&["--describe"], of].concat());

    let printed = alter(&of_topic, ["--add-config", "retention.ms=3600000,cleanup.policy=[compact,delete]"]);
    assert_eq!(printed, format!("Completed updating config for topic {topic}.\n"));
    let described = describe(&of_topic);
    assert!(described.contains("  cleanup.policy=compact,delete sensitive=false"), "{described}");
    assert!(described.contains("  retention.ms=3600000 sensitive=false"), "{described}");
    alter(&of_topic, ["--delete-config", "retention.ms"]);

    alter(&of_all, ["--add-config", "log.retention.ms=7200000"]);
    alter(&of_broker, ["--add-config", "log.retention.ms=7300000"]);
    let described = describe(&of_broker);
    let shown = "  log.retention.ms=7300000 sensitive=false synonyms={DYNAMIC_BROKER_CONFIG:log.retention.ms=7300000, \
                 DYNAMIC_DEFAULT_BROKER_CONFIG:log.retention.ms=7200000";
    assert!(described.contains(shown), "{described}");
    assert!(describe(&of_all).contains("  log.retention.ms=7200000 sensitive=false"));
    let everything = configs(&[&["--describe", "--all"], &of_topic[..]].concat());
    let has = |ms: u32| everything.contains(&format!("  retention.ms={ms} sensitive=false"));
    // In a cluster, the tool may query a broker that has no per-broker override.
    assert!(has(7_300_000) || !target.ours && has(7_200_000), "{everything}");
    alter(&of_broker, ["--delete-config", "log.retention.ms"]);
    alter(&of_all, ["--delete-config", "log.retention.ms"]);
    assert!(!describe(&of_broker).contains("log.retention.ms"));

    let of_loggers = ["--entity-type", "broker-loggers", "--entity-name", "1"];
    alter(&of_loggers, ["--add-config", "root=WARN"]);
    assert!(describe(&of_loggers).contains("  root=WARN sensitive=false"));
    alter(&of_loggers, ["--add-config", "root=INFO,alluvium.connection=ERROR"]);
    assert!(describe(&of_loggers).contains("  alluvium.connection=ERROR sensitive=false"));
    alter(&of_loggers, ["--delete-config", "alluvium.connection"]);

    let fixed = [&["--alter"], &of_broker[..], &["--add-config", "num.partitions=7"]].concat();
    let rejected = run_tool(&target, CONFIGS, &fixed);
    assert!(!rejected.success && rejected.stderr.contains("num.partitions"), "{}", rejected.stderr);
    for kind in ["topics", "brokers", "users", "clients", "client-metrics", "groups"] {
        describe(&["--entity-type", kind]);
    }
}

/// kafka-topics adds partitions, which are usable immediately, but cannot remove any.
#[test]
#[ignore = ".ci/run interop"]
fn kafka_topics_adds_partitions() {
    let target = Target::start();
    let topic = fresh("more");
    let named = ["--topic", &topic, "--partitions"];
    run_ok(&target, TOPICS, &[&["--create"], &named[..], &["1"]].concat());
    let to = |count: &'static str| [&["--alter"], &named[..], &[count]].concat();
    run_ok(&target, TOPICS, &to("3"));
    let described = run_ok(&target, TOPICS, &["--describe", "--topic", &topic]);
    assert!(described.contains("PartitionCount: 3"), "{described}");
    let placed = target.placed("Partition: 2\tLeader: 1\tReplicas: 1\tIsr: 1", "Partition: 2\tLeader: ");
    assert!(described.contains(placed), "{described}");
    for count in ["3", "2"] {
        let rejected = run_tool(&target, TOPICS, &to(count));
        assert!(!rejected.success && rejected.stdout.contains("3 partition"), "{}", rejected.stdout);
    }
}

/// kafka-delete-records advances the log start offset, and kafka-log-dirs shows the partition size.
#[test]
#[ignore = ".ci/run interop"]
fn kafka_delete_records_and_log_dirs() {
    let target = Target::start();
    let topic = fresh("deleted");
    let producer = "org.apache.kafka.tools.ConsoleProducer";
    let mut produce = java(&[producer, "--bootstrap-server", &target.bootstrap, "--topic", &topic]);
    run_checked(&mut produce, "1\n2\n3\n4\n5\n");
    let file = tempfile::NamedTempFile::new().expect("a file");
    let wanted = format!(r#"{{"version":1,"partitions":[{{"topic":"{topic}","partition":0,"offset":3}}]}}"#);
    std::fs::write(file.path(), wanted).expect("writing");
    let path = file.path().to_str().expect("a path");
    let printed =
        run_ok(&target, "org.apache.kafka.tools.DeleteRecordsCommand", &["--offset-json-file", path]);
    assert!(printed.contains(&format!("partition: {topic}-0\tlow_watermark: 3")), "{printed}");
    let earliest = ["--topic", &topic, "--time", "earliest"];
    let start = run_ok(&target, "org.apache.kafka.tools.GetOffsetShell", &earliest);
    assert_eq!(start, format!("{topic}:0:3\n"));
    let printed =
        run_ok(&target, "org.apache.kafka.tools.LogDirsCommand", &["--describe", "--topic-list", &topic]);
    let response: serde_json::Value =
        printed.lines().find_map(|line| serde_json::from_str(line).ok()).expect("a line of JSON");
    let partition = &response["brokers"][0]["logDirs"][0]["partitions"][0];
    assert_eq!((&partition["partition"], &partition["offsetLag"]), (&format!("{topic}-0").into(), &0.into()));
    assert!(partition["size"].as_u64().is_some_and(|size| size > 0), "{printed}");
}

/// confluent-kafka: adding partitions, topic and broker configs (incremental and legacy), and deleting records.
#[test]
#[ignore = ".ci/run interop"]
fn confluent_kafka() {
    let target = Target::start();
    let printed = script(&target, toolchain::python(), "alter.py", &[&fresh("confluent")]);
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// kafka-python: adding partitions, configs, deleting records, disk usage, paginated partition listings, producers and
/// reassignments.
#[test]
#[ignore = ".ci/run interop"]
fn kafka_python() {
    let target = Target::start();
    let python = toolchain::kafka_python();
    let printed = script(&target, python, "kafka_python.py", &[&fresh("kafka-python")]);
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// KafkaJS: adding partitions, legacy AlterConfigs, and deleting records.
#[test]
#[ignore = ".ci/run interop"]
fn kafkajs() {
    let target = Target::start();
    let folder = toolchain::kafkajs();
    let mut command = Command::new("node");
    command
        .arg(toolchain::sources().join("js/admin.cjs"))
        .args([&target.bootstrap, &fresh("kafkajs-admin")])
        .env("NODE_PATH", folder.join("node_modules"))
        .env("KAFKAJS_NO_PARTITIONER_WARNING", "1");
    let printed = run_checked(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// franz-go: adding partitions, topic and cluster-wide configs, deleting records, disk usage, producers and quotas.
#[test]
#[ignore = ".ci/run interop"]
fn franz_go() {
    let target = Target::start();
    let program = toolchain::franz_go();
    let mut command = Command::new(program);
    command.args([&target.bootstrap, &fresh("franz-admin")]);
    let printed = run_checked(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// Kafka's tools move replicas and move them back, elect preferred leaders and show the quorum of three brokers.
#[test]
#[ignore = ".ci/run interop"]
fn kafkas_tools_move_replicas() {
    let cluster = Cluster::start(&mut Vec::new);
    let server = ["--bootstrap-server", &cluster.brokers()].map(str::to_owned);
    let server = [server[0].as_str(), server[1].as_str()];
    let run = |class: &str, arguments: &[&str]| {
        let mut command = tool(class, &[&server, arguments].concat());
        run_checked(&mut command, "").stdout
    };
    let placed = ["--create", "--topic", "moved", "--replica-assignment", "1:2,2:3"];
    run("TopicCommand", &placed);
    let folder = tempfile::tempdir().expect("a directory");
    let plan = folder.path().join("plan.json");
    let partitions = r#"{"topic":"moved","partition":0,"replicas":[3,1]},{"topic":"moved","partition":1,"replicas":[1,2]}"#;
    std::fs::write(&plan, format!(r#"{{"version":1,"partitions":[{partitions}]}}"#)).expect("the plan");
    let plan = ["--reassignment-json-file", plan.to_str().expect("a path")];
    let reassign =
        |arguments: &[&str]| run("reassign.ReassignPartitionsCommand", &[&plan, arguments].concat());
    let begun = reassign(&["--execute", "--throttle", "50000000"]);
    assert!(begun.contains("Successfully started partition reassignments"), "{begun}");
    let mut verified = String::new();
    for _ in 0..10 {
        verified = reassign(&["--verify"]);
        if verified.matches("is completed").count() == 2 {
            break;
        }
    }
    assert_eq!(verified.matches("is completed").count(), 2, "{verified}");
    let described = run("TopicCommand", &["--describe", "--topic", "moved"]);
    assert!(described.contains("Replicas: 3,1") && described.contains("Replicas: 1,2"), "{described}");

    // The plan for a rollback names the directory of each replica.
    let rollback = begun.lines().find(|line| line.starts_with('{')).expect("the current assignment");
    assert!(rollback.contains(r#""log_dirs":["/"#), "{rollback}");
    std::fs::write(plan[1], rollback).expect("the plan");
    reassign(&["--execute"]);
    eventually("the replicas are back", || reassign(&["--verify"]).matches("is completed").count() == 2);

    run("LeaderElectionCommand", &["--election-type", "preferred", "--all-topic-partitions"]);
    let quorum = run("MetadataQuorumCommand", &["describe", "--status"]);
    assert!(quorum.contains("CurrentVoters") && quorum.contains("LeaderId"), "{quorum}");
}
