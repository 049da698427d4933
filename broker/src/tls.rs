//! TLS between clients and brokers: the certificates that Kafka's `ssl.*` settings name.
//!
//! They are PEM files. When a file changes it is read again, and new connections get the new certificate; those that are open go on.
//! If the new files are wrong, the old certificate stays in use and the log says why.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};

use arc_swap::ArcSwap;
use rustls::{
    ClientConfig, InvalidMessage, RootCertStore, ServerConfig,
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    server::{NoClientAuth, WebPkiClientVerifier, danger::ClientCertVerifier},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server::TlsStream};

/// How often the files are looked at.
const LOOKS: Duration = Duration::from_secs(5);

/// What the settings say about TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// `ssl.keystore.location`: the key, and the certificates from the server's own to that of its issuer.
    pub keystore: Vec<PathBuf>,
    /// `ssl.truststore.location`: who may issue certificates of clients.
    pub truststore: Vec<PathBuf>,
    /// `ssl.client.auth`.
    pub clients: ClientCertificates,
}

/// Whether clients show a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    /// None is asked for.
    #[default]
    None,
    /// One is asked for, and checked if it comes.
    Requested,
    /// Without one nobody is served.
    Required,
}

/// The files that a client in TLS uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClientTls {
    /// Who may issue a broker's certificate; none: those that this machine trusts.
    pub(crate) trusted: Vec<PathBuf>,
    /// The client's own key and certificate.
    pub(crate) own: Vec<PathBuf>,
}

/// The certificates in use.
pub(crate) struct Tls {
    settings: TlsSettings,
    config: ArcSwap<ServerConfig>,
}

/// What shows that a file is another one.
type Stamps = Vec<Option<(SystemTime, u64)>>;

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// A file cannot be read or lacks what it is there for; it is named.
    pub(crate) fn load(settings: TlsSettings) -> Result<Self, String> {
        let config = ArcSwap::from_pointee(read(&settings)?);
        Ok(Self { settings, config })
    }

    /// Greets a client.
    ///
    /// # Errors
    /// It speaks no TLS, or does not show what it has to.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        TlsAcceptor::from(self.config.load_full()).accept(stream).await
    }

    fn stamps(&self) -> Stamps {
        let files = self.settings.keystore.iter().chain(&self.settings.truststore);
        files
            .map(|path| fs::metadata(path).and_then(|found| Ok((found.modified()?, found.len()))).ok())
            .collect()
    }

    /// Reads the files again whenever one changes.
    pub(crate) async fn watch(tls: Weak<Self>) {
        let Some(mut seen) = tls.upgrade().map(|tls| tls.stamps()) else { return };
        loop {
            tokio::time::sleep(LOOKS).await;
            let Some(tls) = tls.upgrade() else { return };
            let stamps = tls.stamps();
            if stamps == seen {
                continue;
            }
            seen = stamps;
            match read(&tls.settings) {
                Ok(config) => {
                    tls.config.store(Arc::new(config));
                    tracing::info!("certificates were read again");
                }
                Err(why) => tracing::error!("the old certificates stay in use: {why}"),
            }
        }
    }
}

/// Why no connection came about, in words for the person who looks for it.
pub(crate) fn reason(error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the client speaks plain text; security.protocol=SSL makes it speak TLS".to_owned()
        }
        Some(rustls::Error::NoCertificatesPresented) => {
            "the client shows no certificate, and ssl.client.auth=required".to_owned()
        }
        _ => error.to_string(),
    }
}

/// Connects to a broker, whose certificate has to name the host.
///
/// # Errors
/// It speaks no TLS, its certificate is not trusted, or ours cannot be read.
pub(crate) async fn connect(
    stream: TcpStream,
    address: &str,
    files: &ClientTls,
) -> Result<client::TlsStream<TcpStream>, String> {
    let roots = match files.trusted.is_empty() {
        false => trusted(&files.trusted)?,
        true => {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            roots
        }
    };
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots);
    let config = match files.own.is_empty() {
        true => config.with_no_client_auth(),
        false => {
            let (chain, key) = identity(&files.own)?;
            let config = config.with_client_auth_cert(chain, key);
            config.map_err(|error| format!("{}: {error}", names(&files.own)))?
        }
    };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(|error| format!("{host}: {error}"))?;
    let connected = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    connected.map_err(|error| format!("no connection in TLS: {error}"))
}

fn read(settings: &TlsSettings) -> Result<ServerConfig, String> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let (chain, key) = identity(&settings.keystore)?;
    let config = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(verifier(settings, provider)?)
        .with_single_cert(chain, key);
    config.map_err(|error| format!("{}: {error}", names(&settings.keystore)))
}

fn verifier(
    settings: &TlsSettings,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let roots = match settings.clients {
        ClientCertificates::None => return Ok(Arc::new(NoClientAuth)),
        _ => Arc::new(trusted(&settings.truststore)?),
    };
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider);
    let verifier = match settings.clients {
        ClientCertificates::Required => verifier,
        _ => verifier.allow_unauthenticated(),
    };
    Ok(verifier.build().map_err(|error| format!("{}: {error}", names(&settings.truststore)))?)
}

/// The certificates and the key in some files, which together belong to one server or client.
///
/// # Errors
/// One of them is missing or cannot be read.
pub(crate) fn identity(
    files: &[PathBuf],
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), String> {
    let (mut chain, mut key) = (Vec::new(), None);
    for path in files {
        let bytes = contents(path)?;
        chain.extend(certificates(path, &bytes)?);
        if let Ok(found) = PrivateKeyDer::from_pem_slice(&bytes) {
            key = Some(found);
            let mode = fs::metadata(path).map_or(0, |found| found.permissions().mode());
            if mode & 0o007 != 0 {
                tracing::warn!(
                    "{}: everybody on this machine may use this private key (mode {:o})",
                    path.display(),
                    mode & 0o777
                );
            }
        } else if String::from_utf8_lossy(&bytes).contains("BEGIN ENCRYPTED PRIVATE KEY") {
            return Err(format!(
                "{}: the private key is encrypted; `openssl pkcs8 -in KEY -out NEW` writes it in the clear",
                path.display()
            ));
        }
    }
    match key {
        Some(key) if !chain.is_empty() => Ok((chain, key)),
        Some(_) => Err(format!("{}: there is no certificate", names(files))),
        None => Err(format!("{}: there is no private key", names(files))),
    }
}

/// The issuers in some files.
///
/// # Errors
/// There is none, or a file cannot be read.
pub(crate) fn trusted(files: &[PathBuf]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for path in files {
        for certificate in certificates(path, &contents(path)?)? {
            roots.add(certificate).map_err(|error| format!("{}: {error}", path.display()))?;
        }
    }
    if roots.is_empty() { Err(format!("{}: there is no certificate", names(files))) } else { Ok(roots) }
}

fn certificates(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    found.map_err(|error| format!("{}: {error}", path.display()))
}

fn contents(path: &Path) -> Result<Vec<u8>, String> {
    let bytes = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let kind = match bytes.as_slice() {
        [0xfe, 0xed, 0xfe, 0xed, ..] => "a Java KeyStore",
        [0x30, 0x80..=0x84, ..] => "a PKCS #12 store",
        _ => return Ok(bytes),
    };
    Err(format!(
        "{}: this is {kind}, and only PEM is read. `keytool -importkeystore -srckeystore FILE -destkeystore NEW.p12 -deststoretype \
         pkcs12` and `openssl pkcs12 -in NEW.p12 -nodes -out NEW.pem` convert it",
        path.display()
    ))
}

fn names(files: &[PathBuf]) -> String {
    files.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}
