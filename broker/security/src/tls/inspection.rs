//! Judges a certificate as its clients would: the node's own, or the one that answers at an address.

use std::{fmt, io, sync::Arc};

use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use x509_cert::{Certificate, TbsCertificate, der::Decode, ext::pkix::AuthorityKeyIdentifier, time::Time};

use super::{
    TlsSettings,
    pem::{files, trusted},
    provider, verifier,
};

/// Who connects to a port.
#[derive(Clone, Debug, Default)]
pub struct Audience {
    /// The host that they expect the certificate to name, if that is known.
    pub host: Option<String>,
    /// Other nodes trust only the truststore, and also see the certificate as that of a client.
    pub is_peers: bool,
}

/// Why a client would reject a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Flaw {
    Dates,
    Name(String),
    Issuer,
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dates => {
                f.write_str("the certificate or one of its issuers has expired, or is not valid yet")
            }
            Self::Name(host) => write!(f, "the certificate does not name {host}"),
            Self::Issuer => f.write_str("the certificate does not verify against the truststore"),
        }
    }
}

/// A leaf certificate and its issuers, with what a port's truststore says about them.
#[derive(Debug)]
pub(super) struct Inspected {
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The earliest end of the leaf and its issuers, in seconds since the epoch. `None` if the leaf cannot be parsed.
    pub(super) expiry: Option<i64>,
    begin: Option<i64>,
    /// The flaws that time does not change.
    lasting: Vec<Flaw>,
}

fn parse(certificate: &CertificateDer<'_>) -> Option<TbsCertificate> {
    Certificate::from_der(certificate).ok().map(|parsed| parsed.tbs_certificate().clone())
}

fn seconds(time: Time) -> i64 {
    time.to_unix_duration().as_secs().cast_signed()
}

impl Inspected {
    pub(super) fn new(
        chain: Vec<CertificateDer<'static>>,
        settings: &TlsSettings,
        audience: &Audience,
    ) -> Self {
        let (roots, listed) =
            trusted(&files(&settings.truststore)).unwrap_or((RootCertStore::empty(), Vec::new()));
        let leaf = chain.first().and_then(parse);
        let issuers = chain.iter().skip(1).chain(&listed).filter_map(parse).collect();

        let mut lasting = Vec::new();
        if let Some(host) = audience.host.as_ref().filter(|host| !names(&chain, host)) {
            lasting.push(Flaw::Name(host.clone()));
        }
        let is_trusted = if audience.is_peers {
            is_issued_by(&chain, &roots) && is_accepted_as_client(&chain, settings)
        } else {
            is_issued_by(&chain, &roots) || is_issued_by(&chain, &system_roots())
        };
        if !is_trusted && chain.first().is_none_or(|leaf| !listed.contains(leaf)) {
            lasting.push(Flaw::Issuer);
        }

        let begin = leaf.as_ref().map(|leaf| seconds(leaf.validity().not_before));
        Self { chain, expiry: leaf.map(|leaf| earliest_end(leaf, issuers)), begin, lasting }
    }

    /// Whether the chains end at different CAs, as far as names and key IDs tell. A self-signed certificate has no CA.
    pub(super) fn has_other_ca_than(&self, old: &Self) -> bool {
        let Some(old) = last_issued(&old.chain) else { return false };
        let Some(new) = last_issued(&self.chain) else { return true };
        let key_id = |issued: &TbsCertificate| {
            issued.get_extension::<AuthorityKeyIdentifier>().ok()??.1.key_identifier
        };
        old.issuer() != new.issuer() || key_id(&old).zip(key_id(&new)).is_some_and(|(old, new)| old != new)
    }

    pub(super) fn flaws(&self) -> Vec<Flaw> {
        let now = UnixTime::now().as_secs().cast_signed();
        let is_current = self.begin.zip(self.expiry).is_none_or(|(begin, end)| (begin..=end).contains(&now));
        (!is_current).then_some(Flaw::Dates).into_iter().chain(self.lasting.iter().cloned()).collect()
    }
}

fn last_issued(chain: &[CertificateDer<'_>]) -> Option<TbsCertificate> {
    chain.iter().filter_map(parse).rfind(|certificate| certificate.issuer() != certificate.subject())
}

/// Follows the issuers' names. Of several certificates with one name, as after a CA's renewal, the longest counts.
fn earliest_end(leaf: TbsCertificate, mut issuers: Vec<TbsCertificate>) -> i64 {
    let end = |certificate: &TbsCertificate| seconds(certificate.validity().not_after);
    let mut earliest = end(&leaf);
    let mut current = leaf;
    while current.issuer() != current.subject() {
        let candidates = issuers.extract_if(.., |issuer| issuer.subject() == current.issuer());
        let Some(issuer) = candidates.max_by_key(end) else { break };
        earliest = earliest.min(end(&issuer));
        current = issuer;
    }
    earliest
}

fn names(chain: &[CertificateDer<'_>], host: &str) -> bool {
    let leaf = chain.first().and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
    let name = ServerName::try_from(host).ok();
    leaf.zip(name).is_some_and(|(leaf, name)| verify_server_name(&leaf, &name).is_ok())
}

fn is_issued_by(chain: &[CertificateDer<'_>], roots: &RootCertStore) -> bool {
    let Some((leaf, issuers)) = chain.split_first() else { return false };
    let algorithms = provider().signature_verification_algorithms.all;
    ParsedCertificate::try_from(leaf).is_ok_and(|leaf| {
        verify_server_cert_signed_by_trust_anchor(&leaf, roots, issuers, UnixTime::now(), algorithms).is_ok()
    })
}

fn is_accepted_as_client(chain: &[CertificateDer<'_>], settings: &TlsSettings) -> bool {
    let Some((leaf, issuers)) = chain.split_first() else { return false };
    verifier(settings)
        .is_ok_and(|verifier| verifier.verify_client_cert(leaf, issuers, UnixTime::now()).is_ok())
}

fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// The first flaw of the certificate that the server of `stream` shows, by the truststore of `settings`.
///
/// # Errors
/// The server does not speak TLS.
pub async fn inspect_server<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    host: &str,
    settings: &TlsSettings,
) -> io::Result<Option<Flaw>> {
    let chain = presented_chain(stream, host).await?;
    let audience = Audience { host: Some(host.to_owned()), is_peers: false };
    Ok(Inspected::new(chain, settings, &audience).flaws().into_iter().next())
}

/// Hangs up before the handshake ends, so that a server which requires a certificate logs no failed sign-in.
async fn presented_chain<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    host: &str,
) -> io::Result<Vec<CertificateDer<'static>>> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(JudgedLater))
        .with_no_client_auth();
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let mut connection = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;

    let mut buffer = vec![0; 4096];
    loop {
        if let Some(chain) = connection.peer_certificates() {
            return Ok(chain.to_vec());
        }
        let mut out = Vec::new();
        while connection.wants_write() {
            connection.write_tls(&mut out)?;
        }
        stream.write_all(&out).await?;

        let count = stream.read(&mut buffer).await?;
        if count == 0 {
            return Err(io::Error::other("it closes the connection in the TLS handshake"));
        }
        let mut received = &buffer[..count];
        while !received.is_empty() && connection.read_tls(&mut received)? > 0 {
            connection.process_new_packets().map_err(io::Error::other)?;
        }
    }
}

/// Accepts any certificate whose key the server has. Nothing is sent over such a connection.
#[derive(Debug)]
struct JudgedLater;

impl ServerCertVerifier for JudgedLater {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
