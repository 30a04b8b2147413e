//! The reconcile loop, and access to nodes through SSH and the node agent's API. An [`Engine`] runs the loop.

pub mod cancel;
pub mod client;
mod failure;
pub mod fleet;
mod run;
pub mod script;

pub use run::converge::{EngineError, Outcome, endpoints};
pub use run::endpoint::{machine_endpoint, reach};
pub use run::engine::Engine;
pub use run::evacuation::{DeletionMoment, DeletionRequest, EvacuationRequest};
pub use run::execute::HOST_DEADLINE;
pub use run::noop::Noop;
pub use run::project::{ProjectPort, TrustedProject, UserDataByNode, copy_state_to_masters};
pub use run::provider_guard::identity_mismatch;
pub use run::sites::Sites;
