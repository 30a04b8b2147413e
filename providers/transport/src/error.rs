//! SSH errors and their hints for the operator.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use russh::keys::{HashAlg, PublicKey};
use russh::{AlgorithmKind, ChannelOpenFailure};

/// The result of the attempt that exceeds the server's `MaxAuthTries`.
pub(crate) const TOO_MANY_IDENTITIES: &str = "refused, and the server ended the session (`MaxAuthTries`?)";

/// An SSH error. It contains no secrets, because secrets are never part of a command line.
///
/// `address` is `HOST:PORT`, and `found` is the fingerprint of the host key that the server presented.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum SshError {
    #[error("`{address}` cannot be reached")]
    Unreachable { address: String, source: Arc<io::Error> },
    /// The TCP connection succeeded, but the SSH handshake failed.
    #[error("the SSH handshake with `{address}` failed")]
    Handshake { address: String, source: Arc<russh::Error> },
    /// `reason` includes the command's standard error, but not its command line, which may hold a secret.
    #[error("the `ProxyCommand` for `{address}` did not connect: {reason}")]
    ProxyCommand { address: String, reason: String },
    #[error("`{address}` refused every identity of user `{user}`: {}", tried.join("; "))]
    AuthRefused {
        address: String,
        user: String,
        /// Each identity that was tried, with its result.
        tried: Vec<String>,
    },
    /// The host presents an unexpected key: possibly a man in the middle.
    #[error("`{address}` presents the host key {found}, but the expected key is {}", expected.join(" or "))]
    HostKeyMismatch {
        address: String,
        /// The fingerprints of the trusted keys.
        expected: Vec<String>,
        found: String,
    },
    #[error("the host key {found} of `{address}` is not known")]
    HostKeyUnknown {
        address: String,
        found: String,
        /// The key as `TYPE BASE64`, for a `known_hosts` file or a blueprint.
        line: String,
    },
    #[error("the host certificate of `{address}` is refused: {reason}")]
    HostCertificate { address: String, reason: String },
    /// The host key proof file cannot be read; the machine may still be booting. See [`crate::HostKeyProof`].
    #[error("`{address}` has not yet written the file that authenticates its host key {found}")]
    HostKeyProofMissing { address: String, found: String },
    #[error("`{address}` could not prove its host key {found}, possibly a man in the middle: {reason}")]
    HostKeyUnproven { address: String, found: String, reason: String },
    #[error("`{command}` failed on `{address}` ({status}): {stderr}")]
    CommandFailed {
        address: String,
        command: String,
        status: ExitStatus,
        /// The end of the command's standard error.
        stderr: String,
    },
    #[error("{operation} took longer than {after:?}")]
    TimedOut { operation: String, after: Duration },
    #[error("the session with `{address}` was lost: {reason}")]
    Lost { address: String, reason: String },
    #[error("`{address}` refused {request}: {reason}")]
    Refused { address: String, request: String, reason: String },
    #[error("`{address}` refused a tunnel to `{destination}`: {reason:?}")]
    TunnelRefused { address: String, destination: String, reason: ChannelOpenFailure },
    #[error("the SSH server `{address}` prohibits TCP forwarding to `{destination}` (`AllowTcpForwarding`)")]
    ForwardingProhibited { address: String, destination: String },
    /// The bastion itself is at fault, and not the machine behind it.
    #[error("the connection through the bastion `{name}` failed")]
    Bastion { name: String, source: Arc<SshError> },
    #[error("`{address}` cannot be reached from the bastion `{bastion}`")]
    UnreachableFromBastion { address: String, bastion: String },
    #[error("failed to read the command's input")]
    Source(#[source] Arc<io::Error>),
    #[error("the key `{name}` cannot be used: {reason}")]
    Key { name: String, reason: String },
    #[error("failed to read `{path}`")]
    File { path: PathBuf, source: Arc<io::Error> },
    #[error("{location}: {reason}")]
    Config {
        /// Where the invalid SSH setting is: `FILE:LINE`, or the host that it applies to.
        location: String,
        reason: String,
    },
    #[error("a command's argument contains a NUL byte")]
    Argument,
}

/// The category of an SSH error, for callers that decide whether to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SshErrorKind {
    /// No SSH server responds, or a new machine has no host key proof yet. A later attempt may succeed.
    Unreachable,
    /// The host rejected all identities, or refused a request.
    Refused,
    /// The host key is unknown, unexpected or not authenticated.
    HostKey,
    Command,
    TimedOut,
    Lost,
    /// A local key, file or setting is invalid.
    Local,
}

impl SshError {
    /// Whether `sudo` refused the command. Ubuntu 26.04 has sudo-rs, some versions of which print their own name.
    pub fn is_sudo_failure(&self) -> bool {
        matches!(self, Self::CommandFailed { stderr, .. } if stderr.contains("sudo:") || stderr.contains("sudo-rs:"))
    }

    pub fn kind(&self) -> SshErrorKind {
        match self {
            Self::Bastion { source, .. } => source.kind(),
            Self::Unreachable { .. }
            | Self::UnreachableFromBastion { .. }
            | Self::Handshake { .. }
            | Self::ProxyCommand { .. }
            | Self::HostKeyProofMissing { .. } => SshErrorKind::Unreachable,
            Self::AuthRefused { .. }
            | Self::Refused { .. }
            | Self::TunnelRefused { .. }
            | Self::ForwardingProhibited { .. } => SshErrorKind::Refused,
            Self::HostKeyMismatch { .. }
            | Self::HostKeyUnknown { .. }
            | Self::HostCertificate { .. }
            | Self::HostKeyUnproven { .. } => SshErrorKind::HostKey,
            Self::CommandFailed { .. } => SshErrorKind::Command,
            Self::TimedOut { .. } => SshErrorKind::TimedOut,
            Self::Lost { .. } => SshErrorKind::Lost,
            Self::Source(_) | Self::Key { .. } | Self::File { .. } | Self::Config { .. } | Self::Argument => {
                SshErrorKind::Local
            }
        }
    }

    /// The suggested next step for the operator, if known.
    pub fn hint(&self) -> Option<String> {
        let text = match self {
            Self::Unreachable { source, .. } => return unreachable_hint(source),
            Self::Bastion { source, .. } => return source.hint(),
            Self::UnreachableFromBastion { .. } => {
                "check that the machine is running, and that routes and firewalls let the bastion reach it".into()
            }
            Self::Handshake { source, .. } => handshake_hint(source).into(),
            Self::ProxyCommand { .. } => "check that `ssh` can log in to this host without a prompt".into(),
            Self::AuthRefused { tried, .. } if tried.iter().any(|attempt| attempt.ends_with(TOO_MANY_IDENTITIES)) => {
                "select one key with `key` in the blueprint, or with `IdentityFile` and `IdentitiesOnly` in `~/.ssh/config`".into()
            }
            Self::AuthRefused { user, .. } => {
                format!(
                    "check the `key` of this host or bastion in the blueprint, or load the key into ssh-agent; its public \
                     key must be in the `authorized_keys` of `{user}`"
                )
            }
            Self::HostKeyMismatch { .. } | Self::HostKeyUnproven { .. } => {
                "find the cause before you continue; if the machine was re-created, replace the recorded host key".into()
            }
            Self::HostKeyUnknown { line, .. } => {
                format!(
                    "compare the fingerprint with the one on the machine's console; then log in once with `ssh`, which adds \
                     the key to `known_hosts`, or set `hostKey: {line}` for this host in the blueprint"
                )
            }
            Self::HostCertificate { .. } => {
                "compare `ssh-keygen -L` of the certificate with the `@cert-authority` line in `known_hosts`; \
                 `HostKeyAlias` sets the name that the certificate must list".into()
            }
            Self::Key { .. } => "load it into ssh-agent (`ssh-add`)".into(),
            Self::TunnelRefused { .. } => "check that something listens on the destination port".into(),
            Self::ForwardingProhibited { .. } => {
                "set `AllowTcpForwarding local` in that server's `sshd_config` and reload sshd; `DisableForwarding`, \
                 `PermitOpen` and `restrict` in `authorized_keys` also prohibit forwarding".into()
            }
            // sudo exits with status 1 for every error, so only its message shows the cause.
            Self::CommandFailed { stderr, .. } if stderr.contains("must have a tty") => {
                "sudo has the option `requiretty`, but Castrum uses no terminal; add `Defaults:USER !requiretty` for the \
                 SSH user with `visudo`, or log in as root".into()
            }
            Self::CommandFailed { .. } if self.is_sudo_failure() => {
                "log in as root, or let the user run `sudo` without a password".into()
            }
            _ => return None,
        };
        Some(text)
    }
}

fn handshake_hint(source: &russh::Error) -> &'static str {
    match source {
        russh::Error::NoCommonAlgo { kind: AlgorithmKind::Kex, .. } => {
            "add `curve25519-sha256` to `KexAlgorithms` in that server's `sshd_config` and reload sshd"
        }
        russh::Error::NoCommonAlgo { kind: AlgorithmKind::Cipher | AlgorithmKind::Mac, .. } => {
            "add `aes256-gcm@openssh.com` to `Ciphers` in that server's `sshd_config` and reload sshd"
        }
        russh::Error::NoCommonAlgo { .. } => {
            "the server offers no supported algorithm; give it an `ed25519` host key"
        }
        russh::Error::IO(_) | russh::Error::Disconnect => {
            "check that an SSH server listens on that port, and that it is not dropping connections because of \
             `MaxStartups` or a ban of this machine's address"
        }
        _ => "check that an SSH server listens on that port",
    }
}

fn unreachable_hint(source: &io::Error) -> Option<String> {
    let text = match source.kind() {
        io::ErrorKind::ConnectionRefused => {
            "is sshd running, and on this port? `ufw limit` also refuses connections until you pause for 30 seconds, and \
             fail2ban does so for 10 minutes after failed logins"
        }
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
            "there is no route to the host; check the address and your VPN or `ProxyJump`"
        }
        io::ErrorKind::TimedOut => "a firewall may be dropping the packets",
        _ if source.to_string().contains("lookup") => "the host name cannot be resolved; check the address",
        _ => return None,
    };
    Some(text.into())
}

/// Reads a text file. As in OpenSSH, a missing file or a directory counts as empty, and invalid UTF-8 is no error.
pub(crate) fn read_if_exists(path: &Path) -> Result<String, SshError> {
    match castrum_input::limits::CONFIGURATION.read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy_owned(bytes)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::IsADirectory) => {
            Ok(String::new())
        }
        Err(source) => Err(SshError::File { path: path.to_owned(), source: source.into() }),
    }
}

/// The fingerprint of a key as OpenSSH shows it: algorithm and `SHA256:...`.
pub fn fingerprint(key: &PublicKey) -> String {
    format!("{} {}", key.algorithm(), key.fingerprint(HashAlg::Sha256))
}

/// How a command ended.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum ExitStatus {
    #[display("exit status {_0}")]
    Code(u32),
    #[display("signal {_0}")]
    Signal(String),
}

impl ExitStatus {
    pub fn is_success(&self) -> bool {
        *self == Self::Code(0)
    }
}
