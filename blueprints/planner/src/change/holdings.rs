//! Which nodes hold a component otherwise than they shall: what they said, against the manifests that a forecast gives them, or
//! that they wait for.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, GroupName, NodeName};
use castrum_model::status::NodeStatus;

use crate::desired::Desired;
use crate::observed::Observed;
use crate::plan::{Action, Forecast, intended};

/// What nodes hold of each component.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Holdings {
    pub(super) components: BTreeMap<ComponentName, Holding>,
    /// What is known of all others: nothing, and where some place could not be looked at, not even that.
    pub(super) others: Holding,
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
    /// Compares what was heard with what a forecast would bring to each node, and where it brings nothing, with what the node waits
    /// for.
    pub fn of(desired: &Desired, observed: &Observed, forecast: &Forecast) -> Self {
        let heard = |name: &NodeName| Some(&observed.nodes.get(name)?.heard.as_ref()?.status);
        let steps = forecast.rounds.iter().flat_map(|round| &round.steps);
        let mut given: BTreeMap<&NodeName, &Manifest> = steps
            .filter_map(|step| match &step.action {
                Action::Publish { manifest, .. } => Some((&manifest.node, manifest.as_ref())),
                _ => None,
            })
            .collect();
        given.retain(|name, manifest| heard(name).is_some_and(|status| brings_others(manifest, status)));
        // Of whom nothing can be told here, nothing is known.
        let awaited = intended(desired, observed, |name| !given.contains_key(name)).unwrap_or_default();
        let blind = !observed.blind.is_empty();
        let others = Holding { unknown: usize::from(blind), ..Holding::default() };
        let mut held = Self { components: BTreeMap::new(), others };
        for (name, node) in desired.nodes.iter() {
            match (heard(name), given.get(name).copied().or_else(|| awaited.get(name))) {
                (Some(status), Some(manifest)) => held.compare((name, &node.group), status, manifest),
                (Some(status), None) => {
                    status.components.keys().for_each(|name| held.entry(name).unknown += 1);
                }
                (None, _) if blind || observed.resources.contains_key(&node.machine) => {
                    desired.carried[&node.role].iter().for_each(|name| held.entry(name).unknown += 1);
                }
                (None, _) => {}
            }
        }
        held.undeclared(desired, observed);
        held
    }

    /// Takes in what one node holds, and what it shall.
    fn compare(&mut self, (name, group): (&NodeName, &GroupName), status: &NodeStatus, manifest: &Manifest) {
        let other_keys =
            manifest.credentials.as_ref().map(|keys| &keys.digest) != status.credentials.as_ref();
        for (component, held) in &status.components {
            let (holding, wanted) = (self.entry(component), of_component(manifest, component));
            if wanted.is_some_and(|wanted| wanted.digest == held.applied) {
                holding.same += 1;
                continue;
            }
            let read = wanted.is_some_and(|wanted| wanted.credentials.is_some());
            holding.rekeyed += usize::from(other_keys && read);
            holding.differing.entry(group.clone()).or_default().insert(name.clone());
        }
    }

    /// Nodes that no blueprint declares any more, and that speak.
    fn undeclared(&mut self, desired: &Desired, observed: &Observed) {
        let others = observed.nodes.iter().filter(|(name, _)| !desired.nodes.contains_key(*name));
        let heard = others.filter_map(|(_, seen)| seen.heard.as_ref());
        let components = heard.flat_map(|heard| heard.status.components.keys());
        components.for_each(|component| self.entry(component).unknown += 1);
    }

    fn entry(&mut self, name: &ComponentName) -> &mut Holding {
        self.components.entry(name.clone()).or_insert_with(|| self.others.clone())
    }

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

/// Whether a manifest makes something otherwise of what a node runs.
fn brings_others(manifest: &Manifest, status: &NodeStatus) -> bool {
    let mut held = status.components.iter();
    held.any(|(name, held)| of_component(manifest, name).is_none_or(|wanted| wanted.digest != held.applied))
}

fn of_component<'a>(manifest: &'a Manifest, name: &ComponentName) -> Option<&'a ComponentManifest> {
    manifest.components.iter().map(AsRef::as_ref).find(|component| component.name == *name)
}
