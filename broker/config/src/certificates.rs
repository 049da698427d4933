//! The setting `certs.dir`, and the check that the files of all keystores and truststores are there.

use std::{collections::BTreeSet, fs::File, io::ErrorKind, path::Path};

use alluvium_security::tls::{Audience, ClientCertificates, Flaw, TlsSettings};

use super::{Config, ConfigError, Origin, Values};

/// Gives the keystores and truststores that no source has set the files of `alluvium generate certs`.
pub(super) fn apply_directory(values: &mut Values) {
    let directory = values["certs.dir"].0.clone();
    if directory.is_empty() {
        return;
    }

    let mut files = vec![("ssl.keystore.location", "broker.pem"), ("ssl.truststore.location", "ca.pem")];
    // `alluvium recover` contacts the other nodes without a peer listener of its own.
    if !values["peer.listen"].0.is_empty() || Path::new(&directory).join("node.pem").exists() {
        files.push(("peer.ssl.keystore.location", "node.pem"));
        files.push(("peer.ssl.truststore.location", "node-ca.pem"));
    }

    for (setting, file) in files {
        if values[setting].1 == Origin::Default {
            let path = Path::new(&directory).join(file);
            values.insert(setting, (path.display().to_string(), Origin::Flag("--certs")));
        }
    }
}

/// The TLS settings of one port, and the prefix of their names.
struct TlsPort<'a> {
    prefix: &'static str,
    settings: &'a TlsSettings,
}

impl Config {
    fn tls_ports(&self) -> Vec<TlsPort<'_>> {
        let mut ports = Vec::new();
        for listener in &self.listeners {
            ports.extend(listener.security.tls.as_ref().map(|settings| TlsPort { prefix: "", settings }));
        }
        ports.extend(self.security.peer_tls.as_ref().map(|settings| TlsPort { prefix: "peer.", settings }));
        ports.extend(self.security.admin_tls.as_ref().map(|settings| TlsPort { prefix: "admin.", settings }));
        ports
    }

    /// Checks that every certificate file that the broker needs can be opened.
    ///
    /// # Errors
    /// Each file that cannot, with its setting and the remedy.
    pub fn check_certificates_exist(&self) -> Result<(), ConfigError> {
        let mut problems = Vec::new();
        for TlsPort { prefix, settings } in self.tls_ports() {
            for path in &settings.keystore {
                problems.extend(cannot_open(&format!("{prefix}ssl.keystore.location"), path));
            }
            if settings.clients != ClientCertificates::None {
                for path in &settings.truststore {
                    problems.extend(cannot_open(&format!("{prefix}ssl.truststore.location"), path));
                }
            }
        }

        // Listeners usually share their files.
        problems.sort();
        problems.dedup();
        ConfigError::join(problems.into_iter().map(ConfigError::Contradiction).collect())
    }

    /// The likely mistakes with `certs.dir`, which do not keep a broker from starting.
    pub(super) fn certificate_directory_problems(&self) -> Vec<String> {
        let directory = &self.values["certs.dir"].0;
        let mut problems = Vec::new();
        if directory.is_empty() {
            return problems;
        }

        if self.listeners.iter().all(|listener| listener.security.tls.is_none()) {
            let problem =
                "certs.dir is set, but no listener uses TLS: add --secure, or listen on SSL://HOST:PORT";
            problems.push(problem.to_owned());
        }

        if ["ca-key.pem", "node-ca-key.pem"].iter().any(|key| Path::new(directory).join(key).exists()) {
            problems.push(format!(
                "{directory} has the key of a CA, with which anyone can act as a node. Keep it off the brokers, and give \
                 each a directory from `alluvium generate certs NODE --ca {directory} --host NODE`"
            ));
        }

        let mut lacking = BTreeSet::new();
        for listener in &self.listeners {
            if listener.security.tls.as_ref().is_some_and(|tls| tls.lacks_host(&listener.advertised_host)) {
                lacking.insert(listener.advertised_host.as_str());
            }
        }
        if let (Some(peers), Some(tls)) = (&self.peers, &self.security.peer_tls)
            && let Some((host, _)) = peers.advertise.rsplit_once(':')
            && tls.lacks_host(host.trim_matches(['[', ']']))
        {
            lacking.insert(host.trim_matches(['[', ']']));
        }

        for host in lacking {
            problems.push(format!(
                "this node advertises {host}, which its certificate does not name, so connections to it fail. Advertise \
                 another name, or run `alluvium generate certs {directory} --renew --ca DIR --host {host}`"
            ));
        }
        problems
    }

    /// Who connects to the peer port.
    pub fn peer_audience(&self) -> Audience {
        let address = self.peers.as_ref().and_then(|peers| peers.advertise.rsplit_once(':'));
        Audience { host: address.map(|(host, _)| host.trim_matches(['[', ']']).to_owned()), is_peers: true }
    }

    /// Why other nodes or clients would reject this node's certificates. Clients may have CAs that this node lacks.
    pub fn certificate_flaws(&self) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        for TlsPort { prefix, settings } in self.tls_ports() {
            let is_peers = prefix == "peer.";
            for flaw in settings.flaws(&Audience { host: None, is_peers }) {
                if is_peers || flaw == Flaw::Dates {
                    found.insert(format!("{prefix}ssl.keystore.location: {flaw}"));
                }
            }
        }
        found
    }

    /// Loads the certificates as a start would.
    ///
    /// # Errors
    /// A file is missing, or lacks the key or certificate that is expected of it.
    pub fn check_certificates(&self) -> Result<(), ConfigError> {
        self.check_certificates_exist()?;
        for port in self.tls_ports() {
            port.settings.check().map_err(ConfigError::Contradiction)?;
        }
        Ok(())
    }
}

fn cannot_open(setting: &str, path: &Path) -> Option<String> {
    let error = File::open(path).err()?;
    let remedy = if error.kind() == ErrorKind::PermissionDenied {
        "Let the broker's operating system user read it"
    } else {
        "Correct the path, or run `alluvium generate certs DIR --host NAME` and pass --certs DIR. A node of an existing \
         cluster needs that cluster's CAs: add --ca CA-DIR"
    };
    Some(format!("{setting}: {}: {error}. {remedy}", path.display()))
}
