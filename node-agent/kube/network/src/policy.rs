//! Enforces `NetworkPolicy` objects (<https://kubernetes.io/docs/concepts/services-networking/network-policies/>).
//!
//! ```text
//! API ──▶ server, on each master ──NodeRules──▶ node ──▶ nftables
//! ```
//!
//! A node learns only addresses and ports. It cannot list pods, whose specs may hold passwords.

mod budget;
mod compile;
pub mod node;
mod objects;
mod rules;
mod ruleset;
pub mod server;
