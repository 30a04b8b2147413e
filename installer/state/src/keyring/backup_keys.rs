//! The file `keys.age` of a backup store: the backup keys, encrypted like the keyring.

use std::io::{self, Read as _, Write as _};
use std::path::Path;

use zeroize::Zeroizing;

use super::encryption::{EncryptedFile, FileKind};
use super::encryption_key::EncryptionKey;
use super::personal_keys::PersonalKeys;
use super::{KeyringError, Unlock};

pub(super) fn encrypt(key: &EncryptionKey, key_id: &str, keys: &str) -> io::Result<Vec<u8>> {
    let mut writer = key.encrypt(FileKind::BackupKeys, &key_id, Vec::new())?;
    writer.write_all(keys.as_bytes())?;
    writer.finish()
}

/// Encrypted backup keys, whose header has been read.
pub struct BackupKeysFile<'a> {
    path: &'a Path,
    file: EncryptedFile<&'a [u8], String>,
}

impl<'a> BackupKeysFile<'a> {
    /// `path` names the file in errors.
    pub fn open(path: &'a Path, bytes: &'a [u8]) -> Result<Self, KeyringError> {
        Ok(Self { path, file: EncryptedFile::open(FileKind::BackupKeys, path, bytes)? })
    }

    /// The public identifier of the key that was active when the file was written. It is not authenticated.
    pub fn key_id(&self) -> &str {
        &self.file.metadata
    }

    /// `pinned` is the `keyring_key` of the cluster's lock file.
    pub fn decrypt(
        self,
        unlocks: &[Unlock],
        personal: &PersonalKeys,
        pinned: Option<&str>,
    ) -> Result<Zeroizing<String>, KeyringError> {
        let Self { path, file } = self;
        let (key, mut plaintext) = file.decrypt(unlocks, personal)?;
        if let Some(pinned) = pinned {
            key.verify_pin(pinned, path)?;
        }

        let mut keys = Zeroizing::new(String::new());
        plaintext.read_to_string(&mut keys).map_err(|_| KeyringError::Altered { path: path.to_owned() })?;
        Ok(keys)
    }
}
