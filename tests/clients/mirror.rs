//! MirrorMaker 2 between Alluvium and a real Kafka.

use std::{collections::BTreeSet, fs, process::Command};

use super::{background::BackgroundProgram, java::java_with, target::Target};
use crate::support::{
    broker::{Broker, program},
    machine::heavy_test,
    toolchain::{self, kafka_broker_jars, run, run_checked},
    wait::eventually,
};

/// Runs the `alluvium` CLI against `bootstrap` and returns its stdout.
fn run_cli(bootstrap: &str, arguments: &[&str], input: &str) -> String {
    run_checked(Command::new(program()).args(["--brokers", bootstrap]).args(arguments), input).stdout
}

/// Follows `deploy/manual/guides/mirrormaker.md`, with its configuration.
#[test]
#[ignore = ".ci/run interop"]
fn a_migration_by_the_guide_brings_definitions_records_and_groups() {
    let _turn = heavy_test();
    let kafka = toolchain::kafka_with(|_| {
        let authorizer = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
        [authorizer, "super.users=User:ANONYMOUS", "log.retention.hours=-1", "offsets.topic.num.partitions=1"]
            .map(str::to_owned)
            .into()
    });
    let broker = Broker::ephemeral_with(&[
        "--set=authorizer.class.name=StandardAuthorizer",
        "--set=super.users=User:ANONYMOUS",
        "--set=offsets.topic.num.partitions=1",
    ]);
    let command = |bootstrap: &str, line: &str| {
        let mut command = Command::new(program());
        command.args(["-B", bootstrap, "--timeout", "60s"]).args(line.split(' '));
        command
    };
    let old = |line: &str, input: &str| run_checked(&mut command(&kafka.bootstrap, line), input);
    let new = |line: &str, input: &str| run_checked(&mut command(&broker.bootstrap, line), input);
    for line in [
        "topic create orders -p 2 -c message.timestamp.type=LogAppendTime -c min.cleanable.dirty.ratio=0.10",
        "topic create images -c max.message.bytes=5000000 -c leader.replication.throttled.replicas=*",
        "cluster config set num.io.threads=9 log.cleaner.delete.retention.ms=99000000",
        "group config idle consumer.session.timeout.ms=50000",
        "acl create ann read,write topic:orders",
        "acl create bob all topic:images",
        "acl create ann read group:billing topic:eu-*",
        "acl create ann write transactional-id:pay",
        "acl create * describe cluster --deny --from-host 127.0.0.9",
        "quota set --for-user ann --for-client * producer_byte_rate=1048576 request_percentage=12.5",
        "quota set --for-ip 127.0.0.9 connection_creation_rate=10",
    ] {
        old(line, "");
    }
    old("user create ann", "secret");
    eventually("Kafka has applied the last change", || old("user list", "").stdout.contains("ann"));
    old("produce images", &"x".repeat(2_000_000));
    old("produce orders -p 0 a b", "");
    old("produce orders -p 1 c", "");
    old("consume orders -g connect-sink -o start -e", "");

    let file = old("cluster export", "").stdout;
    assert!(file.contains("# left out: num.io.threads"), "{file}");
    assert!(!file.contains("throttled") && !file.contains("__consumer_offsets"), "{file}");
    assert!(new("cluster apply - --yes", &file).stderr.contains("user 'ann' needs a password"));
    assert!(new("cluster apply - --delete", &file).stderr.contains("no difference"));
    for (line, rows) in [
        ("acl list -O jsonl", 7),
        ("quota list -O jsonl", 3),
        (
            "topic config get orders message.timestamp.type min.cleanable.dirty.ratio delete.retention.ms -O jsonl",
            3,
        ),
    ] {
        let [there, here] = [old(line, ""), new(line, "")]
            .map(|it| BTreeSet::from_iter(it.stdout.lines().map(str::to_owned)));
        assert_eq!((here.len(), here), (rows, there));
    }
    assert!(new("topic config get orders retention.ms -O csv", "").stdout.contains(",-1,"));
    assert!(new("group config idle -O csv", "").stdout.contains("consumer.session.timeout.ms,50000"));

    let compare =
        || run(&mut command(&broker.bootstrap, &format!("cluster compare --source {}", kafka.bootstrap)), "");
    assert_eq!(compare().code, Some(6));
    let guide = include_str!("../../deploy/manual/guides/mirrormaker.md")
        .split("```")
        .find_map(|it| it.strip_prefix("properties"));
    let mut text = guide
        .expect("a configuration")
        .replace("kafka.example:9092", &kafka.bootstrap)
        .replace("alluvium.example:9092", &broker.bootstrap);
    // Each cluster has one broker, and the test should not wait for minutes.
    for prefix in [
        "",
        "checkpoints.topic.",
        "heartbeats.topic.",
        "offset-syncs.topic.",
        "offset.storage.",
        "status.storage.",
        "config.storage.",
    ] {
        text += &format!("{prefix}replication.factor=1\n");
    }
    text += "sync.group.offsets.interval.seconds=1\nemit.checkpoints.interval.seconds=1\n";
    text += "plugin.discovery=service_load\nkafka.plugin.discovery=service_load\nalluvium.plugin.discovery=service_load\n";
    let settings = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&settings, text).expect("writing the settings");
    let arguments = ["org.apache.kafka.connect.mirror.MirrorMaker", settings.path().to_str().expect("UTF-8")];
    let _mirror = BackgroundProgram::spawn("MirrorMaker", java_with(&kafka_broker_jars(), &arguments));
    eventually("the large record is copied", || {
        new("consume images -o start -e", "").stdout.len() > 2_000_000
    });
    eventually("the clusters agree", || compare().success);
    assert!(compare().stdout.contains("connect-sink"));
    assert_eq!(new("acl list", "").stdout, old("acl list", "").stdout);
}

/// MirrorMaker replicates topics in both directions, preserving each record's partition, offset, timestamp, key, value
/// and headers, as well as topic configs and group offsets.
#[test]
#[ignore = ".ci/run interop"]
fn topics_and_groups_are_mirrored_both_ways() {
    let _turn = heavy_test();
    let other = toolchain::kafka();
    let target = Target::start();
    let clusters = [("east", target.bootstrap.as_str()), ("west", other.bootstrap.as_str())];
    let folder = tempfile::tempdir().expect("a directory");
    let settings = folder.path().join("mirror.properties");
    let text = format!(
        "clusters=east,west
        east.bootstrap.servers={}
        west.bootstrap.servers={}
        east->west.enabled=true
        west->east.enabled=true
        topics=orders
        groups=readers
        replication.factor=-1
        checkpoints.topic.replication.factor=-1
        heartbeats.topic.replication.factor=-1
        offset-syncs.topic.replication.factor=-1
        offset.storage.replication.factor=-1
        status.storage.replication.factor=-1
        config.storage.replication.factor=-1
        refresh.topics.interval.seconds=1
        refresh.groups.interval.seconds=1
        sync.group.offsets.enabled=true
        sync.group.offsets.interval.seconds=1
        emit.checkpoints.interval.seconds=1
        offset.lag.max=0
        # spares it a search through all jars
        plugin.discovery=service_load
        east.plugin.discovery=service_load
        west.plugin.discovery=service_load",
        target.bootstrap, other.bootstrap
    );
    fs::write(&settings, text).expect("writing the settings");
    for (_, bootstrap) in clusters {
        let create = ["topic", "create", "orders", "--partitions", "2", "--config", "retention.ms=7200000"];
        run_cli(bootstrap, &create, "");
    }
    let settings = settings.to_str().expect("a name in UTF-8");
    let command = java_with(&kafka_broker_jars(), &["org.apache.kafka.connect.mirror.MirrorMaker", settings]);
    let _mirror = BackgroundProgram::spawn("MirrorMaker", command);

    let read = |bootstrap: &str, topic: &str, more: &[&str]| {
        let arguments = ["consume", topic, "--offset", "start", "--exit", "--jsonl"];
        let printed = run_cli(bootstrap, &[&arguments, more].concat(), "");
        let mut records: Vec<String> = printed.lines().map(str::to_owned).collect();
        records.sort();
        records
    };
    for round in 0..2 {
        for ((name, here), (_, there)) in [(clusters[0], clusters[1]), (clusters[1], clusters[0])] {
            let lines: String = (0..1000).map(|n| format!("{n}\t{name} {round} {n}\n")).collect();
            run_cli(here, &["produce", "orders", "--format", "%k\\t%v\\n", "--header", "from=here"], &lines);
            assert_eq!(read(here, "orders", &["--group", "readers"]).len(), 1000);
            let originals = read(here, "orders", &[]);
            assert_eq!(originals.len(), 1000 * (round + 1));
            let mirrored = format!("{name}.orders");
            let wanted: Vec<String> = originals
                .iter()
                .map(|record| record.replace(r#""topic":"orders""#, &format!(r#""topic":"{mirrored}""#)))
                .collect();
            let topics = || run_cli(there, &["topic", "list", "--output", "name"], "");
            eventually("the other cluster has the topic", || topics().lines().any(|it| it == mirrored));
            eventually("the other cluster has the records", || read(there, &mirrored, &[]) == wanted);
            let committed = |bootstrap: &str, topic: &str| -> Vec<String> {
                let mut lag = Command::new(program());
                lag.args(["--brokers", bootstrap, "group", "lag", "readers", "--output", "csv"]);
                // The command fails until the group has been mirrored.
                let printed = run(&mut lag, "").stdout;
                let start = format!("readers,{topic},");
                printed.lines().filter_map(|row| row.strip_prefix(&start)).map(str::to_owned).collect()
            };
            let wanted = committed(here, "orders");
            assert_eq!(wanted.len(), 2, "{wanted:?}");
            eventually("the group's offsets are mirrored", || committed(there, &mirrored) == wanted);
        }
    }
    for ((name, _), (_, there)) in [(clusters[0], clusters[1]), (clusters[1], clusters[0])] {
        let settings = run_cli(there, &["topic", "config", "get", &format!("{name}.orders")], "");
        assert!(settings.contains("7200000"), "{settings}");
    }
}
