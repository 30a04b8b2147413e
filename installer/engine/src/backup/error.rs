//! Errors from creating and verifying backups.

use castrum_config::render::RenderError;
use castrum_model::names::{ComponentName, NodeName};
use castrum_provider::Failure;
use castrum_state::backup::BackupFileError;

use crate::error::{Error, ErrorClass};
use crate::script::ScriptError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{component} is not healthy on any master")]
    NoMaster { component: ComponentName },
    #[error("failed to connect to {node}: {}", failure.message)]
    Node { node: NodeName, failure: Box<Failure> },
    #[error(transparent)]
    Script(#[from] ScriptError),
    #[error("the {hook} hook of `{release}` failed in the pod {pod}: {reason}")]
    Hook { release: String, pod: String, hook: &'static str, reason: String },
    /// The node's output is malformed or does not match the snapshot header.
    #[error("received invalid backup data from {node}: {reason}")]
    InvalidOutput { node: NodeName, reason: String },
    #[error("failed to render the stack's backup scripts")]
    Render(#[from] RenderError),
    #[error(transparent)]
    File(#[from] BackupFileError),
}

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Self {
        let hint = match error {
            BackupError::File(error) => return error.into(),
            BackupError::NoMaster { .. } => {
                return Self::from_error(ErrorClass::Platform, &error).hint(
                    "run `castrum status` to see why; if the component cannot recover, `castrum backup restore` \
                     re-creates it from an earlier backup",
                );
            }
            BackupError::Node { ref failure, .. } => failure.hint.clone(),
            BackupError::Script(ref error) => {
                error.hint().map(|hint| format!("{hint}; no partial backup was saved"))
            }
            BackupError::Hook { hook: "restore", .. } => {
                Some("the release's data may be incomplete; remove the cause, and restore again".to_owned())
            }
            BackupError::Hook { .. } => {
                Some("check the release with `castrum status`, and try again".to_owned())
            }
            BackupError::InvalidOutput { .. } => Some("try again; no partial backup was saved".to_owned()),
            BackupError::Render(_) => None,
        };
        Self::from_error(ErrorClass::Other, &error).with_hints(hint)
    }
}
