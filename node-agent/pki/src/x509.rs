//! The parts that all of Castrum's certificates have in common.

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_model::trust::BACKDATED_SECONDS;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    SanType, SerialNumber,
};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use crate::{PkiError, Secret};

/// Ten years, in seconds.
pub const CA_LIFETIME: u64 = 3653 * 24 * 60 * 60;
/// The years 2020 to 2200 in Unix seconds. A clock outside this range is wrong, and could overflow X.509
/// dates.
const PLAUSIBLE_TIMES: std::ops::Range<u64> = 1_577_836_800..7_258_118_400;

/// A newly issued certificate. Not a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    pub der: Vec<u8>,
    pub pem: String,
    /// The certificate's serial number, in hexadecimal.
    pub serial: String,
    /// The expiry time in Unix seconds.
    pub not_after: u64,
}

/// A client certificate with its private key, for the CLI or for a user of the admin router (the
/// masters' reverse proxy for administrative APIs).
pub struct ClientIdentity {
    pub certificate: IssuedCertificate,
    /// The private key: ECDSA P-256, in PKCS #8.
    pub key: Secret,
}

impl ClientIdentity {
    /// The private key in PEM, for external tools.
    pub fn private_key_pem(&self) -> Zeroizing<String> {
        Zeroizing::new(pem("PRIVATE KEY", self.key.bytes()))
    }
}

impl fmt::Debug for ClientIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientIdentity").field("serial", &self.certificate.serial).finish_non_exhaustive()
    }
}

pub fn generate_p256() -> Result<Secret, PkiError> {
    let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new());
    key.map(|key| Secret::from_slice(key.as_ref())).map_err(|_| PkiError::Random)
}

pub fn leaf_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    params
}

/// The parameters of a CA that signs only leaf certificates.
pub fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Sets the dates and a random serial number, which it returns in hexadecimal.
pub fn set_validity_and_serial(
    params: &mut CertificateParams,
    now: u64,
    not_after: u64,
) -> Result<String, PkiError> {
    if !PLAUSIBLE_TIMES.contains(&now) {
        return Err(PkiError::Clock(now));
    }
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_secs(now - BACKDATED_SECONDS);
    params.not_after = epoch + Duration::from_secs(not_after);
    let mut serial = [0; 16];
    SystemRandom::new().fill(&mut serial).map_err(|_| PkiError::Random)?;
    // Positive and of full length (RFC 5280, section 4.1.2.2).
    serial[0] = serial[0] & 0x3f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(format!("{:032x}", u128::from_be_bytes(serial)))
}

pub fn dns(name: &str) -> Result<SanType, PkiError> {
    name.try_into().map(SanType::DnsName).map_err(PkiError::Sign)
}

pub fn p256(key: &Secret) -> Result<Zeroizing<KeyPair>, rcgen::Error> {
    let der = PrivatePkcs8KeyDer::from(key.bytes());
    KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256).map(Zeroizing::new)
}

/// Encodes DER as PEM (RFC 7468).
pub fn pem(label: &str, der: &[u8]) -> String {
    let text = Zeroizing::new(STANDARD.encode(der));
    let mut out = format!("-----BEGIN {label}-----\n");
    // Reserve up front, because reallocating would leave copies of a private key in memory.
    out.reserve(text.len() + text.len() / 64 + label.len() + 32);
    for start in (0..text.len()).step_by(64) {
        out.push_str(&text[start..text.len().min(start + 64)]);
        out.push('\n');
    }
    out.extend(["-----END ", label, "-----\n"]);
    out
}

/// Decodes a PEM certificate to DER. Returns an empty vector for invalid input.
pub fn pem_to_der(text: &str) -> Vec<u8> {
    CertificateDer::from_pem_slice(text.as_bytes()).map_or_default(|der| der.to_vec())
}
