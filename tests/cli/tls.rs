//! TLS between the commands and a broker.

use std::{fs, path::Path};

use tempfile::TempDir;

use crate::{Ran, eventually, run_with, support::broker::Broker, well};

/// A broker whose clients speak TLS, and the folder of its certificates.
fn start(more: &[&str]) -> (Broker, TempDir) {
    let folder = tempfile::tempdir().expect("a folder");
    well(&format!("generate certs {}", folder.path().display()));
    let keystore = format!("--set=ssl.keystore.location={}", folder.path().join("broker.pem").display());
    let truststore = format!("--set=ssl.truststore.location={}", folder.path().join("ca.pem").display());
    let map = "--set=listener.security.protocol.map=PLAINTEXT:SSL";
    (Broker::ephemeral_with(&[&[map, &keystore, &truststore], more].concat()), folder)
}

fn trusting(broker: &Broker, folder: &Path, line: &str, input: &str) -> Ran {
    run_with(&broker.bootstrap, &format!("{line} -X ca={}", folder.join("ca.pem").display()), input)
}

/// Records go through TLS whole, those that are sent from files too. A certificate that is replaced is used by the next connection.
///
/// Proves: fault A06.
#[test]
fn clients_speak_tls() {
    let (broker, folder) = start(&["--set=log.segment.bytes=1048576"]);
    let folder = folder.path();
    let lines: String = (0..200_000).map(|line| format!("{line} {}\n", "x".repeat(line % 100))).collect();
    let written = trusting(&broker, folder, "produce orders", &lines);
    assert_eq!(written.code, 0, "{written:?}");
    let read = trusting(&broker, folder, "consume orders -o start -e -f %v\\n", "");
    assert_eq!(read.code, 0, "{}", read.stderr);
    assert!(read.stdout == lines, "{} bytes were read of {}", read.stdout.len(), lines.len());

    let plain = run_with(&broker.bootstrap, "topic list", "");
    assert_eq!(plain.code, 4, "{plain:?}");
    broker.wait_for_log("the client speaks plain text");
    let stranger = run_with(&broker.bootstrap, "topic list -X security=SSL", "");
    assert!(stranger.code == 4 && stranger.stderr.contains("UnknownIssuer"), "{stranger:?}");

    let next = tempfile::tempdir().expect("a folder");
    well(&format!("generate certs {}", next.path().display()));
    fs::write(folder.join("broker.pem"), "nothing").expect("writing");
    broker.wait_for_log("the old certificates stay in use");
    assert_eq!(trusting(&broker, folder, "topic list", "").code, 0);
    fs::copy(next.path().join("broker.pem"), folder.join("broker.pem")).expect("copying");
    eventually("the new certificate is used", || trusting(&broker, next.path(), "topic list", "").code == 0);
    assert_eq!(trusting(&broker, folder, "topic list", "").code, 4, "its issuer is another one");
}

/// Where a certificate is required, nobody is served without one.
///
/// Proves: fault A06.
#[test]
fn clients_show_a_certificate() {
    let (broker, folder) = start(&["--set=ssl.client.auth=required"]);
    let folder = folder.path();
    let stranger = trusting(&broker, folder, "topic list", "");
    assert_eq!(stranger.code, 4, "{stranger:?}");
    broker.wait_for_log("the client shows no certificate");
    let own = format!("topic list -X certificate={}", folder.join("client.pem").display());
    let known = trusting(&broker, folder, &own, "");
    assert_eq!(known.code, 0, "{known:?}");
}
