//! What a change means, told before anything is touched: each difference between what was applied and what is desired has
//! a class, a reason, and how far it can be undone. Pure, and by data of the stack.
//!
//! ```text
//! lock file: Makeup as applied ─┐
//! stack, blueprint: Makeup now ─┼──▶ Difference { what, from, to, class, undo, reason } ──▶ Change, by component
//! observed, forecast: Holdings ─┘                       which nodes of which groups
//! ```
//!
//! What was applied is pinned in the lock file and not in the working folder, so that nothing dangerous looks harmless when
//! that is lost. A component that was begun to be changed keeps every makeup that some node may still have, until a run has
//! converged; a difference to any of them counts.

mod differences;
mod irreversible;
mod machines;
mod sites;

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::{Class, Stack, Undo};
use castrum_model::names::{ComponentName, GroupName, NodeName};
use serde::{Deserialize, Serialize};

use crate::lock::{Applied, Attribute, ClusterState, Makeup, StateChange};
pub use irreversible::to_back_up;
pub use machines::{
    MachineChange, Remade, ShrunkVolume, begin_decommissions, forget_deleted_nodes, is_as_wanted,
    replace_others, shrunk_volume,
};

/// One thing that is otherwise than it was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The attribute that differs.
    pub attribute: Attribute,
    /// How it was applied, if that can be said in a few words.
    pub from: Option<String>,
    /// How it shall be, likewise.
    pub to: Option<String>,
    /// What it takes.
    pub class: Class,
    /// How far it can be undone.
    pub undo: Undo,
    /// Why it is of this class.
    pub reason: String,
    /// What to do instead, where it is forbidden.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

/// What is otherwise of one component, and where.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The component.
    pub component: ComponentName,
    /// The nodes that were heard and hold it otherwise, by group. Empty if none of those that carry it was heard.
    pub nodes: BTreeMap<GroupName, BTreeSet<NodeName>>,
    /// The worst of the differences.
    pub class: Class,
    /// Likewise.
    pub undo: Undo,
    /// What is otherwise; the worst first.
    pub differences: Vec<Difference>,
}

/// What nodes hold of each component.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holdings {
    pub(crate) components: BTreeMap<ComponentName, Holding>,
    /// What is known of all others: nothing, and where some place could not be looked at, not even that.
    pub(crate) others: Holding,
}

/// What nodes hold of one component.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holding {
    /// The nodes that hold it otherwise than they shall.
    pub differing: BTreeMap<GroupName, BTreeSet<NodeName>>,
    /// How many of them are to have other certificates and keys, which its process reads.
    pub rekeyed: usize,
    /// How many nodes hold it as they shall.
    pub same: usize,
    /// How many nodes may hold it that were not heard, or that are not declared.
    pub unknown: usize,
}

impl Holding {
    /// Whether some node holds the component, or may hold it.
    pub fn may_be_held(&self) -> bool {
        !self.differing.is_empty() || self.same + self.unknown > 0
    }
}

impl Holdings {
    /// What nodes hold of one component.
    pub fn of_component(&self, name: &ComponentName) -> &Holding {
        self.components.get(name).unwrap_or(&self.others)
    }

    /// The components that one node holds otherwise than it shall.
    pub fn differing_on(&self, node: &NodeName) -> impl Iterator<Item = &ComponentName> {
        let differs = |holding: &Holding| holding.differing.values().any(|nodes| nodes.contains(node));
        self.components.iter().filter(move |(_, holding)| differs(holding)).map(|(name, _)| name)
    }
}

/// Compares what was applied with what shall be. In order of name; what is the same has no entry.
pub fn changes(
    applied: &Applied,
    stack: &Stack,
    wanted: &BTreeMap<ComponentName, Makeup>,
    holdings: &Holdings,
) -> Vec<Change> {
    let none = Vec::new();
    let names: BTreeSet<&ComponentName> = wanted.keys().chain(applied.keys()).collect();
    let change = |name: &ComponentName| {
        let (known, holding) = (applied.get(name).unwrap_or(&none), holdings.of_component(name));
        if !holding.may_be_held() {
            return None;
        }
        let (component, makeup) = (stack.components.get(name), wanted.get(name));
        let differences = match component.zip(makeup) {
            Some((component, wanted)) => {
                let differing = differences::Pair { name, component, templates: &stack.templates, wanted };
                differing.to_all(known, holding)
            }
            None => differences::removal(known),
        };
        Change::of(name, holding, differences)
    };
    names.into_iter().filter_map(change).collect()
}

impl Change {
    fn of(name: &ComponentName, holding: &Holding, mut differences: Vec<Difference>) -> Option<Self> {
        differences.sort_by_key(|difference| Reverse((difference.class, difference.undo)));
        let class = differences.iter().map(|difference| difference.class).max()?;
        let undo = differences.iter().map(|difference| difference.undo).max()?;
        Some(Self { component: name.clone(), nodes: holding.differing.clone(), class, undo, differences })
    }

    /// Those differences that are not to be.
    pub fn forbidden(&self) -> impl Iterator<Item = &Difference> {
        self.differences.iter().filter(|difference| difference.class == Class::Forbidden)
    }
}

/// Records the configurations that a run is about to roll out.
pub fn begin_rollout(
    state: &mut ClusterState,
    components: BTreeMap<ComponentName, Makeup>,
    holdings: &Holdings,
) {
    let applied = state.applied_components().keys();
    let undeployed = applied.filter(|name| !holdings.of_component(name).may_be_held()).cloned().collect();
    state.apply(StateChange::BeginRollout { components, undeployed });
}
