//! Tests every third-party client with TLS, a client certificate, SASL authentication and ACLs.

use std::{fs, process::Command};

use serde_json::json;
use tempfile::TempDir;

use super::java::tool;
use crate::support::{
    broker::{Broker, program},
    ports::free_addresses,
    tokens::Issuer,
    toolchain::{self, run, run_checked},
};

/// A broker with a SASL_SSL listener, and an unauthenticated listener whose clients are super users. The user `ann` has
/// the password `secret`, a token, and full access to topics and groups with the prefix `ann`.
struct Secured {
    broker: Broker,
    address: String,
    /// The directory with the certificates and the file `token`.
    folder: String,
    _folder: TempDir,
}

impl Secured {
    fn start(session_ms: u32) -> Self {
        let temporary = tempfile::tempdir().expect("a directory");
        let (folder, address) = (temporary.path().display().to_string(), free_addresses(1).remove(0));
        run_checked(Command::new(program()).args(["generate", "certs", &folder]), "");
        let issuer = Issuer::new("key");
        fs::write(format!("{folder}/keys"), issuer.keys()).expect("writing");
        fs::write(format!("{folder}/token"), issuer.token(&json!({"sub": "ann", "exp": 1_u64 << 32})))
            .expect("writing");
        let settings = format!(
            "ssl.keystore.location={folder}/broker.pem
            ssl.truststore.location={folder}/ca.pem
            listener.name.sasl_ssl.ssl.client.auth=required
            sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER
            listener.name.sasl_ssl.oauthbearer.sasl.oauthbearer.jwks.endpoint.url=file:{folder}/keys
            connections.max.reauth.ms={session_ms}
            authorizer.class.name=StandardAuthorizer
            super.users=User:ANONYMOUS"
        );
        let file = format!("{folder}/server.properties");
        fs::write(&file, settings).expect("writing");
        let broker = Broker::ephemeral_with(&[
            "-c",
            &file,
            "--listen",
            &format!("PLAINTEXT://127.0.0.1:0,SASL_SSL://{address}"),
        ]);
        for line in ["user create ann", "acl create ann all topic:ann* group:ann*"] {
            run_checked(
                Command::new(program()).args(line.split(' ')).args(["-B", &broker.bootstrap]),
                "secret",
            );
        }
        Self { broker, address, folder, _folder: temporary }
    }
}

/// Kafka's tools create a user, an ACL and a quota. The Java producer authenticates as that user and re-authenticates
/// repeatedly while producing.
#[test]
#[ignore = ".ci/run interop"]
fn java() {
    let Secured { broker, address, folder, .. } = &Secured::start(2_000);
    let admin = |class: &str, line: &str| {
        let arguments: Vec<&str> =
            [class, "--bootstrap-server", &broker.bootstrap].into_iter().chain(line.split(' ')).collect();
        run_checked(&mut super::java::java(&arguments), "").stdout
    };
    let configs = "org.apache.kafka.tools.ConfigCommand";
    let acls = "org.apache.kafka.tools.AclCommand";
    admin(configs, "--alter --user bob --add-config SCRAM-SHA-512=[iterations=8192,password=his]");
    admin(configs, "--alter --user bob --add-config producer_byte_rate=1000000");
    let described = admin(configs, "--describe --user bob");
    assert!(
        described.contains("SCRAM-SHA-512=iterations=8192")
            && described.contains("producer_byte_rate=1000000"),
        "{described}"
    );
    admin(acls, "--add --allow-principal User:bob --producer --topic bobs");
    let settings = format!(
        "security.protocol=SASL_SSL
        ssl.truststore.type=PEM
        ssl.truststore.location={folder}/ca.pem
        ssl.keystore.type=PEM
        ssl.keystore.location={folder}/client.pem
        sasl.mechanism=SCRAM-SHA-512
        sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required username=bob password=his;"
    );
    fs::write(format!("{folder}/bob"), settings).expect("writing");
    let line = format!(
        "--bootstrap-server {address} --command-config {folder}/bob --topic bobs --num-records 800 --record-size 10 --throughput 100"
    );
    run_checked(&mut tool("ProducerPerformance", &line.split(' ').collect::<Vec<_>>()), "");
    let read = run_checked(
        Command::new(program()).args([
            "consume",
            "bobs",
            "-o",
            "start",
            "-e",
            "-f",
            "%p",
            "-B",
            &broker.bootstrap,
        ]),
        "",
    );
    assert_eq!(read.stdout.len(), 800);
    assert!(admin(acls, "--list --topic bobs").contains("principal=User:bob, host=*, operation=WRITE"));
    admin(acls, "--remove --force --topic bobs");
    assert_eq!(
        run(
            Command::new(program()).args(["acl", "check", "bob", "write", "bobs", "-B", &broker.bootstrap]),
            ""
        )
        .code,
        Some(5)
    );
}

#[test]
#[ignore = ".ci/run interop"]
fn confluent_kafka_and_kafka_python() {
    let Secured { address, folder, .. } = &Secured::start(0);
    for (python, client) in [(toolchain::python(), "confluent"), (toolchain::kafka_python(), "kafka")] {
        let script = toolchain::sources().join("python/sign_in.py");
        assert_eq!(
            run_checked(Command::new(python).arg(script).args([client, address, folder]), "").stdout,
            "ok\n"
        );
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn kcat() {
    let kcat = toolchain::kcat();
    let Secured { address, folder, .. } = &Secured::start(0);
    let line = format!(
        "-b {address} -X security.protocol=SASL_SSL -X sasl.mechanism=SCRAM-SHA-256 -X sasl.username=ann
        -X sasl.password=secret -X ssl.ca.location={folder}/ca.pem -X ssl.key.location={folder}/client.pem
        -X ssl.certificate.location={folder}/client.pem -t anns"
    );
    run_checked(Command::new(&kcat).args(line.split_whitespace()).arg("-P"), "one\n");
    assert_eq!(
        run_checked(Command::new(&kcat).args(line.split_whitespace()).args(["-C", "-e"]), "").stdout,
        "one\n"
    );
}

/// Runs the franz-go and KafkaJS round-trip programs, which authenticate when the environment variable `CERTIFICATES`
/// names a directory.
#[test]
#[ignore = ".ci/run interop"]
fn franz_go_and_kafkajs() {
    let Secured { address, folder, .. } = &Secured::start(0);
    let mut node = Command::new("node");
    node.arg(toolchain::sources().join("js/round_trip.cjs"))
        .env("NODE_PATH", toolchain::kafkajs().join("node_modules"));
    for (mut command, name) in [(Command::new(toolchain::franz_go()), "ann-go"), (node, "ann-js")] {
        let printed = run_checked(command.args([address, name, name]).env("CERTIFICATES", folder), "").stdout;
        assert!(printed.ends_with("ok\n"), "{printed}");
    }
}
