//! The secret that unlocks the keyring and backups: a passphrase, or an age identity file outside the project.

use std::ffi::OsString;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use age::secrecy::SecretString;
use castrum_common::atomic;
use castrum_input::limits::KEY;
use castrum_model::names::ClusterId;
use tempfile::NamedTempFile;
use zeroize::Zeroizing;

use super::KeyringError;
use super::encryption_key::EncryptionKey;

/// The environment variable that holds the keyring's passphrase.
pub(super) const PASSPHRASE_ENV: &str = "CASTRUM_KEYRING_PASSPHRASE";

/// The environment variable with the path of a file that holds the passphrase.
pub(super) const PASSPHRASE_FILE_ENV: &str = "CASTRUM_KEYRING_PASSPHRASE_FILE";

/// Maps each passphrase variable to the one that [`Unlock::next_from_env`] reads instead.
const NEW_PASSPHRASE_VARS: [(&str, &str); 2] = [
    (PASSPHRASE_ENV, "CASTRUM_KEYRING_NEW_PASSPHRASE"),
    (PASSPHRASE_FILE_ENV, "CASTRUM_KEYRING_NEW_PASSPHRASE_FILE"),
];

/// Maps each passphrase variable to the one that holds the passphrase of stored backup keys.
const BACKUP_PASSPHRASE_VARS: [(&str, &str); 2] =
    [(PASSPHRASE_ENV, "CASTRUM_BACKUP_PASSPHRASE"), (PASSPHRASE_FILE_ENV, "CASTRUM_BACKUP_PASSPHRASE_FILE")];

/// Reads an environment variable.
pub(super) type Env<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// A passphrase with a redacted `Debug` output.
#[derive(derive_more::Debug)]
#[debug("Passphrase(redacted)")]
pub struct Passphrase {
    pub(super) text: SecretString,
    /// The key that was last unlocked or created. It saves running scrypt again.
    cached: Mutex<Option<EncryptionKey>>,
}

impl Passphrase {
    /// Creates a passphrase from UTF-8 bytes. Strips one trailing newline.
    pub fn new(bytes: Vec<u8>) -> Result<Self, KeyringError> {
        let mut bytes = Zeroizing::new(bytes);
        if bytes.last() == Some(&b'\n') {
            bytes.pop();
            if bytes.last() == Some(&b'\r') {
                bytes.pop();
            }
        }
        match str::from_utf8(&bytes) {
            Ok("") => Err(KeyringError::EmptyPassphrase),
            Ok(text) => Ok(Self { text: text.into(), cached: Mutex::new(None) }),
            Err(_) => Err(KeyringError::PassphraseNotUtf8),
        }
    }

    fn new_key(&self) -> EncryptionKey {
        let key = EncryptionKey::generate_wrapped(&self.text);
        self.cached.lock().unwrap_or_else(PoisonError::into_inner).insert(key).clone()
    }

    fn unwrap_key(&self, wrapped: &str, path: &Path) -> Result<EncryptionKey, KeyringError> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        match &*cached {
            Some(key) if key.wrapped.as_deref() == Some(wrapped) => Ok(key.clone()),
            _ => Ok(cached.insert(EncryptionKey::from_wrapped(wrapped, &self.text, path)?).clone()),
        }
    }
}

/// How to open the keyring file.
#[derive(Debug)]
pub enum Unlock {
    Passphrase(Passphrase),
    /// With an age identity file that lists the newest key first. It is created along with the keyring.
    KeyFile(PathBuf),
}

impl Unlock {
    /// Selects the secret from the environment: a passphrase, a passphrase file, or else the cluster's key
    /// file in `$XDG_CONFIG_HOME/castrum/keys/`.
    pub fn from_env(cluster: &ClusterId, env: Env<'_>) -> Result<Self, KeyringError> {
        if let Some(passphrase) = env(PASSPHRASE_ENV) {
            return Passphrase::new(passphrase.into_vec()).map(Self::Passphrase);
        }
        if let Some(path) = env(PASSPHRASE_FILE_ENV).map(PathBuf::from) {
            return Passphrase::new(read_private_bytes(&path)?.to_vec()).map(Self::Passphrase);
        }
        let config = config_dir(env).ok_or(KeyringError::NoConfigDir)?;
        Ok(Self::KeyFile(config.join("keys").join(cluster.as_str())))
    }

    /// Selects the new secret for re-encryption: `CASTRUM_KEYRING_NEW_PASSPHRASE`, the file in
    /// `CASTRUM_KEYRING_NEW_PASSPHRASE_FILE`, or else the key file.
    pub fn next_from_env(cluster: &ClusterId, env: Env<'_>) -> Result<Self, KeyringError> {
        Self::from_other_env(cluster, env, &NEW_PASSPHRASE_VARS)
    }

    /// Returns the secrets to try on stored backup keys, in order: the keyring's current secret, the passphrase in
    /// `CASTRUM_BACKUP_PASSPHRASE` or `CASTRUM_BACKUP_PASSPHRASE_FILE`, and the cluster's key file.
    pub fn for_backups(cluster: &ClusterId, env: Env<'_>) -> Result<Vec<Self>, KeyringError> {
        let mut unlocks = vec![Self::from_env(cluster, env)?];
        if BACKUP_PASSPHRASE_VARS.iter().any(|(_, variable)| env(variable).is_some()) {
            unlocks.push(Self::from_other_env(cluster, env, &BACKUP_PASSPHRASE_VARS)?);
        }
        let without_passphrase =
            |name: &str| env(name).filter(|_| BACKUP_PASSPHRASE_VARS.iter().all(|(from, _)| *from != name));
        unlocks.extend(Self::from_env(cluster, &without_passphrase).ok());
        Ok(unlocks)
    }

    /// Like [`Self::from_env`], but reads the second variable of each pair in `names` instead of the first.
    fn from_other_env(
        cluster: &ClusterId,
        env: Env<'_>,
        names: &[(&str, &str)],
    ) -> Result<Self, KeyringError> {
        Self::from_env(cluster, &|name| {
            env(names.iter().find(|(from, _)| *from == name).map_or(name, |(_, to)| to))
        })
    }

    /// The keys that may decrypt the file at `path`. `wrapped` is the passphrase-encrypted key from the file's
    /// header, if there is one.
    pub(super) fn keys(
        &self,
        wrapped: Option<&str>,
        path: &Path,
    ) -> Result<Vec<EncryptionKey>, KeyringError> {
        match (self, wrapped) {
            (Self::Passphrase(passphrase), Some(wrapped)) => Ok(vec![passphrase.unwrap_key(wrapped, path)?]),
            (Self::KeyFile(key_file), None) => parse_keys(key_file, &read_key_file(key_file)?),
            (Self::KeyFile(_), Some(_)) => Err(KeyringError::NeedsPassphrase { path: path.to_owned() }),
            (Self::Passphrase(_), None) => Err(KeyringError::NeedsKeyFile { path: path.to_owned() }),
        }
    }

    /// The error for a file at `path` that none of [`Self::keys`] decrypts.
    pub(super) fn mismatch(&self, path: PathBuf) -> KeyringError {
        match self {
            // Report tampering: the passphrase unlocked the embedded key, but the file uses another key.
            Self::Passphrase(_) => KeyringError::Altered { path },
            Self::KeyFile(key) => KeyringError::WrongKeyFile { path, key: key.clone() },
        }
    }

    /// The key for a new keyring: a fresh one for a passphrase, else the first key of the key file. A missing
    /// key file is created; concurrent callers get the same key.
    pub(super) fn initial_key(&self) -> Result<EncryptionKey, KeyringError> {
        let path = match self {
            Self::Passphrase(passphrase) => return Ok(passphrase.new_key()),
            Self::KeyFile(path) => path,
        };
        if !path.exists() {
            match write_key_file(path, EncryptionKey::generate().line().as_bytes(), atomic::persist_new) {
                Err(KeyringError::Write { source, .. }) if source.kind() == io::ErrorKind::AlreadyExists => {}
                written => written?,
            }
        }
        Ok(parse_keys(path, &read_key_file(path)?)?.swap_remove(0))
    }

    /// Generates a key. In a key file, saves it ahead of the older keys, which still decrypt older files.
    pub(super) fn new_key(&self) -> Result<EncryptionKey, KeyringError> {
        match self {
            Self::KeyFile(path) if path.exists() => {
                let key = EncryptionKey::generate();
                add_to_key_file(path, &key).map(|()| key)
            }
            _ => self.initial_key(),
        }
    }
}

/// Saves `key` ahead of the file's other keys. Creates the file if it is missing.
pub(super) fn add_to_key_file(path: &Path, key: &EncryptionKey) -> Result<(), KeyringError> {
    let mut older = Zeroizing::new(Vec::new());
    if path.exists() {
        older = read_key_file(path)?;
        parse_keys(path, &older)?;
    }

    let text = Zeroizing::new([key.line().as_bytes(), older.as_slice()].concat());
    write_key_file(path, &text, atomic::persist)
}

/// The directory `castrum` in the user's configuration.
pub(super) fn config_dir(env: Env<'_>) -> Option<PathBuf> {
    let in_home = || absolute_path(env, "HOME").map(|home| home.join(".config"));
    Some(absolute_path(env, "XDG_CONFIG_HOME").or_else(in_home)?.join("castrum"))
}

pub(super) fn absolute_path(env: Env<'_>, variable: &str) -> Option<PathBuf> {
    env(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

fn read_key_file(path: &Path) -> Result<Zeroizing<Vec<u8>>, KeyringError> {
    read_private(path).map_err(|error| match error {
        KeyringError::Read { path, source } if source.kind() == io::ErrorKind::NotFound => {
            KeyringError::KeyFileMissing { key: path }
        }
        other => other,
    })
}

/// Parses an age identity file with at least one key. `age::IdentityFile` hides the secrets, which the MAC needs.
fn parse_keys(path: &Path, text: &[u8]) -> Result<Vec<EncryptionKey>, KeyringError> {
    let lines = str::from_utf8(text).unwrap_or_default().lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let keys: Option<Vec<_>> = lines.map(EncryptionKey::parse).collect();
    keys.filter(|keys| !keys.is_empty()).ok_or_else(|| KeyringError::KeyFileInvalid { key: path.to_owned() })
}

fn write_key_file(
    path: &Path,
    text: &[u8],
    persist: fn(NamedTempFile, &Path) -> io::Result<()>,
) -> Result<(), KeyringError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(atomic::directory_of(path));
    let written = created.and_then(|()| persist(atomic::stage(path, text, 0o600)?, path));
    written.map_err(|source| KeyringError::Write { path: path.to_owned(), source })
}

/// Reads and decodes a file with private keys. Fails if group or others have any access.
pub(super) fn read_private(path: &Path) -> Result<Zeroizing<Vec<u8>>, KeyringError> {
    let bytes = read_private_bytes(path)?;
    let text = KEY.decode(&bytes).map_err(|source| KeyringError::Read { path: path.to_owned(), source })?;
    Ok(Zeroizing::new(text.into_owned().into_bytes()))
}

/// Does not decode the file, because a byte order mark may be part of an existing passphrase.
fn read_private_bytes(path: &Path) -> Result<Zeroizing<Vec<u8>>, KeyringError> {
    let failed = |source| KeyringError::Read { path: path.to_owned(), source };
    let metadata = path.metadata().map_err(failed)?;
    let mode = metadata.permissions().mode() & 0o777;
    // systemd shares a credential through an ACL, whose mask appears as the group's permissions.
    let is_credential = mode == 0o440 && metadata.uid() == 0 && metadata.gid() == 0;
    if mode & 0o077 != 0 && !is_credential {
        return Err(KeyringError::Exposed { path: path.to_path_buf(), mode });
    }
    KEY.read(path).map(Zeroizing::new).map_err(failed)
}
