//! The interface to a remote state backend: named objects with conditional writes.
//!
//! The [`lease`](super::lease) is safe only because a backend refuses to overwrite a version that the writer has not seen. Local
//! state does not use this trait, since a file lock is simpler and ends with its process.

use async_trait::async_trait;
use bytes::Bytes;

/// Identifies one version of an object: by entity tag in most stores, by generation number in Google Cloud Storage.
pub type ObjectVersion = object_store::UpdateVersion;

/// An object read from the backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredObject {
    pub bytes: Bytes,
    pub version: ObjectVersion,
}

/// The precondition of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteCondition {
    /// The object must not exist.
    Absent,
    /// The object must still have this version.
    Matches(ObjectVersion),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// The precondition failed, so nothing was written.
    #[error("`{name}` was changed by another process")]
    Conflict { name: String },
    /// The request failed or timed out. It may still have taken effect.
    #[error("cannot reach the state backend `{backend}`: {cause}")]
    Unreachable {
        backend: String,
        /// A short description that contains no secrets.
        cause: String,
        fix: Option<&'static str>,
    },
    /// The same request would fail again, for example for lack of permission.
    #[error("cannot access the state backend `{backend}`: {cause}")]
    Refused { backend: String, cause: String, fix: Option<&'static str> },
    /// An object is missing or has unexpected content.
    #[error("`{name}` in `{backend}` cannot be used: {cause}")]
    Corrupt { backend: String, name: String, cause: String },
}

impl BackendError {
    pub fn hint(&self) -> &'static str {
        match self {
            Self::Conflict { .. } => "run the command again",
            Self::Unreachable { fix: Some(fix), .. } | Self::Refused { fix: Some(fix), .. } => fix,
            Self::Unreachable { .. } => {
                "check `state.endpoint`, `state.region` and the network; Castrum does not change a cluster \
                 without access to its state"
            }
            Self::Refused { .. } => {
                "check that the bucket exists, and that the environment has credentials with read and \
                 write access to it"
            }
            Self::Corrupt { .. } => {
                "use the Castrum version that wrote the state, or a prefix that only this cluster uses"
            }
        }
    }
}

/// A store of named objects. Every call must finish within seconds.
#[async_trait]
pub trait StateBackend: Send + Sync {
    /// The backend's location, for messages.
    fn name(&self) -> String;

    /// Reads an object; `None` if there is none.
    async fn read(&self, name: &str) -> Result<Option<StoredObject>, BackendError>;

    /// Writes an object atomically if the precondition holds.
    async fn write(
        &self,
        name: &str,
        bytes: Bytes,
        when: WriteCondition,
    ) -> Result<ObjectVersion, BackendError>;

    /// Lists the names of all objects under a prefix, sorted.
    async fn list(&self, prefix: &str) -> Result<Vec<String>, BackendError>;

    /// Deletes an object. Succeeds if it does not exist.
    async fn remove(&self, name: &str) -> Result<(), BackendError>;
}
