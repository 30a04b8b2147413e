//! SSH errors and their hints for the operator.

use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use russh::keys::{HashAlg, PublicKey};

/// An SSH error. It contains no secrets, because secrets are never part of a command line.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SshError {
    /// The TCP connection failed.
    #[error("`{address}` cannot be reached")]
    Unreachable {
        /// Host and port.
        address: String,
        /// The OS error.
        source: io::Error,
    },
    /// The TCP connection succeeded, but the SSH handshake failed.
    #[error("the SSH handshake with `{address}` failed")]
    Handshake {
        /// Host and port.
        address: String,
        /// The protocol error.
        source: russh::Error,
    },
    /// The server accepts none of the identities.
    #[error("`{address}` refused every identity of user `{user}`: {}", tried.join("; "))]
    AuthRefused {
        /// Host and port.
        address: String,
        /// The login name.
        user: String,
        /// Each identity that was tried, with its result.
        tried: Vec<String>,
    },
    /// The host presents another key than the expected one: possibly a man in the middle.
    #[error("`{address}` presents the host key {found}, but the expected key is {}", expected.join(" or "))]
    HostKeyMismatch {
        /// Host and port.
        address: String,
        /// Fingerprints of the keys that would be right.
        expected: Vec<String>,
        /// The fingerprint of the key that was presented.
        found: String,
    },
    /// The host's key is not in any `known_hosts` file.
    #[error("the host key {found} of `{address}` is not known")]
    HostKeyUnknown {
        /// Host and port.
        address: String,
        /// The fingerprint of the key that was presented.
        found: String,
        /// The key itself, as a `known_hosts` file or a blueprint would hold it.
        line: String,
        /// The files that were searched.
        files: Vec<PathBuf>,
    },
    /// The machine has no proof for its host key yet; it may still be starting.
    #[error("`{address}` has no proof for its host key {found} (yet)")]
    HostKeyProofMissing {
        /// Host and port.
        address: String,
        /// The fingerprint of the key that was presented.
        found: String,
    },
    /// The proof does not fit the host key: possibly a man in the middle.
    #[error("`{address}` could not prove its host key {found}, possibly a man in the middle: {reason}")]
    HostKeyUnproven {
        /// Host and port.
        address: String,
        /// The fingerprint of the key that was presented.
        found: String,
        /// The verifier's error.
        reason: String,
    },
    /// A command ran and failed.
    #[error("`{command}` failed on `{address}` ({status}): {stderr}")]
    CommandFailed {
        /// Host and port.
        address: String,
        /// The command, shortened.
        command: String,
        /// How it ended.
        status: ExitStatus,
        /// The end of the command's standard error.
        stderr: String,
    },
    /// A deadline passed.
    #[error("{operation} took longer than {after:?}")]
    TimedOut {
        /// The operation that timed out.
        operation: String,
        /// The deadline.
        after: Duration,
    },
    /// The session ended during an operation.
    #[error("the session with `{address}` was lost: {reason}")]
    Lost {
        /// Host and port.
        address: String,
        /// The reason for the disconnect.
        reason: String,
    },
    /// The server refused a channel or a command.
    #[error("`{address}` refused {request}: {reason}")]
    Refused {
        /// Host and port.
        address: String,
        /// The request that was refused.
        request: String,
        /// The server's reason.
        reason: String,
    },
    /// The server refused to open a tunnel.
    #[error("`{address}` refused a tunnel to `{destination}`: {reason}")]
    TunnelRefused {
        /// Host and port.
        address: String,
        /// The host and port that the server was asked to connect to.
        destination: String,
        /// The server's reason.
        reason: String,
    },
    /// The local source of a command's standard input could not be read.
    #[error("failed to read the command's input")]
    Source(#[source] io::Error),
    /// A key cannot be used.
    #[error("the key `{name}` cannot be used: {reason}")]
    Key {
        /// The key's file name or description.
        name: String,
        /// The reason why the key is unusable.
        reason: String,
    },
    /// A file cannot be read.
    #[error("failed to read `{}`", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The SSH configuration is invalid or unsupported.
    #[error("{location}: {reason}")]
    Config {
        /// File and line, or the host.
        location: String,
        /// The description of the problem.
        reason: String,
    },
    /// An argument holds a NUL byte.
    #[error("a command's argument holds a NUL byte")]
    Argument,
}

/// The category of an SSH error, for callers that decide whether to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SshErrorKind {
    /// The machine does not answer, or not as an SSH server; it may later.
    Unreachable,
    /// The host rejected all identities, or refused a request.
    Refused,
    /// The host key is not the right one.
    HostKey,
    /// A command ran and failed.
    Command,
    /// A deadline passed.
    TimedOut,
    /// The session ended during an operation.
    Lost,
    /// A local key, file or setting is invalid.
    Local,
}

impl SshError {
    /// What kind of failure this is.
    pub fn kind(&self) -> SshErrorKind {
        match self {
            Self::Unreachable { .. } | Self::Handshake { .. } | Self::HostKeyProofMissing { .. } => {
                SshErrorKind::Unreachable
            }
            Self::AuthRefused { .. } | Self::Refused { .. } | Self::TunnelRefused { .. } => {
                SshErrorKind::Refused
            }
            Self::HostKeyMismatch { .. } | Self::HostKeyUnknown { .. } | Self::HostKeyUnproven { .. } => {
                SshErrorKind::HostKey
            }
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
            Self::Handshake { source: russh::Error::NoCommonAlgo { .. }, .. } => {
                "the server offers no supported algorithm; give it an `ed25519` host key".into()
            }
            Self::Handshake { .. } => "check that an SSH server listens on that port".into(),
            Self::AuthRefused { user, .. } => {
                format!("add your public key to the `authorized_keys` of `{user}`, or load the key into ssh-agent")
            }
            Self::HostKeyMismatch { .. } | Self::HostKeyUnproven { .. } => {
                "find the cause before you continue; if the machine was re-created, replace the recorded host key".into()
            }
            Self::HostKeyUnknown { line, .. } => {
                format!("compare it on the machine's console, then declare the host key `{line}`")
            }
            Self::Key { .. } => "load it into ssh-agent (`ssh-add`)".into(),
            Self::TunnelRefused { .. } => {
                "check the server's `AllowTcpForwarding` setting, and that something listens on the destination port".into()
            }
            _ => return None,
        };
        Some(text)
    }
}

fn unreachable_hint(source: &io::Error) -> Option<String> {
    let text = match source.kind() {
        io::ErrorKind::ConnectionRefused => {
            "nothing listens on that port; is sshd running, and on this port?"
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

/// The fingerprint of a key as OpenSSH shows it: algorithm and `SHA256:...`.
pub fn fingerprint(key: &PublicKey) -> String {
    format!("{} {}", key.algorithm(), key.fingerprint(HashAlg::Sha256))
}

/// How a command ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExitStatus {
    /// It exited.
    Code(u32),
    /// A signal ended it.
    Signal(String),
}

impl ExitStatus {
    /// Whether it exited with 0.
    pub fn is_success(&self) -> bool {
        *self == Self::Code(0)
    }
}

impl fmt::Display for ExitStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exit status {code}"),
            Self::Signal(name) => write!(f, "signal {name}"),
        }
    }
}
