//! Errors from resolving, downloading and bundling artifacts, with hints for the operator.

use std::io;
use std::path::{Path, PathBuf};

use castrum_input::Limit;
use castrum_model::names::{ComponentName, Digest};
use castrum_model::os::ACCEPT_EXPIRED_LISTS;

/// Why an artifact could not be built. [`ArtifactError::hint`] suggests a fix.
#[derive(Debug, thiserror::Error)]
pub enum ArtifactError {
    #[error("`{path}` in package `{package}` needs the library `{library}`, which is not in the bundle")]
    MissingLibrary { package: String, path: String, library: String },
    #[error("`{archive}` has nothing at `{path}`, which the component needs")]
    MissingPath { archive: String, path: String },
    #[error("version {version} of the stack has no conda package `{name}`")]
    NoCondaPackage { name: String, version: String },
    #[error("`stack.channel` is neither the name nor the URL of a conda channel")]
    InvalidChannel,
    #[error("failed to download `{name}` from {host}: {detail}")]
    Download { name: String, host: String, detail: String },
    #[error("`{name}` was not found on {host}{}", missing_part(missing.as_deref()))]
    NotOnServer {
        name: String,
        host: String,
        /// For a `file://` URL, the shortest part of its path that does not exist.
        missing: Option<PathBuf>,
    },
    #[error("`{name}` on {host} is larger than the limit of {limit}")]
    TooLarge { name: String, host: String, limit: Limit },
    #[error("`{name}` does not contain {expected}")]
    UnexpectedContent { name: String, expected: String },
    #[error("no Debian mirror is set, and this machine has no apt package lists of Debian")]
    NoMirror,
    #[error("the Debian mirror on {host} has no suite `{suite}`{}", missing_part(missing.as_deref()))]
    NoSuite { suite: String, host: String, missing: Option<PathBuf> },
    #[error("package `{package}` was not found in the Debian mirror")]
    NotInMirror { package: String },
    #[error("`{name}` was rejected: {why}")]
    WrongSignature { name: String, why: &'static str },
    #[error("the mirror has no signature of `{name}`, so only `castrum upgrade` installs it")]
    Unsigned { name: String },
    #[error("the mirror's `InRelease` file for `{suite}` was rejected: {why}")]
    Untrusted { suite: String, why: &'static str },
    #[error("the mirror's package list for `{suite}` has expired, so it may lack security updates")]
    Expired { suite: String },
    #[error("failed to resolve `{packages}`: {detail}")]
    Unsatisfiable {
        /// The requested packages, separated by spaces.
        packages: String,
        detail: String,
    },
    #[error("the package list has no sha256 for `{name}` {version}")]
    NoDigest { name: String, version: String },
    #[error("pinned package `{name}` {version} is no longer in the archive")]
    PinnedVersionMissing { name: String, version: String },
    #[error("checksum mismatch for `{name}`: the sha256 is {found}, expected {expected}")]
    WrongDigest { name: String, expected: Digest, found: Digest },
    #[error("source file `{path}` of component `{component}` is not in the stack directory")]
    NoFile {
        component: ComponentName,
        /// The file's path, relative to the stack directory.
        path: String,
    },
    #[error("`{name}` is not in the cache")]
    NotFetched { name: String },
    #[error("failed to unpack `{package}`: {detail}")]
    Corrupt { package: String, detail: String },
    #[error("package `{package}` was rejected: `{path}` {why}")]
    ForbiddenEntry {
        package: String,
        path: String,
        /// The rule that the entry violates, worded to follow the path.
        why: &'static str,
    },
    #[error("packages `{first}` and `{second}` conflict at `{path}`")]
    Conflict { path: String, first: String, second: String },
    #[error("the symlink `{path}` to `{target}` {why}")]
    Link { path: String, target: String, why: &'static str },
    #[error("the bundle of `{component}` would be empty")]
    Empty { component: String },
    /// The caller cancelled the operation, or its background task panicked.
    #[error("preparing `{artifact}` was cancelled")]
    Cancelled { artifact: String },
    #[error("failed to buffer a bundle's files on disk")]
    Spool { source: io::Error },
    #[error("failed to {action} `{}`", path.display())]
    File {
        /// The operation as a verb phrase, such as "read" or "create".
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

fn missing_part(path: Option<&Path>) -> String {
    let parts = path.and_then(|path| path.parent().zip(path.file_name()));
    parts.map_or_default(|(parent, name)| {
        format!(": the directory `{}` has no `{}`", parent.display(), name.display())
    })
}

impl ArtifactError {
    /// Suggests how the operator can fix the error.
    pub fn hint(&self) -> Option<String> {
        let text: &str = match self {
            Self::NoMirror => {
                "set `stack.debianMirror` or `CASTRUM_DEBIAN_MIRROR` to the URL of a mirror's `debian` archive, such as \
                 `https://mirror.example.org/debian`; on Debian, `apt-get update` is enough"
            }
            Self::NoSuite { .. } => {
                "check `stack.release`, and the URL in `stack.debianMirror` or `CASTRUM_DEBIAN_MIRROR`; the security \
                 archive must be at that URL with `-security` appended"
            }
            Self::NotInMirror { .. } => {
                "check the name and the release; Castrum finds only `NAME` and `NAME=VERSION` in Debian's \
                 `main` component"
            }
            Self::WrongSignature { .. } => {
                "do not use this release until you know why; if the project has a new signer, upgrade Castrum"
            }
            Self::Untrusted { .. } => {
                "check this machine's clock, and use a mirror that is a current, unmodified copy of Debian's archive"
            }
            Self::Expired { .. } => &format!(
                "check this machine's clock, use a current mirror, or set `{ACCEPT_EXPIRED_LISTS}=1`"
            ),
            Self::MissingLibrary { .. } => {
                "add the library to the source's `packages` and `keep`, or exclude the file with `drop`"
            }
            Self::MissingPath { .. } => {
                "compare the archive's layout with the source's `strip`, and map other paths with `files`"
            }
            Self::NotOnServer { missing: Some(_), .. } => {
                "correct the `file://` URL in `stack.debianMirror`, `stack.channel`, `stack.mirrors` or `stack.sources`, \
                 or copy the missing files there"
            }
            Self::Download { .. } | Self::NotOnServer { .. } => {
                "check the URL, `https_proxy` and `SSL_CERT_FILE`, or name a mirror in `stack.debianMirror`, \
                 `stack.channel`, `stack.mirrors` or `stack.sources`"
            }
            Self::PinnedVersionMissing { .. } => "run `castrum upgrade` to refresh the pins",
            Self::WrongDigest { .. } => {
                "do not use this file until you know why it changed; if you changed it, pin the new sha256"
            }
            Self::ForbiddenEntry { .. } => {
                "exclude the package with `without`, or get it from a trusted source"
            }
            Self::Conflict { path, .. } => {
                &format!("exclude one of the packages with `without`, or exclude `{path}` with `drop`")
            }
            _ => return None,
        };
        Some(text.to_owned())
    }

    pub(crate) fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }
}
