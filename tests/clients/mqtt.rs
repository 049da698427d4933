//! Tests MQTT with Paho and mosquitto's clients, and compares Alluvium with the mosquitto broker.

use std::process::Command;

use super::setup::WithTls;
use crate::support::{
    broker::{Broker, program},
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

#[test]
#[ignore = ".ci/run interop"]
fn the_example_of_the_manual_works() {
    let (nodes, urls) = Nodes::start("mqtt");
    let manual = include_str!("../../broker/MQTT.md");
    let example = manual.split("```").find_map(|block| block.strip_prefix("sh")).expect("an example");
    let is_redirected = |line: &str| !line.contains("mosquitto_") || line.contains("-p 1883");
    assert!(example.lines().all(is_redirected), "the example must use the test's node: {example}");
    let port = urls[0].rsplit(':').next().expect("a port");
    let example = example.replace("-p 1883", &format!("-h 127.0.0.1 -p {port}"));
    let commands = r#"alluvium() { "$PROGRAM" -B "$BOOTSTRAP" "$@"; }"#;
    let mut shell = Command::new("sh");
    shell.env("PROGRAM", program()).env("BOOTSTRAP", &nodes.cluster.bootstrap[1]);
    // mosquitto's clients read default options from this directory.
    shell.env("XDG_CONFIG_HOME", "/dev/null");
    let printed = run_checked(shell.arg("-ec").arg(format!("{commands}\n{example}")), "").stdout;
    let consumed = printed.strip_prefix("sensors/7/temperature 21.5\n").unwrap_or_default();
    assert!(consumed.contains("sensors/7/temperature") && consumed.ends_with("21.5\n"), "{printed}");
}
