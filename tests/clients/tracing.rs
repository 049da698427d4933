//! Checks the brokers' spans at a collector that decodes them with OpenTelemetry's own Python package.

use std::process::Command;

use crate::support::{
    broker::{Broker, program},
    cluster::Cluster,
    ports::free_addresses,
    toolchain::{self, run_checked},
};

/// A command that runs a scenario of `traces.py`, which starts the collector at this address.
fn scenario(name: &str, collector: &str) -> Command {
    let mut python = Command::new(toolchain::opentelemetry());
    python.arg("-B").arg(toolchain::sources().join("python/traces.py")).args([name, collector]);
    python.env("no_proxy", "127.0.0.1");
    python
}

#[test]
#[ignore = ".ci/run interop"]
fn one_trace_leads_from_an_http_request_to_a_celery_task() {
    let collector = free_addresses(1).remove(0);
    let mut python = scenario("celery_task", &collector);
    let cluster = Cluster::start(&mut || {
        vec![
            "--set=offsets.topic.num.partitions=3".to_owned(),
            "--set=http.listen=127.0.0.1:0".to_owned(),
            "--set=amqp.listen=127.0.0.1:0".to_owned(),
            format!("--set=otlp.endpoint=http://{collector}"),
        ]
    });
    let nodes: Vec<&Broker> = cluster.nodes.iter().flatten().collect();
    run_checked(python.arg(&nodes[0].http).arg(&nodes[1].amqp), "");
}

#[test]
#[ignore = ".ci/run interop"]
fn the_example_of_the_manual_works() {
    let collector = free_addresses(1).remove(0);
    let mut python = scenario("manual", &collector);
    let manual = include_str!("../../deploy/TRACING.md").replace("127.0.0.1:4318", &collector);
    let example = manual.split("```").find_map(|block| block.strip_prefix("sh\n")).expect("an example");
    // The test runs the first line itself, to use free ports and to wait until the server is ready.
    let (server, rest) = example.split_once(" &\n").expect("a server in the background");
    let arguments = server.strip_prefix("alluvium server --ephemeral ").expect("an ephemeral server");
    let arguments: Vec<&str> = arguments.split(' ').chain(["--set=http.listen=127.0.0.1:0"]).collect();
    let broker = Broker::ephemeral_with(&arguments);
    let rest = rest.replace("127.0.0.1:8082", broker.http.trim_start_matches("http://"));
    let rest = rest.replace("alluvium work ", r#"exec "$PROGRAM" -B "$BOOTSTRAP" work "#);
    run_checked(python.env("PROGRAM", program()).env("BOOTSTRAP", &broker.bootstrap).arg(rest), "");
}
