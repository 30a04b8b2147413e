//! Errors from creating, verifying and reading backups.

use std::io;
use std::path::{Path, PathBuf};

use castrum_config::render::RenderError;
use castrum_model::names::{ComponentName, NodeName};
use castrum_provider::Failure;

use crate::keyring::KeyringError;
use crate::script::ScriptError;
use crate::state::StateError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{component} is not healthy on any master")]
    NoMaster { component: ComponentName },
    #[error("failed to connect to {node}: {}", failure.message)]
    Node { node: NodeName, failure: Box<Failure> },
    #[error(transparent)]
    Script(#[from] ScriptError),
    #[error("the {hook} hook of `{release}` failed: {reason}")]
    Hook { release: String, hook: &'static str, reason: String },
    /// The node's output is malformed or does not match the snapshot header.
    #[error("received invalid backup data from {node}: {reason}")]
    InvalidOutput { node: NodeName, reason: String },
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
    #[error("failed to render the stack's backup scripts")]
    Render(#[from] RenderError),
}

impl From<KeyringError> for BackupError {
    fn from(error: KeyringError) -> Self {
        Self::Keyring(Box::new(error))
    }
}

impl BackupError {
    /// Converts an I/O error on `path`, for `map_err`.
    pub(crate) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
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

    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::NoMaster { .. } => {
                "run `castrum status` to see why; if the component cannot recover, `castrum restore` \
                 re-creates it from an earlier backup"
            }
            Self::Node { failure, .. } => return failure.hint.clone(),
            Self::Script(error) => &format!("{}; no partial backup was saved", error.hint()?),
            Self::Hook { hook: "restore", .. } => {
                "the release's data may be incomplete; remove the cause, and restore again"
            }
            Self::Hook { .. } => "check the release with `castrum status`, and try again",
            Self::InvalidOutput { .. } => "try again; no partial backup was saved",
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
            Self::Render(_) => return None,
        };
        Some(hint.to_owned())
    }
}
