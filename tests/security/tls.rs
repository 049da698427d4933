//! TLS of listeners and of the admin port.

use std::{
    fs::{self, Permissions},
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    time::Duration,
};

use alluvium_security::tls::{ClientTls, Pem};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::{ClientConnection, StreamOwned};
use tempfile::TempDir;

use super::{fails, run, run_ok};
use crate::support::{
    broker::{Broker, try_http_get},
    wire::Wire,
};

/// Runs `generate certs` in a temporary directory. Returns the directory and its path.
pub(crate) fn certificates() -> (TempDir, String) {
    let folder = tempfile::tempdir().expect("a directory");
    let name = folder.path().display().to_string();
    run_ok("localhost", &format!("generate certs {name}"));
    (folder, name)
}

pub(super) fn start(certs: &str, more: &[&str]) -> Broker {
    let keystore = format!("ssl.keystore.location={certs}/broker.pem");
    let settings = more.iter().copied().chain([&*keystore]).flat_map(|setting| ["--set", setting]);
    Broker::ephemeral_with(&settings.chain(["--listen", "SSL://127.0.0.1:0"]).collect::<Vec<_>>())
}

/// Records round-trip over TLS, and a certificate is replaced only by one of the same CA.
#[test]
fn clients_speak_tls() {
    let (_second, other) = certificates();
    let certs = format!("{other}/own");
    run_ok("localhost", &format!("generate certs {certs} --keep-ca-keys"));
    let own = format!("{certs}/broker.pem");
    fs::set_permissions(&own, Permissions::from_mode(0o644)).expect("a mode");
    let broker = start(&certs, &["log.segment.bytes=1048576"]);
    broker.wait_for_log("this private key is accessible to all users on this machine");
    let (at, ca) = (&broker.bootstrap, format!("-X ca={certs}/ca.pem"));
    let lines: String = (0..100_000).map(|line| format!("{line} {}\n", "x".repeat(line % 100))).collect();
    run_ok(at, &format!("topic create orders {ca}"));
    assert!(run(at, &format!("produce orders {ca}"), &lines).success);
    assert!(run_ok(at, &format!("consume orders -o start -e -f %v\\n {ca}")) == lines);

    fails(at, "topic list", 4, "-X ca=");
    broker.wait_for_log("the client speaks plain text");
    let mut old = Wire::open(at);
    // A TLS 1.1 ClientHello with one cipher suite.
    old.raw(
        &[&[0x16, 3, 2, 0, 47, 1, 0, 0, 43, 3, 2][..], &[7; 32], &[0, 0, 2, 0, 0x2f, 1, 0, 0, 0]].concat(),
    );
    broker.wait_for_log("peer is incompatible");

    fs::write(&own, "nothing").expect("writing");
    broker.wait_for_log("the old certificates stay in use");
    run_ok(at, &format!("topic list {ca}"));

    // The listener has no truststore, so only the old certificate tells which CA its clients have.
    fs::copy(format!("{other}/broker.pem"), &own).expect("a copy");
    broker.wait_for_log("does not verify");
    run_ok(at, &format!("topic list {ca}"));

    run_ok(at, &format!("generate certs {certs}/next --ca {certs}"));
    let renewed = fs::read_to_string(format!("{certs}/next/broker.pem")).expect("reading");
    fs::write(&own, format!("\u{feff}{}", renewed.replace('\n', "\r\n"))).expect("writing as on Windows");
    broker.wait_for_log("reloaded certificates");
    run_ok(at, &format!("topic list {ca}"));
    fails(at, &format!("generate certs {certs}"), 1, "nothing was written");
}

/// An ApiVersions request, padded with its client ID.
fn padded_request(correlation_id: i32, padding: i16) -> Vec<u8> {
    const API_VERSIONS_V0: [u8; 4] = [0, 18, 0, 0];

    let client_id = vec![b'x'; padding as usize];
    let body =
        [&API_VERSIONS_V0[..], &correlation_id.to_be_bytes(), &padding.to_be_bytes(), &client_id].concat();
    [&(body.len() as i32).to_be_bytes()[..], &body].concat()
}

/// The broker sets a low-water mark while a frame is incomplete, which must hold back neither its end nor the next frame.
#[test]
fn requests_in_small_records_are_answered_wherever_they_pause() {
    let (_folder, certs) = certificates();
    let broker = start(&certs, &[]);
    let trusted = vec![Pem::File(format!("{certs}/ca.pem").into())];
    let config = ClientTls { trusted, own: Vec::new() }.load().expect("a configuration");
    let session = ClientConnection::new(config, "localhost".try_into().expect("a name")).expect("a session");
    let socket = TcpStream::connect(&broker.bootstrap).expect("a connection");
    socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout");
    let mut stream = StreamOwned::new(session, socket);
    stream.conn.complete_io(&mut stream.sock).expect("a handshake");

    let mut correlation_id = 0;
    for record_bytes in [10, 1_000, 7_000] {
        for late_bytes in [1, 30, 1_010, 9_000, 25_000] {
            for padding in [30_000, 0] {
                correlation_id += 1;
                let mut wire = Vec::new();
                for record in padded_request(correlation_id, padding).chunks(record_bytes) {
                    stream.conn.writer().write_all(record).expect("a record");
                    stream.conn.write_tls(&mut wire).expect("its encryption");
                }

                let (early, late) = wire.split_at(wire.len().saturating_sub(late_bytes));
                stream.sock.write_all(early).expect("sending");
                // The pauses lie on both sides of the mark's timeout.
                std::thread::sleep(Duration::from_micros(300) * (correlation_id as u32 % 11));
                stream.sock.write_all(late).expect("sending");

                let mut length = [0; 4];
                stream.read_exact(&mut length).expect("a response");
                let mut response = vec![0; u32::from_be_bytes(length) as usize];
                stream.read_exact(&mut response).expect("its body");
                assert_eq!(response[..4], correlation_id.to_be_bytes());
            }
        }
    }
}

/// A required client certificate must be valid and from a trusted issuer. It determines the principal.
#[test]
fn clients_authenticate_with_certificates() {
    let (_folder, certs) = certificates();
    let [issuers, own] = [(); 2].map(|()| KeyPair::generate().expect("a key"));
    let [mut issuer, mut expired] = <[CertificateParams; 2]>::default();
    (issuer.is_ca, expired.not_after) =
        (IsCa::Ca(BasicConstraints::Unconstrained), date_time_ymd(2020, 1, 1));
    expired.distinguished_name.push(DnType::CommonName, "client");
    fs::write(format!("{certs}/old-ca.pem"), issuer.self_signed(&issuers).expect("signing").pem())
        .expect("writing");
    let expired = expired.signed_by(&own, &Issuer::new(issuer, issuers)).expect("signing");
    fs::write(format!("{certs}/expired.pem"), own.serialize_pem() + &expired.pem()).expect("writing");
    let broker = start(
        &certs,
        &[
            "listener.name.ssl.ssl.client.auth=required",
            &format!("ssl.truststore.location={certs}/ca.pem,{certs}/old-ca.pem"),
            "ssl.principal.mapping.rules=RULE:CN=(.*)/$1/U",
            "authorizer.class.name=StandardAuthorizer",
            "super.users=User:CLIENT",
            &format!("admin.ssl.keystore.location={certs}/broker.pem"),
            &format!("admin.ssl.truststore.location={certs}/ca.pem"),
        ],
    );
    let (at, ca) = (&broker.bootstrap, format!("-X ca={certs}/ca.pem"));
    let showing = |name: &str| format!("{ca} -X certificate={certs}/{name}.pem");
    for (settings, reason) in [
        (ca.clone(), "shows no certificate"),
        (showing("expired"), "expired"),
        (showing("node"), "UnknownIssuer"),
    ] {
        fails(at, &format!("topic list {settings}"), 4, "error");
        broker.wait_for_log(reason);
    }
    run_ok(at, &format!("topic create orders {}", showing("client")));

    assert!(!try_http_get(&broker.admin, "/livez").is_ok_and(|response| response.contains("200")));
    for (settings, is_served) in [(showing("client"), true), (ca.clone(), false)] {
        let file = format!("{certs}/{is_served}");
        run_ok(at, &format!("bundle -f {file} --admin https://{} {settings}", broker.admin));
        let bundle = zstd::decode_all(fs::File::open(file).expect("the bundle")).expect("its contents");
        assert_eq!(
            String::from_utf8_lossy(&bundle)
                .contains("alluvium_certificate_expiry_timestamp_seconds{port=\"SSL\"}"),
            is_served
        );
    }
}

/// Tests two certificate setups that Java accepts. The first is a PEM file that starts with the CA certificate, which
/// results from converting a Java keystore. The second is a leaf certificate with the CA flag set, which
/// `openssl req -x509` creates.
#[test]
fn certificates_that_java_accepts_work() {
    let (_folder, certs) = certificates();
    let read = |name: &str| fs::read_to_string(format!("{certs}/{name}.pem")).expect("a file");
    let write = |name: &str, pem: String| fs::write(format!("{certs}/{name}.pem"), pem).expect("writing");
    write("broker", read("ca") + &read("broker"));
    let mut listed = read("node");
    for name in ["listed", "stranger", "expired"] {
        let (key, mut own) = (KeyPair::generate().expect("a key"), CertificateParams::default());
        own.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        own.not_after = date_time_ymd(if name == "expired" { 2020 } else { 2200 }, 1, 1);
        let certificate = own.self_signed(&key).expect("signing").pem();
        listed += if name == "stranger" { "" } else { &certificate };
        write(name, key.serialize_pem() + &certificate);
    }
    write("trusted", listed);
    let broker =
        start(&certs, &["ssl.client.auth=required", &format!("ssl.truststore.location={certs}/trusted.pem")]);
    let line = |name: &str| format!("topic list -X ca={certs}/ca.pem -X certificate={certs}/{name}.pem");
    for name in ["listed", "node"] {
        run_ok(&broker.bootstrap, &line(name));
    }
    for (name, reason) in [("stranger", "basicConstraints=CA:FALSE"), ("expired", "Expired")] {
        fails(&broker.bootstrap, &line(name), 4, "error");
        broker.wait_for_log(reason);
    }
}

#[test]
fn a_trusted_non_ca_certificate_cannot_sign_others() {
    let (_folder, certs) = certificates();
    let write = |name: &str, pem: String| fs::write(format!("{certs}/{name}.pem"), pem).expect("writing");
    let [(key, ann), (other_key, admin)] = ["ann", "admin"].map(|name| {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::ExplicitNoCa;
        params.distinguished_name.push(DnType::CommonName, name);
        (KeyPair::generate().expect("a key"), params)
    });
    write("ann", key.serialize_pem() + &ann.self_signed(&key).expect("signing").pem());
    let issued = admin.signed_by(&other_key, &Issuer::new(ann, key)).expect("signing");
    write("admin", other_key.serialize_pem() + &issued.pem());
    let broker =
        start(&certs, &["ssl.client.auth=required", &format!("ssl.truststore.location={certs}/ann.pem")]);
    let line = |name: &str| format!("topic list -X ca={certs}/ca.pem -X certificate={certs}/{name}.pem");
    run_ok(&broker.bootstrap, &line("ann"));
    fails(&broker.bootstrap, &line("admin"), 4, "error");
}
