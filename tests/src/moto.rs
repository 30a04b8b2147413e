//! A real peer for the provider `aws`: moto's server behind a gate (`tests/aws/gate.py`), an account on it, and clusters
//! whose machines are there while their nodes are simulated.

mod cluster;
mod emulator;
mod foreign;
mod simulated_nodes;

pub use cluster::{Camp, Left, environment, provider, settings, wrapped};
pub use emulator::{ApiCall, Peer, Stood, Stop};
pub use foreign::plant;
pub use simulated_nodes::{Pairs, Twin};
