//! Kafka's own Java clients and tools: the programs are in `java/`, the tools in the jars.

use std::{path::Path, process::Command};

use super::{
    follower_reads::rack_setting,
    target::{Target, fresh},
};
use crate::{
    support::broker::Broker,
    support::toolchain::{self, Printed, run, run_checked},
};

/// A `java` command with Kafka's jars on the classpath.
pub(crate) fn java(arguments: &[&str]) -> Command {
    java_with(&toolchain::kafka_jars(), arguments)
}

pub(super) fn java_with(jars: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new("java");
    command.args([
        "-Xmx256m",
        "-XX:TieredStopAtLevel=1",
        "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        "-cp",
    ]);
    command.arg(format!("{}/*", jars.display())).args(arguments);
    command
}

/// A command that compiles and runs one of our Java test programs.
pub(crate) fn program(name: &str, arguments: &[&str]) -> Command {
    let source = toolchain::sources().join("java").join(name);
    java(&[&[source.to_str().expect("a path in UTF-8")], arguments].concat())
}

/// A command that runs one of Kafka's tools.
pub(crate) fn tool(class: &str, arguments: &[&str]) -> Command {
    java(&[&[format!("org.apache.kafka.tools.{class}").as_str()], arguments].concat())
}

/// Consumes an internal topic with the console consumer and the given Kafka formatter class, and returns the output.
pub(crate) fn formatted(target: &Target, topic: &str, formatter: &str) -> String {
    let formatter = format!("org.apache.kafka.tools.consumer.{formatter}");
    let mut command = tool(
        "consumer.ConsoleConsumer",
        &[
            &["--bootstrap-server", &target.bootstrap, "--topic", topic, "--from-beginning"][..],
            &["--formatter", &formatter, "--timeout-ms", "8000"],
        ]
        .concat(),
    );
    // The console consumer stops on its timeout and reports that as a failure, so ignore the exit status.
    run(&mut command, "").stdout
}

/// The default (idempotent) Java producer and the consumer deliver every record once and in order. Also covers seeking
/// by timestamp, offset commits, and a cooperative rebalance that moves only half of the partitions to a second member.
#[test]
#[ignore = ".ci/run interop"]
fn producer_and_consumer() {
    let target = Target::start();
    let mut command = program("RoundTrip.java", &[&target.bootstrap, &fresh("java"), &fresh("java-group")]);
    let printed = run_checked(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}

#[test]
#[ignore = ".ci/run interop"]
fn clients_of_the_previous_release() {
    let target = Target::start();
    let mut command = java_with(&toolchain::kafka_broker_jars(), &[]);
    command.arg(toolchain::sources().join("java/RoundTrip.java"));
    command.args([&target.bootstrap, &fresh("java"), &fresh("java-group")]);
    let printed = run_checked(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}

#[test]
#[ignore = ".ci/run interop"]
fn kafka_features_names_a_release() {
    let target = Target::start();
    let mut describe = tool("FeatureCommand", &["--bootstrap-server", &target.bootstrap, "describe"]);
    let printed = run_checked(&mut describe, "").stdout;
    assert!(printed.contains("FinalizedVersionLevel: 4."), "{printed}");
}

/// Kafka 4's producer bumps its epoch with every transaction. Only committed records are read, a replaced producer is
/// fenced, and offsets are committed transactionally.
#[test]
#[ignore = ".ci/run interop"]
fn transactions() {
    let target = Target::start();
    let mut command = program("Transactions.java", &[&target.bootstrap, &fresh("transactions")]);
    let printed = run_checked(&mut command, "").stdout;
    assert!(printed.ends_with("ok\n"), "{printed}");
}

/// The `kafka-topics` tool can create, list, describe and delete topics.
#[test]
#[ignore = ".ci/run interop"]
fn kafka_topics() {
    let target = Target::start();
    let topic = fresh("topics");
    let topics = |arguments: &[&str]| {
        tool("TopicCommand", &[&["--bootstrap-server", &target.bootstrap], arguments].concat())
    };
    let mut create =
        topics(&["--create", "--topic", &topic, "--partitions", "3", "--config", "retention.ms=3600000"]);
    assert!(run_checked(&mut create, "").stdout.contains(&format!("Created topic {topic}.")));
    let run_topics = |arguments: &[&str]| run(&mut topics(arguments), "");
    assert!(run_topics(&["--list"]).stdout.lines().any(|line| line == topic));
    let described = run_topics(&["--describe", "--topic", &topic]);
    assert!(described.success, "{}", described.stderr);
    assert!(described.stdout.contains("PartitionCount: 3"), "{}", described.stdout);
    assert!(described.stdout.contains("retention.ms=3600000"), "{}", described.stdout);
    let placed = target.placed("Partition: 2\tLeader: 1\tReplicas: 1\tIsr: 1", "Partition: 2\tLeader: ");
    assert!(described.stdout.contains(placed), "{}", described.stdout);
    let again = run_topics(&["--create", "--topic", &topic]);
    assert!(!again.success && (again.stdout + &again.stderr).contains("already exists"));
    assert!(run_topics(&["--delete", "--topic", &topic]).success);
    assert!(!run_topics(&["--describe", "--topic", &topic]).success);
}

/// Lines round-trip through the console producer and consumer, and kafka-get-offsets shows the end offset.
#[test]
#[ignore = ".ci/run interop"]
fn console_tools_and_get_offsets() {
    let target = Target::start();
    let topic = fresh("console");
    let broker = ["--bootstrap-server", &target.bootstrap, "--topic", &topic];
    let sent: String = (0..100).map(|number| format!("line {number}\n")).collect();
    let mut produce = tool("ConsoleProducer", &broker);
    run_checked(&mut produce, &sent);
    let mut consume = java(
        &[
            &["org.apache.kafka.tools.consumer.ConsoleConsumer"],
            &broker[..],
            &["--from-beginning", "--max-messages", "100", "--timeout-ms", "60000"],
            &["--command-property", &rack_setting()],
        ]
        .concat(),
    );
    assert_eq!(run_checked(&mut consume, "").stdout, sent);
    let mut offsets = tool("GetOffsetShell", &broker);
    assert_eq!(run_checked(&mut offsets, "").stdout, format!("{topic}:0:100\n"));
}

/// The `kafka-consumer-groups` tool can list groups, show their lag, reset their offsets and delete them.
#[test]
#[ignore = ".ci/run interop"]
fn kafka_consumer_groups() {
    let target = Target::start();
    let (topic, group) = (fresh("groups"), fresh("reset"));
    let sent: String = (0..40).map(|number| format!("{number}\n")).collect();
    let mut produce = tool("ConsoleProducer", &["--bootstrap-server", &target.bootstrap, "--topic", &topic]);
    run_checked(&mut produce, &sent);
    let groups = |arguments: &[&str]| -> Printed {
        let base = ["--bootstrap-server", &target.bootstrap];
        let mut command = tool("consumer.group.ConsumerGroupCommand", &[&base, arguments].concat());
        run_checked(&mut command, "")
    };
    let reset =
        groups(&["--group", &group, "--topic", &topic, "--reset-offsets", "--to-offset", "25", "--execute"]);
    assert!(reset.stdout.contains("25"), "{}", reset.stdout);
    assert!(groups(&["--list"]).stdout.lines().any(|line| line == group));
    let described = groups(&["--describe", "--group", &group]).stdout;
    let row: Vec<&str> =
        described.lines().find(|line| line.contains(&topic)).expect("a row").split_whitespace().collect();
    assert_eq!(row[..6], [&group, &topic, "0", "25", "40", "15"], "{described}");
    assert!(groups(&["--delete", "--group", &group]).stdout.contains("was successful"));
}

/// The performance tools run to completion and report every record.
#[test]
#[ignore = ".ci/run interop"]
fn performance_tools() {
    let target = Target::start();
    let topic = fresh("perf");
    let properties = ["acks=all", "linger.ms=5"];
    let mut produce = tool(
        "ProducerPerformance",
        &[
            &["--topic", &topic, "--num-records", "50000", "--record-size", "100", "--throughput", "-1"],
            &["--bootstrap-server", &target.bootstrap, "--command-property"][..],
            &properties[..],
        ]
        .concat(),
    );
    let printed = run_checked(&mut produce, "").stdout;
    assert!(printed.lines().last().is_some_and(|line| line.starts_with("50000 records sent")), "{printed}");
    let arguments = ["--topic", &topic, "--num-records", "50000", "--bootstrap-server", &target.bootstrap];
    let mut consume =
        tool("ConsumerPerformance", &[&arguments[..], &["--hide-header", "--timeout", "60000"]].concat());
    let printed = run_checked(&mut consume, "").stdout;
    let read: u64 = printed
        .lines()
        .last()
        .and_then(|line| line.split(',').nth(4))
        .and_then(|n| n.trim().parse().ok())
        .expect("a count");
    assert!(read >= 50_000, "{printed}");
    let mut latency = tool(
        "EndToEndLatency",
        &[
            &["--bootstrap-server", &target.bootstrap, "--topic", &topic, "--num-records", "200"][..],
            &["--producer-acks", "all", "--record-size", "100"],
        ]
        .concat(),
    );
    let printed = run_checked(&mut latency, "").stdout;
    assert!(printed.contains("Percentiles: 50th"), "{printed}");
}

/// Kafka's DumpLogSegments reads the segments and indexes of a stopped broker without complaint, record by record.
#[test]
#[ignore = ".ci/run interop"]
fn dump_log_segments_reads_our_files() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &["--set", "log.segment.bytes=1048576"]);
    let mut produce = tool(
        "ProducerPerformance",
        &[
            "--topic",
            "dumped",
            "--num-records",
            "30000",
            "--record-size",
            "100",
            "--throughput",
            "-1",
            "--bootstrap-server",
            &broker.bootstrap,
        ],
    );
    run_checked(&mut produce, "");
    broker.terminate();
    assert!(broker.wait().success());
    let mut files: Vec<_> = std::fs::read_dir(data.path().join("dumped-0"))
        .expect("the partition's directory")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| {
            path.extension()
                .is_some_and(|e| ["log", "index", "timeindex", "snapshot"].iter().any(|ours| e == *ours))
        })
        .collect();
    files.sort();
    let list = files.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(",");
    assert!(files.len() > 9, "several segments with their indexes: {list}");
    let run_dump = |arguments: &[&str]| {
        let mut dump = tool("DumpLogSegments", &[&["--files", list.as_str()], arguments].concat());
        let printed = run_checked(&mut dump, "");
        let text = printed.stdout + &printed.stderr;
        // The tool prints "-1 is followed by" for every segment with a nonzero base offset, including Kafka's own.
        let complaint = text.lines().find(|line| {
            let gap = line.contains(" is followed by ") && !line.trim().starts_with("-1 ");
            gap || ["Mismatches", "invalid bytes", "not valid", "Exception"]
                .iter()
                .any(|bad| line.contains(bad))
        });
        assert_eq!(complaint, None, "{arguments:?}");
        text
    };
    let text = run_dump(&["--deep-iteration"]);
    let records = text.lines().filter(|line| line.starts_with("| offset:")).count();
    assert_eq!(records, 30_000);
    assert!(!text.contains("isvalid: false"), "a batch with a wrong CRC");
    run_dump(&["--index-sanity-check"]);
    run_dump(&["--verify-index-only"]);
}

/// Kafka's own formatters read `__consumer_offsets`: commits, and the group's metadata.
#[test]
#[ignore = ".ci/run interop"]
fn kafka_formatters_read_the_offsets_topic() {
    let target = Target::start();
    let (topic, group) = (fresh("formatted"), fresh("formatters"));
    let mut produce = tool("ConsoleProducer", &["--bootstrap-server", &target.bootstrap, "--topic", &topic]);
    run_checked(&mut produce, "one\ntwo\n");
    let mut consume = tool(
        "consumer.ConsoleConsumer",
        &[
            &["--bootstrap-server", &target.bootstrap, "--topic", &topic, "--from-beginning"][..],
            &["--max-messages", "2", "--timeout-ms", "60000", "--group", &group],
        ]
        .concat(),
    );
    assert_eq!(run_checked(&mut consume, "").stdout, "one\ntwo\n");
    let offsets = formatted(&target, "__consumer_offsets", "OffsetsMessageFormatter");
    let row =
        offsets.lines().find(|line| line.contains(&group)).unwrap_or_else(|| panic!("no row: {offsets}"));
    assert!(row.contains(&topic) && row.contains("\"offset\":2"), "{row}");
    let groups = formatted(&target, "__consumer_offsets", "GroupMetadataMessageFormatter");
    let row = groups.lines().find(|line| line.contains(&group)).unwrap_or_else(|| panic!("no row: {groups}"));
    assert!(row.contains("\"protocolType\":\"consumer\""), "{row}");
}
