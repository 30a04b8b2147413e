//! The actions that `decide` can ask of the engine.

use std::collections::BTreeMap;

use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::record::{ClusterState, PatchRun, Pins, StateChange};

/// The next step of a pass. Each `Observe` action fills in a part of the facts that is too costly to gather in advance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Ends the additions and removals that earlier runs have left unfinished.
    EndEarlierRuns,
    /// Asks Kubernetes about the nodes that are down.
    ObserveReadiness,
    /// Reads the Nodes, the releases, and the volumes of the nodes that are down. With `may_taint`, first marks the Nodes of
    /// stopped machines as out of service.
    ObserveHealth { may_taint: bool },
    /// Reads the pods, and runs the autoscaler. Without `may_remove`, no node counts as unneeded.
    ObserveDemand { may_remove: bool },
    /// Plans the releases.
    ObserveSoftware,
    /// Asks the mirrors and upstream for patch releases.
    ObservePatches,
    /// Takes a backup, and runs [`Repair::BeginPatch`] with the target's `pins`. Ends the pass.
    BeginPatch { run: Box<PatchRun>, pins: Box<Pins> },
    /// Ends the pass if it succeeds.
    Reboot(NodeName),
    /// Ends the pass.
    Run(Repair),
}

/// The work for one run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Repair {
    /// Takes the planner's steps. With other `stopped` nodes, it is another repair, which earlier failures do not delay.
    Platform { stopped: Vec<NodeName> },
    /// Repairs the releases.
    Software,
    /// Gives the node a new machine.
    Replace(NodeName),
    /// Gives the places of reclaimed nodes to their `successors` in other zones.
    Relocate { successors: BTreeMap<NodeName, NodeName> },
    /// Restores the claims that a replacement has left without a volume.
    Restore,
    /// Adds spare nodes for unschedulable pods.
    AddNodes(Vec<NodeName>),
    /// Removes nodes that are no longer needed.
    RemoveNodes(Vec<NodeName>),
    /// Rolls out a patch release.
    BeginPatch,
    /// Continues the rollout of a patch release, or its rollback.
    FinishPatch,
}

impl Repair {
    pub fn is_patch(&self) -> bool {
        matches!(self, Self::BeginPatch | Self::FinishPatch)
    }

    /// The sentence for a completed repair that has `created` machines in place of lost ones.
    pub fn describe(&self, created: &[NodeName]) -> String {
        match self {
            Self::Software => "repaired the software".to_owned(),
            Self::Restore => "restored the lost volumes".to_owned(),
            Self::AddNodes(nodes) => format!("added {} for unschedulable pods", nodes.join(", ")),
            Self::RemoveNodes(nodes) => format!("removed the unneeded {}", nodes.join(", ")),
            Self::Relocate { successors } => {
                let pairs = successors.iter().map(|(node, successor)| format!("{node} with {successor}"));
                format!("replaced {} in another zone", pairs.collect::<Vec<_>>().join(", "))
            }
            _ if created.is_empty() => "repaired the cluster".to_owned(),
            _ => format!("replaced {}", created.join(", ")),
        }
    }

    /// The change to the state from which the planner derives the steps of the repair.
    pub fn state_change(&self, state: &ClusterState, now: Timestamp) -> Option<StateChange> {
        let mut scaling = state.scaling().clone();
        match self {
            Self::Platform { .. } | Self::Software | Self::Restore | Self::BeginPatch | Self::FinishPatch => {
                return None;
            }
            Self::Replace(node) => {
                return Some(StateChange::MarkForReplacement { node: node.clone(), requested: true });
            }
            Self::Relocate { successors } => {
                for (node, successor) in successors {
                    scaling.substitute(node, successor, now);
                }
            }
            Self::AddNodes(nodes) => nodes.iter().for_each(|node| scaling.add(node)),
            Self::RemoveNodes(nodes) => nodes.iter().for_each(|node| scaling.remove(node, now)),
        }
        Some(StateChange::SetScaling(scaling))
    }
}
