//! TLS for Kafka clients, peer nodes and HTTP, configured by Kafka's `ssl.*` settings.
//!
//! Certificates are PEM files, which are reloaded when they change. New connections use the new certificate; open ones
//! are unaffected. `reload` decides whether new files replace the old ones.

mod inspection;
pub mod nodes;
mod pem;
pub mod principal;
mod reload;
mod trust;

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use arc_swap::{ArcSwap, ArcSwapOption};
use prometheus::IntGauge;
use rustls::{
    ClientConfig, InvalidMessage, RootCertStore, ServerConfig, SupportedProtocolVersion,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, ServerName, pem::PemObject},
    server::{NoClientAuth, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::SingleCertAndKey,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::Instant,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server::TlsStream};

use self::{
    inspection::Inspected,
    pem::{files, identity, names, trusted},
    trust::{Trust, VERSION_1, is_version_1},
};
pub use self::{
    inspection::{Audience, Flaw, inspect_server},
    pem::Pem,
};

/// How long a client may take for the handshake.
pub const HANDSHAKE_TIME: Duration = Duration::from_secs(10);

/// The TLS settings of one port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// `ssl.keystore.location`: the private key and the certificate chain, leaf first.
    pub keystore: Vec<PathBuf>,
    /// `ssl.truststore.location`: the CAs trusted to issue client certificates.
    pub truststore: Vec<PathBuf>,
    /// `ssl.client.auth`.
    pub clients: ClientCertificates,
    /// `ssl.enabled.protocols`.
    pub versions: Vec<&'static SupportedProtocolVersion>,
}

impl TlsSettings {
    /// Loads the files, and discards the result.
    ///
    /// # Errors
    /// As [`Tls::start`].
    pub fn check(&self) -> Result<(), String> {
        read(self, &Audience::default()).map(drop)
    }

    /// Why `audience` would reject the certificate. Empty if the files cannot be loaded.
    pub fn flaws(&self, audience: &Audience) -> Vec<Flaw> {
        read(self, audience).map(|loaded| loaded.own.flaws()).unwrap_or_default()
    }

    /// Whether the keystore can be read, and has no certificate for `host`.
    pub fn lacks_host(&self, host: &str) -> bool {
        let Ok(name) = ServerName::try_from(host) else { return false };

        let mut certificates = Vec::new();
        for path in &self.keystore {
            certificates.extend(CertificateDer::pem_file_iter(path).into_iter().flatten().flatten());
        }

        let has_host = |certificate: &CertificateDer<'_>| {
            webpki::EndEntityCert::try_from(certificate)
                .is_ok_and(|certificate| certificate.verify_is_valid_for_subject_name(&name).is_ok())
        };
        !certificates.is_empty() && !certificates.iter().any(has_host)
    }
}

/// Whether clients must present a certificate (`ssl.client.auth`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificates {
    /// No certificate is requested.
    #[default]
    None,
    /// A certificate is optional, but is verified if presented.
    Requested,
    /// Clients without a certificate are rejected.
    Required,
}

/// The certificates of a TLS client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTls {
    /// The CAs trusted to issue broker certificates. If empty, the system trust store is used.
    pub trusted: Vec<Pem>,
    /// The client's own key and certificate.
    pub own: Vec<Pem>,
}

/// The certificates that one port uses.
#[derive(Debug)]
pub struct Tls {
    loaded: ArcSwap<Loaded>,
    audience: Audience,
    expiry: IntGauge,
    rejection: ArcSwapOption<String>,
    /// When and why the handshake of another node last failed here.
    failed_peer: ArcSwapOption<(Instant, String)>,
}

#[derive(Debug)]
struct Loaded {
    settings: TlsSettings,
    server: Arc<ServerConfig>,
    /// The TLS client configuration for connections to peers that use the same TLS settings as this node. Set only if
    /// client certificates are required.
    caller: Option<Arc<ClientConfig>>,
    own: Inspected,
}

impl Tls {
    /// Loads the certificate files, and spawns a task on `runtime` that reloads them when they change. Keeps the
    /// `expiry` gauge set to the earliest expiry of the certificate and its issuers.
    ///
    /// # Errors
    /// A file cannot be read, or lacks the expected key or certificate. The message names the file.
    pub fn start(
        settings: &TlsSettings,
        audience: Audience,
        expiry: IntGauge,
        runtime: &tokio::runtime::Handle,
    ) -> Result<Arc<Self>, String> {
        // Warm up the random number generator. Its first call takes over 100 ms, which would delay heartbeats if it
        // happened in a handshake.
        provider().secure_random.fill(&mut [0]).map_err(|_| "the system random number generator failed")?;
        let seen = reload::stamps(settings);
        let tls = Arc::new(Self {
            loaded: ArcSwap::from_pointee(read(settings, &audience)?),
            audience,
            expiry,
            rejection: ArcSwapOption::empty(),
            failed_peer: ArcSwapOption::empty(),
        });
        tls.publish_expiry();
        runtime.spawn(reload::watch(Arc::downgrade(&tls), seen));
        Ok(tls)
    }

    /// Performs the server side of the TLS handshake.
    ///
    /// # Errors
    /// The client does not use TLS, or does not present an acceptable certificate.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        self.accept_for(&[], stream).await
    }

    /// Like `accept`, and agrees by ALPN on the first of `protocols` that the client offers.
    pub async fn accept_for<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        protocols: &[&[u8]],
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        let mut config = Arc::clone(&self.loaded.load().server);
        if !protocols.is_empty() {
            Arc::make_mut(&mut config).alpn_protocols = protocols.iter().map(|it| it.to_vec()).collect();
        }
        TlsAcceptor::from(config).accept(stream).await
    }
}

/// Describes a handshake failure for the operator.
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
            if matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
        {
            "the certificate is that of a CA, and the truststore does not list it: add it there, or issue it again with \
             openssl req -x509 -addext basicConstraints=CA:FALSE"
                .to_owned()
        }
        _ => explain(error),
    }
}

/// Formats a handshake error, adding instructions if the peer's certificate must be reissued.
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
             2048 bits. Issue it from the cluster's CA, as `alluvium generate certs DIR --ca CA-DIR` does, or replace such a key with \
             openssl req -newkey rsa:2048"
                .to_owned()
        }
        Some(InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. })) if presented.is_empty() => {
            format!("{error}; its CN does not count: issue it again with openssl x509 -req -extfile <(echo subjectAltName=DNS:NAME)")
        }
        _ => error.to_string(),
    }
}

impl ClientTls {
    /// Builds a rustls client configuration from the files.
    ///
    /// # Errors
    /// As [`Tls::start`].
    pub fn load(&self) -> Result<Arc<ClientConfig>, String> {
        let (mut roots, mut listed) = (RootCertStore::empty(), Vec::new());
        if self.trusted.is_empty() {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        } else {
            (roots, listed) = trusted(&self.trusted)?;
        }
        let by_issuer: Arc<dyn ServerCertVerifier> =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider())
                .build()
                .map_err(|_| "the system trust store is empty: specify a CA with -X ca=FILE")?;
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

/// Performs the client side of the TLS handshake. The server's certificate must be valid for the host in `address`
/// (`host:port`).
///
/// # Errors
/// The server does not use TLS, or its certificate is not trusted.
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
            "TLS handshake failed: {}",
            match error.get_ref().and_then(|it| it.downcast_ref()) {
                Some(rustls::Error::General(_) | rustls::Error::InvalidCertificate(_)) => reason(&error),
                _ => error.to_string(),
            }
        )
    })
}

/// The settings of an HTTP client that trusts the system's certificate authorities.
pub fn web_client() -> ureq::config::ConfigBuilder<ureq::typestate::AgentScope> {
    web_client_trusting("")
}

/// Like [`web_client`], and it also trusts the certificates in this PEM text.
pub fn web_client_trusting(pem: &str) -> ureq::config::ConfigBuilder<ureq::typestate::AgentScope> {
    use ureq::tls::{Certificate, RootCerts, TlsConfig};
    let mut roots = rustls_native_certs::load_native_certs().certs;
    roots.extend(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    let roots: Vec<_> = roots.iter().map(|root| Certificate::from_der(root).to_owned()).collect();
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(provider())
        .root_certs(RootCerts::new_with_certs(&roots));
    ureq::Agent::config_builder().tls_config(tls.build())
}

/// The rustls crypto provider.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn read(settings: &TlsSettings, audience: &Audience) -> Result<Loaded, String> {
    let identity = identity(&files(&settings.keystore))?;
    let own = Inspected::new(identity.cert.clone(), settings, audience);
    if identity.cert.first().is_some_and(|own| is_version_1(own)) {
        tracing::warn!(
            "{}: Kafka's clients accept it, but other nodes and the command line do not: {VERSION_1}",
            names(&files(&settings.keystore))
        );
    }
    let server = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&settings.versions)
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(verifier(settings)?)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    let caller = ClientTls { trusted: files(&settings.truststore), own: files(&settings.keystore) };
    let caller = (settings.clients == ClientCertificates::Required).then(|| caller.load()).transpose()?;
    Ok(Loaded { settings: settings.clone(), server: Arc::new(server), caller, own })
}

fn verifier(settings: &TlsSettings) -> Result<Arc<dyn ClientCertVerifier>, String> {
    if settings.clients == ClientCertificates::None {
        return Ok(Arc::new(NoClientAuth));
    }
    let (roots, listed) = trusted(&files(&settings.truststore))?;
    let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider());
    if settings.clients == ClientCertificates::Requested {
        builder = builder.allow_unauthenticated();
    }
    let by_issuer =
        builder.build().map_err(|error| format!("{}: {error}", names(&files(&settings.truststore))))?;
    Ok(Arc::new(Trust { by_issuer, listed }))
}
