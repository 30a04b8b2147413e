//! Issues certificates. Only the public key is taken from a signing request; Castrum sets all other fields.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use castrum_model::names::{ClusterId, Digest, NodeName, Role};
use castrum_model::secrets::CertificateRequest;
use castrum_model::trust::{CLI_DNS, admin_issuer, node_dns, role_dns};
use castrum_pki::x509::{
    CA_LIFETIME, ClientIdentity, IssuedCertificate, ca_params, dns, generate_p256, leaf_params, p256, pem,
    set_validity_and_serial,
};
use castrum_pki::{Authority, PkiError, Secret};
use rcgen::{
    CertificateParams, CertificateSigningRequestParams, DnType, ExtendedKeyUsagePurpose, Issuer,
    PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData, SanType, SubjectPublicKeyInfo,
};
use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use rustls_pki_types::CertificateSigningRequestDer;

use super::contents::NextKeys;
use super::{IssueError, Keyring};

/// A node certificate lasts as long as its CA, so that a node can return after any outage. Its key can be revoked.
pub(super) const NODE_LIFETIME: u64 = u32::MAX as u64;
const CLI_LIFETIME: u64 = 24 * 60 * 60;
const MAX_REQUEST_BYTES: usize = 16 * 1024;

/// The identity that a node's certificate asserts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    pub node: NodeName,
    pub role: Role,
    /// The IP addresses to include in the certificate.
    pub addresses: Vec<IpAddr>,
}

impl Keyring {
    /// The certificates of the trusted generations of the stack's CA `authority`, in PEM. The active one is first.
    pub fn trust_bundle(&self, authority: &str) -> Result<String, IssueError> {
        self.seeds().trusted().map(|seed| Ok(Authority::derive(seed, authority).certificate()?)).collect()
    }

    /// Issues a certificate from one of the stack's CAs. It expires `ttl` seconds after `now`.
    pub fn issue_user(
        &self,
        request: &CertificateRequest,
        ttl: u32,
        now: u64,
    ) -> Result<ClientIdentity, IssueError> {
        let authority = Authority::derive(self.seeds().active(), &request.authority);
        Ok(authority.issue(request, now, now + u64::from(ttl))?)
    }

    /// Issues a client certificate with a new key for this run of the CLI. It is valid for up to a day.
    pub fn issue_installer(&self, now: u64) -> Result<ClientIdentity, IssueError> {
        let mut params = leaf_params("castrum installer");
        params.subject_alt_names = vec![dns(CLI_DNS)?];
        self.issue_client(params, IssuerName::Cluster, CLI_LIFETIME, now)
    }

    /// Issues a client certificate for `user` that only the admin router accepts. It expires `ttl` seconds after `now`.
    pub fn issue_admin(&self, user: &str, ttl: u32, now: u64) -> Result<ClientIdentity, IssueError> {
        self.issue_client(leaf_params(user), IssuerName::Admin, ttl.into(), now)
    }

    fn issue_client(
        &self,
        mut params: CertificateParams,
        issuer: IssuerName,
        lifetime: u64,
        now: u64,
    ) -> Result<ClientIdentity, IssueError> {
        let key = generate_p256()?;
        let pair = p256(&key).map_err(PkiError::Sign)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = self.issue(params, &*pair, issuer, lifetime, now)?;
        Ok(ClientIdentity { certificate, key })
    }

    /// Issues a node certificate that binds `identity` to `key`. The caller must have authorized the node.
    pub(super) fn issue_leaf(
        &self,
        key: &NodeKey,
        identity: &NodeIdentity,
        lifetime: u64,
        now: u64,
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

        self.issue(params, &key.0, IssuerName::Cluster, lifetime, now)
    }

    /// Signs a certificate for `key` that expires `lifetime` seconds after `now`, or with the CA if sooner.
    fn issue(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
        issuer: IssuerName,
        lifetime: u64,
        now: u64,
    ) -> Result<IssuedCertificate, IssueError> {
        if now >= self.contents.ca_not_after {
            return Err(PkiError::AuthorityExpired.into());
        }

        // Cap the expiry at that of the CA, because some verifiers reject a certificate that outlives it.
        let not_after = (now + lifetime).min(self.contents.ca_not_after);
        let serial = set_validity_and_serial(&mut params, now, not_after)?;

        let ca_key = p256(&self.contents.ca_key).map_err(PkiError::Authority)?;
        let issuer = match issuer {
            IssuerName::Cluster => {
                Issuer::from_ca_cert_der(&self.ca_der(), &*ca_key).map_err(PkiError::Authority)?
            }
            IssuerName::Admin => {
                let mut name = CertificateParams::default();
                name.distinguished_name.push(DnType::CommonName, admin_issuer(&self.contents.cluster));
                Issuer::new(name, &*ca_key)
            }
        };

        let certificate = params.signed_by(key, &issuer).map_err(PkiError::Sign)?;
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
    pub(super) fn generate(cluster: &ClusterId, now: u64) -> Result<Self, IssueError> {
        let ca_key = generate_p256()?;
        let mut params = ca_params(&format!("castrum {cluster} CA"));
        let ca_not_after = now.saturating_add(CA_LIFETIME);
        set_validity_and_serial(&mut params, now, ca_not_after)?;
        let pair = p256(&ca_key).map_err(PkiError::Authority)?;
        let ca_certificate = params.self_signed(&*pair).map_err(PkiError::Authority)?.der().to_vec();
        let signing_key =
            Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).map_err(|_| PkiError::Random)?;
        let signing_key = Secret::from_slice(signing_key.as_ref());
        Ok(Self { ca_key, ca_certificate, ca_not_after, signing_key })
    }
}
