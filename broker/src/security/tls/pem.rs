//! Keys and certificates in PEM files.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use rustls::{
    RootCertStore,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
};

use crate::config::decode_text;

/// The certificates and the key in some files, which together belong to one server or client.
///
/// # Errors
/// One of them is missing or cannot be read.
pub(super) fn identity(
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
pub(super) fn trusted(files: &[PathBuf]) -> Result<RootCertStore, String> {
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
    // The error itself may quote a line, which may be the private key.
    found.map_err(|_: pem::Error| format!("{}: a block between BEGIN and END is malformed", path.display()))
}

fn contents(path: &Path) -> Result<Vec<u8>, String> {
    let bytes = fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let kind = match bytes.as_slice() {
        [0xfe, 0xed, 0xfe, 0xed, ..] => "a Java KeyStore",
        [0x30, 0x80..=0x84, ..] => "a PKCS #12 store or DER",
        // Text around the blocks may be in any encoding.
        _ => return Ok(decode_text(&bytes).map_or(bytes, String::into_bytes)),
    };
    Err(format!(
        "{}: this is {kind}, and only PEM is read. `keytool -importkeystore -srckeystore FILE -destkeystore NEW.p12 -deststoretype \
         pkcs12` and `openssl pkcs12 -in NEW.p12 -nodes -out NEW.pem` convert it",
        path.display()
    ))
}

pub(super) fn names(files: &[PathBuf]) -> String {
    files.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
}
