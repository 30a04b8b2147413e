//! The provider for existing hosts that are reached over SSH.
//!
//! [`SshProvider`] implements the provider contract. The SSH client is in `castrum-transport`.

mod firewall;
mod machine;
mod owner;
mod preflight;
mod provider;

pub use machine::SshOptions;
pub use provider::{ExistingHosts, SshProvider, validate};
