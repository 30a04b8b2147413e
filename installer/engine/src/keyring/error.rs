//! Keyring errors and their hints.

use std::io;
use std::path::PathBuf;

use castrum_model::names::{ClusterId, NodeName};
use castrum_model::trust::TrustError;

use crate::state::StateError;

/// An error from generating keys or issuing certificates.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// The system's random number generator failed.
    #[error("failed to generate random bytes")]
    Random,
    /// The keyring's signing key is invalid.
    #[error("the signing key in the keyring is not an Ed25519 key")]
    SigningKey,
    /// The keyring's CA key or certificate is invalid.
    #[error("the CA in the keyring is not usable")]
    Authority(#[source] rcgen::Error),
    /// A symmetric key in the keyring does not have 32 bytes.
    #[error("a key in the keyring does not have 32 bytes")]
    KeyLength,
    /// The SSH key could not be encoded.
    #[error("cannot encode the SSH key")]
    SshKey(#[source] russh::keys::ssh_key::Error),
    /// The request cannot be parsed, or its signature does not match its key.
    #[error("the certificate signing request is invalid")]
    Request(#[source] rcgen::Error),
    /// The request exceeds the size limit.
    #[error("the certificate signing request is too large ({0} bytes)")]
    RequestTooLarge(usize),
    /// The request uses an unsupported key type.
    #[error("the certificate signing request is not for an ECDSA P-256 or Ed25519 key")]
    RequestKey,
    /// The certificate could not be encoded or signed.
    #[error("cannot sign the certificate")]
    Sign(#[source] rcgen::Error),
    /// The clock of this machine is wrong by decades.
    #[error("the system clock is wrong: it reports Unix time {0}")]
    Clock(u64),
    /// The CA certificate has passed its ten-year lifetime.
    #[error("the cluster's CA certificate expired at Unix time {0}")]
    AuthorityExpired(u64),
    /// An earlier key rotation has not finished.
    #[error("a key rotation is already in progress")]
    RotationInProgress,
    /// The old CA cannot be retired, because a node still uses it.
    #[error("node `{0}` has no certificate from the new CA yet")]
    NotReissued(NodeName),
}

/// The reason why a node's enrollment failed.
#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    /// No token was ever issued for this node.
    #[error("no join token was issued for node `{0}`")]
    Unknown(NodeName),
    /// The request names a different node than the one that sent it.
    #[error("node `{from}` sent a join request for node `{requested}`")]
    OtherNode {
        /// The name in the request.
        requested: NodeName,
        /// The node that sent the request.
        from: NodeName,
    },
    /// The request comes from a machine that was replaced, or that does not exist yet.
    #[error("node `{node}` requested incarnation {requested}, but its current incarnation is {current}")]
    OtherIncarnation {
        /// The node.
        node: NodeName,
        /// The incarnation in the request.
        requested: u64,
        /// The incarnation in the keyring.
        current: u64,
    },
    /// The join token has expired.
    #[error("the join token of node `{node}` expired at Unix time {expired}")]
    Expired {
        /// The node.
        node: NodeName,
        /// The expiry time in Unix seconds.
        expired: u64,
    },
    /// The token was used by another key pair.
    #[error("the join token of node `{0}` was already used with a different key")]
    TokenAlreadyUsed(NodeName),
    /// The node has not joined with this key.
    #[error("node `{0}` has not joined with this key")]
    NotEnrolled(NodeName),
    /// The proof of the join token is invalid.
    #[error("node `{node}` failed to prove that it has its join token")]
    Proof {
        /// The node.
        node: NodeName,
        /// The cause.
        source: TrustError,
    },
    /// The certificate could not be issued.
    #[error("cannot issue a certificate for node `{node}`")]
    Issue {
        /// The node.
        node: NodeName,
        /// The cause.
        source: IssueError,
    },
    /// The keyring file could not be read or written.
    #[error("cannot record the node in the keyring")]
    Keyring(#[from] KeyringError),
}

impl EnrollError {
    /// Returns the suggested next step for the user.
    pub fn hint(&self) -> String {
        match self {
            Self::Unknown(_) | Self::OtherNode { .. } => {
                "check which machine sent the request; it may belong to another cluster".into()
            }
            Self::OtherIncarnation { node, .. } => {
                format!("destroy the machine that was replaced, or replace `{node}` again")
            }
            Self::Expired { node, .. } => {
                format!("replace `{node}`, or run `castrum apply` to give it a new token")
            }
            Self::TokenAlreadyUsed(node) | Self::NotEnrolled(node) => {
                format!(
                    "if you did not reinstall `{node}`, its join token may have been stolen; investigate, \
                     then replace `{node}`"
                )
            }
            Self::Proof { node, .. } => {
                format!("replace `{node}`; its user data was not created with this keyring")
            }
            Self::Issue { source: IssueError::Clock(_), .. } => {
                "correct the system clock on this machine".into()
            }
            Self::Issue { node, .. } => format!("check the agent's log on `{node}`, then replace the node"),
            Self::Keyring(error) => error.hint(),
        }
    }
}

/// An error from reading, decrypting or writing the keyring.
#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    /// The keyring does not exist.
    #[error("keyring not found at {}", path.display())]
    Missing {
        /// The expected location.
        path: PathBuf,
    },
    /// A keyring already exists.
    #[error("a keyring already exists at {}", path.display())]
    Exists {
        /// The existing keyring.
        path: PathBuf,
    },
    /// A file could not be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file could not be written. Its previous content is unchanged.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Waiting for another process to release the lock timed out.
    #[error("{} is locked by another process", path.display())]
    Busy {
        /// The lock file.
        path: PathBuf,
    },
    /// The file is not a keyring.
    #[error("{} is not a keyring", path.display())]
    NotAKeyring {
        /// The file.
        path: PathBuf,
    },
    /// The file was written by a newer Castrum.
    #[error("{} has format version {found}, but this Castrum supports only version {supported}", path.display())]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u64,
        /// The newest supported format version.
        supported: u64,
    },
    /// The file has format version 1, which was not an age file.
    #[error("{} has the encryption format of an older Castrum, which this version cannot read", path.display())]
    OldFormat {
        /// The keyring or backup.
        path: PathBuf,
    },
    /// The file belongs to another cluster.
    #[error("{} is the keyring of cluster {found}, not of cluster {expected}", path.display())]
    OtherCluster {
        /// The file.
        path: PathBuf,
        /// The cluster ID in the file.
        found: ClusterId,
        /// The expected cluster ID.
        expected: ClusterId,
    },
    /// The end of the file is missing.
    #[error("{} is truncated", path.display())]
    Truncated {
        /// The file.
        path: PathBuf,
    },
    /// The file fails authentication.
    #[error("{} is corrupt or was modified outside Castrum", path.display())]
    Altered {
        /// The file.
        path: PathBuf,
    },
    /// The passphrase does not decrypt the file.
    #[error("wrong passphrase for {}", path.display())]
    WrongPassphrase {
        /// The file.
        path: PathBuf,
    },
    /// No key in the key file decrypts the file.
    #[error("the key file {} does not decrypt {}", key.display(), path.display())]
    WrongKeyFile {
        /// The keyring.
        path: PathBuf,
        /// The key file.
        key: PathBuf,
    },
    /// The file is encrypted with a passphrase, but none was given.
    #[error("{} is encrypted with a passphrase, but none is set", path.display())]
    NeedsPassphrase {
        /// The file.
        path: PathBuf,
    },
    /// The file is encrypted with a key file, but a passphrase was given.
    #[error("{} is encrypted with a key file, not with a passphrase", path.display())]
    NeedsKeyFile {
        /// The file.
        path: PathBuf,
    },
    /// The key file does not exist on this machine.
    #[error("the key file that decrypts the keyring was not found at {}", key.display())]
    KeyFileMissing {
        /// The expected location.
        key: PathBuf,
    },
    /// The key file is not an age identity file.
    #[error("{} is not a valid key file", key.display())]
    KeyFileInvalid {
        /// The key file.
        key: PathBuf,
    },
    /// Other users can read or change a secret file.
    #[error("{} is accessible to other users (mode {mode:04o})", path.display())]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// An empty passphrase protects nothing.
    #[error("the passphrase for the keyring is empty")]
    EmptyPassphrase,
    /// age accepts only text as a passphrase.
    #[error("the passphrase for the keyring is not valid UTF-8")]
    PassphraseNotUtf8,
    /// Neither `XDG_CONFIG_HOME` nor `HOME` gives a directory for the key file.
    #[error("cannot locate the key file: neither `XDG_CONFIG_HOME` nor `HOME` is an absolute path")]
    NoConfigDir,
    /// The file was decrypted, but its content cannot be parsed or belongs to another cluster.
    #[error("{} was decrypted, but does not contain valid keys for this cluster", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
    },
    /// The state backend failed.
    #[error("failed to access the keyring in the state backend")]
    State(#[from] StateError),
    /// Keys could not be generated, or the stored keys are invalid.
    #[error("a keyring key operation failed")]
    Keys(#[from] IssueError),
}

impl KeyringError {
    /// Returns the suggested next step for the user.
    pub fn hint(&self) -> String {
        match self {
            Self::State(error) => error.hint(),
            Self::Exists { path } => {
                format!("to give the cluster new keys, move {} elsewhere first", path.display())
            }
            Self::Read { path, .. } | Self::Write { path, .. } => {
                format!("check the permissions of {} and the free disk space", path.display())
            }
            Self::Busy { path } => {
                format!("wait for the other process to finish; `fuser {}` shows its ID", path.display())
            }
            Self::NewerFormat { .. } | Self::Unreadable { .. } => {
                "use the Castrum version that wrote the file, or a later one".into()
            }
            Self::OtherCluster { .. } => {
                "run the command in this cluster's project directory, or restore this cluster's keyring"
                    .into()
            }
            Self::WrongPassphrase { .. } | Self::NeedsPassphrase { .. } => {
                "set CASTRUM_KEYRING_PASSPHRASE or CASTRUM_KEYRING_PASSPHRASE_FILE to the passphrase that \
                 the file was encrypted with; for a backup created before `castrum keys reseal`, set \
                 CASTRUM_BACKUP_PASSPHRASE"
                    .into()
            }
            Self::NeedsKeyFile { .. } => {
                "unset CASTRUM_KEYRING_PASSPHRASE and CASTRUM_KEYRING_PASSPHRASE_FILE".into()
            }
            Self::KeyFileMissing { key } | Self::KeyFileInvalid { key } | Self::WrongKeyFile { key, .. } => {
                format!(
                    "copy {} from the machine that created this cluster; if the key is permanently lost, \
                     remove the keyring and run `castrum recover` to create a new one",
                    key.display()
                )
            }
            Self::Exposed { path, .. } => format!(
                "run `chmod 600 {}`, and check whether other users have read the file",
                path.display()
            ),
            Self::EmptyPassphrase => {
                "set a passphrase, or unset CASTRUM_KEYRING_PASSPHRASE to use a key file".into()
            }
            Self::NoConfigDir => "set HOME, or XDG_CONFIG_HOME, to an absolute path".into(),
            Self::PassphraseNotUtf8 => "use a passphrase that is UTF-8 text".into(),
            Self::OldFormat { .. } => {
                "use the Castrum version that wrote the file; or move the keyring and its key file in \
                 `~/.config/castrum/keys/` elsewhere, run `castrum recover`, and create new backups"
                    .into()
            }
            Self::Keys(IssueError::Clock(_)) => "correct the system clock on this machine".into(),
            Self::Keys(IssueError::RotationInProgress) => {
                "run `castrum apply` to finish the rotation; `castrum keys` shows its progress".into()
            }
            Self::Keys(IssueError::NotReissued(_)) => {
                "run `castrum apply` again to reissue the node's certificate".into()
            }
            Self::Missing { .. } => {
                "restore the keyring from a backup, or run `castrum recover` to create a new one; nodes \
                 keep running without it"
                    .into()
            }
            Self::Truncated { .. } | Self::Altered { .. } | Self::NotAKeyring { .. } | Self::Keys(_) => {
                "restore the keyring from a backup of the project directory; nodes keep running without it"
                    .into()
            }
        }
    }
}
