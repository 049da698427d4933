//! Tests MQTT with Paho and mosquitto's clients, and compares Alluvium with the mosquitto broker.

use std::process::Command;

use crate::support::{
    broker::{Broker, program, without_test_variables},
    nodes::Nodes,
    ports::free_addresses,
    toolchain::{self, run_checked},
};

fn scenario(name: &str, arguments: &[String]) {
    let mut python = Command::new(toolchain::paho());
    python.arg("-B").arg(toolchain::sources().join("python/mqtt_client.py"));
    assert_eq!(run_checked(python.arg(name).args(arguments), "").stdout, "ok\n");
}

/// Runs a command of the CLI. A command that asks for a password gets `secret`.
fn alluvium(bootstrap: &str, line: &str) {
    let mut command = Command::new(program());
    without_test_variables(&mut command).args(["-B", bootstrap, "--timeout", "60s"]);
    run_checked(command.args(line.split(' ')), "secret");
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
    let temporary = tempfile::tempdir().expect("a directory");
    let folder = temporary.path().display().to_string();
    run_checked(Command::new(program()).args(["generate", "certs", &folder]), "");
    let addresses = free_addresses(3);
    let broker = Broker::ephemeral_with(&[
        "--listen",
        &format!("PLAINTEXT://127.0.0.1:0,SASL_SSL://{}", addresses[0]),
        &format!("--set=mqtt.listen={}", addresses[1]),
        "--set=mqtt.listener.name=SASL_SSL",
        &format!("--set=http.listen={}", addresses[2]),
        "--set=http.listener.name=SASL_SSL",
        &format!("--set=ssl.keystore.location={folder}/broker.pem"),
        "--set=authorizer.class.name=StandardAuthorizer",
        "--set=super.users=User:ANONYMOUS",
    ]);
    alluvium(&broker.bootstrap, "user create ann");
    alluvium(&broker.bootstrap, "acl create ann all topic:mqtt/ann/*");
    let (mqtt, http) = (format!("mqtts://{}", addresses[1]), format!("https://{}", addresses[2]));
    scenario("tls", &[mqtt, http, format!("{folder}/ca.pem")]);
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
