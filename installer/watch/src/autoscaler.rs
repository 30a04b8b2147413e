//! Decides which nodes to add for unschedulable pods, and which nodes are not needed.
//!
//! The rules and annotations are those of upstream's Cluster Autoscaler, with its defaults:
//! <https://github.com/kubernetes/autoscaler/blob/master/cluster-autoscaler/FAQ.md>.

mod attempts;
mod decision;
mod pods;
mod scale_down;
mod scale_up;
mod simulation;
#[cfg(test)]
mod tests;
mod trim;
mod types;

pub use attempts::Attempts;
pub use decision::{decide, due_change};
pub use pods::is_unschedulable;
pub use trim::{trim_daemon_set, trim_pod};
pub use types::{Decision, Group, Member, Objects};
