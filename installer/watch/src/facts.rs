//! The input of `decide`.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::maintenance::MaintenanceWindow;
use castrum_model::names::{GroupName, NodeName, ReleaseName, ResourcePath};
use castrum_model::resource::UnobservedSite;
use castrum_planner::desired::DesiredNode;
use castrum_planner::health::{ClusterHealth, RootCause};
use castrum_planner::plan::Plan;
use castrum_planner::record::{ClusterState, Patch, Pins};
use castrum_planner::software::SoftwarePlan;

use crate::action::Repair;
use crate::alert::Alert;
use crate::node::WatchedNode;
use crate::pass::Memory;

/// The result of an action, or its error. `None` until `decide` has asked for the action.
pub type Answer<T> = Option<Result<T, String>>;

/// The reboots that the nodes need for their security updates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reboots {
    #[default]
    None,
    Pending,
    /// A node has its turn.
    InProgress,
}

/// The result of a search for patch releases.
#[derive(Debug, Default)]
pub struct PatchSearch {
    /// In the order of installation.
    pub found: Vec<FoundPatch>,
    /// The sources that could not be read, and the releases that were not accepted.
    pub errors: BTreeSet<String>,
}

#[derive(Debug)]
pub struct FoundPatch {
    pub patch: Patch,
    /// The releases that use the image.
    pub releases: BTreeSet<ReleaseName>,
    /// The cluster's pins with the patch.
    pub pins: Pins,
}

/// Everything that one pass knows.
#[derive(Default)]
pub struct Facts {
    /// The declared nodes, sorted by name.
    pub nodes: Vec<WatchedNode>,
    /// The nodes that the groups with `autoscale` could add, and that have no machine.
    pub spare_nodes: BTreeMap<NodeName, DesiredNode>,
    pub scaled_groups: Vec<GroupName>,
    /// The namespace of each declared release.
    pub namespaces: BTreeMap<String, String>,
    /// Whether the stored inputs lack the chart of a release.
    pub lacks_charts: bool,
    /// When patch releases may be installed. `None` if the cluster gets none now.
    pub patch_window: Option<MaintenanceWindow>,
    pub reboots: Reboots,
    /// The state when the cluster was observed, with the timers and the budget.
    pub state: ClusterState,
    /// The memory when the pass began.
    pub memory: Memory,
    pub unobserved: Vec<UnobservedSite>,
    /// The forecast of a run that restores the applied blueprint.
    pub rounds: Vec<Plan>,
    /// The resources that such a run may delete, although `rounds` does not list that.
    pub blocked_removals: BTreeSet<ResourcePath>,
    /// Why nothing may change after the last `apply`, not even the state.
    pub obstacle: Option<Alert>,
    /// The root causes of the cluster's problems. They cover the API and the releases only together with `health`.
    pub causes: Vec<RootCause>,

    pub has_ended_earlier_runs: bool,
    pub health: Option<ClusterHealth>,
    /// The addition or the removal that the autoscaler finds due.
    pub scaling: Answer<Option<Repair>>,
    pub software: Answer<SoftwarePlan>,
    pub patches: Option<PatchSearch>,
    /// The nodes that this pass has failed to reboot, with the error. There is none if the provider cannot reboot machines.
    pub failed_reboots: BTreeMap<NodeName, Option<String>>,
}
