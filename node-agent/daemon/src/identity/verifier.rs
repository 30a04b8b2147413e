//! Verifies the client certificates of callers of the node agent's API.
//!
//! Non-master certificates have only the `serverAuth` extended key usage, so every standard TLS server (etcd, the admin router,
//! exporters) rejects them as client certificates. This API is the one exception: it accepts either usage from the cluster's
//! CA, and each route then authorizes the caller by the names in the certificate.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::{IdentityError, provider};

/// The standard client verifier, extended to accept server certificates of the same CAs.
#[derive(Debug)]
pub(super) struct CallerVerifier {
    roots: Arc<RootCertStore>,
    standard: Arc<dyn ClientCertVerifier>,
}

impl CallerVerifier {
    pub(super) fn new(roots: RootCertStore) -> Result<Self, IdentityError> {
        let roots = Arc::new(roots);
        let standard = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build();
        Ok(Self { roots, standard: standard.map_err(IdentityError::Verifier)? })
    }
}

impl ClientCertVerifier for CallerVerifier {
    /// A client certificate is optional, because a node that has not joined yet has none.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)
            .map(|()| ClientCertVerified::assertion())
            .or_else(|_| self.standard.verify_client_cert(end_entity, intermediates, now))
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.standard.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
