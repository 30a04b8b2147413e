//! A deterministic, seeded, in-memory provider with virtual time, for tests, dry runs and benchmarks.
//!
//! API limits, latencies and faults come from the site's `settings`. Each node runs the real
//! [`NodeMachine`](castrum_agent_core::NodeMachine) on a modelled host, inside this process.
//!
//! ```text
//!   Sim (a site: the Provider) ─────┐
//!   SimFleet (the nodes: Fleet) ────┼──▶ World ──▶ event queue ──▶ nodes, manifests, resources
//!   SimClock (the time: Clock) ─────┘
//! ```
//!
//! Nothing runs in the background: every access to the world first processes the events that are due. Time
//! comes from tokio, so on a paused [`runtime`] hours pass in milliseconds, deterministically. Each random
//! value depends only on the seed and on a key, never on the order of the draws.

mod agent;
mod audit;
mod clock;
mod cpu;
mod events;
mod fleet;
mod lazy;
mod node;
mod peers;
mod persistence;
mod quorum;
mod random;
mod rate_limit;
mod resources;
mod settings;
mod settled;
mod site;
mod state;
mod world;

pub use audit::{Audit, SimEvent, SimEventKind};
pub use clock::{EPOCH, runtime};
pub use node::NodeFaults;
pub use persistence::WorldError;
pub use settings::{
    CallClass, ComponentBehavior, Faults, Freeze, Latencies, Range, RateLimit, Settings, validate,
};
pub use site::{Sim, SimError};
pub use world::World;
