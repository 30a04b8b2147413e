//! The encrypted inputs of the last `apply`, in `inputs/DIGEST` beside the state.
//!
//! Each version has a key of its own. The keyring holds that key, the digest and the number, so only a writer of the keyring
//! can replace the inputs, and no change of its administrators has to encrypt them again.

use std::io::{self, Read as _, Write as _};

use age::secrecy::ExposeSecret as _;
use age::x25519::Identity;
use castrum_model::names::{ClusterId, Digest};
use castrum_pki::Secret;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::encryption_key::EncryptionKey;
use super::{Keyring, KeyringError};
use crate::store::Project;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InputsKey {
    number: u64,
    /// The digest of the encrypted file, which is also its name.
    file: Digest,
    plaintext: Digest,
    /// An age identity, as text.
    identity: Secret,
}

pub struct StoredInputs {
    /// Grows by one with each change of the inputs.
    pub number: u64,
    pub plaintext: Zeroizing<Vec<u8>>,
}

impl Project {
    /// Stores `plaintext`, unless it is stored already, and returns its number. The caller must hold the cluster's lock.
    pub fn write_inputs(&self, cluster: &ClusterId, plaintext: &[u8]) -> Result<u64, KeyringError> {
        let keyring = self.keyring(cluster)?;
        let digest = Digest::of(plaintext);
        let earlier = keyring.open()?.contents.inputs;
        if let Some(earlier) = earlier.as_ref().filter(|earlier| earlier.plaintext == digest)
            && self.read_inputs_file(&earlier.file)?.is_some()
        {
            return Ok(earlier.number);
        }

        let identity = EncryptionKey::generate().identity;
        let encrypted = encrypt(&identity, plaintext)
            .map_err(|source| KeyringError::Write { path: self.inputs_path(), source })?;
        let number = earlier.map_or(0, |earlier| earlier.number) + 1;
        let file = Digest::of(&encrypted);
        let identity = Secret::from_slice(identity.to_string().expose_secret().as_bytes());

        // Until the keyring is written, the earlier inputs remain valid.
        self.write_inputs_file(&encrypted)?;
        keyring.update(|keyring: &mut Keyring| {
            keyring.contents.inputs =
                Some(InputsKey { number, file: file.clone(), plaintext: digest, identity });
            Ok::<_, KeyringError>(())
        })?;
        self.remove_inputs_files(Some(&file));
        Ok(number)
    }

    /// `None` if no inputs are stored, or if their file is missing or altered.
    pub fn read_inputs(&self, cluster: &ClusterId) -> Result<Option<StoredInputs>, KeyringError> {
        let Some(key) = self.keyring(cluster)?.open()?.contents.inputs else { return Ok(None) };
        let Some(encrypted) = self.read_inputs_file(&key.file)? else { return Ok(None) };

        let plaintext = decrypt(&key.identity, &encrypted)
            .ok_or_else(|| KeyringError::Altered { path: self.inputs_path() })?;
        Ok(Some(StoredInputs { number: key.number, plaintext }))
    }
}

fn encrypt(identity: &Identity, plaintext: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plaintext)?;
    age::encrypt(&identity.to_public(), &Zeroizing::new(encoder.finish()?)).map_err(io::Error::other)
}

fn decrypt(identity: &Secret, encrypted: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let identity: Identity = str::from_utf8(identity.bytes()).ok()?.parse().ok()?;
    let compressed = Zeroizing::new(age::decrypt(&identity, encrypted).ok()?);
    let mut plaintext = Zeroizing::new(Vec::new());
    GzDecoder::new(compressed.as_slice()).read_to_end(&mut plaintext).ok()?;
    Some(plaintext)
}
