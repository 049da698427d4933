//! Kafka Connect in distributed mode, with the file connectors that come with it.

use std::{
    collections::HashSet,
    fs::{self, OpenOptions},
    io::{self, Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
};

use serde_json::json;

use super::{
    background::BackgroundProgram,
    java::java_with,
    target::{Target, fresh},
};
use crate::support::{
    broker::program,
    machine::heavy_test,
    ports::free_addresses,
    toolchain::{kafka_broker_jars, run_checked},
    wait::eventually,
};

/// Sends a request to a worker's REST API and returns the response, including headers.
fn http_request(worker: &str, method: &str, path: &str, body: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(worker)?;
    write!(stream, "{method} {path} HTTP/1.1\r\nHost: {worker}\r\nConnection: close\r\n")?;
    write!(stream, "Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Starts a worker, and waits until it accepts connectors.
fn start(address: &str, settings: &Path) -> BackgroundProgram {
    let settings = settings.to_str().expect("a name in UTF-8");
    let command =
        java_with(&kafka_broker_jars(), &["org.apache.kafka.connect.cli.ConnectDistributed", settings]);
    let worker = BackgroundProgram::spawn("the worker", command);
    eventually("the worker accepts connectors", || {
        http_request(address, "GET", "/connectors", "")
            .is_ok_and(|response| response.starts_with("HTTP/1.1 200 "))
    });
    worker
}

/// A Kafka Connect worker, which keeps its state in three compacted topics, copies a file to a topic exactly once and
/// copies that topic to another file. After kill -9, a new worker resumes where the old one stopped.
#[test]
#[ignore = ".ci/run interop"]
fn file_connectors_survive_a_worker_kill() {
    let _turn = heavy_test();
    let (target, name) = (Target::start(), fresh("connect"));
    let folder = tempfile::tempdir().expect("a directory");
    let [settings, source, sink] =
        ["worker.properties", "in.txt", "out.txt"].map(|it| folder.path().join(it));
    let address = free_addresses(1).remove(0);
    let text = format!(
        "bootstrap.servers={}
        group.id={name}
        config.storage.topic={name}-configs
        offset.storage.topic={name}-offsets
        status.storage.topic={name}-status
        config.storage.replication.factor=-1
        offset.storage.replication.factor=-1
        status.storage.replication.factor=-1
        key.converter=org.apache.kafka.connect.storage.StringConverter
        value.converter=org.apache.kafka.connect.storage.StringConverter
        exactly.once.source.support=enabled
        offset.flush.interval.ms=500
        # so that little time passes until the next worker has the work of the killed one
        scheduled.rebalance.max.delay.ms=0
        session.timeout.ms=6000
        heartbeat.interval.ms=1500
        consumer.session.timeout.ms=6000
        # spares it a search through all jars
        plugin.discovery=service_load
        listeners=http://{address}",
        target.bootstrap
    );
    fs::write(&settings, text).expect("writing the settings");
    let lines =
        |numbers: std::ops::Range<u32>| -> String { numbers.map(|n| format!("line {n}\n")).collect() };
    fs::write(&source, lines(0..50_000)).expect("writing the source");

    let worker = start(&address, &settings);
    let connectors = [
        ("source", json!({"connector.class": "FileStreamSource", "file": source, "topic": name})),
        ("sink", json!({"connector.class": "FileStreamSink", "file": sink, "topics": name})),
    ];
    for (connector, settings) in connectors {
        let path = format!("/connectors/{connector}/config");
        let response = http_request(&address, "PUT", &path, &settings.to_string()).expect("a response");
        assert!(response.starts_with("HTTP/1.1 201 "), "{response}");
    }
    let written = || fs::read_to_string(&sink).unwrap_or_default();
    eventually("lines arrive", || !written().is_empty());
    drop(worker);
    println!("killed after {} lines", written().lines().count());

    let mut more = OpenOptions::new().append(true).open(&source).expect("the source");
    more.write_all(lines(50_000..51_000).as_bytes()).expect("writing more lines");
    let _worker = start(&address, &settings);
    eventually("the last line arrives", || written().ends_with("line 50999\n"));
    // The sink connector commits offsets after writing the lines, so the kill may have left duplicates in the output
    // file.
    let (written, mut seen) = (written(), HashSet::new());
    let once: Vec<&str> = written.lines().filter(|line| seen.insert(*line)).collect();
    let wanted = lines(0..51_000);
    assert!(once.iter().copied().eq(wanted.lines()), "{} lines of {}", once.len(), written.lines().count());

    let mut consume = Command::new(program());
    consume.args([
        "consume",
        &name,
        "-B",
        &target.bootstrap,
        "--isolation=read_committed",
        "-e",
        "-f",
        r"%v\n",
    ]);
    let carried = run_checked(&mut consume, "").stdout;
    assert!(carried == wanted, "{} lines are in the topic", carried.lines().count());
}
