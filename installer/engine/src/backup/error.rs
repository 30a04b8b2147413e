//! Errors from creating, verifying and reading backups.

use std::io;
use std::path::{Path, PathBuf};

use castrum_config::render::RenderError;
use castrum_model::names::{ComponentName, NodeName};
use castrum_provider::Failure;
use castrum_transport::SshError;

use crate::keyring::KeyringError;
use crate::state::StateError;

/// An error from creating, verifying or reading a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// No master runs a healthy instance of the component.
    #[error("{component} is not healthy on any master")]
    NoMaster {
        /// The component to back up.
        component: ComponentName,
    },
    /// Logging in to the node failed.
    #[error("failed to connect to {node}: {}", failure.message)]
    Node {
        /// The node.
        node: NodeName,
        /// The cause.
        failure: Box<Failure>,
    },
    /// The SSH session to the node failed.
    #[error("SSH session to {node} failed")]
    Session {
        /// The node.
        node: NodeName,
        /// The cause.
        source: Box<SshError>,
    },
    /// The node sent no output before the timeout.
    #[error("{node} sent no output for {seconds} seconds")]
    IdleTimeout {
        /// The node.
        node: NodeName,
        /// The timeout that expired.
        seconds: u64,
    },
    /// A backup script of the component failed.
    #[error("the {script_name} script of {component} failed on {node}: {stderr}")]
    Script {
        /// The name of the script.
        script_name: &'static str,
        /// The component that defines the script.
        component: ComponentName,
        /// The node that ran the script.
        node: NodeName,
        /// The last line of the script's stderr, and its exit status.
        stderr: String,
    },
    /// The node's output is malformed or does not match the snapshot header.
    #[error("received invalid backup data from {node}: {reason}")]
    InvalidOutput {
        /// The node.
        node: NodeName,
        /// The problem with the output.
        reason: String,
    },
    /// The backup's content does not match its metadata.
    #[error("backup `{name}` does not match its metadata: {reason}")]
    Mismatch {
        /// The name of the backup.
        name: String,
        /// The difference.
        reason: String,
    },
    /// The backup's metadata cannot be parsed or serialized.
    #[error("failed to parse the metadata of backup `{name}`")]
    InvalidMetadata {
        /// The name of the backup.
        name: String,
        /// The cause.
        source: serde_json::Error,
    },
    /// There is no such backup.
    #[error("backup `{name}` not found in `{store}`")]
    Missing {
        /// The name of the backup.
        name: String,
        /// The backup store that was searched.
        store: String,
    },
    /// An I/O error on a backup file or directory.
    #[error("failed to access `{}`", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is not a backup.
    #[error("`{}` is not a Castrum backup", .0.display())]
    NotABackup(PathBuf),
    /// The file fails authentication.
    #[error("`{}` was modified or truncated", .0.display())]
    Altered(PathBuf),
    /// None of the available keys decrypts the file.
    #[error("`{}` is encrypted with a different key or passphrase", .0.display())]
    WrongKey(PathBuf),
    /// The key is not available, or the file has another format version.
    #[error(transparent)]
    Keyring(Box<KeyringError>),
    /// The state backend failed.
    #[error(transparent)]
    State(#[from] StateError),
    /// The scripts of the stack cannot be rendered.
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
    pub(super) fn file(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::File { path, source }
    }

    /// Converts an error that is about a backup file and not about the keyring.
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

    /// Returns the suggested next step for the user, if there is one.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::NoMaster { .. } => {
                "run `castrum status` to see why; if the component cannot recover, `castrum restore` \
                 re-creates it from an earlier backup"
                    .to_owned()
            }
            Self::Node { failure, .. } => return failure.hint.clone(),
            Self::Session { source, .. } => return source.hint(),
            Self::IdleTimeout { .. } | Self::InvalidOutput { .. } => {
                "try again; no partial backup was saved".to_owned()
            }
            Self::Script { component, node, .. } => {
                format!("run `castrum node logs {node} {component}` for details; no partial backup was saved")
            }
            Self::Mismatch { .. } => {
                "create a new backup or use an older one; this one would not restore the original data"
                    .to_owned()
            }
            Self::InvalidMetadata { .. } => {
                "use the Castrum version that wrote the backup, or a later one".to_owned()
            }
            Self::Missing { .. } => "run `castrum backup list` to see the available backups".to_owned(),
            Self::File { path, .. } => {
                format!("check the permissions of `{}` and the free disk space", path.display())
            }
            Self::NotABackup(_) => {
                "pass a name from `castrum backup list`, or the path of a backup file".to_owned()
            }
            Self::Altered(_) => {
                "use another backup or another copy of this one; no data from this file is used".to_owned()
            }
            Self::WrongKey(_) => {
                "set the passphrase that the backup was encrypted with, or restore its key to \
                 `~/.config/castrum/keys/`"
                    .to_owned()
            }
            Self::Keyring(error) => error.hint(),
            Self::State(error) => error.hint(),
            Self::Render(_) => return None,
        })
    }
}
