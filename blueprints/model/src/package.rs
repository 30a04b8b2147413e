//! Debian packages as the lock file pins them.

use serde::{Deserialize, Serialize};

use crate::names::Digest;

/// One Debian package, pinned to a version and a digest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedPackage {
    pub name: String,
    /// The full Debian version, with epoch and revision.
    pub version: String,
    /// The Debian architecture, such as `amd64` or `all`.
    pub architecture: String,
    /// The digest of the `.deb` file.
    pub sha256: Digest,
    /// The size of the `.deb` file in bytes.
    pub size: u64,
}
