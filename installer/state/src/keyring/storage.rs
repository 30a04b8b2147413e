//! Storage for the encrypted keyring: a local file, or the state bucket.

use std::any::Any;
use std::fs::{self, DirBuilder, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use backon::BlockingRetryable as _;
use castrum_common::atomic;
use castrum_input::limits::STATE;
use castrum_model::names::ClusterId;
use castrum_provider::poll::retry_delays;

use super::{KeyringError, KeyringFile, PersonalKeys, Unlock};
use crate::store::{Project, RemoteState, StateError, StateFile};

/// The location of an encrypted keyring.
pub enum Storage {
    /// A local file with mode 0600, locked through `<path>.lock`.
    File(PathBuf),
    /// An object in the state bucket, named `path` in messages. No copy is kept on the local disk.
    Bucket { remote: Arc<RemoteState>, path: PathBuf },
}

/// Where a project's keyring is: in the state bucket if there is one, unless only a local file exists so far.
pub fn storage_of(project: &Project) -> Result<Storage, StateError> {
    let path = project.keyring_path();
    Ok(match project.remote() {
        // A keyring that predates the bucket stays local until the first run uploads it.
        Some(remote) if remote.pinned(StateFile::Keyring)?.is_some() || !path.exists() => {
            Storage::Bucket { remote: Arc::clone(remote), path: format!("{}/keyring", remote.name()).into() }
        }
        _ => Storage::File(path),
    })
}

impl Storage {
    /// The location, for messages.
    pub fn path(&self) -> &Path {
        let (Self::File(path) | Self::Bucket { path, .. }) = self;
        path
    }

    /// Whether the keyring exists, even if it cannot be read.
    pub fn exists(&self) -> Result<bool, KeyringError> {
        Ok(match self {
            Self::File(path) => {
                !fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
            }
            Self::Bucket { remote, .. } => remote.pinned(StateFile::Keyring)?.is_some(),
        })
    }

    /// Reads the encrypted bytes.
    pub fn read(&self) -> Result<Vec<u8>, KeyringError> {
        let missing = || KeyringError::Missing { path: self.path().to_owned() };
        match self {
            Self::File(path) => STATE.read(path).map_err(|source| match source.kind() {
                io::ErrorKind::NotFound => missing(),
                _ => KeyringError::Read { path: path.clone(), source },
            }),
            Self::Bucket { remote, .. } => {
                Ok(remote.pinned(StateFile::Keyring)?.ok_or_else(missing)?.to_vec())
            }
        }
    }

    /// Replaces the bytes atomically and durably. The caller must hold the lock.
    pub(super) fn write(&self, bytes: &[u8]) -> Result<(), KeyringError> {
        match self {
            Self::File(path) => atomic::remove_leftovers(path)
                .and_then(|()| atomic::write(path, bytes, 0o600))
                .map_err(|source| KeyringError::Write { path: path.clone(), source }),
            Self::Bucket { remote, .. } => Ok(remote.pin(StateFile::Keyring, bytes)?),
        }
    }

    /// Excludes other writers until the guard is dropped. Fails if one still holds the lock after `timeout`.
    pub(super) fn lock(&self, timeout: Duration) -> Result<Box<dyn Any + Send>, KeyringError> {
        match self {
            Self::File(path) => Ok(Box::new(lock_file(path.with_added_extension("lock"), timeout)?)),
            // The bucket's lease excludes other processes; this lock excludes other threads.
            Self::Bucket { remote, path } => {
                let attempt = || Arc::clone(&remote.keyring_lock).try_lock_owned();
                let guard = attempt.retry(retry_delays(Duration::from_millis(5), timeout)).call();
                Ok(Box::new(guard.map_err(|_| KeyringError::Busy { path: path.clone() })?))
            }
        }
    }
}

fn lock_file(path: PathBuf, timeout: Duration) -> Result<fs::File, KeyringError> {
    let failed = |source| KeyringError::Write { path: path.clone(), source };
    DirBuilder::new().recursive(true).mode(0o700).create(atomic::directory_of(&path)).map_err(failed)?;
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
    let file = file.map_err(failed)?;

    let attempts = (|| file.try_lock()).retry(retry_delays(Duration::from_millis(10), timeout));
    match attempts.when(|error| matches!(error, TryLockError::WouldBlock)).call() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(KeyringError::Busy { path }),
        Err(TryLockError::Error(source)) => Err(failed(source)),
    }
}

impl Project {
    pub fn has_keyring(&self) -> Result<bool, KeyringError> {
        storage_of(self)?.exists()
    }

    /// The keyring file, with the secrets and keys that the environment selects. The file need not exist.
    pub fn keyring(&self, cluster: &ClusterId) -> Result<KeyringFile, KeyringError> {
        let env = |name: &str| std::env::var_os(name);
        let file = KeyringFile::at(storage_of(self)?, cluster.clone(), Unlock::from_env(cluster, &env)?);
        Ok(file.with_personal_keys(PersonalKeys::from_env(cluster, &env)).with_pin(self.keyring_pin()))
    }
}
