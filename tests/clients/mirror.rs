//! MirrorMaker 2 between Alluvium and a real Kafka.

use std::{fs, process::Command};

use super::{background::BackgroundProgram, java::java_with, target::Target};
use crate::support::{
    broker::program,
    toolchain::{self, kafka_broker_jars, run, run_checked},
    wait::eventually,
};

/// Runs the `alluvium` CLI against `bootstrap` and returns its stdout.
fn run_cli(bootstrap: &str, arguments: &[&str], input: &str) -> String {
    run_checked(Command::new(program()).args(["--brokers", bootstrap]).args(arguments), input).stdout
}

/// MirrorMaker replicates topics in both directions, preserving each record's partition, offset, timestamp, key, value
/// and headers, as well as topic configs and group offsets.
#[test]
#[ignore = ".ci/run interop"]
fn topics_and_groups_are_mirrored_both_ways() {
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
