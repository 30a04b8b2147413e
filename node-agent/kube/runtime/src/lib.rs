//! The parts that all controllers share: the API client, watches, Leases, TLS and status files.

pub mod api;
pub mod controller;
pub mod events;
pub mod eviction;
pub mod files;
pub mod json;
pub mod lease;
pub mod public_agents;
pub mod server;
pub mod sockets;
pub mod status;
pub mod tls;
pub mod wire;
