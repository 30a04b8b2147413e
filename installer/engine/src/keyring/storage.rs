//! Storage for the encrypted keyring: a local file, or the state bucket.

use std::any::Any;
use std::fs::{self, DirBuilder, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_artifacts::atomic;

use super::KeyringError;
use crate::state::{Project, RemoteState, StateError, StateFile};

/// Stores the encrypted bytes of a keyring. Writes are atomic.
pub trait Storage: Send + Sync {
    /// The location, for messages.
    fn path(&self) -> &Path;

    /// Whether there is a keyring, readable or not.
    fn exists(&self) -> Result<bool, KeyringError>;

    /// Reads the encrypted bytes.
    fn read(&self) -> Result<Vec<u8>, KeyringError>;

    /// Replaces the bytes durably. The caller must hold the lock.
    fn write(&self, bytes: &[u8]) -> Result<(), KeyringError>;

    /// Excludes other writers until the returned guard is dropped.
    fn lock(&self, timeout: Duration) -> Result<Box<dyn Any + Send>, KeyringError>;
}

/// Returns the storage of a project's keyring: the state bucket if the blueprint names one, otherwise a local file.
pub fn storage_of(project: &Project) -> Result<Box<dyn Storage>, StateError> {
    let path = project.keyring_path();
    Ok(match project.remote() {
        // A keyring that predates the bucket stays local until the first run uploads it.
        Some(shared) if shared.pinned(StateFile::Keyring)?.is_some() || !path.exists() => {
            Box::new(BucketObject {
                shared: Arc::clone(shared),
                path: format!("{}/keyring", shared.name()).into(),
            })
        }
        _ => Box::new(LocalFile(path)),
    })
}

/// A local file with mode 0600, locked through `<path>.lock`.
pub(super) struct LocalFile(pub(super) PathBuf);

impl Storage for LocalFile {
    fn path(&self) -> &Path {
        &self.0
    }

    fn exists(&self) -> Result<bool, KeyringError> {
        Ok(!matches!(fs::symlink_metadata(&self.0), Err(error) if error.kind() == io::ErrorKind::NotFound))
    }

    fn read(&self) -> Result<Vec<u8>, KeyringError> {
        let path = || self.0.clone();
        fs::read(&self.0).map_err(|source| match source.kind() {
            io::ErrorKind::NotFound => KeyringError::Missing { path: path() },
            _ => KeyringError::Read { path: path(), source },
        })
    }

    fn write(&self, bytes: &[u8]) -> Result<(), KeyringError> {
        let written = atomic::remove_leftovers(&self.0).and_then(|()| atomic::write(&self.0, bytes, 0o600));
        written.map_err(|source| KeyringError::Write { path: self.0.clone(), source })
    }

    fn lock(&self, timeout: Duration) -> Result<Box<dyn Any + Send>, KeyringError> {
        let path = self.0.with_added_extension("lock");
        let failed = |source| KeyringError::Write { path: path.clone(), source };
        DirBuilder::new().recursive(true).mode(0o700).create(atomic::directory_of(&path)).map_err(failed)?;
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = file.map_err(failed)?;
        let until = Instant::now() + timeout;
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Box::new(file)),
                Err(TryLockError::WouldBlock) if Instant::now() >= until => {
                    return Err(KeyringError::Busy { path });
                }
                Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(10)),
                Err(TryLockError::Error(source)) => return Err(failed(source)),
            }
        }
    }
}

/// An object in the state bucket. No copy is kept on the local disk.
struct BucketObject {
    shared: Arc<RemoteState>,
    path: PathBuf,
}

impl Storage for BucketObject {
    fn path(&self) -> &Path {
        &self.path
    }

    fn exists(&self) -> Result<bool, KeyringError> {
        Ok(self.shared.pinned(StateFile::Keyring)?.is_some())
    }

    fn read(&self) -> Result<Vec<u8>, KeyringError> {
        let bytes = self.shared.pinned(StateFile::Keyring)?;
        Ok(bytes.ok_or_else(|| KeyringError::Missing { path: self.path.clone() })?.to_vec())
    }

    fn write(&self, bytes: &[u8]) -> Result<(), KeyringError> {
        Ok(self.shared.pin(StateFile::Keyring, bytes)?)
    }

    /// The lease excludes other processes; this lock excludes other threads.
    fn lock(&self, timeout: Duration) -> Result<Box<dyn Any + Send>, KeyringError> {
        let until = Instant::now() + timeout;
        loop {
            match Arc::clone(&self.shared.keyring_lock).try_lock_owned() {
                Ok(guard) => return Ok(Box::new(guard)),
                Err(_) if Instant::now() >= until => {
                    return Err(KeyringError::Busy { path: self.path.clone() });
                }
                Err(_) => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    }
}
