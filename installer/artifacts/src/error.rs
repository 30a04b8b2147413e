//! Errors from resolving, downloading and bundling artifacts, with hints for the operator.

use std::io;
use std::path::PathBuf;

use castrum_model::names::{ComponentName, Digest};
use castrum_model::os::{LIBC, SUITE};

/// Why an artifact could not be built. [`ArtifactError::hint`] suggests a fix.
#[derive(Debug, thiserror::Error)]
pub enum ArtifactError {
    /// An external tool could not be started.
    #[error("failed to start `{program}`")]
    Spawn {
        /// The name of the executable.
        program: String,
        /// The error from spawning the process.
        source: io::Error,
    },
    /// Apt has no package lists to resolve against.
    #[error("apt has no package lists")]
    NoPackageLists,
    /// No package list contains the package.
    #[error("package `{name}` was not found in this machine's apt sources")]
    UnknownPackage {
        /// The package name.
        name: String,
    },
    /// No configured apt source provides the Debian release.
    #[error("release `{release}` was not found in this machine's apt sources for `{SUITE}`")]
    NoRelease {
        /// The codename of the Debian release.
        release: String,
    },
    /// A binary needs a newer glibc than the nodes have.
    #[error(
        "`{path}` in package `{package}` needs glibc {}.{}, but nodes have {}.{}", needs.0, needs.1, LIBC.0, LIBC.1
    )]
    NewerLibc {
        /// The package name.
        package: String,
        /// The binary's path in the package.
        path: String,
        /// The required glibc version as (major, minor).
        needs: (u32, u32),
    },
    /// The packages exist, but their dependencies cannot be satisfied together.
    #[error("failed to resolve `{packages}`: {detail}")]
    Unsatisfiable {
        /// The requested packages, separated by spaces.
        packages: String,
        /// Apt's error message.
        detail: String,
    },
    /// The package list has no sha256 for the package.
    #[error("the package list has no sha256 for `{name}` {version}")]
    NoDigest {
        /// The package name.
        name: String,
        /// The package version.
        version: String,
    },
    /// The package archive no longer has the pinned version.
    #[error("pinned package `{name}` {version} is no longer in the archive")]
    PinnedVersionMissing {
        /// The package name.
        name: String,
        /// The pinned version.
        version: String,
    },
    /// The package lists refer to a file that the archive no longer has.
    #[error("apt's package lists are out of date: {detail}")]
    StaleLists {
        /// Apt's error message.
        detail: String,
    },
    /// The package archive is unreachable.
    #[error("failed to reach the package archive: {detail}")]
    Offline {
        /// Apt's error message.
        detail: String,
    },
    /// Apt has no trusted signature for the package.
    #[error("apt failed to authenticate the requested packages: {detail}")]
    Unauthenticated {
        /// Apt's error message.
        detail: String,
    },
    /// The content does not match the pinned digest.
    #[error("checksum mismatch for `{name}`: the sha256 is {found}, expected {expected}")]
    WrongDigest {
        /// The package or file name.
        name: String,
        /// The pinned digest.
        expected: Digest,
        /// The digest of the actual content.
        found: Digest,
    },
    /// Apt failed for any other reason.
    #[error("`{command}` failed: {detail}")]
    Apt {
        /// The command without its options.
        command: String,
        /// Apt's error message.
        detail: String,
    },
    /// A component's source file is missing from the stack directory.
    #[error("source file `{path}` of component `{component}` is not in the stack directory")]
    NoFile {
        /// The component name.
        component: ComponentName,
        /// The file's path, relative to the stack directory.
        path: String,
    },
    /// A blob that a bundle needs is not in the cache.
    #[error("`{name}` is not in the cache")]
    NotFetched {
        /// The package or file name.
        name: String,
    },
    /// A package cannot be read.
    #[error("failed to unpack `{package}`: {detail}")]
    Corrupt {
        /// The package name.
        package: String,
        /// The error message of the decompressor or tar reader.
        detail: String,
    },
    /// A package contains an entry that is not allowed in a bundle.
    #[error("package `{package}` was rejected: `{path}` {why}")]
    ForbiddenEntry {
        /// The package name.
        package: String,
        /// The entry's path in the package.
        path: String,
        /// The rule that the entry violates, worded to follow the path.
        why: &'static str,
    },
    /// Two packages have different content at the same path.
    #[error("packages `{first}` and `{second}` conflict at `{path}`")]
    Conflict {
        /// The conflicting path.
        path: String,
        /// The package that was unpacked first.
        first: String,
        /// The package that was unpacked second.
        second: String,
    },
    /// A symlink that the stack declares is invalid.
    #[error("the symlink `{path}` to `{target}` {why}")]
    Link {
        /// The symlink's path.
        path: String,
        /// The symlink's target.
        target: String,
        /// Why the symlink is invalid.
        why: &'static str,
    },
    /// The component's source and filters select no files.
    #[error("the bundle of `{component}` would be empty")]
    Empty {
        /// The component name.
        component: String,
    },
    /// The caller cancelled the operation, or its background task panicked.
    #[error("preparing `{artifact}` was cancelled")]
    Cancelled {
        /// The name of the component, package or release.
        artifact: String,
    },
    /// The temporary file for unpacked content cannot be written or read.
    #[error("failed to buffer a bundle's files on disk")]
    Spool {
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file cannot be read or written.
    #[error("failed to {action} `{}`", path.display())]
    File {
        /// The operation as a verb phrase, such as "read" or "create".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl ArtifactError {
    /// Suggests how the operator can fix the error.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::Spawn { program, .. } => {
                format!("install `{program}`; Castrum needs the packages apt, dpkg, gzip, xz-utils and bzip2")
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
