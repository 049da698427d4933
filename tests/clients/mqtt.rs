//! Tests MQTT with Paho and mosquitto's clients, and compares Alluvium with the mosquitto broker.

use std::process::Command;

use super::setup::WithTls;
use crate::support::{
    broker::Broker,
    nodes::Nodes,
    ports::free_addresses,
    toolchain::{self, run_checked},
};

fn scenario(name: &str, arguments: &[String]) {
    let mut python = Command::new(toolchain::paho());
    python.arg("-B").arg(toolchain::sources().join("python/mqtt_client.py"));
    assert_eq!(run_checked(python.arg(name).args(arguments), "").stdout, "ok\n");
}

#[test]
#[ignore = ".ci/run interop"]
fn paho_and_the_command_line_work_across_nodes() {
    let (_nodes, urls) = Nodes::start("mqtt");
    for name in ["library", "command_line"] {
        scenario(name, &urls);
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn transcripts_equal_those_of_mosquitto() {
    let (_nodes, mut arguments) = Nodes::start("mqtt");
    arguments.extend(free_addresses(1));
    scenario("oracle", &arguments);
}

#[test]
#[ignore = ".ci/run interop"]
fn paho_connects_over_websocket() {
    let broker = Broker::ephemeral_with(&[
        "--set=mqtt.listen=127.0.0.1:0",
        "--set=http.listen=127.0.0.1:0",
        "--set=offsets.topic.num.partitions=1",
    ]);
    scenario("websocket", &[broker.mqtt.clone(), broker.http.clone()]);
}

#[test]
#[ignore = ".ci/run interop"]
fn tls_with_a_password() {
    let broker = WithTls::start(&["topic:mqtt/ann/*"]);
    scenario(
        "tls",
        &[format!("mqtts://{}", broker.mqtt), format!("https://{}", broker.http), broker.ca.clone()],
    );
}
