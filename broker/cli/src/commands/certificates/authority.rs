//! A certificate authority: creates or loads its key, and issues certificates.

use std::{
    fs,
    io::ErrorKind,
    net::IpAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use alluvium_client::failure::{Exit, Failure};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use x509_cert::{
    Certificate, TbsCertificate,
    der::Decode,
    ext::pkix::{AuthorityKeyIdentifier, SubjectAltName, name::GeneralName},
};

use super::{
    Role,
    files::{PemFile, failed},
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A certificate is valid from this long ago, so that a machine whose clock is behind accepts it.
const BACKDATING: Duration = Duration::from_secs(60 * 60);
/// A certificate that is valid for this long counts as unlimited. It is more than `--days` allows.
const UNLIMITED: Duration = DAY.saturating_mul(40_000);

/// The name of a CA, and the files that hold it.
pub(super) struct AuthorityFiles {
    /// The common name that a new CA gets, and the one that version 0.3.0 gave it.
    pub(super) names: [&'static str; 2],
    pub(super) certificate: &'static str,
    pub(super) key: &'static str,
    pub(super) description: &'static str,
}

/// How long a certificate is valid.
#[derive(Clone, Copy)]
pub(super) enum Lifetime {
    /// From the year 1975 to 4096, which is rcgen's default.
    Unlimited,
    Limited(Duration),
}

impl Lifetime {
    pub(super) fn of_days(days: u32) -> Self {
        Self::Limited(DAY * days)
    }

    fn of(certificate: &TbsCertificate) -> Self {
        let start = certificate.validity().not_before.to_unix_duration() + BACKDATING;
        let length = certificate.validity().not_after.to_unix_duration().saturating_sub(start);
        if length >= UNLIMITED { Self::Unlimited } else { Self::Limited(length) }
    }
}

/// What a renewal takes over from a certificate.
pub(super) struct Issued {
    pub(super) hosts: Vec<String>,
    pub(super) lifetime: Lifetime,
}

pub(super) struct Authority {
    files: &'static AuthorityFiles,
    name: &'static str,
    /// For messages.
    certificate_path: PathBuf,
    certificate_pem: String,
    key: KeyPair,
}

impl Authority {
    /// A new self-signed CA.
    pub(super) fn create(files: &'static AuthorityFiles) -> Result<Self, Failure> {
        let key = KeyPair::generate().map_err(signing_failed)?;
        let [name, _] = files.names;
        let certificate_pem = ca_parameters(name).self_signed(&key).map_err(signing_failed)?.pem();
        Ok(Self { files, name, certificate_path: files.certificate.into(), certificate_pem, key })
    }

    /// The CA that `--keep-ca-keys` wrote into `folder`.
    pub(super) fn load(files: &'static AuthorityFiles, folder: &Path) -> Result<Self, Failure> {
        let certificate_path = folder.join(files.certificate);
        let certificate = read_certificate(&certificate_path)?;
        let subject = certificate.subject().to_string();
        let Some(name) = files.names.into_iter().find(|name| subject == format!("CN={name}")) else {
            return Err(failed(
                &certificate_path,
                "`generate certs` did not create this CA, and cannot issue from it",
            ));
        };

        let key_path = folder.join(files.key);
        let key_pem = match fs::read_to_string(&key_path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(failed(&key_path, "the CA's key was not kept here").hint(
                    "--ca DIR names the directory that `generate certs --keep-ca-keys` wrote; without one, generate new \
                     certificates for all nodes",
                ));
            }
            Err(error) => return Err(failed(&key_path, error)),
        };
        let key = KeyPair::from_pem(&key_pem)
            .map_err(|error| failed(&key_path, format!("not a private key: {error}")))?;
        if certificate.subject_public_key_info().subject_public_key.raw_bytes() != key.public_key_raw() {
            return Err(failed(&key_path, format!("this key does not match {}", certificate_path.display())));
        }

        // This text is handed out as a public file, and somebody may have appended the key to it.
        let text = fs::read_to_string(&certificate_path).map_err(|error| failed(&certificate_path, error))?;
        if text.contains("PRIVATE KEY") {
            return Err(failed(
                &certificate_path,
                "this file is copied to brokers, so it must not hold a key",
            ));
        }
        Ok(Self { files, name, certificate_path, certificate_pem: text, key })
    }

    pub(super) fn certificate_file(&self) -> PemFile {
        PemFile {
            name: self.files.certificate,
            contents: self.certificate_pem.clone(),
            description: self.files.description,
            is_secret: false,
        }
    }

    pub(super) fn key_file(&self) -> PemFile {
        PemFile {
            name: self.files.key,
            contents: self.key.serialize_pem(),
            description: "key of a CA, for --ca and --renew: it belongs on no broker",
            is_secret: true,
        }
    }

    /// Generates a key and its certificate, in one file.
    pub(super) fn issue(
        &self,
        role: &Role,
        hosts: &[String],
        lifetime: Lifetime,
    ) -> Result<PemFile, Failure> {
        let mut params = CertificateParams::new(hosts)
            .map_err(|error| Failure::usage("--host", format!("--host: {error}")))?;
        params.distinguished_name.push(DnType::CommonName, role.name);
        params.extended_key_usages = role.purposes.to_vec();
        // Python 3.13 and later reject certificates without this extension.
        params.use_authority_key_identifier_extension = true;

        if let Lifetime::Limited(length) = lifetime {
            let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let now = date_time_ymd(1970, 1, 1) + Duration::from_secs(since_epoch.as_secs());
            params.not_before = now - BACKDATING;
            params.not_after = now + length;
        }

        let key = KeyPair::generate().map_err(signing_failed)?;
        let issuer = Issuer::new(ca_parameters(self.name), &self.key);
        let certificate = params.signed_by(&key, &issuer).map_err(signing_failed)?;
        let contents = key.serialize_pem() + &certificate.pem();
        Ok(PemFile { name: role.file, contents, description: role.description, is_secret: true })
    }

    /// Reads a certificate of this CA. One of another CA is an error: whoever trusts it would reject its successor.
    pub(super) fn read_issued(&self, path: &Path) -> Result<Issued, Failure> {
        let certificate = read_certificate(path)?;
        let malformed = |error: x509_cert::der::Error| failed(path, error);

        let issuer = certificate.get_extension::<AuthorityKeyIdentifier>().map_err(malformed)?;
        let issuer_id = issuer.and_then(|(_, extension)| extension.key_identifier);
        let own_id = ca_parameters(self.name).key_identifier(&self.key);
        if issuer_id.is_none_or(|id| id.as_bytes() != own_id.as_slice()) {
            return Err(failed(path, format!("it was not issued by {}", self.certificate_path.display())));
        }

        let names = certificate.get_extension::<SubjectAltName>().map_err(malformed)?;
        let names = names.map(|(_, extension)| extension.0).unwrap_or_default();
        Ok(Issued { hosts: names.iter().filter_map(host).collect(), lifetime: Lifetime::of(&certificate) })
    }
}

/// When the certificate in a file expires, in RFC 3339 format. `None` if the file has none.
pub(super) fn expiry(path: &Path) -> Option<String> {
    let certificate = read_certificate(path).ok()?;
    Some(certificate.validity().not_after.to_date_time().to_string())
}

fn ca_parameters(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// The first certificate in a PEM file.
fn read_certificate(path: &Path) -> Result<TbsCertificate, Failure> {
    let pem = fs::read(path).map_err(|error| failed(path, error))?;
    let der = CertificateDer::from_pem_slice(&pem)
        .map_err(|error| failed(path, format!("there is no certificate: {error}")))?;
    let certificate = Certificate::from_der(&der).map_err(|error| failed(path, error))?;
    Ok(certificate.tbs_certificate().clone())
}

fn host(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) => Some(name.to_string()),
        GeneralName::IpAddress(octets) => {
            let v4 = <[u8; 4]>::try_from(octets.as_bytes()).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(octets.as_bytes()).map(IpAddr::from);
            v4.or(v6).ok().map(|address| address.to_string())
        }
        _ => None,
    }
}

fn signing_failed(error: rcgen::Error) -> Failure {
    Failure::local(Exit::Failed, "SYSTEM", "certificate", format!("cannot create a certificate: {error}"))
}
