//! Explains configuration changes before they are applied. Each difference between the applied and the
//! desired configuration gets a class, a reason and a reversibility, based on rules in the stack.
//!
//! ```text
//! state file: applied config        ─┐
//! stack, blueprint: desired config  ─┼──▶ Difference ──▶ Change, per component
//! observed, forecast: deployed      ─┘
//! ```
//!
//! During a rollout, the state file keeps every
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
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::record::{AppliedConfig, AppliedConfigs, Attribute, ClusterState, StateChange};
use differences::ComponentComparison;
pub use irreversible::to_back_up;
pub use machines::{
    MachineChange, MachineDiff, ShrunkVolume, begin_decommissions, forget_deleted_nodes,
    matches_desired_spec, shrunk_volume, update_replacement_marks,
};

/// One difference between the applied and the desired configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Difference {
    pub attribute: Attribute,
    /// The applied value. `None` if there was none, or if the attribute has no printable value.
    pub from: Option<String>,
    /// The desired value. `None` if the attribute has no printable value, as for a config file.
    pub to: Option<String>,
    pub class: ChangeClass,
    pub reversibility: Reversibility,
    /// Why the change has this class.
    pub reason: String,
    /// What to do instead, if the change is forbidden.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl Difference {
    /// A reversible difference without values or hint.
    fn new(attribute: Attribute, class: ChangeClass, reason: impl Into<String>) -> Self {
        let reversibility = Reversibility::Reversible;
        let reason = reason.into();
        Self { attribute, from: None, to: None, class, reversibility, reason, hint: None }
    }

    fn with_values(self, from: impl Into<String>, to: impl Into<String>) -> Self {
        Self { from: Some(from.into()), to: Some(to.into()), ..self }
    }

    /// Sets `hint` if the change is forbidden, and clears it otherwise.
    fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: (self.class == ChangeClass::Forbidden).then(|| hint.into()), ..self }
    }
}

/// The differences of one component, and the nodes that they affect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Change {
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
    pub fn of_component(&self, name: &ComponentName) -> &ComponentDeployment {
        self.components.get(name).unwrap_or(&self.others)
    }

    /// The components that `node` runs with a configuration other than the desired one.
    pub fn differing_on(&self, node: &NodeName) -> impl Iterator<Item = &ComponentName> {
        let differs = |deployment: &ComponentDeployment| {
            deployment.differing.values().any(|nodes| nodes.contains(node))
        };
        self.components.iter().filter(move |(_, deployment)| differs(deployment)).map(|(name, _)| name)
    }
}

/// The components, by name, whose applied and desired configurations differ. Skips those that no node may
/// run, unless they are added to a running cluster.
pub fn changes(
    applied: &AppliedConfigs,
    stack: &Stack,
    desired: &BTreeMap<ComponentName, AppliedConfig>,
    deployed: &DeployedVersions,
) -> Vec<Change> {
    let names: BTreeSet<&ComponentName> = desired.keys().chain(applied.keys()).collect();
    let is_running = applied.keys().any(|name| deployed.of_component(name).may_be_deployed());

    let change = |name: &ComponentName| {
        let previous = applied.get(name).map_or(&[][..], Vec::as_slice);
        let deployment = deployed.of_component(name);
        let is_added = is_running
            && previous.is_empty()
            && deployment.differing.is_empty()
            && deployment.up_to_date == 0;
        if !is_added && !deployment.may_be_deployed() {
            return None;
        }

        let differences = match stack.components.get(name).zip(desired.get(name)) {
            Some(_) if is_added => vec![differences::addition()],
            Some((component, desired)) => {
                let comparison = ComponentComparison { name, component, stack, applied, desired };
                comparison.compare_all(previous, deployment)
            }
            None => {
                let is_disabled = stack.disabled.contains_key(name);
                Vec::from_iter(previous.last().map(|last| differences::removal(name, last, is_disabled)))
            }
        };

        let with_enabling_rule = |difference| differences::with_enabling_rule(difference, name, stack);
        let mut differences: Vec<_> = differences.into_iter().map(with_enabling_rule).collect();
        differences.sort_by_key(|difference| Reverse((difference.class, difference.reversibility)));

        Some(Change {
            component: name.clone(),
            nodes: deployment.differing.clone(),
            class: differences.first()?.class,
            reversibility: differences.iter().map(|difference| difference.reversibility).max()?,
            differences,
        })
    };

    names.into_iter().filter_map(change).collect()
}

impl Change {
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
