//! Outside clients that speak TLS and show a certificate.

use std::process::Command;

use crate::{
    java::tool,
    support::{
        broker::{Broker, program},
        toolchain::{self, run, run_well},
    },
};

/// Kafka's console producer writes what librdkafka reads.
///
/// Proves: fault A06.
#[test]
fn java_and_librdkafka_speak_tls() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = |name: &str| folder.path().join(name).display().to_string();
    run_well(Command::new(program()).args(["generate", "certs"]).arg(folder.path()), "");
    let settings = [
        format!("ssl.keystore.location={}", file("broker.pem")),
        format!("ssl.truststore.location={}", file("ca.pem")),
        "ssl.client.auth=required".to_owned(),
        "listener.security.protocol.map=PLAINTEXT:SSL".to_owned(),
    ];
    let settings: Vec<String> = settings.iter().map(|setting| format!("--set={setting}")).collect();
    let broker = Broker::ephemeral_with(&settings.iter().map(String::as_str).collect::<Vec<_>>());
    let config = format!(
        "security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={}\nssl.keystore.type=PEM\n\
         ssl.keystore.location={}\n",
        file("ca.pem"),
        file("client.pem")
    );
    std::fs::write(file("client.properties"), config).expect("writing");
    let arguments = [
        "--bootstrap-server",
        &broker.bootstrap,
        "--topic",
        "sealed",
        "--command-config",
        &file("client.properties"),
    ];
    let (Some(mut producer), Some(python)) = (tool("ConsoleProducer", &arguments), toolchain::python())
    else {
        return;
    };
    let lines: String = (0..1000).map(|line| format!("line {line}\n")).collect();
    run_well(&mut producer, &lines);
    let mut consumer = Command::new(python);
    consumer.arg(toolchain::sources().join("python/tls.py")).arg(&broker.bootstrap).arg(folder.path());
    assert_eq!(run(&mut consumer, "").stdout, lines);
}
