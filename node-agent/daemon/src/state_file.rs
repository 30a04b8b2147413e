//! Stores the node's state in one JSON file that is replaced atomically, and verifies manifests with the node's trusted keys.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use castrum_agent_core::{Backend, NodeMachine, NodeState, STATE_FORMAT};
use castrum_model::manifest::{Manifest, SignedManifest};
use castrum_model::names::NodeName;

use crate::error::chain;
use crate::host::files::{FileError, read_if_exists, write_atomic};
use crate::identity::{Identity, ManifestError};

/// Why the state file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateFileError {
    #[error("failed to access the state file")]
    File(#[from] FileError),
    #[error("failed to parse the state file `{}`", path.display())]
    Parse { path: PathBuf, source: serde_json::Error },
    #[error("the state file has format version {found}, but this agent supports only {STATE_FORMAT}")]
    Format { found: u32 },
}

pub(crate) fn read_state(path: &Path) -> Result<NodeState<SignedManifest>, StateFileError> {
    let Some(text) = read_if_exists(path)? else { return Ok(NodeState::default()) };
    serde_json::from_slice(&text).map_err(|source| StateFileError::Parse { path: path.to_owned(), source })
}

/// The [`Backend`] of a real node.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    identity: Arc<Identity>,
}

impl StateFile {
    /// Loads the state machine from `path`. A missing file is an empty state.
    pub fn open(path: &Path, identity: &Arc<Identity>) -> Result<NodeMachine<Self>, StateFileError> {
        let state = read_state(path)?;
        if state.format_version != STATE_FORMAT {
            return Err(StateFileError::Format { found: state.format_version });
        }
        Ok(NodeMachine::new(Self { path: path.to_owned(), identity: Arc::clone(identity) }, state))
    }
}

impl Backend for StateFile {
    type Envelope = SignedManifest;
    type VerifyError = ManifestError;
    type SaveError = StateFileError;

    fn node(&self) -> &NodeName {
        &self.identity.node
    }

    fn incarnation(&self) -> String {
        self.identity.incarnation.to_string()
    }

    fn is_trusted(&self, signed: &SignedManifest) -> bool {
        self.identity.verify_signature(signed).is_ok()
    }

    fn verify(&self, signed: &SignedManifest) -> Result<Arc<Manifest>, ManifestError> {
        self.identity.verify(signed).map(Arc::new)
    }

    fn save(&mut self, state: &NodeState<SignedManifest>) -> Result<(), StateFileError> {
        let text = serde_json::to_vec(state).expect("the state is plain data");
        Ok(write_atomic(&self.path, &text, 0o600)?)
    }

    fn describe(error: &StateFileError) -> String {
        chain(error)
    }
}

#[cfg(test)]
mod tests;
