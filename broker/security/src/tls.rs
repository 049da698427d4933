//! TLS for clients, other nodes and HTTP: the certificates that Kafka's `ssl.*` settings name.
//!
//! They are PEM files. When a file changes it is read again, and new connections get the new certificate; those that are open go on.
//! If the new files are wrong, the old certificate stays in use and the log says why.

pub mod nodes;
mod pem;
pub mod principal;
mod trust;

use std::{fs, io, os::unix::fs::MetadataExt, path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use prometheus::IntGauge;
use rustls::{
    ClientConfig, InvalidMessage, RootCertStore, ServerConfig, SupportedProtocolVersion,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::ServerName,
    server::{NoClientAuth, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::SingleCertAndKey,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server::TlsStream};
use x509_cert::{Certificate, der::Decode};

use self::{
    pem::{identity, names, trusted},
    trust::{Trust, VERSION_1, is_version_1},
};

/// How long a client may take for the handshake.
pub const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
/// How often the files are looked at.
const LOOKS: Duration = Duration::from_secs(2);

/// What the settings say about TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// `ssl.keystore.location`: the key, and the certificates from the server's own to that of its issuer.
    pub keystore: Vec<PathBuf>,
    /// `ssl.truststore.location`: who may issue certificates of clients.
    pub truststore: Vec<PathBuf>,
    /// `ssl.client.auth`.
    pub clients: ClientCertificates,
    /// `ssl.enabled.protocols`.
    pub versions: Vec<&'static SupportedProtocolVersion>,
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
pub struct ClientTls {
    /// Who may issue a broker's certificate; none: those that this machine trusts.
    pub trusted: Vec<PathBuf>,
    /// The client's own key and certificate.
    pub own: Vec<PathBuf>,
}

/// The certificates that one port uses.
#[derive(Debug)]
pub struct Tls {
    loaded: ArcSwap<Loaded>,
}

#[derive(Debug)]
struct Loaded {
    server: Arc<ServerConfig>,
    /// To call a port with the same settings, if these require a certificate.
    caller: Option<Arc<ClientConfig>>,
}

impl Tls {
    /// Reads the files, and has `runtime` read them again whenever one changes. `expiry` is kept at the end of the certificate's validity.
    ///
    /// # Errors
    /// A file cannot be read or lacks what it is there for; it is named.
    pub fn start(
        settings: TlsSettings,
        expiry: IntGauge,
        runtime: &tokio::runtime::Handle,
    ) -> Result<Arc<Self>, String> {
        // The first call computes for over 100 ms. In a handshake that would delay heartbeats.
        provider().secure_random.fill(&mut [0]).map_err(|_| "the system provides no random numbers")?;
        let mut seen = stamps(&settings);
        let tls = Arc::new(Self { loaded: ArcSwap::from_pointee(read(&settings, &expiry)?) });
        let watched = Arc::clone(&tls);
        runtime.spawn(async move {
            loop {
                tokio::time::sleep(LOOKS).await;
                let before = std::mem::replace(&mut seen, stamps(&settings));
                if before == seen {
                    continue;
                }
                match read(&settings, &expiry) {
                    Ok(loaded) => {
                        watched.loaded.store(Arc::new(loaded));
                        tracing::info!("certificates were read again: {}", names(&settings.keystore));
                    }
                    Err(why) => tracing::error!("the old certificates stay in use: {why}"),
                }
            }
        });
        Ok(tls)
    }

    /// Greets a client.
    ///
    /// # Errors
    /// It speaks no TLS, or does not show what it has to.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        let config = Arc::clone(&self.loaded.load().server);
        TlsAcceptor::from(config).accept(stream).await
    }
}

/// What shows that a file or its permissions have changed.
fn stamps(settings: &TlsSettings) -> Vec<Option<(i64, i64, u64, u64)>> {
    let files = settings.keystore.iter().chain(&settings.truststore);
    files
        .map(|path| fs::metadata(path).map(|it| (it.ctime(), it.ctime_nsec(), it.ino(), it.len())).ok())
        .collect()
}

/// Why no connection came about, in words for the person who looks for it.
pub fn reason(error: &io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the client speaks plain text; security.protocol=SSL makes it speak TLS".to_owned()
        }
        Some(rustls::Error::NoCertificatesPresented) => {
            "the client shows no certificate, and ssl.client.auth=required".to_owned()
        }
        Some(rustls::Error::General(words)) => words.clone(),
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other)))
            if format!("{other:?}").contains("CaUsedAsEndEntity") =>
        {
            "the certificate is that of a CA, and the truststore does not list it: add it there, or issue it again with \
             openssl req -x509 -addext basicConstraints=CA:FALSE"
                .to_owned()
        }
        _ => explain(error),
    }
}

/// An error of a handshake, with the way out if the other side's certificate has to be issued again.
fn explain(error: &io::Error) -> String {
    use rustls::{CertificateError, Error::InvalidCertificate};
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        )) => "the certificate's signature cannot be verified safely (SHA-1, or PSS with an unusual salt): issue it again with \
               openssl x509 -req -sha256"
            .to_owned(),
        Some(InvalidCertificate(CertificateError::BadSignature)) => {
            "invalid peer certificate: it is from another CA of the same name as the trusted one, or it or its CA has an RSA key below \
             2048 bits. Replace such a key with openssl req -newkey rsa:2048"
                .to_owned()
        }
        Some(InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. })) if presented.is_empty() => {
            format!("{error}; its CN does not count: issue it again with openssl x509 -req -extfile <(echo subjectAltName=DNS:NAME)")
        }
        _ => error.to_string(),
    }
}

impl ClientTls {
    /// Reads the files.
    ///
    /// # Errors
    /// As [`Tls::start`].
    pub fn load(&self) -> Result<Arc<ClientConfig>, String> {
        let (mut roots, mut listed) = (RootCertStore::empty(), Vec::new());
        match self.trusted.is_empty() {
            true => _ = roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
            false => (roots, listed) = trusted(&self.trusted)?,
        }
        let by_issuer: Arc<dyn ServerCertVerifier> =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
                .build()
                .map_err(|_| "this machine trusts no certificate authority: name one with -X ca=FILE")?;
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Trust { by_issuer, listed }));
        if self.own.is_empty() {
            return Ok(Arc::new(config.with_no_client_auth()));
        }
        Ok(Arc::new(config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity(&self.own)?)))))
    }
}

/// Begins TLS with the server at `host:port`, whose certificate has to name the host.
///
/// # Errors
/// It speaks no TLS, or its certificate is not trusted.
pub async fn call<S: AsyncRead + AsyncWrite + Unpin>(
    config: Arc<ClientConfig>,
    stream: S,
    address: &str,
) -> Result<client::TlsStream<S>, String> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(|error| format!("{host}: {error}"))?;
    let connected = TlsConnector::from(config).connect(name, stream).await;
    connected.map_err(|error| {
        format!(
            "no connection in TLS: {}",
            match error.get_ref().and_then(|it| it.downcast_ref()) {
                Some(rustls::Error::General(_) | rustls::Error::InvalidCertificate(_)) => reason(&error),
                _ => error.to_string(),
            }
        )
    })
}

/// The cryptography behind TLS.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn read(settings: &TlsSettings, expiry: &IntGauge) -> Result<Loaded, String> {
    let identity = identity(&settings.keystore)?;
    let own = identity.cert.first().and_then(|own| Certificate::from_der(own).ok());
    if identity.cert.first().is_some_and(|own| is_version_1(own)) {
        tracing::warn!(
            "{}: Kafka's clients accept it, but other nodes and the command line do not: {VERSION_1}",
            names(&settings.keystore)
        );
    }
    let server = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&settings.versions)
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(verifier(settings)?)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    let caller = ClientTls { trusted: settings.truststore.clone(), own: settings.keystore.clone() };
    let caller = (settings.clients == ClientCertificates::Required).then(|| caller.load()).transpose()?;
    if let Some(own) = own {
        expiry.set(own.tbs_certificate.validity.not_after.to_unix_duration().as_secs().cast_signed());
    }
    Ok(Loaded { server: Arc::new(server), caller })
}

fn verifier(settings: &TlsSettings) -> Result<Arc<dyn ClientCertVerifier>, String> {
    if settings.clients == ClientCertificates::None {
        return Ok(Arc::new(NoClientAuth));
    }
    let (roots, listed) = trusted(&settings.truststore)?;
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    if settings.clients == ClientCertificates::Requested {
        builder = builder.allow_unauthenticated();
    }
    let by_issuer = builder.build().map_err(|error| format!("{}: {error}", names(&settings.truststore)))?;
    Ok(Arc::new(Trust { by_issuer, listed }))
}
