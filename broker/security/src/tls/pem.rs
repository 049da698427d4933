//! Keys and certificates in the PEM format.

use std::{fmt, fs, os::unix::fs::PermissionsExt, path::PathBuf};

use alluvium_formats::text_input::decode_text;
use metadata::access::Secret;
use rustls::{
    RootCertStore,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    sign::CertifiedKey,
};
use x509_cert::{
    Certificate, Version,
    der::{Decode, Encode},
    ext::pkix::BasicConstraints,
};

use super::provider;

/// Where keys or certificates come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pem {
    File(PathBuf),
    /// The value of the setting `name`.
    Text {
        name: String,
        text: Secret,
    },
}

impl From<PathBuf> for Pem {
    fn from(path: PathBuf) -> Self {
        Self::File(path)
    }
}

impl fmt::Display for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Text { name, .. } => f.write_str(name),
        }
    }
}

impl Pem {
    /// The text.
    ///
    /// # Errors
    /// The file cannot be read, or has a binary format.
    pub fn read(&self) -> Result<Vec<u8>, String> {
        let bytes = match self {
            Self::File(path) => fs::read(path).map_err(|error| format!("{self}: {error}"))?,
            Self::Text { text, .. } => return Ok(text.0.clone()),
        };
        let kind = match bytes.as_slice() {
            [0xfe, 0xed, 0xfe, 0xed, ..] => "a Java KeyStore",
            [0x30, 0x80..=0x84, ..] => "a PKCS #12 store or DER",
            // Text outside the PEM blocks may be in any encoding.
            _ => return Ok(decode_text(&bytes).map_or(bytes, String::into_bytes)),
        };
        Err(format!(
            "{self}: this is {kind}, and only PEM is read. `keytool -importkeystore -srckeystore FILE -destkeystore NEW.p12 \
             -deststoretype pkcs12` and `openssl pkcs12 -in NEW.p12 -nodes -out NEW.pem` convert it"
        ))
    }
}

/// Loads the certificate chain and private key of one server or client. They may be spread over several files.
///
/// # Errors
/// The key or certificate is missing, or a file cannot be read.
pub(super) fn identity(files: &[Pem]) -> Result<CertifiedKey, String> {
    let (mut chain, mut key) = (Vec::new(), None);
    for path in files {
        let bytes = path.read()?;
        chain.extend(certificates(path, &bytes)?);
        if let Ok(found) = PrivateKeyDer::from_pem_slice(&bytes) {
            key = Some(found);
            let mode = match path {
                Pem::File(path) => fs::metadata(path).map_or(0, |found| found.permissions().mode()),
                Pem::Text { .. } => 0,
            };
            if mode & 0o007 != 0 {
                tracing::warn!(
                    "{path}: this private key is accessible to all users on this machine (mode {:o})",
                    mode & 0o777
                );
            }
        } else if String::from_utf8_lossy(&bytes).contains("BEGIN ENCRYPTED PRIVATE KEY") {
            return Err(format!(
                "{path}: the private key is encrypted; decrypt it with `openssl pkcs8 -in KEY -out NEW`"
            ));
        }
    }
    match key {
        Some(key) if !chain.is_empty() => {
            certified(chain, key).map_err(|reason| format!("{}: {reason}", names(files)))
        }
        Some(_) => Err(format!("{}: there is no certificate", names(files))),
        None => Err(format!("{}: there is no private key", names(files))),
    }
}

/// Orders the chain so that it starts with the certificate that matches the key. A converted Java keystore may list
/// certificates in any order.
fn certified(
    mut rest: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, String> {
    let key = provider()
        .key_provider
        .load_private_key(key)
        .map_err(|_| "the private key must be RSA (2048 to 8192 bits), ECDSA or Ed25519: generate a new one with openssl req -newkey rsa:2048")?;
    let parsed = |der: &CertificateDer<'_>| {
        Certificate::from_der(der).ok().map(|parsed| parsed.tbs_certificate().clone())
    };
    let public = |der: &CertificateDer<'_>| parsed(der)?.subject_public_key_info().to_der().ok();
    let own = rest.iter().position(|it| public(it).as_deref() == key.public_key().as_deref());
    // Clients may accept a certificate that this parser cannot read. So if no certificate matches the private key and
    // the first one cannot be parsed, assume that the first one is the leaf.
    let own = own
        .or(public(&rest[0]).is_none().then_some(0))
        .ok_or("none of the certificates belongs to the private key")?;
    let mut chain = vec![rest.remove(own)];
    while let Some(last) = chain.last().and_then(parsed)
        && let Some(issuer) = rest.iter().position(|it| {
            !chain.contains(it) && parsed(it).is_some_and(|issuer| issuer.subject() == last.issuer())
        })
    {
        chain.push(rest.remove(issuer));
    }
    rest.retain(|it| !chain.contains(it));
    Ok(CertifiedKey::new([chain, rest].concat(), key))
}

/// Loads truststore files. Returns their certificates both as trust anchors and as a list for exact matching.
///
/// # Errors
/// The files contain no certificate, or a file cannot be read.
pub(super) fn trusted(files: &[Pem]) -> Result<(RootCertStore, Vec<CertificateDer<'static>>), String> {
    let (mut roots, mut listed) = (RootCertStore::empty(), Vec::new());
    for path in files {
        for certificate in certificates(path, &path.read()?)? {
            roots.add(certificate.clone()).map_err(|_| format!("{path}: a certificate is malformed"))?;
            if !may_issue(&certificate)
                && let Some(anchor) = roots.roots.last_mut()
            {
                // This truststore certificate is not a CA, so clear its public key to keep it from verifying other
                // certificates. Keep its subject name, which Java clients use to select their client certificate.
                anchor.subject_public_key_info = Vec::new().into();
            }
            listed.push(certificate);
        }
    }
    if roots.is_empty() {
        Err(format!("{}: there is no certificate", names(files)))
    } else {
        Ok((roots, listed))
    }
}

/// Whether this is a CA certificate. X.509 v1 has no CA flag, so a v1 certificate is treated as a CA certificate if it
/// is self-issued.
fn may_issue(certificate: &[u8]) -> bool {
    let Ok(certificate) = Certificate::from_der(certificate) else { return false };
    let fields = certificate.tbs_certificate();
    match fields.version() {
        Version::V3 => matches!(fields.get_extension(), Ok(Some((_, BasicConstraints { ca: true, .. })))),
        _ => fields.subject() == fields.issuer(),
    }
}

fn certificates(path: &Pem, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes).collect();
    // Discard the parser's error, which may quote a line of the private key.
    found.map_err(|_: pem::Error| format!("{path}: a block between BEGIN and END is malformed"))
}

pub(super) fn names(files: &[Pem]) -> String {
    files.iter().map(Pem::to_string).collect::<Vec<_>>().join(", ")
}

pub(super) fn files(paths: &[PathBuf]) -> Vec<Pem> {
    paths.iter().cloned().map(Pem::File).collect()
}
