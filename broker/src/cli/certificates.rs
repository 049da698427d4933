//! `alluvium generate certs`: certificates to try TLS with.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
};

use clap::Args;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde_json::json;

use super::{
    Context,
    failure::{CommandError, Exit, Failure},
    output::{Column, Report},
};

#[derive(Args)]
#[command(after_help = "\
    alluvium generate certs certs\n\
    alluvium server --listen SSL://127.0.0.1:9093 --set ssl.keystore.location=certs/broker.pem\n\
    alluvium topic list -B localhost:9093 -X ca=certs/ca.pem")]
pub(super) struct CertsArgs {
    /// The folder; it is made where it does not exist
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// A name or address at which clients reach the broker; may be repeated
    #[arg(long, value_name = "HOST", default_values_t = ["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()])]
    host: Vec<String>,
}

/// Name, contents and purpose of each file.
fn make(hosts: &[String]) -> Result<[(&'static str, String, &'static str); 3], rcgen::Error> {
    let named = |hosts: &[String], name: &str| {
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name.push(DnType::CommonName, name);
        Ok::<_, rcgen::Error>(params)
    };
    let mut issuer = named(&[], "Alluvium test issuer")?;
    issuer.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    issuer.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate()?;
    let own = issuer.self_signed(&key)?.pem();
    let issuer = Issuer::new(issuer, key);
    let signed = |mut params: CertificateParams, purpose| {
        params.extended_key_usages = vec![purpose];
        let key = KeyPair::generate()?;
        Ok::<_, rcgen::Error>(key.serialize_pem() + &params.signed_by(&key, &issuer)?.pem())
    };
    let broker = signed(named(hosts, "broker")?, ExtendedKeyUsagePurpose::ServerAuth)?;
    let client = signed(named(&[], "client")?, ExtendedKeyUsagePurpose::ClientAuth)?;
    Ok([
        ("ca.pem", own, "who issued the others: ssl.truststore.location"),
        ("broker.pem", broker, "key and certificate of a broker: ssl.keystore.location"),
        ("client.pem", client, "key and certificate of a client: ssl.keystore.location there"),
    ])
}

/// Writes the files. Those that are there already stay, for somebody may use them.
pub(super) fn generate(context: &Context, arguments: &CertsArgs) -> Result<Exit, CommandError> {
    let files =
        make(&arguments.host).map_err(|error| Failure::usage("--host", format!("--host: {error}")))?;
    let mut report =
        Report::new("generate certs", &[Column::left("FILE", "file"), Column::left("WHAT", "what")]);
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
