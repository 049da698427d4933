//! How the command line reaches a secured broker: with only the Kafka address, a profile or a `client.properties`.

use std::fs;

use super::PASSWORD;
use crate::support::{broker::Broker, home::Home, ports::free_addresses};

/// A broker with a plaintext listener, and a SASL_SSL listener for the user `admin`. Its advertised HTTP URL leads nowhere.
struct Secured {
    home: Home,
    broker: Broker,
    address: String,
}

impl Secured {
    fn start() -> Self {
        let home = Home::new();
        home.run("alluvium generate certs certs").exits(0);

        let address = free_addresses(1).remove(0);
        let broker = Broker::ephemeral_with(&[
            "--listen",
            &format!("PLAINTEXT://127.0.0.1:0,SASL_SSL://{address}"),
            &format!("--set=ssl.keystore.location={}", home.path("certs/broker.pem").display()),
            "--set=sasl.enabled.mechanisms=SCRAM-SHA-256",
            "--set=http.listen=127.0.0.1:0",
            "--set=http.advertised.url=http://127.0.0.1:1",
        ]);
        home.run(&format!("echo {PASSWORD} | alluvium user create admin -B {}", broker.bootstrap)).exits(0);
        Self { home, broker, address }
    }

    fn create_profile(&self) {
        let flags = format!("-B {} -X ca=certs/ca.pem -X user=admin", self.address);
        self.home.run(&format!("echo {PASSWORD} | alluvium profile create prod {flags}")).exits(0);
    }
}

#[test]
fn commands_work_although_the_advertised_http_url_is_unreachable() {
    let Secured { home, broker, address } = Secured::start();
    let open = format!("-B {} --timeout 10s", broker.bootstrap);
    home.run(&format!("alluvium queue create q --jobs --partitions 1 {open}")).exits(0);

    let secured = format!("-B {address} -X ca=certs/ca.pem -X user=admin -X password={PASSWORD}");
    home.run(&format!("alluvium job submit q payload --id first {secured}")).exits(0);
    home.run(&format!("alluvium work q --exit {secured} -- cat")).exits(0);
    home.run(&format!("alluvium job wait q first {secured}")).exits(0).says("payload");
    home.run(&format!("alluvium queue describe q {secured}")).exits(0).says("DEAD-LETTERS").omits("warning");
}

#[test]
fn a_bundle_uses_the_profile_and_has_no_password() {
    let secured = Secured::start();
    secured.create_profile();

    let Secured { home, broker, .. } = &secured;
    let journal =
        format!("#!/bin/sh\necho started; echo generated the password of the user admin: {PASSWORD}\n");
    home.write("journalctl", journal, 0o700);
    home.run(&format!("cd certs && alluvium bundle -f bundle --admin {}", broker.admin)).exits(0);

    let archive = fs::File::open(home.path("certs/bundle")).expect("the bundle");
    let contents = String::from_utf8_lossy(&zstd::decode_all(archive).expect("its contents")).into_owned();
    assert!(contents.contains("started\n") && contents.contains(r#""command":"cluster info","data":[{"#));
    assert!(!contents.contains(PASSWORD) && !contents.contains("missing.txt"));
}

#[test]
fn commands_take_client_properties() {
    let Secured { home, broker: _broker, address } = Secured::start();
    let ca = fs::read_to_string(home.path("certs/ca.pem")).expect("the CA").replace('\n', " \\\n  ");
    let java = format!(
        "bootstrap.servers=SASL_SSL://{address}\nsecurity.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-256\n\
         sasl.jaas.config=a.ScramLoginModule required username=\"admin\" password=\"{PASSWORD}\";\n\
         ssl.truststore.type=PEM\nssl.truststore.certificates={ca}\n"
    );
    let librdkafka = format!(
        "\u{feff}bootstrap.servers={address}\r\nsecurity.protocol=sasl_ssl\r\nssl.ca.location=certs/ca.pem\r\n\
         sasl.mechanisms=SCRAM-SHA-256\r\nsasl.username=admin\r\nsasl.password={PASSWORD}\r\n"
    );
    #[expect(clippy::little_endian_bytes, reason = "Windows saves UTF-16 this way")]
    let utf16: Vec<u8> = librdkafka.encode_utf16().flat_map(u16::to_le_bytes).collect();
    home.write("java", java, 0o600);
    home.write("librdkafka", utf16, 0o644);

    home.run("ALLUVIUM_BROKERS=127.0.0.1:1 alluvium topic list --command-config java")
        .exits(0)
        .omits("warning");
    home.run("ALLUVIUM_COMMAND_CONFIG=librdkafka alluvium client list")
        .exits(0)
        .says("admin")
        .says("chmod 600");
    for file in ["java", "librdkafka"] {
        home.run(&format!("alluvium profile create {file} --command-config {file}")).exits(0);
        home.run("cd / && alluvium topic list && alluvium profile show").exits(0).omits(PASSWORD);
    }

    let toml = format!("[client]\nca = 'certs/ca.pem'\nuser = 'admin'\npassword = '{PASSWORD}'\n");
    home.write("toml", toml, 0o600);
    for file in ["java", "toml"] {
        home.run(&format!("alluvium cluster compare --source {address} --source-config {file}"))
            .says("same cluster ID");
    }

    home.write("store.jks", [0xfe, 0xed, 0xfe, 0xed, 0], 0o600);
    home.write("jks", "security.protocol=SSL\nssl.truststore.location=store.jks\n", 0o600);
    home.run("alluvium topic list --command-config jks").exits(2).says("Java KeyStore").says("keytool");
}

#[test]
fn an_error_says_what_the_listener_needs() {
    let secured = Secured::start();
    let Secured { home, broker, address } = &secured;
    let list =
        |flags: &str| home.run(&format!("ALLUVIUM_SASL_PASSWORD={PASSWORD} alluvium topic list {flags}"));

    list(&format!("-B {address}"))
        .exits(4)
        .says("requires TLS")
        .says("-X ca=")
        .says("alluvium profile create");
    let with_tls = format!("-B {address} -X ca=certs/ca.pem");
    list(&with_tls).exits(5).says("requires SASL authentication (SCRAM-SHA-256)").says("-X user=");
    list(&format!("{with_tls} -X user=admin -X mechanism=PLAIN"))
        .exits(5)
        .says("SCRAM-SHA-256")
        .says("-X mechanism=");
    list(&format!("-B {} -X ca=certs/ca.pem", broker.bootstrap)).exits(4).says("does not use TLS");
    list(&format!("-B {} -X user=admin", broker.bootstrap)).exits(5).says("without credentials");

    secured.create_profile();
    list(&format!("-B {}", address.replace("127.0.0.1", "localhost"))).exits(4).says("--profile prod");
}
