//! Decrypts a component's secret files with the node's key, and writes them into its config tree.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_model::manifest::ComponentManifest;
use castrum_model::secrets::{SECRETS_DIR, Sealed};
use hpke::aead::ChaCha20Poly1305;
use hpke::kdf::HkdfSha256;
use hpke::kem::DhP256HkdfSha256;
use hpke::{Deserializable as _, Kem, OpModeR};
use p256::pkcs8::DecodePrivateKey as _;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject as _;
use zeroize::Zeroizing;

use super::ActionError;
use super::activation::join_inside;
use crate::host::accounts::{self, OwnerIds};
use crate::host::files::{FileError, set_owner, write_file};
use crate::identity::{Identity, IdentityError, REENROLLED_FILE};

/// File contents by path in the config tree.
type Files = BTreeMap<String, Zeroizing<String>>;

/// Why a component's secret files cannot be decrypted. No variant quotes the plaintext.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    #[error("the manifest does not contain them")]
    Missing,
    #[error("failed to read the node's key")]
    Key(#[from] IdentityError),
    #[error("they are not encrypted for this node's key")]
    OtherKey,
}

/// Writes the component's secret files, if it has any, into the config tree at `tree`.
pub(super) fn write_secret_files(
    identity: &Identity,
    component: &ComponentManifest,
    tree: &Path,
) -> Result<(), ActionError> {
    if component.secrets.is_none() {
        return Ok(());
    }
    let owner = component.account.as_ref().map(|name| accounts::ids(&identity.paths(), name)).transpose()?;
    Ok(write(&open(identity, component)?, tree, owner)?)
}

fn open(identity: &Identity, component: &ComponentManifest) -> Result<Files, SecretsError> {
    let sealed = component.sealed.as_ref().ok_or(SecretsError::Missing)?;
    let info = Sealed::info(&identity.cluster, &identity.node, &component.name);
    // After `castrum state recover`, new manifests are for the re-enrolled key, and re-signed ones for the previous key.
    for file in [REENROLLED_FILE, "node.key"] {
        if let Some(files) = identity.read_pki(file)?.and_then(|pem| decrypt(&pem, &info, sealed)) {
            return Ok(files);
        }
    }
    Err(SecretsError::OtherKey)
}

fn decrypt(key_pem: &[u8], info: &str, sealed: &Sealed) -> Option<Files> {
    let der = Zeroizing::new(PrivatePkcs8KeyDer::from_pem_slice(key_pem).ok()?);
    let scalar = Zeroizing::new(p256::SecretKey::from_pkcs8_der(der.secret_pkcs8_der()).ok()?.to_bytes());
    let key = <DhP256HkdfSha256 as Kem>::PrivateKey::from_bytes(&scalar).ok()?;
    let encapsulated = STANDARD.decode(&sealed.encapsulated_key).ok()?;
    let encapsulated = <DhP256HkdfSha256 as Kem>::EncappedKey::from_bytes(&encapsulated).ok()?;
    let ciphertext = STANDARD.decode(&sealed.ciphertext).ok()?;
    let open = hpke::single_shot_open::<ChaCha20Poly1305, HkdfSha256, DhP256HkdfSha256>;
    let plaintext = open(&OpModeR::Base, &key, &encapsulated, info.as_bytes(), &ciphertext, &[]).ok()?;
    let files: BTreeMap<String, String> = serde_json::from_slice(&Zeroizing::new(plaintext)).ok()?;
    Some(files.into_iter().map(|(path, text)| (path, text.into())).collect())
}

/// Writes files that only their owner can read. `owner` gets [`SECRETS_DIR`]; files outside it stay with root.
fn write(files: &Files, tree: &Path, owner: Option<OwnerIds>) -> Result<(), FileError> {
    let dir = tree.join(SECRETS_DIR);
    DirBuilder::new().mode(0o700).create(&dir).map_err(FileError::context("create the directory", &dir))?;
    let hand_over = |path: &Path| owner.map_or(Ok(()), |owner| set_owner(path, owner));
    for (path, content) in files {
        let destination = join_inside(tree, path, "the path escapes the config tree")?;
        write_file(&destination, content.as_bytes(), 0o400)?;
        if destination.starts_with(&dir) {
            hand_over(&destination)?;
        }
    }
    // The directory changes its owner last, so that the account cannot redirect a write with a symlink.
    hand_over(&dir)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use hpke::{OpModeS, Serializable as _};
    use rcgen::{KeyPair, PublicKeyData as _};

    use super::*;

    #[test]
    fn files_open_only_with_the_recipients_key_and_info_and_are_written_private() {
        let node = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let other = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let recipient = <DhP256HkdfSha256 as Kem>::PublicKey::from_bytes(node.der_bytes()).unwrap();
        let seal = hpke::single_shot_seal::<ChaCha20Poly1305, HkdfSha256, DhP256HkdfSha256>;
        let plaintext = br#"{"secrets/a.key": "key", "seeds.json": "seeds"}"#;
        let (key, ciphertext) = seal(&OpModeS::Base, &recipient, b"etcd", plaintext, &[]).unwrap();
        let sealed = Sealed {
            encapsulated_key: STANDARD.encode(key.to_bytes()),
            ciphertext: STANDARD.encode(ciphertext),
        };
        assert!(decrypt(other.serialize_pem().as_bytes(), "etcd", &sealed).is_none());
        assert!(decrypt(node.serialize_pem().as_bytes(), "router", &sealed).is_none());

        let tree = tempfile::tempdir().unwrap();
        write(&decrypt(node.serialize_pem().as_bytes(), "etcd", &sealed).unwrap(), tree.path(), None)
            .unwrap();
        let mode = |path| tree.path().join(path).metadata().unwrap().mode() & 0o777;
        assert_eq!([mode("secrets"), mode("secrets/a.key"), mode("seeds.json")], [0o700, 0o400, 0o400]);
        assert_eq!(std::fs::read_to_string(tree.path().join("secrets/a.key")).unwrap(), "key");
    }
}
