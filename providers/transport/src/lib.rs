//! SSH to machines, as the provider and the installer use it: one session per machine, many channels on it.
//!
//! What is stricter here than in a general SSH client: only public keys authenticate, a host key is never accepted
//! because a person shrugged, everything has a deadline, and a session that dies wakes whoever waits on it.
//!
//! ```text
//! ClientConfig ──route──▶ Route ──Session::open──▶ Session ──exec · exec_streaming · tunnel · shell
//!  ~/.ssh/config          hops                     one TCP connection (or a tunnel of the hop before)
//! ```

mod auth;
mod config;
mod error;
mod host_key;
mod known_hosts;
mod pattern;
mod quote;
mod route;
mod session;
mod target;

pub use auth::Auth;
pub use config::{ClientConfig, HostSettings};
pub use error::{ExitStatus, SshError, SshErrorKind, fingerprint};
pub use host_key::{HostKeyPolicy, HostKeyProof, KnownHosts, parse_public_key};
pub use quote::{command_line, quote};
pub use route::{Hop, Route, RouteRequest};
pub use russh::keys::{PrivateKey, PublicKey};
pub use session::Session;
pub use session::exec::{Chunk, Limits, Output, Stdin, Streaming};
pub use session::shell::{ShellInput, TerminalSize};
pub use session::tunnel::Tunnel;
pub use target::Target;
