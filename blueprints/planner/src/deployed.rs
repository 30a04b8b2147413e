//! Finds the nodes whose deployed components differ from the desired ones.

use std::collections::BTreeMap;

use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, GroupName, NodeName};
use castrum_model::status::NodeStatus;

use crate::change::{Holding, Holdings};
use crate::desired::Desired;
use crate::observed::Observed;
use crate::plan::{Action, Forecast};
use crate::rollout::manifests::intended;

/// Compares the status of each node with the manifest that `forecast` publishes to it. If the forecast publishes none, the
/// status is compared with the manifest that the node is waiting for.
pub fn compare(desired: &Desired, observed: &Observed, forecast: &Forecast) -> Holdings {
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
    let mut held = Holdings { components: BTreeMap::new(), others };
    for (name, node) in desired.nodes.iter() {
        match (heard(name), given.get(name).copied().or_else(|| awaited.get(name))) {
            (Some(status), Some(manifest)) => held.add_node(name, &node.group, status, manifest),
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

impl Holdings {
    /// Takes in what one node holds, and what it shall.
    fn add_node(&mut self, name: &NodeName, group: &GroupName, status: &NodeStatus, manifest: &Manifest) {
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
}

/// Whether a manifest makes something otherwise of what a node runs.
fn brings_others(manifest: &Manifest, status: &NodeStatus) -> bool {
    let mut held = status.components.iter();
    held.any(|(name, held)| of_component(manifest, name).is_none_or(|wanted| wanted.digest != held.applied))
}

fn of_component<'a>(manifest: &'a Manifest, name: &ComponentName) -> Option<&'a ComponentManifest> {
    manifest.components.iter().map(AsRef::as_ref).find(|component| component.name == *name)
}
