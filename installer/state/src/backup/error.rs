//! Errors from reading and writing backup files.

use std::io;
use std::path::{Path, PathBuf};

use crate::keyring::KeyringError;
use crate::store::StateError;

#[derive(Debug, thiserror::Error)]
pub enum BackupFileError {
    #[error("backup `{name}` does not match its metadata: {reason}")]
    Mismatch { name: String, reason: String },
    /// The backup's metadata cannot be parsed or serialized.
    #[error("failed to parse the metadata of backup `{name}`")]
    InvalidMetadata { name: String, source: serde_json::Error },
    #[error("backup `{name}` not found in `{store}`")]
    Missing { name: String, store: String },
    #[error("failed to access `{}`", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("`{}` is not a Castrum backup", .0.display())]
    NotABackup(PathBuf),
    #[error("`{}` was modified or truncated", .0.display())]
    Altered(PathBuf),
    #[error("`{}` is encrypted with a different key or passphrase", .0.display())]
    WrongKey(PathBuf),
    /// The key is not available, or the file has another format version.
    #[error(transparent)]
    Keyring(Box<KeyringError>),
    #[error(transparent)]
    State(#[from] StateError),
}

impl From<KeyringError> for BackupFileError {
    fn from(error: KeyringError) -> Self {
        Self::Keyring(Box::new(error))
    }
}

impl BackupFileError {
    /// Converts an I/O error on `path`, for `map_err`.
    pub fn file(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::File { path, source }
    }

    /// Converts an error from decrypting a backup file, so that its message does not call that file a keyring.
    pub(super) fn decrypting(error: KeyringError) -> Self {
        match error {
            KeyringError::NotAKeyring { path } => Self::NotABackup(path),
            KeyringError::Altered { path } | KeyringError::Truncated { path } => Self::Altered(path),
            KeyringError::WrongPassphrase { path } | KeyringError::WrongKeyFile { path, .. } => {
                Self::WrongKey(path)
            }
            other => other.into(),
        }
    }

    pub fn hint(&self) -> String {
        let hint = match self {
            Self::Mismatch { .. } => {
                "create a new backup or use an older one; this one would not restore the original data"
            }
            Self::InvalidMetadata { .. } => "use the Castrum version that wrote the backup, or a later one",
            Self::Missing { .. } => "run `castrum backup list` to see the available backups",
            Self::File { path, .. } => {
                &format!("check the permissions of `{}` and the free disk space", path.display())
            }
            Self::NotABackup(_) => "pass a name from `castrum backup list`, or the path of a backup file",
            Self::Altered(_) => {
                "use another backup or another copy of this one; no data from this file is used"
            }
            Self::WrongKey(_) => {
                "set the passphrase that the backup was encrypted with, or restore its key to \
                 `~/.config/castrum/keys/`"
            }
            Self::Keyring(error) => &error.hint(),
            Self::State(error) => &error.hint(),
        };
        hint.to_owned()
    }
}
