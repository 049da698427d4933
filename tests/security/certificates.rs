//! `generate certs`: kept CAs, added nodes and renewals.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt},
    time::{SystemTime, UNIX_EPOCH},
};

use rcgen::{CertificateParams, DnType, Issuer, KeyPair, date_time_ymd};
use serde_json::Value;
use tempfile::TempDir;

use super::{fails, run, run_ok, tls::start};
use crate::support::{
    broker::{Broker, http_get},
    ports::free_addresses,
    wait::eventually,
};

const DAY_SECONDS: f64 = 86_400.0;

fn folder() -> (TempDir, String) {
    let folder = tempfile::tempdir().expect("a directory");
    let name = folder.path().display().to_string();
    (folder, name)
}

/// Runs `generate certs`, and returns its rows.
fn generate(arguments: &str) -> Vec<Value> {
    let printed = run_ok("localhost", &format!("generate certs {arguments} -O jsonl"));
    printed.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

fn refused(arguments: &str, words: &str) {
    fails("localhost", &format!("generate certs {arguments}"), 1, words);
}

/// Each file's name and mode.
fn listing(folder: &str) -> String {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).expect("a directory") {
        let entry = entry.expect("an entry");
        let is_private = entry.metadata().expect("metadata").mode() & 0o077 == 0;
        let has_key = fs::read_to_string(entry.path()).expect("a file").contains("PRIVATE KEY");
        assert!(is_private || !has_key, "{entry:?}");
        files.push(entry.file_name().into_string().expect("UTF-8"));
    }
    files.sort();
    files.join(" ")
}

fn days_left(broker: &Broker) -> f64 {
    let metrics = http_get(&broker.admin, "/metrics");
    let line = metrics.lines().find(|line| line.starts_with("alluvium_certificate_expiry_timestamp_seconds"));
    let expiry: f64 = line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).expect("the metric");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a time").as_secs_f64();
    ((expiry - now) / DAY_SECONDS).round()
}

#[test]
fn only_a_kept_and_matching_ca_issues_certificates() {
    let (_folder, top) = folder();
    let rows = generate(&format!("{top}/plain"));
    assert!(rows.iter().all(|row| row["expires"] == "4096-01-01T00:00:00Z"), "{rows:?}");
    assert_eq!(listing(&format!("{top}/plain")), "broker.pem ca.pem client.pem node-ca.pem node.pem");
    refused(&format!("{top}/new --ca {top}/plain"), "ca-key.pem: the CA's key was not kept");
    refused(&format!("{top}/plain --renew"), "--keep-ca-keys");

    generate(&format!("{top}/kept --keep-ca-keys"));
    assert!(listing(&format!("{top}/kept")).contains("ca-key.pem ca.pem client.pem node-ca-key.pem"));
    generate(&format!("{top}/new --ca {top}/kept --host node4"));
    assert_eq!(listing(&format!("{top}/new")), "broker.pem ca.pem node-ca.pem node.pem");
    assert_eq!(generate(&format!("{top}/new --ca {top}/kept --renew"))[1]["expires"], "4096-01-01T00:00:00Z");
    refused(&format!("{top}/new --ca {top}/kept"), "nothing was written");
    refused(&format!("{top}/plain --ca {top}/kept --renew"), "broker.pem: it was not issued by");
    refused(&format!("{top}/none --ca {top}/kept --renew"), "to renew");

    let before = fs::read(format!("{top}/kept/broker.pem")).expect("a file");
    generate(&format!("{top}/kept --if-missing"));
    fs::copy(format!("{top}/kept/ca-key.pem"), format!("{top}/kept/node-ca-key.pem")).expect("a copy");
    refused(&format!("{top}/kept --renew"), "node-ca-key.pem: this key does not match");
    assert_eq!(fs::read(format!("{top}/kept/broker.pem")).expect("a file"), before);

    fs::remove_file(format!("{top}/plain/node.pem")).expect("a removal");
    refused(&format!("{top}/plain --if-missing"), "nothing was written");
}

#[test]
#[ignore = ".ci/run long"]
fn a_renewed_certificate_is_served_without_a_restart() {
    let (_folder, certs) = folder();
    generate(&format!("{certs} --keep-ca-keys --host 127.0.0.1 --days 2"));
    let keystore = format!("{certs}/broker.pem");
    fs::set_permissions(&keystore, Permissions::from_mode(0o640)).expect("a mode");
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(&keystore, Some(65532), Some(65532)).expect("an owner");
    }
    let before = fs::metadata(&keystore).expect("metadata");

    let broker = start(&certs, &[]);
    let by_name = broker.bootstrap.replace("127.0.0.1", "localhost");
    let list = format!("topic list -X ca={certs}/ca.pem");
    assert_eq!(days_left(&broker), 2.0);
    fails(&by_name, &list, 4, "invalid peer certificate");

    generate(&format!("{certs} --renew --days 30"));
    eventually("the longer certificate is served", || days_left(&broker) == 30.0);

    generate(&format!("{certs} --renew --host localhost"));
    eventually("the added host is served", || run(&by_name, &list, "").success);
    run_ok(&broker.bootstrap, &list);
    assert_eq!(days_left(&broker), 30.0);

    let after = fs::metadata(&keystore).expect("metadata");
    assert_eq!([after.mode(), after.uid(), after.gid()], [before.mode(), before.uid(), before.gid()]);
    assert_eq!(fs::read_dir(&certs).expect("a directory").count(), 7);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_node_with_added_certificates_joins_a_running_cluster() {
    let (_folder, top) = folder();
    let start_node = |id: &str, certs: &str, peer: &str, seeds: &str| {
        let host = peer.split(':').next().expect("a host");
        let line = format!(
            "--node-id {id} --listen SSL://{host}:0 --peer-listen {peer} --seeds {seeds} --certs {certs}"
        );
        Broker::ephemeral_with(&line.split(' ').collect::<Vec<_>>())
    };
    let peers = free_addresses(2);
    let trust = format!("-X ca={top}/first/ca.pem");

    generate(&format!("{top}/first --keep-ca-keys --host 127.0.0.1"));
    let first = start_node("1", &format!("{top}/first"), &peers[0], &peers[0]);

    generate(&format!("{top}/second --ca {top}/first --host 127.0.0.2"));
    let peer = peers[1].replace("127.0.0.1", "127.0.0.2");
    let second = start_node("2", &format!("{top}/second"), &peer, &peers[0]);

    let create = format!("topic create orders --replication-factor 2 {trust}");
    eventually("there are two brokers", || run(&first.bootstrap, &create, "").success);
    run_ok(&second.bootstrap, &format!("produce orders hello {trust}"));
    assert_eq!(run_ok(&first.bootstrap, &format!("consume orders -o start -n 1 -f %v {trust}")), "hello");
}

#[test]
fn the_expiry_is_that_of_the_first_certificate_of_the_chain_to_end() {
    let (_folder, certs) = folder();
    let issue = |name: &str, year: i32, issuer: Option<&Issuer<'_, KeyPair>>| {
        let key = KeyPair::generate().expect("a key");
        let mut own = CertificateParams::default();
        own.distinguished_name.push(DnType::CommonName, name);
        own.not_after = date_time_ymd(year, 1, 1);
        let signed = issuer.map_or_else(|| own.self_signed(&key), |issuer| own.signed_by(&key, issuer));
        (key.serialize_pem(), signed.expect("signing").pem(), Issuer::new(own, key))
    };

    for (root_year, middle_year) in [(2100, 2200), (2200, 2100)] {
        let (_, unrelated, _) = issue("unrelated", 2020, None);
        let (_, root, root_issuer) = issue("root", root_year, None);
        let (_, middle, middle_issuer) = issue("middle", middle_year, Some(&root_issuer));
        let (key, leaf, _) = issue("leaf", 2300, Some(&middle_issuer));
        fs::write(format!("{certs}/broker.pem"), key + &leaf + &middle).expect("writing");
        fs::write(format!("{certs}/ca.pem"), unrelated + &root).expect("writing");

        let broker = start(&certs, &[&format!("ssl.truststore.location={certs}/ca.pem")]);
        assert!(http_get(&broker.admin, "/metrics").contains("{port=\"SSL\"} 4102444800"));
    }
}
