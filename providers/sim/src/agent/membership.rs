//! The effect of a node's join, restore, leave and member change on the clusters that it belongs to.

use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Role};

use super::Scene;
use crate::audit::{Happened, Joining};
use crate::quorum::{Bench, Member};

impl Scene<'_> {
    /// A master is a member of what has no membership of its own as soon as it runs that.
    pub(super) fn sits(
        &mut self,
        manifest: &Manifest,
        component: &ComponentName,
        change: impl FnOnce(&mut Bench, Member),
    ) {
        let of = manifest.components.iter().find(|c| c.name == *component);
        let address = self.place.address_of(&self.node.machine);
        if let (Role::Master, Some(None), Some(address)) =
            (self.node.role, of.map(|c| c.membership.as_ref()), address)
        {
            let bench = self.around.benches.entry(component.clone()).or_default();
            change(bench, (self.name.clone(), address));
        }
    }

    /// What has a membership begins anew on this node: nobody else is a member of what it is now.
    pub(super) fn restored(&mut self, component: &ComponentName) {
        let manifest = self.node.core.manifest();
        let of = manifest.and_then(|m| m.components.iter().find(|c| c.name == *component));
        if of.is_some_and(|component| component.membership.is_some()) {
            // The backup is older than all that stood on it.
            let above = manifest.iter().flat_map(|manifest| manifest.founded_on(component));
            for gone in above.chain([component]) {
                self.around.members.remove(gone);
                self.around.founders.remove(gone);
            }
            self.joined(component);
        }
    }

    pub(super) fn joined(&mut self, component: &ComponentName) {
        let manifest = self.node.core.manifest();
        let of = manifest.and_then(|m| m.components.iter().find(|c| c.name == *component));
        // What was begun by a manifest before this one had the founder that there is, which this one may not know.
        let through = |c: &ComponentManifest| {
            c.membership.as_ref().is_some_and(|m| m.facts_from.is_some() || m.calls.is_empty())
        };
        let joined = of.map_or_else(|| self.around.founders.contains_key(component), |c| through(c));
        let how = if joined { Joining::Joined } else { Joining::Founded };
        // Within something that all are members of, whoever founds it once more finds it there.
        let within = manifest.is_some_and(|manifest| {
            let mut below = manifest.components.iter().filter(|below| below.membership.is_some());
            below.any(|below| manifest.founded_on(&below.name).any(|above| above == component))
        });
        if how == Joining::Founded {
            let founders = self.around.founders.entry(component.clone()).or_default();
            // Whoever is asked twice while it founds finds there what it has founded.
            if (!within || founders.is_empty()) && !founders.contains(self.name) {
                founders.push(self.name.clone());
            }
        }
        if !self.node.trouble.unreachable {
            self.around.members.entry(component.clone()).or_default().insert(self.name.clone());
        }
        self.note(|| Happened::Joined(component.clone(), how));
    }

    /// The node leaves a component's cluster, and every cluster inside it.
    pub(super) fn left(&mut self, component: &ComponentName) {
        self.around.members.entry(component.clone()).or_default().remove(self.name);
        for nested in
            self.node.core.manifest().into_iter().flat_map(|manifest| manifest.founded_on(component))
        {
            self.around.members.entry(nested.clone()).or_default().remove(self.name);
            self.around.founders.entry(nested.clone()).or_default().retain(|node| node != self.name);
        }
    }

    /// The node has done what it was asked for.
    pub(super) fn seated(&mut self, manifest: &Manifest, component: &ComponentName) {
        if let Some(order) = manifest.orders.get(component).cloned() {
            if let Some(bench) = self.around.benches.get_mut(component) {
                bench.change(&order);
            }
            self.note(|| Happened::Seated(component.clone(), order.what, order.node, order.address));
        }
    }
}
