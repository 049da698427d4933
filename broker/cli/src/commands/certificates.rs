//! `alluvium generate certs`: creates the certificates of a cluster, issues them for another node, and renews them.
//!
//! There are two CAs: one for the connections of clients, and one for those between nodes.

mod authority;
mod files;

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::failure::{Exit, Failure};
use clap::Args;
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use serde_json::json;

use self::{
    authority::{Authority, AuthorityFiles, Lifetime},
    files::{PemFile, failed},
};

#[derive(Args)]
#[command(after_help = "\
    alluvium generate certs certs\n\
    alluvium server --secure --certs certs\n\n\
    For a cluster, keep the CAs, and give each node a directory of its own:\n\
    alluvium generate certs authority --keep-ca-keys\n\
    alluvium generate certs node1 --ca authority --host node1\n\
    alluvium generate certs node1 --ca authority --renew")]
pub(crate) struct CertsArgs {
    /// Output directory; created if missing
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// A name or address at which clients and other nodes reach a broker; may be repeated. With --renew, it is added
    /// to the present ones [default: localhost 127.0.0.1 ::1]
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_host)]
    host: Vec<String>,
    /// Also write the keys of the two CAs, which --ca and --renew need; they belong on no broker
    #[arg(long, conflicts_with_all = ["ca", "renew"])]
    keep_ca_keys: bool,
    /// Issue a node's certificates from the CAs in this directory, which --keep-ca-keys wrote
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
    /// Replace the directory's certificates with new ones for the same hosts; a running broker reloads them
    #[arg(long)]
    renew: bool,
    /// How long the certificates are valid; the CAs do not expire [default: no limit, or with --renew as long as before]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: Option<u32>,
    /// Succeed without a change if the directory already has all the files
    #[arg(long, conflicts_with = "renew")]
    if_missing: bool,
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    let host = text.trim().trim_matches(['[', ']']);
    let is_name = !host.is_empty() && !host.contains([':', '/', ' ']);
    if is_name || host.parse::<IpAddr>().is_ok() {
        return Ok(host.to_owned());
    }
    Err("expected a host name or an IP address, without a scheme or a port")
}

const DEFAULT_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

const CLIENT_CA: AuthorityFiles = AuthorityFiles {
    names: ["Alluvium CA", "Alluvium test issuer"],
    certificate: "ca.pem",
    key: "ca-key.pem",
    description: "CA of the next two certificates: ssl.truststore.location",
};
const NODE_CA: AuthorityFiles = AuthorityFiles {
    names: ["Alluvium CA of nodes", "Alluvium test issuer of nodes"],
    certificate: "node-ca.pem",
    key: "node-ca-key.pem",
    description: "CA of the next certificate: peer.ssl.truststore.location",
};

/// What a certificate is for.
struct Role {
    name: &'static str,
    file: &'static str,
    issuer: &'static AuthorityFiles,
    purposes: &'static [ExtendedKeyUsagePurpose],
    description: &'static str,
}

impl Role {
    fn is_server(&self) -> bool {
        self.purposes.contains(&ServerAuth)
    }
}

const BROKER: Role = Role {
    name: "broker",
    file: "broker.pem",
    issuer: &CLIENT_CA,
    purposes: &[ServerAuth],
    description: "key and certificate of a broker: ssl.keystore.location",
};
const CLIENT: Role = Role {
    name: "client",
    file: "client.pem",
    issuer: &CLIENT_CA,
    purposes: &[ClientAuth],
    description: "key and certificate of User:CN=client: the client's ssl.keystore.location",
};
const NODE: Role = Role {
    name: "node",
    file: "node.pem",
    issuer: &NODE_CA,
    purposes: &[ServerAuth, ClientAuth],
    description: "key and certificate for inter-node connections: peer.ssl.keystore.location",
};

pub(crate) fn generate(context: &Context, arguments: &CertsArgs) -> Result<Exit, CommandError> {
    let folder = &arguments.folder;
    let files = if arguments.renew { renewed_files(arguments)? } else { new_files(arguments)? };

    let is_complete = files.iter().all(|file| folder.join(file.name).exists());
    if arguments.renew {
        files::replace(folder, &files)?;
    } else if !(arguments.if_missing && is_complete) {
        files::create(folder, &files)?;
    }

    let columns = [
        Column::left("FILE", "file"),
        Column::left("DESCRIPTION", "what").in_csv("what"),
        Column::left("EXPIRES", "expires").optional(),
    ];
    let mut report = Report::new("generate certs", &columns);
    for file in files {
        let path = folder.join(file.name);
        let expires = authority::expiry(&path);
        report.row(json!({"file": path.display().to_string(), "what": file.description, "expires": expires}));
    }
    report.print(&context.terminal)
}

/// The files of a new cluster, or with `--ca` those of a new node.
fn new_files(arguments: &CertsArgs) -> Result<Vec<PemFile>, Failure> {
    let lifetime = arguments.days.map_or(Lifetime::Unlimited, Lifetime::of_days);
    let mut hosts = arguments.host.clone();
    if hosts.is_empty() {
        hosts.extend(DEFAULT_HOSTS.map(str::to_owned));
    }

    if let Some(ca_folder) = &arguments.ca {
        let client_ca = Authority::load(&CLIENT_CA, ca_folder)?;
        let node_ca = Authority::load(&NODE_CA, ca_folder)?;
        return Ok(vec![
            PemFile {
                description: "CA of the next certificate: ssl.truststore.location",
                ..client_ca.certificate_file()
            },
            client_ca.issue(&BROKER, &hosts, lifetime)?,
            node_ca.certificate_file(),
            node_ca.issue(&NODE, &hosts, lifetime)?,
        ]);
    }

    let client_ca = Authority::create(&CLIENT_CA)?;
    let node_ca = Authority::create(&NODE_CA)?;
    let mut files = vec![
        client_ca.certificate_file(),
        client_ca.issue(&BROKER, &hosts, lifetime)?,
        client_ca.issue(&CLIENT, &[], lifetime)?,
        node_ca.certificate_file(),
        node_ca.issue(&NODE, &hosts, lifetime)?,
    ];
    if arguments.keep_ca_keys {
        files.extend([client_ca.key_file(), node_ca.key_file()]);
    }
    Ok(files)
}

/// A new certificate for each one that the directory has.
fn renewed_files(arguments: &CertsArgs) -> Result<Vec<PemFile>, Failure> {
    let ca_folder: &Path = arguments.ca.as_ref().unwrap_or(&arguments.folder);

    let mut files = Vec::new();
    for role in [&BROKER, &CLIENT, &NODE] {
        let path = arguments.folder.join(role.file);
        if !path.try_exists().map_err(|error| failed(&path, error))? {
            continue;
        }

        let authority = Authority::load(role.issuer, ca_folder)?;
        let mut present = authority.read_issued(&path)?;
        for host in &arguments.host {
            if role.is_server() && !present.hosts.contains(host) {
                present.hosts.push(host.clone());
            }
        }

        let lifetime = arguments.days.map_or(present.lifetime, Lifetime::of_days);
        files.push(authority.issue(role, &present.hosts, lifetime)?);
    }

    if files.is_empty() {
        return Err(failed(&arguments.folder, "there is no broker.pem, client.pem or node.pem to renew"));
    }
    Ok(files)
}
