//! The node agent's state machine. It does no I/O and reads no clock, so the daemon and the simulator run the
//! same code.
//!
//! [`NodeMachine`] accepts manifests, bakes changes, rolls them back, tracks actions and builds the node's
//! status. Its [`NodeState`] survives a restart of the agent.
//!
//! Each round calls [`decide()`], a pure function from the manifest and the [`NodeFacts`] to the
//! [`Action`]s that are due and the phase of each component:
//!
//! ```text
//!            Fetch   Unpack, Create*, Configure     Activate, Reload     Start, Restart
//! (absent) ───────▶ fetching ───────▶ preparing ───────▶ waiting ───────▶ starting ───────▶ settling ─▶ healthy
//!                                                        (for `requires`)     ▲                ▲            │
//!                                                                             └─ unit failed ──┴─ failing ◀─┘
//! ```
//!
//! A node without components runs `Preflight` first, and installs nothing until that passes. A running
//! process is restarted only if its inputs changed or its data is restored. Live config is written
//! and reloaded in any phase.

mod bake;
mod batch_rollback;
mod changes;
mod crash_loop;
mod decide;
mod effects;
mod facts;
mod generation;
mod hooks;
mod machine;
pub mod renewal;
mod self_update;
mod state;
mod status;
#[cfg(test)]
mod tests;

pub use bake::BakeOutcome;
pub use decide::{ComponentProgress, Decision, decide, preflight_blocks_install};
pub use effects::apply_to_files;
pub use facts::{
    Action, Attempt, CompletedRestore, ComponentFacts, NodeFacts, ReleaseFacts, UnitFacts, UnitSnapshot,
    UnitState, config_name, desired_release, release_name, store_name,
};
pub use generation::{Envelope, Offer, compare_offer};
pub use hooks::PendingHooks;
pub use machine::{Backend, ComponentObservation, NodeMachine, Now, Observation, Rejection, Round};
pub use self_update::needs_agent_update;
pub use state::{ComponentState, NodeState, STATE_FORMAT, StartIntent};
pub use status::{resume_status, update_status};
