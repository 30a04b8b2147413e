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
mod holdings;
mod irreversible;
mod machines;
mod makeup;
mod pins;

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::{Class, Stack, Undo};
use castrum_model::names::{ComponentName, GroupName, NodeName};
use serde::{Deserialize, Serialize};

pub use holdings::{Holding, Holdings};
pub use irreversible::{Irreversible, to_back_up};
pub use machines::{MachineChange, MachineMakeup, Machines, Remade, is_as_wanted, machines, replace_others};
pub(crate) use makeup::left_for_good;
pub use makeup::{Makeup, makeups};
pub use pins::{BackError, taken_back, upgraded};

/// Every makeup that some node may have, by component; the newest last.
pub type Applied = BTreeMap<ComponentName, Vec<Makeup>>;

/// One thing that is otherwise than it was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// What, as in `setting quotaBytes` or `version of etcd-server`.
    pub what: String,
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

/// Compares what was applied with what shall be. In order of name; what is the same has no entry.
pub fn changes(
    applied: &Applied,
    (stack, wanted): (&Stack, &BTreeMap<ComponentName, Makeup>),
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

/// Takes in what is about to be applied: what was before stays known until [`settled`].
pub fn begun(applied: &mut Applied, wanted: &BTreeMap<ComponentName, Makeup>, holdings: &Holdings) {
    // What no node can hold any more means nothing for the next change.
    applied.retain(|name, _| holdings.of_component(name).may_be_held());
    for (name, makeup) in wanted {
        let known = applied.entry(name.clone()).or_default();
        known.retain(|held| held != makeup);
        known.push(makeup.clone());
    }
}

/// Takes in that every node has taken up what was applied. Whether anything was known beside that.
pub fn settled(applied: &mut Applied, wanted: &BTreeMap<ComponentName, Makeup>) -> bool {
    let only = wanted.iter().map(|(name, makeup)| (name.clone(), vec![makeup.clone()])).collect();
    let news = *applied != only;
    *applied = only;
    news
}
