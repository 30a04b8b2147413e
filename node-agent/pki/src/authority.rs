//! The certificate authorities that a stack declares. They are derived from a seed on demand and never stored.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_model::secrets::{CertificateRequest, CertificateUsage};
use castrum_model::trust::BACKDATED_SECONDS;
use p256::ecdsa::signature::Signer as _;
use p256::ecdsa::{Signature, SigningKey};
use p256::pkcs8::der::asn1::{Any, BitString, ObjectIdentifier};
use p256::pkcs8::der::{self, Decode as _, Encode as _, Tag};
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, Issuer, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
    SerialNumber, SignatureAlgorithm, SubjectPublicKeyInfo,
};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};

use crate::x509::{
    CA_LIFETIME, ClientIdentity, IssuedCertificate, ca_params, dns, generate_p256, leaf_params, p256, pem,
    set_validity_and_serial,
};
use crate::{PkiError, Seed};

/// `id-at-organizationName` (RFC 5280, appendix A.1).
const ORGANIZATION: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.10");
/// The position of `subject` in a version 3 `TBSCertificate` (RFC 5280, section 4.1).
const SUBJECT_INDEX: usize = 5;
const PUBLIC_KEY_INDEX: usize = 6;

/// One generation of a stack's CA.
pub struct Authority {
    params: CertificateParams,
    key: DeterministicKey,
    /// When the CA certificate expires, in Unix seconds.
    not_after: u64,
}

impl Authority {
    pub fn derive(seed: &Seed, name: &str) -> Self {
        // Each generation has its own subject, because some verifiers try only the first CA with a matching one.
        let mut params = ca_params(&format!("castrum {name} CA {}", seed.id().short()));
        params.serial_number = Some(SerialNumber::from(1));
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        let not_after = seed.created + CA_LIFETIME;
        params.not_before = epoch + Duration::from_secs(seed.created.saturating_sub(BACKDATED_SECONDS));
        params.not_after = epoch + Duration::from_secs(not_after);
        Self { params, key: DeterministicKey::new(seed.derive_key(&format!("authority {name}"))), not_after }
    }

    /// The CA certificate in PEM. It has the same bytes each time.
    pub fn certificate(&self) -> Result<String, PkiError> {
        Ok(pem("CERTIFICATE", self.params.self_signed(&self.key).map_err(PkiError::Authority)?.der()))
    }

    pub fn private_key(&self) -> p256::SecretKey {
        (&self.key.key).into()
    }

    /// Issues a certificate with a new key. It expires at `not_after` (Unix seconds), or with the CA if that is sooner
    /// or the request is for a long-lived certificate.
    pub fn issue(
        &self,
        request: &CertificateRequest,
        now: u64,
        not_after: u64,
    ) -> Result<ClientIdentity, PkiError> {
        let key = generate_p256()?;
        let pair = p256(&key).map_err(PkiError::Sign)?;
        Ok(ClientIdentity { certificate: self.certify(&*pair, request, now, not_after)?, key })
    }

    /// The public key in a DER certificate that this CA has signed, even if it has expired.
    pub fn certified_key(&self, certificate: &[u8]) -> Option<SubjectPublicKeyInfo> {
        let [content, _, signature]: [Any; 3] = Vec::from_der(certificate).ok()?.try_into().ok()?;
        let signature: BitString = signature.decode_as().ok()?;
        let own_key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &self.key.public);
        own_key.verify(&content.to_der().ok()?, signature.raw_bytes()).ok()?;

        let fields: Vec<Any> = content.decode_as().ok()?;
        SubjectPublicKeyInfo::from_der(&fields.get(PUBLIC_KEY_INDEX)?.to_der().ok()?).ok()
    }

    /// Like [`Self::issue`], for an existing key.
    pub fn certify(
        &self,
        key: &impl PublicKeyData,
        request: &CertificateRequest,
        now: u64,
        not_after: u64,
    ) -> Result<IssuedCertificate, PkiError> {
        if now >= self.not_after {
            return Err(PkiError::AuthorityExpired);
        }

        let mut params = leaf_params(&request.common_name);
        let name = |name: &String| name.parse().map(SanType::IpAddress).or_else(|_| dns(name));
        params.subject_alt_names = request.names.iter().map(name).collect::<Result<_, _>>()?;
        let usages = request.usages.iter().map(|usage| match usage {
            CertificateUsage::Client => ExtendedKeyUsagePurpose::ClientAuth,
            CertificateUsage::Server => ExtendedKeyUsagePurpose::ServerAuth,
        });
        params.extended_key_usages = usages.collect();
        let not_after = if request.long_lived { self.not_after } else { not_after.min(self.not_after) };
        let serial = set_validity_and_serial(&mut params, now, not_after)?;

        let signed = params.signed_by(key, &Issuer::from_params(&self.params, &self.key));
        let mut der = signed.map_err(PkiError::Sign)?.der().to_vec();
        if !request.organizations.is_empty() {
            let extended = self.add_organizations(&der, &request.organizations);
            der = extended.map_err(|error| PkiError::Encode(error.into()))?;
        }

        Ok(IssuedCertificate { pem: pem("CERTIFICATE", &der), der, serial, not_after })
    }

    /// Prepends `organizations` to a certificate's subject and signs it again. `rcgen` keeps only one value for each
    /// attribute, but a user can be in several groups.
    fn add_organizations(
        &self,
        certificate: &[u8],
        organizations: &BTreeSet<String>,
    ) -> der::Result<Vec<u8>> {
        let mut parts = Vec::<Any>::from_der(certificate)?;
        let mut fields: Vec<Any> = parts[0].decode_as()?;
        let mut subject = Vec::new();
        for name in organizations {
            let attribute =
                vec![Any::encode_from(&ORGANIZATION)?, Any::new(Tag::Utf8String, name.as_bytes())?];
            subject.push(Any::new(Tag::Set, attribute.to_der()?)?);
        }
        subject.extend(fields[SUBJECT_INDEX].decode_as::<Vec<Any>>()?);
        fields[SUBJECT_INDEX] = Any::encode_from(&subject)?;
        parts[0] = Any::encode_from(&fields)?;
        parts[2] = Any::encode_from(&BitString::from_bytes(&self.key.signature(&fields.to_der()?))?)?;
        parts.to_der()
    }
}

/// A P-256 key whose signatures depend only on the message (RFC 6979). Those of `ring` are random.
struct DeterministicKey {
    key: SigningKey,
    /// The public key as an uncompressed SEC1 point.
    public: Vec<u8>,
}

impl DeterministicKey {
    fn new(key: SigningKey) -> Self {
        Self { public: key.verifying_key().to_sec1_point(false).as_bytes().to_vec(), key }
    }

    fn signature(&self, message: &[u8]) -> Vec<u8> {
        let signature: Signature = self.key.sign(message);
        signature.to_der().as_bytes().to_vec()
    }
}

impl PublicKeyData for DeterministicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for DeterministicKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.signature(message))
    }
}
