//! Set-up that the tests of gRPC, SQS and MQTT clients share.

use std::process::Command;

use tempfile::TempDir;

use crate::support::{
    broker::{Broker, program, without_test_variables},
    ports::free_addresses,
    toolchain::run_checked,
};

/// Runs a command of the CLI, and returns its output. A command that asks for a password gets `secret`.
pub(super) fn alluvium(bootstrap: &str, line: &str) -> String {
    let mut command = Command::new(program());
    without_test_variables(&mut command).args(["-B", bootstrap, "--timeout", "60s"]);
    run_checked(command.args(line.split(' ')), "secret").stdout
}

/// A broker whose HTTP and MQTT ports need TLS and a password.
pub(super) struct WithTls {
    /// The Kafka listener with the same settings.
    pub(super) kafka: String,
    pub(super) http: String,
    pub(super) mqtt: String,
    /// The file of the CA's certificate.
    pub(super) ca: String,
    _broker: Broker,
    _folder: TempDir,
}

impl WithTls {
    /// The user `ann` has all permissions on `resources`.
    pub(super) fn start(resources: &[&str]) -> Self {
        let temporary = tempfile::tempdir().expect("a directory");
        let folder = temporary.path().display().to_string();
        run_checked(Command::new(program()).args(["generate", "certs", &folder]), "");
        let [kafka, http, mqtt] = free_addresses(3).try_into().expect("three addresses");
        let broker = Broker::ephemeral_with(&[
            "--listen",
            &format!("PLAINTEXT://127.0.0.1:0,SASL_SSL://{kafka}"),
            &format!("--set=mqtt.listen={mqtt}"),
            "--set=mqtt.listener.name=SASL_SSL",
            &format!("--set=http.listen={http}"),
            "--set=http.listener.name=SASL_SSL",
            &format!("--set=ssl.keystore.location={folder}/broker.pem"),
            "--set=authorizer.class.name=StandardAuthorizer",
            "--set=super.users=User:ANONYMOUS",
        ]);
        alluvium(&broker.bootstrap, "user create ann");
        for resource in resources {
            alluvium(&broker.bootstrap, &format!("acl create ann all {resource}"));
        }
        Self { kafka, http, mqtt, ca: format!("{folder}/ca.pem"), _broker: broker, _folder: temporary }
    }
}
