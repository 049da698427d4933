//! The image's health check, against secured brokers.

use std::process::Command;

use super::tls::certificates;
use crate::support::{
    broker::{Broker, program},
    ports::free_addresses,
    toolchain::{self, Printed},
};

const DOCKERFILE: &str = include_str!("../../deploy/docker/Dockerfile");

/// Runs the health check as if `broker` were process 1, and `brokers` the default address of clients.
fn health_check(broker: &Broker, brokers: &str) -> Printed {
    let line = DOCKERFILE.lines().find(|line| line.starts_with("HEALTHCHECK")).expect("a health check");
    let (_, list) = line.split_once("CMD ").expect("a command");
    let words: Vec<String> = serde_json::from_str(list).expect("a list");

    let mut command = Command::new(program());
    command.args(&words[1..]).env_clear().env("ALLUVIUM_SERVER_PID", broker.pid().to_string());
    command.env("ALLUVIUM_BROKERS", brokers).env("http_proxy", format!("http://{brokers}"));
    toolchain::run(&mut command, "")
}

#[test]
fn the_health_check_needs_no_credentials() {
    let (_folder, certs) = certificates();
    let https = format!("--set=admin.ssl.keystore.location={certs}/broker.pem");
    let mutual = format!("--set=admin.ssl.truststore.location={certs}/ca.pem");
    let keystore = format!("--set=ssl.keystore.location={certs}/broker.pem");

    for (protocol, has_admin_port, more, asked) in [
        ("SASL_SSL", true, vec![], "http://"),
        ("SASL_SSL", true, vec![&*https], "https://"),
        ("SASL_SSL", true, vec![&*https, &*mutual], "127.0.0.1"),
        ("SASL_PLAINTEXT", false, vec![], "127.0.0.1"),
    ] {
        let addresses = free_addresses(2);
        let listener = format!("{protocol}://{}", addresses[0]);
        let admin = if has_admin_port { addresses[1].as_str() } else { "" };
        let secured = [
            "--set=authorizer.class.name=StandardAuthorizer",
            "--set=super.users=User:admin",
            "--set=sasl.enabled.mechanisms=PLAIN",
            "--set=sasl.jaas.config=user_admin=\"secret\"",
        ];
        let ports = ["--listen", &listener, "--admin-listen", admin, &keystore];
        let broker = Broker::ephemeral_with(&[&ports[..], &secured, &more].concat());

        let checked = health_check(&broker, &broker.bootstrap);
        let row = checked.stdout.lines().nth(1).unwrap_or_default();
        assert!(checked.success && row.starts_with(asked), "{more:?}: {}{}", checked.stdout, checked.stderr);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn the_health_check_fails_only_if_no_port_answers() {
    // The command line does not tell which ports this broker has.
    let open = Broker::ephemeral();
    assert!(health_check(&open, &open.bootstrap).success);

    let admin = free_addresses(1).remove(0);
    let stuck = Broker::ephemeral_with(&["--admin-listen", &admin]);
    stuck.signal(rustix::process::Signal::STOP);
    let checked = health_check(&stuck, &stuck.bootstrap);
    assert_eq!(checked.code, Some(1), "{}", checked.stderr);
    assert!(checked.stderr.contains(&format!("http://{admin}/readyz")), "{}", checked.stderr);
}
