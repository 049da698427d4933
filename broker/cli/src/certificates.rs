//! `alluvium generate certs`: generates certificates for testing TLS.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
};

use alluvium_client::failure::{Exit, Failure};
use clap::Args;
use rcgen::{
    BasicConstraints, CertificateParams, DnType,
    ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth},
    IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use serde_json::json;

use super::{
    Context,
    output::{Column, Report},
};
use crate::error::CommandError;

#[derive(Args)]
#[command(after_help = "\
    alluvium generate certs certs\n\
    alluvium server --listen SSL://127.0.0.1:9093 --set ssl.keystore.location=certs/broker.pem\n\
    alluvium topic list -B localhost:9093 -X ca=certs/ca.pem")]
pub(super) struct CertsArgs {
    /// Output directory; created if missing
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// A name or address at which clients and other nodes reach a broker; may be repeated
    #[arg(long, value_name = "HOST", default_values_t = ["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()])]
    host: Vec<String>,
}

/// Generates the certificates. Returns (file name, contents, description) for each.
fn create_certificates(hosts: &[String]) -> Result<[(&'static str, String, &'static str); 5], rcgen::Error> {
    let ((ca, issuer), (node_ca, node_issuer)) =
        (issuer("Alluvium test issuer")?, issuer("Alluvium test issuer of nodes")?);
    Ok([
        ("ca.pem", ca, "CA of the next two certificates: ssl.truststore.location"),
        (
            "broker.pem",
            issue(&issuer, "broker", hosts, vec![ServerAuth])?,
            "key and certificate of a broker: ssl.keystore.location",
        ),
        (
            "client.pem",
            issue(&issuer, "client", &[], vec![ClientAuth])?,
            "key and certificate of User:CN=client: the client's ssl.keystore.location",
        ),
        ("node-ca.pem", node_ca, "CA of the next certificate: peer.ssl.truststore.location"),
        (
            "node.pem",
            issue(&node_issuer, "node", hosts, vec![ServerAuth, ClientAuth])?,
            "key and certificate for inter-node connections: peer.ssl.keystore.location",
        ),
    ])
}

/// Creates a self-signed CA. Returns its PEM certificate and the issuer.
fn issuer(name: &str) -> Result<(String, Issuer<'static, KeyPair>), rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), Issuer::new(params, key)))
}

/// Generates a key and a certificate signed by `issuer`, concatenated as PEM.
fn issue(
    issuer: &Issuer<'_, KeyPair>,
    name: &str,
    hosts: &[String],
    purposes: Vec<ExtendedKeyUsagePurpose>,
) -> Result<String, rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages = purposes;
    // Python 3.13 and later reject certificates without this extension.
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate()?;
    Ok(key.serialize_pem() + &params.signed_by(&key, issuer)?.pem())
}

/// Writes the certificate files. Writes nothing if any of them already exists, since it may be in use.
pub(super) fn generate(context: &Context, arguments: &CertsArgs) -> Result<Exit, CommandError> {
    let files = create_certificates(&arguments.host)
        .map_err(|error| Failure::usage("--host", format!("--host: {error}")))?;
    let mut report = Report::new(
        "generate certs",
        &[Column::left("FILE", "file"), Column::left("DESCRIPTION", "what").in_csv("what")],
    );
    if let Some(taken) = files.iter().map(|(name, ..)| arguments.folder.join(name)).find(|path| path.exists())
    {
        return Err(failed(&taken, &io::Error::other("already exists; nothing was written")).into());
    }
    fs::create_dir_all(&arguments.folder).map_err(|error| failed(&arguments.folder, &error))?;
    for (name, contents, what) in files {
        let path = arguments.folder.join(name);
        let written = File::options().write(true).create_new(true).mode(0o600).open(&path);
        written
            .and_then(|mut file| file.write_all(contents.as_bytes()))
            .map_err(|error| failed(&path, &error))?;
        report.row(json!({"file": path.display().to_string(), "what": what}));
    }
    report.print(&context.terminal)
}

fn failed(path: &std::path::Path, error: &io::Error) -> Failure {
    let name = path.display().to_string();
    Failure::local(Exit::Failed, "SYSTEM", &name, format!("{name}: {error}"))
}
