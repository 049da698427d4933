//! Certificate verification. As in Java, if the presented certificate is itself in the truststore, it is trusted and
//! needs no trusted issuer. This holds even if the certificate is marked as a CA.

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

/// The error for an X.509 v1 certificate, with instructions for reissuing it.
pub(super) const VERSION_1: &str = "the certificate has X.509 version 1, which cannot be verified here. Issue it again with an extension: \
    openssl x509 -req -in CSR -CA CA -CAkey CA_KEY -extfile <(echo subjectAltName=DNS:NAME) -out NEW";

pub(super) fn is_version_1(certificate: &[u8]) -> bool {
    Certificate::from_der(certificate).is_ok_and(|parsed| parsed.tbs_certificate().version() != Version::V3)
}

/// Wraps a rustls verifier to also accept certificates that are listed in the truststore.
#[derive(Debug)]
pub(super) struct Trust<V: ?Sized> {
    pub(super) by_issuer: Arc<V>,
    pub(super) listed: Vec<CertificateDer<'static>>,
}

impl<V: ?Sized> Trust<V> {
    /// Called after certificate chain verification has failed with `error`. Accepts the certificate anyway if the
    /// certificate itself is in the truststore and is within its validity period.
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
        let validity = *listed.ok_or(error)?.tbs_certificate().validity();
        match [validity.not_before, validity.not_after].map(|it| it.to_unix_duration().as_secs()) {
            [from, _] if now.as_secs() < from => Err(CertificateError::NotValidYet.into()),
            [_, until] if now.as_secs() > until => Err(CertificateError::Expired.into()),
            _ => Ok(()),
        }
    }
}

/// Delegates handshake signature verification to rustls, so the peer must still prove that it has the certificate's
/// private key.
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
