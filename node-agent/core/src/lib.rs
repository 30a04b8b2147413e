//! What a node does next, as a pure function: the agent runs it on a machine, the simulator in memory.
//!
//! A node that carries nothing yet is measured first (`Preflight`), and held back while its machine lacks something.
//!
//! ```text
//!            Fetch   Unpack, Account, Folder, Configure     Activate, Reload     Start, Restart      Join
//! (absent) ───────▶ fetching ───────▶ preparing ───────▶ waiting ───────▶ starting ───────▶ joining ───────▶ settling ─▶ healthy
//!                                                        (for `requires`)     ▲                                 ▲            │
//!                                                                             └───────── unit failed ───────────┴─ failing ◀─┘
//! ```
//!
//! [`NodeFacts`] is what the node looks like, [`decide`] says which [`Action`]s are due and how far each component is,
//! and [`apply`] is what an action makes of the facts when it succeeds. Nothing that runs is restarted unless what its
//! process reads has changed, or its data is to be replaced: then it is stopped for that, once. A process that can read
//! again what has changed is told to (`ReloadUnit`).

mod agent;
mod apply;
mod decide;
mod facts;
mod offer;
mod probation;
mod recall;
#[cfg(test)]
mod tests;

pub use agent::{AgentDue, agent_due};
pub use apply::{apply, begin, joins};
pub use decide::{Decision, Progress, awaits_drain, decide, holds, runs};
pub use facts::{
    Action, Attempt, HeldFacts, NodeFacts, Restored, SetFacts, UnitFacts, UnitState, backoff, config_name,
    desired_set, set_digest, set_name, store_name, units_digest,
};
pub use offer::{Offer, judge_offer};
pub use probation::{Ill, Probation, Standing, changed, is_tried};
pub use recall::{keeps_former, recalled, way_back};
