//! The entry `keyring_key` of the lock file: the public key that a keyring for administrators must have.
//!
//! The state has no copy of it, because the pin protects against those who can write the state.

use std::io;
use std::path::PathBuf;

use castrum_common::atomic;
use castrum_input::limits::STATE;

use super::{Project, lock_file};
use crate::keyring::KeyringError;

/// Reads and writes the entry in one lock file.
pub struct KeyringPin {
    path: PathBuf,
}

impl Project {
    pub fn keyring_pin(&self) -> KeyringPin {
        KeyringPin { path: self.lock_path() }
    }
}

impl KeyringPin {
    /// `None` if there is no such entry, or no lock file.
    pub fn read(&self) -> Result<Option<String>, KeyringError> {
        match STATE.read_text(&self.path) {
            Ok(text) => Ok(lock_file::keyring_key(&text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(KeyringError::Read { path: self.path.clone(), source }),
        }
    }

    /// Fails if there is no lock file to add `key` to.
    pub(crate) fn write(&self, key: Option<String>) -> Result<(), KeyringError> {
        if self.read()? == key {
            return Ok(());
        }

        let rewrite = || {
            let pins = lock_file::from_text(&STATE.read_text(&self.path)?).map_err(io::Error::other)?;
            atomic::write(&self.path, lock_file::to_text(&pins, key).as_bytes(), 0o644)
        };
        rewrite().map_err(|source| KeyringError::Write { path: self.path.clone(), source })
    }
}
