//! Verifies a BMC's certificate: by its pinned fingerprint, or else against the system's CAs.

use std::sync::{Arc, Mutex, PoisonError};

use castrum_model::names::Digest;
use castrum_provider::Failure;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

#[derive(Debug)]
pub struct Verifier {
    pin: Option<Digest>,
    crypto: Arc<CryptoProvider>,
    rejection: Mutex<Option<Failure>>,
}

impl Verifier {
    pub fn new(pin: Option<Digest>) -> Arc<Self> {
        let crypto = castrum_common::tls::provider();
        Arc::new(Self { pin, crypto, rejection: Mutex::default() })
    }

    pub fn client_config(self: &Arc<Self>) -> ClientConfig {
        ClientConfig::builder_with_provider(self.crypto.clone())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default TLS versions")
            .dangerous()
            .with_custom_certificate_verifier(self.clone())
            .with_no_client_auth()
    }

    /// The reason why the latest certificate was rejected, if it was.
    pub fn take_rejection(&self) -> Option<Failure> {
        self.rejection.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let fingerprint = Digest::of(certificate);
        let problem = match &self.pin {
            Some(pin) if *pin == fingerprint => return Ok(ServerCertVerified::assertion()),
            Some(_) => "does not match `bmc.certificateSha256`",
            None => match rustls_platform_verifier::Verifier::new(self.crypto.clone())
                .and_then(|system| system.verify_server_cert(certificate, intermediates, name, ocsp, now))
            {
                Ok(verified) => return Ok(verified),
                Err(error) => {
                    tracing::debug!(%error, "the BMC's certificate is not valid");
                    "is not from a trusted CA, has expired or is for another name"
                }
            },
        };

        let message = format!("the certificate {problem}; its SHA-256 fingerprint is {fingerprint}");
        let hint = "compare the fingerprint with the one that the BMC shows, then set `bmc.certificateSha256` to it; \
            for a private CA, set `SSL_CERT_FILE` instead";
        *self.rejection.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Failure::denied(message).with_hint(hint));
        Err(CertificateError::ApplicationVerificationFailure.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.crypto.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.crypto.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.crypto.signature_verification_algorithms.supported_schemes()
    }
}
