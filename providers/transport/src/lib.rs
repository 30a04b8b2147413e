//! The SSH client of the `ssh` provider and the CLI: one session per machine, with many channels.
//!
//! It is stricter than a general SSH client: it authenticates only with public keys, never prompts to accept
//! a host key, applies timeouts, and fails all pending operations when a session dies.
//!
//! `ClientConfig` resolves a host to a `Route` of hops. A `Pool` keeps one connection to each hop, and
//! returns a `Session`, which runs commands, tunnels and shells.

mod auth;
mod bastion;
mod config;
mod error;
mod host_key;
mod known_hosts;
mod pattern;
mod pool;
mod quote;
mod route;
mod runtime;
mod session;
mod target;

pub use auth::Auth;
pub use bastion::Bastion;
pub use config::{ClientConfig, HostSettings};
pub use error::{ExitStatus, SshError, SshErrorKind, fingerprint};
pub use host_key::{HostKeyPolicy, HostKeyProof, KnownHosts, parse_public_key};
pub use pool::Pool;
pub use quote::{command_line, quote};
pub use route::{Hop, Route, RouteRequest, parse_destination};
pub use russh::keys::{PrivateKey, PublicKey};
pub use session::Session;
pub use session::channel::Stdin;
pub use session::exec::{Chunk, Limits, Output, Streaming};
pub use session::shell::{ShellInput, TerminalSize};
pub use session::tunnel::Tunnel;
pub use target::Target;
