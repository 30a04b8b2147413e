//! Errors from resolving, downloading and bundling artifacts, with hints for the operator.

use std::io;
use std::path::PathBuf;

use castrum_model::names::{ComponentName, Digest};
use castrum_model::os::{LIBC, SUITE};

/// Why an artifact could not be built. [`ArtifactError::hint`] suggests a fix.
#[derive(Debug, thiserror::Error)]
pub enum ArtifactError {
    #[error("failed to start `{program}`")]
    Spawn { program: String, source: io::Error },
    #[error("apt has no package lists")]
    NoPackageLists,
    #[error("package `{name}` was not found in this machine's apt sources")]
    UnknownPackage { name: String },
    #[error("release `{release}` was not found in this machine's apt sources for `{SUITE}`")]
    NoRelease { release: String },
    #[error(
        "`{path}` in package `{package}` needs glibc {}.{}, but nodes have {}.{}", needs.0, needs.1, LIBC.0, LIBC.1
    )]
    NewerLibc {
        package: String,
        path: String,
        /// The required glibc version as (major, minor).
        needs: (u32, u32),
    },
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
    #[error("apt's package lists are out of date: {detail}")]
    StaleLists { detail: String },
    #[error("failed to reach the package archive: {detail}")]
    Offline { detail: String },
    #[error("apt failed to authenticate the requested packages: {detail}")]
    Unauthenticated { detail: String },
    #[error("checksum mismatch for `{name}`: the sha256 is {found}, expected {expected}")]
    WrongDigest { name: String, expected: Digest, found: Digest },
    /// An apt command failed with output that matches none of the known causes.
    #[error("`{command}` failed: {detail}")]
    Apt { command: String, detail: String },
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

impl ArtifactError {
    /// Suggests how the operator can fix the error.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::Spawn { program, .. } => {
                format!("install `{program}`; Castrum needs the packages apt, dpkg and xz-utils")
            }
            Self::NoPackageLists | Self::StaleLists { .. } => "run `apt-get update`".to_owned(),
            Self::UnknownPackage { .. } => {
                "run `apt-get update`, and check that apt's sources include the package's suite and component"
                    .to_owned()
            }
            Self::NoRelease { .. } => format!(
                "check that apt's sources include `{SUITE}` and that the release name in `stack.release` is correct"
            ),
            Self::NewerLibc { package, .. } => format!(
                "list `{package}` under `native` in the stack's component, or keep the component on an \
                 older release with `stack.componentReleases`"
            ),
            Self::MissingLibrary { .. } => {
                "add the library to the source's `packages` and `keep`, or exclude the file with `drop`"
                    .to_owned()
            }
            Self::MissingPath { .. } => {
                "compare the archive's layout with the source's `strip`, and map other paths with `files`"
                    .to_owned()
            }
            Self::Download { .. } => {
                "check the URL, `https_proxy` and `SSL_CERT_FILE`, or name a mirror in `stack.channel` or \
                 `stack.sources`"
                    .to_owned()
            }
            Self::PinnedVersionMissing { name, .. } => format!(
                "run `apt-get update`; if the version is still missing, remove `{name}` from \
                 `castrum.lock` to pin the current version, or add an apt source that keeps old versions"
            ),
            Self::Offline { .. } => {
                "check that this machine can reach its package archive (set a proxy with apt's \
                 `Acquire::http::Proxy`)"
                    .to_owned()
            }
            Self::Unauthenticated { .. } => {
                "set the archive's signing key with `Signed-By` in apt's sources, and run `apt-get update`"
                    .to_owned()
            }
            Self::WrongDigest { .. } => {
                "do not use this file until you know why it changed; if you changed it, pin the new sha256"
                    .to_owned()
            }
            Self::ForbiddenEntry { .. } => {
                "exclude the package with `without`, or get it from a trusted source".to_owned()
            }
            Self::Conflict { path, .. } => {
                format!("exclude one of the packages with `without`, or exclude `{path}` with `drop`")
            }
            _ => return None,
        })
    }

    pub(crate) fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }
}
