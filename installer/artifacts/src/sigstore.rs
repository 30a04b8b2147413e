//! Verifies Sigstore's keyless signatures without a network: Fulcio has certified the signer's identity, and the
//! certificate's key has signed the file.
//!
//! The transparency log is not consulted, because a mirror has no copy of it and cosign's `.sig` files have no proof from it.
//! A certificate is therefore checked at the start of its ten minutes of validity.

use std::path::Path;
use std::time::Duration;

use castrum_model::names::Digest;
use p256::ecdsa::signature::hazmat::PrehashVerifier as _;
use p256::ecdsa::{Signature, VerifyingKey};
use p256::pkcs8::DecodePublicKey as _;
use rustls_pki_types::{CertificateDer, UnixTime};
use sigstore_crypto::parse_certificate_info;
use sigstore_trust_root::{SIGSTORE_PRODUCTION_TRUSTED_ROOT, TrustedRoot};
use sigstore_types::{
    Bundle, DerCertificate, PemContent, Sha256Hash, SignatureBytes, SignatureContent, Statement,
};
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, anchor_from_trusted_cert};

use crate::{ArtifactError, Result};

/// `id-kp-codeSigning` (RFC 5280, section 4.2.1.12).
const CODE_SIGNING: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 3];
const MALFORMED: &str = "the signature cannot be read";

/// The error says why a signature was rejected.
type Verdict = Result<(), &'static str>;

/// Who may sign a release.
pub(crate) struct Signers<'a> {
    pub(crate) authorities: Vec<DerCertificate>,
    /// E-mail addresses, or the URLs of workflows.
    pub(crate) identities: Vec<String>,
    /// The identity provider.
    pub(crate) issuer: Option<&'a str>,
}

/// The certificates of Sigstore's public instance, and the one in the PEM file `extra`.
pub(crate) fn authorities(extra: Option<&Path>) -> Result<Vec<DerCertificate>> {
    let root =
        TrustedRoot::from_json(SIGSTORE_PRODUCTION_TRUSTED_ROOT).expect("the library's own root is valid");
    let mut authorities = root.fulcio_certs();

    if let Some(path) = extra {
        let pem = castrum_input::limits::CONFIGURATION
            .read_text(path)
            .map_err(ArtifactError::file("read", path))?;
        authorities.push(DerCertificate::from_pem(&pem).map_err(|_| ArtifactError::UnexpectedContent {
            name: path.display().to_string(),
            expected: "a certificate in PEM format".to_owned(),
        })?);
    }
    Ok(authorities)
}

impl Signers<'_> {
    /// Verifies the two files that `cosign sign-blob` has written for the file with the digest `sha256`.
    pub(crate) fn verify_blob(&self, sha256: &Digest, signature: &str, certificate: &str) -> Verdict {
        // By default, cosign encodes the PEM text in Base64.
        let pem = match PemContent::from_base64(certificate.trim()) {
            Ok(decoded) => String::from_utf8_lossy_owned(decoded.into_bytes()),
            Err(_) => certificate.to_owned(),
        };
        let certificate = DerCertificate::from_pem(&pem).map_err(|_| MALFORMED)?;
        let signature = SignatureBytes::from_base64(signature.trim()).map_err(|_| MALFORMED)?;
        self.verify(sha256, &signature, &certificate)
    }

    /// Verifies a Sigstore bundle whose in-toto statement lists the digest `sha256`.
    pub(crate) fn verify_attestation(&self, sha256: &Digest, bundle: &str) -> Verdict {
        let bundle = Bundle::from_json(bundle).map_err(|_| MALFORMED)?;
        let certificate = bundle.signing_certificate().ok_or(MALFORMED)?;
        let SignatureContent::DsseEnvelope(envelope) = &bundle.content else { return Err(MALFORMED) };
        self.verify(&Digest::of(&envelope.pae()), &envelope.signature.sig, certificate)?;

        let statement: Statement =
            serde_json::from_slice(envelope.payload.as_bytes()).map_err(|_| MALFORMED)?;
        statement
            .matches_sha256(&raw_digest(sha256))
            .then_some(())
            .ok_or("the attestation is for other files")
    }

    fn verify(&self, signed: &Digest, signature: &SignatureBytes, certificate: &DerCertificate) -> Verdict {
        let claims = parse_certificate_info(certificate).map_err(|_| MALFORMED)?;
        if !self.has_issued(certificate, claims.not_before) {
            return Err("its certificate is not from Sigstore");
        }

        let identity = claims.identity.as_ref().map(ToString::to_string);
        let is_signer = identity.is_some_and(|identity| self.identities.contains(&identity));
        if !is_signer || claims.issuer.as_deref() != self.issuer {
            return Err("the signer is not the project");
        }

        let key = VerifyingKey::from_public_key_der(claims.public_key.as_bytes()).map_err(|_| MALFORMED)?;
        let signature = Signature::from_der(signature.as_bytes()).map_err(|_| MALFORMED)?;
        key.verify_prehash(raw_digest(signed).as_slice(), &signature)
            .map_err(|_| "the signature is for other content")
    }

    /// Whether one of the authorities has issued `certificate` for code signing.
    fn has_issued(&self, certificate: &DerCertificate, at: jiff::Timestamp) -> bool {
        let authorities: Vec<_> =
            self.authorities.iter().map(|der| CertificateDer::from(der.as_bytes())).collect();
        let anchors: Vec<_> =
            authorities.iter().filter_map(|der| anchor_from_trusted_cert(der).ok()).collect();

        let der = CertificateDer::from(certificate.as_bytes());
        let Ok(leaf) = EndEntityCert::try_from(&der) else { return false };
        let time = UnixTime::since_unix_epoch(Duration::from_secs(at.as_second().unsigned_abs()));
        let usage = KeyUsage::required(CODE_SIGNING);
        leaf.verify_for_usage(ALL_VERIFICATION_ALGS, &anchors, &[], time, usage, None, None).is_ok()
    }
}

fn raw_digest(digest: &Digest) -> Sha256Hash {
    Sha256Hash::from_hex(digest.as_str()).expect("a digest has 64 hexadecimal digits")
}
