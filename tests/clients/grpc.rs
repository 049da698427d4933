//! Tests the gRPC API with `grpcurl`, and with Python and Go clients that are generated from `v1.proto`.

use std::process::Command;

use serde_json::{Value, json};

use super::setup::{WithTls, alluvium};
use crate::support::{
    nodes::Nodes,
    toolchain::{self, run, run_checked},
};

/// Starts three nodes, and also returns their HTTP addresses.
fn start() -> (Nodes, Vec<String>) {
    let (nodes, urls) = Nodes::start("http");
    (nodes, urls.iter().map(|url| url.replace("http://", "")).collect())
}

/// A Python interpreter that can import the generated client.
fn python() -> Command {
    let mut python = Command::new(toolchain::grpcio());
    python.arg("-B").env("PYTHONPATH", toolchain::grpc_python_stubs()).env("no_proxy", "127.0.0.1");
    python
}

fn python_scenario(name: &str, arguments: &[String]) {
    let script = toolchain::sources().join("python/grpc_client.py");
    assert_eq!(run_checked(python().arg(script).arg(name).args(arguments), "").stdout, "ok\n");
}

#[test]
#[ignore = ".ci/run interop"]
fn grpcurl_uses_reflection() {
    let program = toolchain::grpcurl();
    let (_nodes, addresses) = start();
    let grpcurl = |line: &str| {
        let mut command = Command::new(&program);
        command.arg("-plaintext").args(line.split(' '));
        command
    };
    let printed = |line: &str| run_checked(&mut grpcurl(line), "").stdout;
    let (one, two) = (&addresses[0], &addresses[1]);

    let listed = printed(&format!("{one} list"));
    for service in ["alluvium.v1.Topics", "alluvium.v1.Queues", "alluvium.v1.Jobs", "grpc.health.v1.Health"] {
        assert!(listed.lines().any(|line| line == service), "{listed}");
    }
    let described = printed(&format!("{one} describe"));
    assert!(described.contains("rpc Work ( stream .alluvium.v1.WorkRequest )"), "{described}");
    let described = printed(&format!("{one} describe alluvium.v1.Record"));
    assert!(described.contains("optional bytes key = 1;"), "{described}");
    assert!(printed(&format!("{one} grpc.health.v1.Health/Check")).contains(r#""SERVING""#));

    let request = r#"{"topic":"events","records":[{"value":"aGVsbG8="}]}"#;
    let produced = printed(&format!("-d {request} {one} alluvium.v1.Topics/Produce"));
    assert_eq!(serde_json::from_str::<Value>(&produced).expect("JSON")["offsets"], json!(["0"]));
    let read = printed(&format!(r#"-d {{"topic":"events"}} {two} alluvium.v1.Topics/Read"#));
    assert!(read.contains(r#""value": "aGVsbG8=""#), "{read}");
    let failed = run(&mut grpcurl(&format!(r#"-d {{"topic":"missing"}} {two} alluvium.v1.Topics/Read"#)), "");
    assert!(failed.stderr.contains("Code: NotFound"), "{}", failed.stderr);
}

#[test]
#[ignore = ".ci/run interop"]
fn generated_python_client() {
    let (_nodes, addresses) = start();
    for scenario in ["topics", "queues", "jobs"] {
        python_scenario(scenario, &addresses);
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn generated_go_client() {
    let mut client = Command::new(toolchain::grpc_go());
    let (nodes, addresses) = start();
    alluvium(&nodes.cluster.bootstrap[0], "topic create events -p 3 -r 3");
    assert_eq!(run_checked(client.args(&addresses), "").stdout, "ok\n");
}

#[test]
#[ignore = ".ci/run interop"]
fn tls_with_a_password() {
    let broker = WithTls::start(&["topic:ann*"]);
    python_scenario("tls", &[broker.http.clone(), broker.ca.clone()]);
}
