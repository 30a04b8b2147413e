//! Writes the trust anchors that components use to verify TLS clients.
//!
//! | file | on | content |
//! |---|---|---|
//! | `ca.crt` | all nodes | the cluster's CAs |
//! | `admin-ca.crt` | masters | the issuer of the certificates that `castrum keys admin-cert` creates |

use std::path::Path;

use castrum_model::names::Role;
use castrum_model::trust::admin_issuer;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm,
};

use super::pki_files::write_certificates;
use super::{Identity, IdentityError};

/// Length of an uncompressed P-256 point, which is the last field of a `SubjectPublicKeyInfo` (RFC 5480).
const P256_POINT: usize = 65;

/// Writes `ca.crt` from `authorities` (PEM, in order), plus `admin-ca.crt` on a master.
pub(super) fn write(pki: &Path, identity: &Identity, authorities: &[String]) -> Result<(), IdentityError> {
    if identity.role == Role::Master {
        write_certificates(&pki.join("admin-ca.crt"), &admin_anchor(identity)?)?;
    }
    write_certificates(&pki.join("ca.crt"), &authorities.concat())
}

/// Like [`write()`], for a node whose components keep their certificate: CAs that `ca.crt` already contains keep their order.
/// The issuer of `node.crt` must stay first, because some servers (Caddy 2.6) read only the first certificate of the file.
pub(crate) fn write_keeping_order(pki: &Path, identity: &Identity) -> Result<(), IdentityError> {
    let before = std::fs::read_to_string(pki.join("ca.crt")).unwrap_or_default();
    let mut authorities = identity.trusted.clone();
    authorities.sort_by_key(|pem| before.find(pem.trim()).unwrap_or(usize::MAX));
    write(pki, identity, &authorities)
}

/// Creates `admin-ca.crt`: a CA certificate with the signing CA's public key, but the admin issuer's name.
///
/// A certificate chains to an anchor by issuer name and key, so only a server that loads this anchor accepts admin
/// certificates. Deriving the anchor from the CA makes it follow key rotation. Verifiers do not check the signature of a
/// trust anchor (RFC 5280, section 6.1), so a throwaway key signs it. It names itself as its issuer, because OpenSSL
/// accepts only such a certificate as the end of a chain.
fn admin_anchor(identity: &Identity) -> Result<String, IdentityError> {
    let ca = webpki::EndEntityCert::try_from(&identity.authorities[0]);
    let ca =
        ca.map_err(|source| IdentityError::Certificate { name: "the cluster's CA".to_owned(), source })?;
    let info = ca.subject_public_key_info();
    let key = P256Key(&info[info.len().saturating_sub(P256_POINT)..]);
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, admin_issuer(&identity.cluster));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let signing_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(IdentityError::Key)?;
    let signer = Issuer::new(params.clone(), signing_key);
    Ok(params.signed_by(&key, &signer).map_err(IdentityError::Key)?.pem())
}

/// The public key of a cluster CA, which is always a P-256 key.
struct P256Key<'a>(&'a [u8]);

impl PublicKeyData for P256Key<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}
