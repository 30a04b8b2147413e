//! Creates the secret files of a manifest's components, and encrypts them for the manifest's node.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_model::manifest::Manifest;
use castrum_model::names::Role;
use castrum_model::secrets::{SECRETS_DIR, SEEDS_FILE, Sealed, SecretFiles, SecretType};
use castrum_pki::x509::pem;
use castrum_pki::{Authority, PkiError, Seed};
use castrum_provider::{SecretReader, SecretRef};
use hpke::aead::ChaCha20Poly1305;
use hpke::kdf::HkdfSha256;
use hpke::kem::DhP256HkdfSha256;
use hpke::{Deserializable as _, Kem, OpModeS, Serializable as _};
use p256::pkcs8::{Document, EncodePrivateKey, EncodePublicKey, SecretDocument};
use rcgen::{PublicKeyData as _, SubjectPublicKeyInfo};
use zeroize::Zeroizing;

use super::rsa_key::derive_rsa_key;
use super::{IssueError, Keyring};

/// File contents by path in the config tree.
type Files = BTreeMap<String, Zeroizing<String>>;

/// Adds secret files to manifests. It derives each CA once, however many manifests use it.
pub(super) struct Sealer<'a> {
    keyring: &'a Keyring,
    secrets: &'a SecretReader,
    now: u64,
    authorities: BTreeMap<String, Authority>,
    trust_bundles: BTreeMap<String, String>,
}

impl<'a> Sealer<'a> {
    pub(super) fn new(keyring: &'a Keyring, secrets: &'a SecretReader, now: u64) -> Self {
        Self { keyring, secrets, now, authorities: BTreeMap::new(), trust_bundles: BTreeMap::new() }
    }

    /// Returns `manifest` with newly issued files in `sealed`, for each component that has `secrets`.
    pub(super) fn seal(&mut self, manifest: &Manifest) -> Result<Manifest, IssueError> {
        let mut sealed = manifest.clone();
        let unknown_key = || IssueError::Recipient(manifest.node.clone());
        for component in &mut sealed.components {
            let Some(wanted) = &component.secrets else { continue };
            let node = self.keyring.enrolled_key(&manifest.node).ok_or_else(unknown_key)?;
            let files = self.files(wanted, manifest.role, self.now + manifest.certificate_lifetime())?;
            let files: BTreeMap<&str, &str> =
                files.iter().map(|(path, text)| (&**path, text.as_str())).collect();
            let plaintext = Zeroizing::new(serde_json::to_vec(&files).map_err(encode_error)?);
            let info = Sealed::info(&manifest.cluster, &manifest.node, &component.name);
            let encrypted = encrypt(&node.public_key, &info, &plaintext).ok_or_else(unknown_key)?;
            Arc::make_mut(component).sealed = Some(encrypted);
        }
        Ok(sealed)
    }

    /// Creates the files for a node of `role`. Certificates expire at `not_after`, in Unix seconds.
    pub(super) fn files(
        &mut self,
        wanted: &SecretFiles,
        role: Role,
        not_after: u64,
    ) -> Result<Files, IssueError> {
        let seeds = self.keyring.seeds();
        let mut files = Files::new();
        let mut add = |name: String, text: String| files.insert(format!("{SECRETS_DIR}/{name}"), text.into());

        for name in &wanted.trust {
            if !self.trust_bundles.contains_key(name) {
                self.trust_bundles.insert(name.clone(), self.keyring.trust_bundle(name)?);
            }
            add(format!("{name}-ca.crt"), self.trust_bundles[name].clone());
        }

        for name in &wanted.signers {
            let authority = Authority::derive(seeds.active(), name);
            let key = authority.private_key().to_pkcs8_der().map_err(encode_error)?;
            add(format!("{name}.signer.key"), pem("PRIVATE KEY", key.as_bytes()));
            add(format!("{name}.signer.crt"), authority.certificate()?);
        }

        for (name, request) in &wanted.certificates {
            let authority = self.authorities.entry(request.authority.clone());
            let authority =
                authority.or_insert_with(|| Authority::derive(seeds.active(), &request.authority));
            let issued = authority.issue(request, self.now, not_after)?;
            let key = issued.private_key_pem();
            add(format!("{name}.key"), key.as_str().to_owned());
            add(format!("{name}.pem"), [issued.certificate.pem.as_str(), key.as_str()].concat());
            add(format!("{name}.crt"), issued.certificate.pem);
        }

        for (name, kind) in &wanted.secrets {
            match kind {
                SecretType::SigningKey | SecretType::RsaSigningKey => {
                    let pairs = seeds.trusted().map(|seed| SigningKeyPair::derive(seed, name, *kind));
                    let pairs: Vec<_> = pairs.collect::<Result<_, _>>()?;
                    // The active seed comes first.
                    add(format!("{name}.key"), pem("PRIVATE KEY", pairs[0].private.as_bytes()));
                    let public = pairs.iter().map(|pair| pem("PUBLIC KEY", pair.public.as_bytes()));
                    add(format!("{name}.pub"), public.collect());
                }
                SecretType::EncryptionKey => {
                    add(format!("{name}.keys"), seeds.encryption_keys(name));
                }
            }
        }

        for (name, provided) in &wanted.provided {
            let source = SecretRef::try_from(provided.reference.clone())
                .map_err(|error| IssueError::ProvidedSecret(error.to_string()))?;
            let secret =
                self.secrets.read(&source).map_err(|failure| IssueError::ProvidedSecret(failure.message))?;
            add(format!("{name}.secret"), secret.expose().to_owned());
        }

        if role == Role::Master {
            files.insert(SEEDS_FILE.to_owned(), serde_json::to_string(seeds).map_err(encode_error)?.into());
        }
        Ok(files)
    }
}

/// A shared signing key, in the formats PKCS #8 and SPKI.
struct SigningKeyPair {
    private: SecretDocument,
    public: Document,
}

impl SigningKeyPair {
    fn derive(seed: &Seed, name: &str, kind: SecretType) -> Result<Self, IssueError> {
        if kind == SecretType::RsaSigningKey {
            let key = derive_rsa_key(seed, &format!("RSA signing key {name}"));
            return Self::encode(&key, key.as_public_key());
        }
        let key = p256::SecretKey::from(seed.derive_key(&format!("signing key {name}")));
        Self::encode(&key, &key.public_key())
    }

    fn encode(private: &impl EncodePrivateKey, public: &impl EncodePublicKey) -> Result<Self, IssueError> {
        Ok(Self {
            private: private.to_pkcs8_der().map_err(encode_error)?,
            public: public.to_public_key_der().map_err(encode_error)?,
        })
    }
}

/// Encrypts `plaintext` for a public key in SPKI format. `None` unless that is a P-256 key.
fn encrypt(spki: &[u8], info: &str, plaintext: &[u8]) -> Option<Sealed> {
    let point = SubjectPublicKeyInfo::from_der(spki).ok()?;
    let recipient = <DhP256HkdfSha256 as Kem>::PublicKey::from_bytes(point.der_bytes()).ok()?;
    let seal = hpke::single_shot_seal::<ChaCha20Poly1305, HkdfSha256, DhP256HkdfSha256>;
    let (key, ciphertext) = seal(&OpModeS::Base, &recipient, info.as_bytes(), plaintext, &[]).ok()?;
    Some(Sealed {
        encapsulated_key: STANDARD.encode(key.to_bytes()),
        ciphertext: STANDARD.encode(ciphertext),
    })
}

fn encode_error(error: impl std::error::Error + Send + Sync + 'static) -> IssueError {
    PkiError::Encode(Box::new(error)).into()
}
