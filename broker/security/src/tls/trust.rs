//! Whose certificates are trusted. As in Java, one that the truststore lists needs no issuer, and may call itself a CA.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ParsedCertificate,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use x509_cert::{Certificate, Version, der::Decode};

/// Why a certificate of version 1 is rejected, and the way out.
pub(super) const VERSION_1: &str = "the certificate has X.509 version 1, which cannot be verified here. Issue it again with an extension: \
    openssl x509 -req -in CSR -CA CA -CAkey CA_KEY -extfile <(echo subjectAltName=DNS:NAME) -out NEW";

pub(super) fn is_version_1(certificate: &[u8]) -> bool {
    Certificate::from_der(certificate).is_ok_and(|it| it.tbs_certificate.version != Version::V3)
}

/// A verifier of rustls, and the certificates of the truststore.
#[derive(Debug)]
pub(super) struct Trust<V: ?Sized> {
    pub(super) by_issuer: Arc<V>,
    pub(super) listed: Vec<CertificateDer<'static>>,
}

impl<V: ?Sized> Trust<V> {
    /// Decides on a certificate that has no trusted issuer, or is otherwise rejected with `error`.
    fn check_listed(
        &self,
        certificate: &CertificateDer<'_>,
        now: UnixTime,
        error: Error,
    ) -> Result<(), Error> {
        if is_version_1(certificate) {
            return Err(Error::General(VERSION_1.to_owned()));
        }
        let listed = self
            .listed
            .iter()
            .find(|it| it[..] == certificate[..])
            .and_then(|it| Certificate::from_der(it).ok());
        let validity = listed.ok_or(error)?.tbs_certificate.validity;
        match [validity.not_before, validity.not_after].map(|it| it.to_unix_duration().as_secs()) {
            [from, _] if now.as_secs() < from => Err(CertificateError::NotValidYet.into()),
            [_, until] if now.as_secs() > until => Err(CertificateError::Expired.into()),
            _ => Ok(()),
        }
    }
}

/// The other side's signatures are checked as ever, which proves that it has the certificate's key.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.by_issuer.verify_tls12_signature(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.by_issuer.verify_tls13_signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.by_issuer.supported_verify_schemes()
        }
    };
}

impl ClientCertVerifier for Trust<dyn ClientCertVerifier> {
    signatures!();

    fn client_auth_mandatory(&self) -> bool {
        self.by_issuer.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.by_issuer.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.by_issuer.verify_client_cert(own, chain, now);
        verified.or_else(|error| self.check_listed(own, now, error).map(|()| ClientCertVerified::assertion()))
    }
}

impl ServerCertVerifier for Trust<dyn ServerCertVerifier> {
    signatures!();

    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.by_issuer.verify_server_cert(own, chain, name, ocsp, now).or_else(|error| {
            self.check_listed(own, now, error)?;
            verify_server_name(&ParsedCertificate::try_from(own)?, name)
                .map(|()| ServerCertVerified::assertion())
        })
    }
}
