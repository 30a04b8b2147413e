//! The client for a master's API, over a direct connection or an SSH tunnel.

mod error;
mod master;

pub use error::MasterApiError;
pub use master::{Dial, DirectDialer, MasterClient, Stream};
