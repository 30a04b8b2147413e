//! The reconcile loop: observe, plan, execute the steps that are ready, and repeat.
//!
//! ```text
//!            ┌───────── a step finished, a node reported, or a deadline passed ─────────┐
//!            ▼                                                                          │
//! observe ─▶ plan ─▶ start each step that is not running ─▶ wait for the first event ───┘
//!              │
//!              └─ no steps and no waits ─▶ observe again ─▶ still none: the run ends
//! ```
//!
//! The planner makes all decisions; this module only executes them. Failed steps are retried only here.

mod contention;
pub(crate) mod converge;
mod destroy;
pub(crate) mod endpoint;
pub(crate) mod engine;
pub(crate) mod evacuation;
pub(crate) mod execute;
mod hook;
pub(crate) mod noop;
mod observe;
mod progress;
pub(crate) mod project;
pub(crate) mod provider_guard;
mod rate_limit;
mod recover;
mod retry;
pub(crate) mod sites;
mod watch;
