//! Types shared by the CLI, the node agent and the providers: names, resources, manifests, status and wire formats.
//!
//! This crate does no I/O and reads no clock. `blueprints/clippy.toml` enforces that.

pub mod availability;
pub mod backup;
pub mod boot;
pub mod boot_log;
pub mod diagnostic;
pub mod hooks;
pub mod https;
pub mod keys;
pub mod maintenance;
pub mod manifest;
pub mod membership;
pub mod names;
pub mod network;
pub mod os;
pub mod package;
pub mod peers;
pub mod preflight;
pub mod resource;
pub mod secrets;
pub mod settings;
pub mod status;
pub mod trust;
pub mod units;
pub mod volumes;
pub mod wire;
pub mod wireguard;
