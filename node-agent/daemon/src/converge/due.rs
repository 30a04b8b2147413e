//! Which checks are due, and which start of what processes each is about: results never outlive that.

use castrum_agent_core::{Decision, NodeFacts, runs};
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Digest};
use castrum_model::status::Phase;

use super::Converger;
use crate::checks::{Due, Invocations};

impl Converger {
    /// The checks of everything that runs and is a member; not of a process that is about to be replaced.
    pub(super) fn due_checks(
        &self,
        manifest: &Manifest,
        facts: &NodeFacts,
        decision: &Decision,
    ) -> Vec<(ComponentName, Due)> {
        let mut due = Vec::new();
        for component in &manifest.components {
            let name = &component.name;
            let Some(held) = facts.components.get(name) else { continue };
            let phase = decision.phases.get(name).map(|progress| progress.phase);
            let settling = matches!(phase, Some(Phase::Settling | Phase::Healthy | Phase::Failing));
            let asked =
                self.in_flight.iter().any(|action| action.starts() && action.component() == Some(name));
            if !settling || asked || !(component.unit.is_none() || runs(component, held)) {
                continue;
            }
            let invocations = self.invocations(manifest, component);
            due.extend(
                component.checks.iter().map(|check| {
                    (name.clone(), Due { check: check.clone(), invocations: invocations.clone() })
                }),
            );
        }
        due
    }

    /// Which start it is of a component's process, and of those that it stands on.
    pub(super) fn invocations(&self, manifest: &Manifest, component: &ComponentManifest) -> Invocations {
        let below = manifest.below(&component.name);
        let invocation = |name: &ComponentName| self.actor.systemd.snapshot(name).invocation;
        let mut all: Invocations = below.into_iter().map(|name| (name.clone(), invocation(name))).collect();
        // What is checked is as much another one after a reload.
        if let (false, Some(own)) = (component.reload.is_empty(), all.get_mut(&component.name)) {
            let entry = self.book.ledger().components.get(&component.name);
            let read = entry.and_then(|entry| entry.started.as_ref()).map(Digest::short);
            *own = own.take().map(|own| format!("{own} {}", read.unwrap_or_default()));
        }
        all
    }
}
