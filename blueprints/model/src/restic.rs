//! The result of a backup of files on a node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::Digest;

/// A snapshot in a restic repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ResticSnapshot {
    pub id: Digest,
    pub files: u64,
    /// The disk space that the files used.
    pub bytes: u64,
}
