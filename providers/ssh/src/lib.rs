//! The provider for existing hosts that are reached over SSH.
//!
//! [`SshProvider`] implements the provider contract. The SSH client is in `castrum-transport`.

mod address;
mod firewall;
mod machine;
mod owner;
mod preflight;
mod provider;
mod survey;

pub use machine::SshOptions;
pub use provider::{ExistingHosts, SshProvider, validate};
pub use survey::SurveyedHost;
