//! Checks the brokers' spans at a collector that decodes them with OpenTelemetry's own Python package.

use std::process::Command;

use crate::support::{
    broker::Broker,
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
