//! The keyring file: the keyring as JSON, encrypted with age (see [`super::encryption`]).
//!
//! An update holds an exclusive lock from reading to writing, and replaces the file atomically.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::slice;
use std::time::Duration;

use castrum_config::watch::KEYRING_IDENTITY_VARIABLE;
use castrum_model::names::ClusterId;
use castrum_provider::{SecretReader, SecretRef};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::contents::Contents;
use super::encryption::{EncryptedFile, FileKind};
use super::encryption_key::EncryptionKey;
use super::storage::Storage;
use super::unlock::add_to_key_file;
use super::{Administrators, Keyring, KeyringError, PersonalKeys, Seeds, Unlock, backup_keys};
use crate::store::KeyringPin;

/// How long to wait for another writer. An update takes about a second at most.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The clear-text metadata of a keyring file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Metadata {
    cluster: ClusterId,
    /// The length of the plaintext, which distinguishes a truncated file from a modified one.
    size: u32,
}

impl Metadata {
    /// The length of the age payload: a 16-byte nonce, then chunks of 64 KiB with a 16-byte tag each.
    fn payload_len(&self) -> usize {
        let size = self.size as usize;
        16 + size + 16 * size.div_ceil(64 * 1024)
    }
}

/// An encrypted keyring, in a local file or in the state bucket.
#[derive(derive_more::Debug)]
#[debug("KeyringFile({})", storage.path().display())]
pub struct KeyringFile {
    storage: Storage,
    cluster: ClusterId,
    unlock: Unlock,
    personal: PersonalKeys,
    /// `None` for a keyring outside a project.
    pin: Option<KeyringPin>,
    /// The people to whom a new keyring is encrypted. Without any, `unlock` protects it.
    initial_administrators: Administrators,
    pub(super) lock_timeout: Duration,
}

impl KeyringFile {
    /// The keyring of `cluster` at `path` (`.castrum/keyring`). Nothing is read yet.
    pub fn new(path: impl Into<PathBuf>, cluster: ClusterId, unlock: Unlock) -> Self {
        Self::at(Storage::File(path.into()), cluster, unlock)
    }

    /// The keyring of `cluster` in `storage`. Nothing is read yet.
    pub fn at(storage: Storage, cluster: ClusterId, unlock: Unlock) -> Self {
        Self {
            storage,
            cluster,
            unlock,
            personal: PersonalKeys::default(),
            pin: None,
            initial_administrators: Administrators::default(),
            lock_timeout: LOCK_TIMEOUT,
        }
    }

    /// Sets the keys that open a keyring which is encrypted to administrators.
    #[must_use]
    pub fn with_personal_keys(self, personal: PersonalKeys) -> Self {
        Self { personal, ..self }
    }

    #[must_use]
    pub(crate) fn with_pin(self, pin: KeyringPin) -> Self {
        Self { pin: Some(pin), ..self }
    }

    /// Sets the people to whom the keyring is encrypted if it has to be created.
    #[must_use]
    pub fn with_initial_administrators(self, initial_administrators: Administrators) -> Self {
        Self { initial_administrators, ..self }
    }

    pub fn path(&self) -> &Path {
        self.storage.path()
    }

    /// Whether the keyring exists, even if it cannot be read.
    pub fn exists(&self) -> Result<bool, KeyringError> {
        self.storage.exists()
    }

    /// Creates the keyring of a new cluster, and its key file if needed. Fails if a keyring already exists.
    pub fn create(&self, now: u64) -> Result<Keyring, KeyringError> {
        self.create_replacement(Vec::new(), None, now)
    }

    /// Creates a new keyring that records the CA certificates of lost ones, `former_cas`, so that components
    /// keep trusting them. It takes over the `seeds` of the lost keyring, if given. Fails if a keyring already exists.
    pub fn create_replacement(
        &self,
        former_cas: Vec<String>,
        seeds: Option<Seeds>,
        now: u64,
    ) -> Result<Keyring, KeyringError> {
        let _lock = self.storage.lock(self.lock_timeout)?;
        if self.exists()? {
            return Err(KeyringError::Exists { path: self.path().to_path_buf() });
        }
        let mut keyring = Keyring::generate(self.cluster.clone(), now)?;
        keyring.contents.former_cas = former_cas;
        if let Some(seeds) = seeds {
            keyring.contents.seeds = seeds;
        }

        let key = if self.initial_administrators.is_empty() {
            self.unlock.initial_key()?
        } else {
            self.wrap(EncryptionKey::generate(), &self.initial_administrators)?
        };
        self.write_pin(&key)?;
        self.save(&keyring, &key)?;
        Ok(keyring)
    }

    /// Opens the keyring as it is now. Changes to the result are not saved; see [`KeyringFile::update`].
    pub fn open(&self) -> Result<Keyring, KeyringError> {
        self.load().map(|(keyring, _)| keyring)
    }

    /// Like [`Self::open`]. Also adds the keyring's own key to `secrets`, for `watch` on the masters.
    pub fn open_with_secrets(&self, secrets: &SecretReader) -> Result<(Keyring, SecretReader), KeyringError> {
        let (keyring, key) = self.load()?;
        let reference = SecretRef::Env(KEYRING_IDENTITY_VARIABLE.to_owned());
        Ok((keyring, secrets.clone().with(reference, key.line().trim_end())))
    }

    /// Opens the keyring, or creates it if it is missing. Use this only for a cluster without nodes, because
    /// existing nodes do not trust new keys.
    pub fn open_or_create(&self, now: u64) -> Result<Keyring, KeyringError> {
        if self.exists()? {
            return self.open();
        }
        match self.create(now) {
            // Open the keyring that another process has just created.
            Err(KeyringError::Exists { .. }) => self.open(),
            other => other,
        }
    }

    /// Reads, changes and saves the keyring under an exclusive lock. Saves nothing if `change` fails. Returns
    /// the result of `change` only after the write is durable.
    pub fn update<T, E: From<KeyringError>>(
        &self,
        change: impl FnOnce(&mut Keyring) -> Result<T, E>,
    ) -> Result<T, E> {
        let _lock = self.storage.lock(self.lock_timeout)?;
        let (mut keyring, key) = self.load()?;
        let result = change(&mut keyring)?;
        self.save(&keyring, &key)?;
        Ok(result)
    }

    /// Encrypts the keyring with a new key, which `to` protects: a new passphrase or a key file.
    pub fn reseal(&mut self, to: Unlock) -> Result<(), KeyringError> {
        let _lock = self.storage.lock(self.lock_timeout)?;
        // Write the key, then the keyring. A crash in between is safe, because a key file keeps old keys.
        let keyring = self.open()?;
        let key = to.new_key()?;
        self.save(&keyring, &key)?;
        self.unlock = to;
        self.write_pin(&key)
    }

    /// The people to whom the keyring is encrypted.
    pub fn administrators(&self) -> Result<Administrators, KeyringError> {
        Ok(self.load()?.1.administrators)
    }

    /// The name of the administrator who runs this command. `None` if the keyring has none, or cannot be opened.
    pub fn current_administrator(&self) -> Option<String> {
        self.personal.name_in(&self.administrators().ok()?).ok().map(str::to_owned)
    }

    /// Encrypts the keyring to `administrators`, and pins its key in the lock file.
    ///
    /// If that removes a key, the keyring gets a new key and a rotation begins. Both are one write, so that no
    /// interruption can leave the new secrets readable with the old key, or the old secrets in use permanently.
    /// A removal also changes all generated passwords that are not in `kept_passwords`.
    pub fn set_administrators(
        &self,
        administrators: &Administrators,
        kept_passwords: &BTreeSet<String>,
        now: u64,
    ) -> Result<(), KeyringError> {
        let _lock = self.storage.lock(self.lock_timeout)?;
        let (mut keyring, mut key) = self.load()?;
        if key.administrators == *administrators {
            return self.write_pin(&key);
        }

        let is_removal = !key.administrators.removed_in(administrators).is_empty();
        if is_removal {
            keyring.begin_rotation(now)?;
            keyring.contents.seeds.renew_passwords(kept_passwords);
        }
        if is_removal || key.administrators.is_empty() {
            key = key.successor();
        }

        let key = self.wrap(key, administrators)?;
        self.save(&keyring, &key)?;
        self.write_pin(&key)
    }

    /// The keyring's public key, if an administrator was removed since the lock file was written.
    pub fn key_missing_in_lock_file(&self) -> Result<Option<String>, KeyringError> {
        let current = self.load()?.1.public_key();
        Ok(self.read_pin()?.is_some_and(|pinned| pinned != current).then_some(current))
    }

    /// Encrypts `key` to `administrators`, and proves that this machine can decrypt it again.
    fn wrap(
        &self,
        key: EncryptionKey,
        administrators: &Administrators,
    ) -> Result<EncryptionKey, KeyringError> {
        let failed = |source| KeyringError::Write { path: self.path().to_owned(), source };
        let wrapped = key.wrap_for(administrators).map_err(failed)?.wrapped.unwrap_or_default();
        self.personal.unwrap_key(administrators, &wrapped, self.path())
    }

    fn read_pin(&self) -> Result<Option<String>, KeyringError> {
        self.pin.as_ref().map_or(Ok(None), KeyringPin::read)
    }

    /// A key file or a passphrase needs no pin, because only its holders can write a keyring for it.
    fn write_pin(&self, key: &EncryptionKey) -> Result<(), KeyringError> {
        let pinned = (!key.administrators.is_empty()).then(|| key.public_key());
        self.pin.as_ref().map_or(Ok(()), |pin| pin.write(pinned))
    }

    /// Only the project's own keyring file can do without a pin. Any other may come from a writer of a bucket.
    fn verify_pin(&self, key: &EncryptionKey, origin: &Path) -> Result<(), KeyringError> {
        let is_local = matches!(&self.storage, Storage::File(path) if path == origin);
        match self.read_pin()? {
            Some(pinned) => key.verify_pin(&pinned, origin),
            None if is_local || key.administrators.is_empty() => Ok(()),
            None => Err(KeyringError::NotPinned { path: origin.to_owned(), found: key.public_key() }),
        }
    }

    /// The passphrase or key file that unlocks the keyring.
    pub fn unlock(&self) -> &Unlock {
        &self.unlock
    }

    /// The line of the key file that opens the keyring. `None` if a passphrase or administrators protect it.
    pub fn recovery_code(&self) -> Result<Option<Zeroizing<String>>, KeyringError> {
        let key = self.load()?.1;
        Ok(key.wrapped.is_none().then(|| key.line()))
    }

    /// Adds a [`Self::recovery_code`] to this machine's key file, and returns that file. `None` if the text is no such code.
    pub fn save_recovery_code(&self, code: &str) -> Result<Option<&Path>, KeyringError> {
        let Unlock::KeyFile(path) = &self.unlock else {
            return Err(KeyringError::NeedsKeyFile { path: self.path().to_owned() });
        };
        let Some(key) = EncryptionKey::parse(&Zeroizing::new(code.trim().to_uppercase())) else {
            return Ok(None);
        };
        add_to_key_file(path, &key).map(|()| Some(path.as_path()))
    }

    /// Whether this keyring's passphrase or key file opens the bytes of another keyring file.
    pub fn can_decrypt(&self, bytes: &[u8]) -> bool {
        self.decrypt(self.path(), bytes).is_ok()
    }

    /// Stores the bytes of a keyring file, after it has authenticated them. `origin` names them in errors. Fails if a
    /// keyring already exists.
    pub fn import(&self, origin: &Path, bytes: &[u8]) -> Result<(), KeyringError> {
        self.decrypt(origin, bytes)?;

        let _lock = self.storage.lock(self.lock_timeout)?;
        if self.exists()? {
            return Err(KeyringError::Exists { path: self.path().to_path_buf() });
        }
        self.storage.write(bytes)
    }

    /// Encrypts the backup keys like the keyring. `key_id` is the public identifier of the active one.
    pub fn export_backup_keys(&self, key_id: &str) -> Result<Vec<u8>, KeyringError> {
        let (keyring, key) = self.load()?;
        backup_keys::encrypt(&key, key_id, &keyring.seeds().backup_keys())
            .map_err(|source| KeyringError::Write { path: self.path().to_path_buf(), source })
    }

    /// Decrypts the keyring. Also returns the key that it is encrypted with.
    pub(crate) fn load(&self) -> Result<(Keyring, EncryptionKey), KeyringError> {
        self.decrypt(self.path(), &self.storage.read()?)
    }

    fn decrypt(&self, origin: &Path, bytes: &[u8]) -> Result<(Keyring, EncryptionKey), KeyringError> {
        let path = || origin.to_path_buf();
        let file = EncryptedFile::<_, Metadata>::open(FileKind::Keyring, origin, bytes)?;
        if file.metadata.cluster != self.cluster {
            let found = file.metadata.cluster;
            let expected = self.cluster.clone();
            return Err(KeyringError::OtherCluster { path: path(), found, expected });
        }
        if bytes.len() < file.header_len() + file.metadata.payload_len() {
            return Err(KeyringError::Truncated { path: path() });
        }
        let (key, mut plaintext) = file.decrypt(slice::from_ref(&self.unlock), &self.personal)?;
        // Only a holder of the key itself can write a file that this key authenticates.
        if self.personal.keyring_identity().is_none() {
            self.verify_pin(&key, origin)?;
        }

        let mut json = Zeroizing::new(Vec::with_capacity(bytes.len()));
        plaintext.read_to_end(&mut json).map_err(|_| KeyringError::Altered { path: path() })?;
        // The serde error is dropped because it could quote a secret.
        let contents = serde_json::from_slice::<Contents>(&json).ok();
        let contents = contents.filter(|contents| contents.cluster == self.cluster);
        Ok((Keyring::from_contents(contents.ok_or_else(|| KeyringError::Unreadable { path: path() })?)?, key))
    }

    fn save(&self, keyring: &Keyring, key: &EncryptionKey) -> Result<(), KeyringError> {
        // Preallocate, because reallocating would leave copies of secrets in memory.
        let mut json = Zeroizing::new(Vec::with_capacity(16384 + 4096 * keyring.contents.enrollments.len()));
        serde_json::to_writer(&mut *json, &keyring.contents)
            .map_err(|error| KeyringError::Write { path: self.path().to_path_buf(), source: error.into() })?;
        self.save_json(&json, key)
    }

    pub(super) fn save_json(&self, json: &[u8], key: &EncryptionKey) -> Result<(), KeyringError> {
        let encrypt = || -> io::Result<Vec<u8>> {
            let size = json.len().try_into().map_err(io::Error::other)?;
            let metadata = Metadata { cluster: self.cluster.clone(), size };
            let mut writer = key.encrypt(FileKind::Keyring, &metadata, Vec::new())?;
            writer.write_all(json)?;
            writer.finish()
        };
        let bytes =
            encrypt().map_err(|source| KeyringError::Write { path: self.path().to_path_buf(), source })?;
        self.storage.write(&bytes)
    }
}

/// The cluster that a keyring belongs to, which needs no key to read. `None` if the keyring is missing or damaged.
pub fn keyring_owner(storage: &Storage) -> Result<Option<ClusterId>, KeyringError> {
    if !storage.exists()? {
        return Ok(None);
    }
    let bytes = storage.read()?;
    let file = EncryptedFile::<_, Metadata>::open(FileKind::Keyring, storage.path(), bytes.as_slice());
    Ok(file.ok().map(|file| file.metadata.cluster))
}
