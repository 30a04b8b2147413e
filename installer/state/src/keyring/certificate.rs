//! Issues certificates. Only the public key is taken from a signing request; Castrum sets all other fields.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_model::names::{ClusterId, Digest, NodeName, Role};
use castrum_model::trust::{CLI_DNS, admin_issuer, node_dns, role_dns};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData, SanType,
    SerialNumber, SubjectPublicKeyInfo,
};
use ring::rand::SecureRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use super::contents::NextKeys;
use super::secret::Secret;
use super::{IssueError, Keyring};

const DAY: u64 = 24 * 60 * 60;
/// Seconds by which certificates are backdated, so that a machine with a slow clock can still connect.
pub(super) const BACKDATED: u64 = DAY;
const NODE_LIFETIME: u64 = 365 * DAY;
const CLI_LIFETIME: u64 = DAY;
pub(super) const CA_LIFETIME: u64 = 3653 * DAY;
/// The years 2020 to 2200 in Unix seconds. A clock outside this range is wrong, and could overflow X.509
/// dates.
const PLAUSIBLE_TIMES: std::ops::Range<u64> = 1_577_836_800..7_258_118_400;
const MAX_REQUEST_BYTES: usize = 16 * 1024;

/// The identity that a node's certificate asserts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    pub node: NodeName,
    pub role: Role,
    /// The IP addresses to include in the certificate.
    pub addresses: Vec<IpAddr>,
}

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
    pub(super) key: Secret,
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

impl Keyring {
    /// Issues a client certificate with a new key for this run of the CLI. It is valid for up to a day.
    pub fn issue_installer(&self, now: u64, rng: &dyn SecureRandom) -> Result<ClientIdentity, IssueError> {
        let mut params = leaf_params("castrum installer");
        params.subject_alt_names = vec![dns(CLI_DNS)?];
        self.issue_client(params, IssuerName::Cluster, CLI_LIFETIME, now, rng)
    }

    /// Issues a client certificate for `user` that only the admin router accepts. It expires `ttl` seconds after `now`.
    pub fn issue_admin(
        &self,
        user: &str,
        ttl: u32,
        now: u64,
        rng: &dyn SecureRandom,
    ) -> Result<ClientIdentity, IssueError> {
        self.issue_client(leaf_params(user), IssuerName::Admin, ttl.into(), now, rng)
    }

    fn issue_client(
        &self,
        mut params: CertificateParams,
        issuer: IssuerName,
        lifetime: u64,
        now: u64,
        rng: &dyn SecureRandom,
    ) -> Result<ClientIdentity, IssueError> {
        let key = generate_p256(rng)?;
        let pair = p256(&key).map_err(IssueError::Sign)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = self.issue(params, &*pair, issuer, lifetime, now, rng)?;
        Ok(ClientIdentity { certificate, key })
    }

    /// Issues a node certificate that binds `identity` to `key`. The caller must have authorized the node.
    pub(super) fn issue_leaf(
        &self,
        key: &NodeKey,
        identity: &NodeIdentity,
        now: u64,
        rng: &dyn SecureRandom,
    ) -> Result<IssuedCertificate, IssueError> {
        let mut params = leaf_params(identity.node.as_str());
        let names = [
            node_dns(&identity.node),
            role_dns(identity.role),
            identity.node.to_string(),
            "localhost".into(),
        ];
        params.subject_alt_names = names.iter().map(|name| dns(name)).collect::<Result<_, _>>()?;
        let addresses: BTreeSet<IpAddr> =
            identity.addresses.iter().copied().chain([IpAddr::V4(Ipv4Addr::LOCALHOST)]).collect();
        params.subject_alt_names.extend(addresses.into_iter().map(SanType::IpAddress));

        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Only masters get the `clientAuth` usage, because components accept any client certificate from the
        // cluster CA. Other nodes can still call the agent API, which accepts `serverAuth` from clients too.
        if identity.role == Role::Master {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        }

        self.issue(params, &key.0, IssuerName::Cluster, NODE_LIFETIME, now, rng)
    }

    /// Signs a certificate for `key` that expires `lifetime` seconds after `now`, or with the CA if sooner.
    fn issue(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
        issuer: IssuerName,
        lifetime: u64,
        now: u64,
        rng: &dyn SecureRandom,
    ) -> Result<IssuedCertificate, IssueError> {
        if now >= self.contents.ca_not_after {
            return Err(IssueError::AuthorityExpired(self.contents.ca_not_after));
        }

        // Cap the expiry at that of the CA, because some verifiers reject a certificate that outlives it.
        let not_after = (now + lifetime).min(self.contents.ca_not_after);
        let serial = set_validity_and_serial(&mut params, now, not_after, rng)?;

        let ca_key = p256(&self.contents.ca_key).map_err(IssueError::Authority)?;
        let issuer = match issuer {
            IssuerName::Cluster => {
                Issuer::from_ca_cert_der(&self.ca_der(), &*ca_key).map_err(IssueError::Authority)?
            }
            IssuerName::Admin => {
                let mut name = CertificateParams::default();
                name.distinguished_name.push(DnType::CommonName, admin_issuer(&self.contents.cluster));
                Issuer::new(name, &*ca_key)
            }
        };

        let certificate = params.signed_by(key, &issuer).map_err(IssueError::Sign)?;
        let der = certificate.der().to_vec();
        Ok(IssuedCertificate { pem: pem("CERTIFICATE", &der), der, serial, not_after })
    }
}

/// The name under which the CA's key signs a certificate.
#[derive(Clone, Copy)]
enum IssuerName {
    /// The subject of the CA certificate, which all nodes and components trust.
    Cluster,
    /// A separate name that only the admin router trusts; see [`admin_issuer`].
    Admin,
}

/// The public key from a certificate signing request with a valid signature. The rest of the request is
/// ignored.
pub(super) struct NodeKey(SubjectPublicKeyInfo);

impl NodeKey {
    pub(super) fn from_der(request: &[u8]) -> Result<Self, IssueError> {
        if request.len() > MAX_REQUEST_BYTES {
            return Err(IssueError::RequestTooLarge(request.len()));
        }
        let request = CertificateSigningRequestDer::from(request);
        let request = CertificateSigningRequestParams::from_der(&request).map_err(IssueError::Request)?;
        Self::from_spki(&request.public_key.subject_public_key_info())
    }

    /// Parses a public key in SPKI format, taken from a previously verified request.
    pub(super) fn from_spki(der: &[u8]) -> Result<Self, IssueError> {
        let key = SubjectPublicKeyInfo::from_der(der).map_err(IssueError::Request)?;
        let algorithm = key.algorithm();
        let bytes = key.der_bytes();
        // The signature algorithm does not name the curve; the length of the point does.
        let p256 = *algorithm == PKCS_ECDSA_P256_SHA256 && bytes.len() == 65 && bytes[0] == 4;
        let ed25519 = *algorithm == PKCS_ED25519 && bytes.len() == 32;
        if p256 || ed25519 { Ok(Self(key)) } else { Err(IssueError::RequestKey) }
    }

    /// The SHA-256 of the SPKI, which identifies the key in the enrollment record.
    pub(super) fn fingerprint(&self) -> Digest {
        Digest::of(&self.spki())
    }

    /// The key with its algorithm, in DER.
    pub(super) fn spki(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }
}

impl NextKeys {
    /// Generates a CA and a manifest signing key. `now` is in Unix seconds.
    pub(super) fn generate(
        cluster: &ClusterId,
        now: u64,
        rng: &dyn SecureRandom,
    ) -> Result<Self, IssueError> {
        let ca_key = generate_p256(rng)?;
        let mut params = ca_params(&format!("castrum {cluster} CA"));
        let ca_not_after = now.saturating_add(CA_LIFETIME);
        set_validity_and_serial(&mut params, now, ca_not_after, rng)?;
        let pair = p256(&ca_key).map_err(IssueError::Authority)?;
        let ca_certificate = params.self_signed(&*pair).map_err(IssueError::Authority)?.der().to_vec();
        let signing_key = Ed25519KeyPair::generate_pkcs8(rng).map_err(|_| IssueError::Random)?;
        let signing_key = Secret::from_slice(signing_key.as_ref());
        Ok(Self { ca_key, ca_certificate, ca_not_after, signing_key })
    }
}

pub(super) fn generate_p256(rng: &dyn SecureRandom) -> Result<Secret, IssueError> {
    let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, rng);
    key.map(|key| Secret::from_slice(key.as_ref())).map_err(|_| IssueError::Random)
}

pub(super) fn leaf_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    params
}

/// The parameters of a CA that signs only leaf certificates.
pub(super) fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Sets the dates and a random serial number, which it returns in hexadecimal.
pub(super) fn set_validity_and_serial(
    params: &mut CertificateParams,
    now: u64,
    not_after: u64,
    rng: &dyn SecureRandom,
) -> Result<String, IssueError> {
    if !PLAUSIBLE_TIMES.contains(&now) {
        return Err(IssueError::Clock(now));
    }
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_secs(now - BACKDATED);
    params.not_after = epoch + Duration::from_secs(not_after);
    let mut serial = [0; 16];
    rng.fill(&mut serial).map_err(|_| IssueError::Random)?;
    // Positive and of full length (RFC 5280, section 4.1.2.2).
    serial[0] = serial[0] & 0x3f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(format!("{:032x}", u128::from_be_bytes(serial)))
}

pub(super) fn dns(name: &str) -> Result<SanType, IssueError> {
    name.try_into().map(SanType::DnsName).map_err(IssueError::Sign)
}

pub(super) fn p256(key: &Secret) -> Result<Zeroizing<KeyPair>, rcgen::Error> {
    let der = PrivatePkcs8KeyDer::from(key.bytes());
    KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256).map(Zeroizing::new)
}

/// Encodes DER as PEM (RFC 7468).
pub(super) fn pem(label: &str, der: &[u8]) -> String {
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
pub(super) fn pem_to_der(text: &str) -> Vec<u8> {
    CertificateDer::from_pem_slice(text.as_bytes()).map(|der| der.to_vec()).unwrap_or_default()
}
