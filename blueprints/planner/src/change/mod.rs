//! Explains configuration changes before they are applied. Each difference between the applied and the
//! desired configuration gets a class, a reason and a reversibility, based on rules in the stack.
//!
//! ```text
//! lock file: applied config         ─┐
//! stack, blueprint: desired config  ─┼──▶ Difference ──▶ Change, per component
//! observed, forecast: deployed      ─┘
//! ```
//!
//! The applied configuration is stored in the lock file, not in the working directory, so that losing the
//! directory cannot make a dangerous change look harmless. During a rollout, the lock file keeps every
//! configuration that a node may still run until a run converges. A difference from any of them counts.

mod differences;
mod irreversible;
mod machines;
mod sites;

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::{ChangeClass, Reversibility, Stack};
use castrum_model::names::{ComponentName, GroupName, NodeName};
use serde::{Deserialize, Serialize};

use crate::lock::{AppliedConfig, AppliedConfigs, Attribute, ClusterState, StateChange};
pub use irreversible::to_back_up;
pub use machines::{
    MachineChange, MachineDiff, ShrunkVolume, begin_decommissions, forget_deleted_nodes,
    matches_desired_spec, shrunk_volume, update_replacement_marks,
};

/// One difference between the applied and the desired configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The attribute that differs.
    pub attribute: Attribute,
    /// The applied value, if it is short enough to show.
    pub from: Option<String>,
    /// The desired value, if it is short enough to show.
    pub to: Option<String>,
    /// How disruptive the change is.
    pub class: ChangeClass,
    /// Whether the change can be undone.
    pub reversibility: Reversibility,
    /// Why the change has this class.
    pub reason: String,
    /// What to do instead, if the change is forbidden.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// The differences of one component, and the nodes that they affect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The component.
    pub component: ComponentName,
    /// The reachable nodes that run a different configuration, by group. Empty if no node that runs the
    /// component is reachable.
    pub nodes: BTreeMap<GroupName, BTreeSet<NodeName>>,
    /// The most disruptive class among the differences.
    pub class: ChangeClass,
    /// The worst reversibility among the differences.
    pub reversibility: Reversibility,
    /// The differences, most disruptive first.
    pub differences: Vec<Difference>,
}

/// Which nodes run the desired configuration of each component.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeployedVersions {
    pub(crate) components: BTreeMap<ComponentName, ComponentDeployment>,
    /// The default for components without an entry. It counts one unknown node if a site could not be
    /// observed.
    pub(crate) others: ComponentDeployment,
}

/// Which nodes run the desired configuration of one component.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ComponentDeployment {
    /// The nodes that run a configuration other than the desired one.
    pub differing: BTreeMap<GroupName, BTreeSet<NodeName>>,
    /// How many of the differing nodes get new certificates and keys that the component reads.
    pub rekeyed: usize,
    /// How many nodes run the desired configuration.
    pub up_to_date: usize,
    /// How many unreachable or undeclared nodes may run the component.
    pub unknown: usize,
}

impl ComponentDeployment {
    /// Whether any node runs the component or may run it.
    pub fn may_be_deployed(&self) -> bool {
        !self.differing.is_empty() || self.up_to_date + self.unknown > 0
    }
}

impl DeployedVersions {
    /// The deployment of one component.
    pub fn of_component(&self, name: &ComponentName) -> &ComponentDeployment {
        self.components.get(name).unwrap_or(&self.others)
    }

    /// The components for which `node` does not run the desired configuration.
    pub fn differing_on(&self, node: &NodeName) -> impl Iterator<Item = &ComponentName> {
        let differs = |deployment: &ComponentDeployment| {
            deployment.differing.values().any(|nodes| nodes.contains(node))
        };
        self.components.iter().filter(move |(_, deployment)| differs(deployment)).map(|(name, _)| name)
    }
}

/// Compares the applied with the desired configurations. Returns the changed components in order of name.
pub fn changes(
    applied: &AppliedConfigs,
    stack: &Stack,
    desired: &BTreeMap<ComponentName, AppliedConfig>,
    deployed: &DeployedVersions,
) -> Vec<Change> {
    let none = Vec::new();
    let names: BTreeSet<&ComponentName> = desired.keys().chain(applied.keys()).collect();
    let change = |name: &ComponentName| {
        let (previous, deployment) = (applied.get(name).unwrap_or(&none), deployed.of_component(name));
        if !deployment.may_be_deployed() {
            return None;
        }
        let (component, config) = (stack.components.get(name), desired.get(name));
        let differences = match component.zip(config) {
            Some((component, desired)) => {
                let differing = differences::ComponentComparison {
                    name,
                    component,
                    templates: &stack.templates,
                    desired,
                };
                differing.compare_all(previous, deployment)
            }
            None => differences::removal(previous),
        };
        Change::new(name, deployment, differences)
    };
    names.into_iter().filter_map(change).collect()
}

impl Change {
    fn new(
        name: &ComponentName,
        deployment: &ComponentDeployment,
        mut differences: Vec<Difference>,
    ) -> Option<Self> {
        differences.sort_by_key(|difference| Reverse((difference.class, difference.reversibility)));
        let class = differences.iter().map(|difference| difference.class).max()?;
        let undo = differences.iter().map(|difference| difference.reversibility).max()?;
        Some(Self {
            component: name.clone(),
            nodes: deployment.differing.clone(),
            class,
            reversibility: undo,
            differences,
        })
    }

    /// The forbidden differences.
    pub fn forbidden(&self) -> impl Iterator<Item = &Difference> {
        self.differences.iter().filter(|difference| difference.class == ChangeClass::Forbidden)
    }
}

/// Records the configurations that a run is about to roll out.
pub fn begin_rollout(
    state: &mut ClusterState,
    components: BTreeMap<ComponentName, AppliedConfig>,
    deployed: &DeployedVersions,
) {
    let applied = state.applied_components().keys();
    let undeployed = applied.filter(|name| !deployed.of_component(name).may_be_deployed()).cloned().collect();
    state.apply(StateChange::BeginRollout { components, undeployed });
}
