//! Why a backup was not taken, or is none.

use std::io;
use std::path::{Path, PathBuf};

use castrum_config::render::RenderError;
use castrum_model::names::{ComponentName, NodeName};
use castrum_provider::Failure;
use castrum_transport::SshError;

use crate::keyring::KeyringError;
use crate::state::StateError;

/// Why a backup was not taken, or is none.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// There is no master that it could be taken or tried on.
    #[error("{component} is healthy on no master")]
    NoMaster {
        /// Whose data it is.
        component: ComponentName,
    },
    /// The node could not be worked on.
    #[error("cannot work on {node}: {}", failure.message)]
    Node {
        /// The node.
        node: NodeName,
        /// Why.
        failure: Box<Failure>,
    },
    /// The session with the node broke.
    #[error("working on {node}")]
    Session {
        /// The node.
        node: NodeName,
        /// Why.
        source: Box<SshError>,
    },
    /// Nothing came from the node for too long.
    #[error("{node} has sent nothing for {seconds} seconds")]
    Silent {
        /// The node.
        node: NodeName,
        /// For how long.
        seconds: u64,
    },
    /// A script of the component did not succeed.
    #[error("the script that is to {what} {component} has failed on {node}: {said}")]
    Script {
        /// What it is for.
        what: &'static str,
        /// Whose it is.
        component: ComponentName,
        /// Where it ran.
        node: NodeName,
        /// The end of what it said.
        said: String,
    },
    /// What came from the node is not what it announced.
    #[error("what {node} sent is not what it announced: {why}")]
    Torn {
        /// The node.
        node: NodeName,
        /// In what.
        why: String,
    },
    /// The backup does not hold what was said when it was taken.
    #[error("the backup `{name}` does not hold what was taken: {why}")]
    Differs {
        /// Which.
        name: String,
        /// In what.
        why: String,
    },
    /// What is said about a backup is not what this Castrum writes.
    #[error("what `{name}` says of itself cannot be read")]
    About {
        /// Which.
        name: String,
        /// Why.
        source: serde_json::Error,
    },
    /// There is no such backup.
    #[error("there is no backup `{name}` in `{shelf}`")]
    Missing {
        /// Which.
        name: String,
        /// Where it was looked for.
        shelf: String,
    },
    /// A file or folder of backups cannot be used.
    #[error("cannot use `{}`", path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The file is not a backup.
    #[error("`{}` is no backup", .0.display())]
    NotABackup(PathBuf),
    /// The file fails authentication.
    #[error("`{}` was altered or cut off", .0.display())]
    Altered(PathBuf),
    /// None of the available keys decrypts the file.
    #[error("`{}` is sealed with another key or passphrase", .0.display())]
    WrongKey(PathBuf),
    /// The key is not available, or the file has another format version.
    #[error(transparent)]
    Keyring(Box<KeyringError>),
    /// The place of the state cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
    /// The scripts of the stack cannot be rendered.
    #[error("cannot render the scripts of the stack")]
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
            KeyringError::WrongPassphrase { path } | KeyringError::WrongSealingKey { path, .. } => {
                Self::WrongKey(path)
            }
            other => other.into(),
        }
    }

    /// What a person can do about it, if there is anything.
    pub fn remedy(&self) -> Option<String> {
        Some(match self {
            Self::NoMaster { .. } => {
                "`castrum status` shows why; if it never comes back, `castrum restore` makes it anew from an earlier backup".to_owned()
            }
            Self::Node { failure, .. } => return failure.hint.clone(),
            Self::Session { source, .. } => return source.hint(),
            Self::Silent { .. } | Self::Torn { .. } => "try again; nothing was kept of this try".to_owned(),
            Self::Script { component, node, .. } => {
                format!("`castrum node logs {node} {component}` may tell more; nothing was kept of this try")
            }
            Self::Differs { .. } => {
                "take another one, or use an older one: this one restores something else".to_owned()
            }
            Self::About { .. } => "use the Castrum that wrote it, or a later one".to_owned(),
            Self::Missing { .. } => "`castrum backup list` shows those that there are".to_owned(),
            Self::File { path, .. } => {
                format!("check the permissions of `{}` and the space on its disk", path.display())
            }
            Self::NotABackup(_) => "name a backup that `castrum backup list` shows, or its file".to_owned(),
            Self::Altered(_) => "use another backup, or another copy of this one: nothing of it is used".to_owned(),
            Self::WrongKey(_) => {
                "set the passphrase that it was sealed with, or bring back the key in `~/.config/castrum/keys/`".to_owned()
            }
            Self::Keyring(error) => error.remedy(),
            Self::State(error) => error.remedy(),
            Self::Render(_) => return None,
        })
    }
}
