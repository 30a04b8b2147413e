//! Keyring errors and their hints.

use std::io;
use std::path::PathBuf;

use castrum_model::names::{ClusterId, NodeName};
use castrum_model::trust::TrustError;
use castrum_pki::PkiError;

use crate::store::StateError;

/// An error from generating keys or issuing certificates.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error("{0}")]
    ProvidedSecret(String),
    #[error("the signing key in the keyring is not an Ed25519 key")]
    SigningKey,
    #[error("a key in the keyring does not have 32 bytes")]
    KeyLength,
    #[error("cannot encode the SSH key")]
    SshKey(#[source] russh::keys::ssh_key::Error),
    /// The request cannot be parsed, or its signature does not match its key.
    #[error("the certificate signing request is invalid")]
    Request(#[source] rcgen::Error),
    #[error("the certificate signing request is too large ({0} bytes)")]
    RequestTooLarge(usize),
    #[error("the certificate signing request is not for an ECDSA P-256 or Ed25519 key")]
    RequestKey,
    #[error("a key rotation is already in progress")]
    RotationInProgress,
    #[error("node `{0}` has no certificate from the new CA yet")]
    NotReissued(NodeName),
    #[error("cannot encrypt credentials for node `{0}`: it has not joined with an ECDSA P-256 key")]
    Recipient(NodeName),
}

#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    #[error("no join token was issued for node `{0}`")]
    Unknown(NodeName),
    #[error("node `{from}` sent a join request for node `{requested}`")]
    OtherNode { requested: NodeName, from: NodeName },
    /// The request is not for the node's current machine. The numbers count the node's successive machines.
    #[error(
        "the request is for machine {requested} of node `{node}`, whose current machine is number {current}"
    )]
    OtherIncarnation { node: NodeName, requested: u64, current: u64 },
    #[error("the join token of node `{node}` expired at Unix time {expired}")]
    Expired { node: NodeName, expired: u64 },
    #[error("the join token of node `{0}` was already used with a different key")]
    TokenAlreadyUsed(NodeName),
    #[error("the keyring has no valid public key for node `{0}`")]
    NotEnrolled(NodeName),
    #[error("node `{node}` failed to prove that it has its join token")]
    Proof { node: NodeName, source: TrustError },
    #[error("cannot issue a certificate for node `{node}`")]
    Issue { node: NodeName, source: IssueError },
    #[error("cannot record the node in the keyring")]
    Keyring(#[from] KeyringError),
}

impl EnrollError {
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
            Self::Issue { source: IssueError::Pki(PkiError::Clock(_)), .. } => {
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
    #[error("keyring not found at {path}")]
    Missing { path: PathBuf },
    #[error("a keyring already exists at {path}")]
    Exists { path: PathBuf },
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    /// A file could not be written. Its previous content is unchanged.
    #[error("cannot write {path}")]
    Write { path: PathBuf, source: io::Error },
    /// Waiting for another process to release the lock timed out.
    #[error("{path} is locked by another process")]
    Busy { path: PathBuf },
    #[error("{path} is not a keyring")]
    NotAKeyring { path: PathBuf },
    #[error("{path} has format version {found}, but this Castrum supports only version {supported}")]
    NewerFormat { path: PathBuf, found: u64, supported: u64 },
    #[error("{path} is the keyring of cluster {found}, not of cluster {expected}")]
    OtherCluster { path: PathBuf, found: ClusterId, expected: ClusterId },
    #[error("{path} is truncated")]
    Truncated { path: PathBuf },
    /// The encrypted file's header is malformed, or its MAC or content fails the integrity check.
    #[error("{path} is corrupt or was modified outside Castrum")]
    Altered { path: PathBuf },
    #[error("wrong passphrase for {path}")]
    WrongPassphrase { path: PathBuf },
    #[error("the key file {key} does not decrypt {path}")]
    WrongKeyFile { path: PathBuf, key: PathBuf },
    #[error("{path} is encrypted with a passphrase, but none is set")]
    NeedsPassphrase { path: PathBuf },
    #[error("{path} is encrypted with a key file, not with a passphrase")]
    NeedsKeyFile { path: PathBuf },
    #[error("the key in CASTRUM_KEYRING_IDENTITY does not decrypt {path}")]
    OutdatedIdentity { path: PathBuf },
    #[error("the key file that decrypts the keyring was not found at {key}")]
    KeyFileMissing { key: PathBuf },
    #[error("{key} is not a valid key file")]
    KeyFileInvalid { key: PathBuf },
    #[error("this machine has the key of none of the administrators ({names}): {cause}")]
    NotAnAdministrator { names: String, cause: String },
    #[error("{key} is neither an age identity file nor a private key in the format of OpenSSH")]
    NotAPersonalKey { key: PathBuf },
    #[error("{key} has a passphrase, and there is no terminal to ask for it")]
    NeedsKeyPassphrase { key: PathBuf },
    #[error("wrong passphrase for {key}")]
    WrongKeyPassphrase { key: PathBuf },
    /// `found` is the public key that the file is encrypted to.
    #[error("the lock file does not pin the key of {path}, so that file may be forged or outdated")]
    NotPinned { path: PathBuf, found: String },
    #[error("{path} is accessible to other users (mode {mode:04o})")]
    Exposed { path: PathBuf, mode: u32 },
    #[error("the passphrase for the keyring is empty")]
    EmptyPassphrase,
    /// age accepts only text as a passphrase.
    #[error("the passphrase for the keyring is not valid UTF-8")]
    PassphraseNotUtf8,
    #[error("cannot locate the key file: neither `XDG_CONFIG_HOME` nor `HOME` is an absolute path")]
    NoConfigDir,
    #[error("{path} was decrypted, but does not contain valid keys for this cluster")]
    Unreadable { path: PathBuf },
    #[error("failed to access the keyring in the state backend")]
    State(#[from] StateError),
    #[error("failed to generate or use the keys of the keyring")]
    Keys(#[from] IssueError),
}

impl KeyringError {
    pub fn hint(&self) -> String {
        let text: &str = match self {
            Self::State(error) => &error.hint(),
            Self::Exists { path } => {
                &format!("to give the cluster new keys, move {} elsewhere first", path.display())
            }
            Self::Write { source, .. } if source.kind() == std::io::ErrorKind::ReadOnlyFilesystem => {
                "use a writable directory; key files are kept below XDG_CONFIG_HOME, or else below HOME"
            }
            Self::Write { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
                "free up disk space, then run the command again"
            }
            Self::Read { path, .. } | Self::Write { path, .. } => {
                &format!("check the permissions of {} and the free disk space", path.display())
            }
            Self::Busy { path } => {
                &format!("wait for the other process to finish; `fuser {}` shows its ID", path.display())
            }
            Self::NewerFormat { .. } | Self::Unreadable { .. } => {
                "use the Castrum version that wrote the file, or a later one"
            }
            Self::OtherCluster { .. } => {
                "run the command in this cluster's project directory, or restore this cluster's keyring"
            }
            Self::WrongPassphrase { .. } | Self::NeedsPassphrase { .. } => {
                "set CASTRUM_KEYRING_PASSPHRASE or CASTRUM_KEYRING_PASSPHRASE_FILE to the passphrase that \
                 the file was encrypted with; for the backups of another cluster, set \
                 CASTRUM_BACKUP_PASSPHRASE"
            }
            Self::NeedsKeyFile { .. } => {
                "unset CASTRUM_KEYRING_PASSPHRASE and CASTRUM_KEYRING_PASSPHRASE_FILE"
            }
            Self::OutdatedIdentity { .. } => "run `castrum apply`, which gives the masters the current key",
            Self::KeyFileMissing { key } => &format!(
                "run the command as the user, and with the HOME, that created this cluster, or copy the recovery key \
                 to {}, or run `castrum keys recovery-code --enter`; if the key is permanently lost and the cluster still runs, remove the keyring and run \
                 `castrum state recover` to create a new one",
                key.display()
            ),
            Self::KeyFileInvalid { key } | Self::WrongKeyFile { key, .. } => &format!(
                "copy {} from the machine that created this cluster, or put the recovery key there; \
                 if the key is permanently lost and the cluster still runs, \
                 remove the keyring and run `castrum state recover` to create a new one",
                key.display()
            ),
            Self::NotAnAdministrator { .. } | Self::NotAPersonalKey { .. } => {
                "set CASTRUM_ADMIN_KEY_FILE to the path of your private key, or ask an administrator to add your \
                 public key to `administrators` and to run `castrum apply`"
            }
            Self::NeedsKeyPassphrase { .. } | Self::WrongKeyPassphrase { .. } => {
                "type the key's passphrase in a terminal, or set CASTRUM_ADMIN_KEY_PASSPHRASE; ssh-agent cannot decrypt"
            }
            Self::NotPinned { found, .. } => &format!(
                "pull the newest lock file; only if you know that an administrator wrote this file, put the line \
                 `keyring_key: {found}` into the lock file"
            ),
            Self::Exposed { path, .. } => &format!(
                "run `chmod 600 {}`, and check whether other users have read the file",
                path.display()
            ),
            Self::EmptyPassphrase => {
                "set a passphrase, or unset CASTRUM_KEYRING_PASSPHRASE to use a key file"
            }
            Self::NoConfigDir => "set HOME, or XDG_CONFIG_HOME, to an absolute path",
            Self::PassphraseNotUtf8 => "use a passphrase that is UTF-8 text",
            Self::Keys(IssueError::Pki(PkiError::Clock(_))) => "correct the system clock on this machine",
            Self::Keys(IssueError::RotationInProgress) => {
                "run `castrum apply` to finish the rotation; `castrum keys list` shows its progress"
            }
            Self::Keys(IssueError::NotReissued(_)) => {
                "run `castrum apply` again to reissue the node's certificate"
            }
            Self::Missing { .. } => {
                "run `castrum state recover`, which fetches the keyring from the backup store or creates a new one; \
                 nodes keep running without it"
            }
            Self::Truncated { .. } | Self::Altered { .. } | Self::NotAKeyring { .. } | Self::Keys(_) => {
                "restore the keyring from a backup of the project directory; nodes keep running without it"
            }
        };
        text.to_owned()
    }
}
