//! Drains a node before a change restarts a component that its workloads depend on, and reactivates the node once
//! those components are healthy.
//!
//! ```text
//!         the new files are ready             no workload is left                    components are healthy
//! active ─────────────────────────▶ draining ─────────────────▶ drained, restarting ────────────────────────▶ active
//!    ▲                                 │ drain timeout                  │ unhealthy
//!    └──────────── rollback ◀──────────┴────────────────────────────────┘
//! ```
//!
//! The node does this by itself, so an interrupted CLI run leaves no node drained. An operator's cordon or
//! drain stays afterwards. Only a baking change waits for a drain, because only a bake has a timeout.

use std::cell::LazyCell;

use castrum_model::availability::Availability;
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{Digest, Role};
use castrum_model::status::Phase;

use super::Decider;
use crate::facts::{NodeFacts, UnitState, is_release_of, units_digest};

impl Decider<'_> {
    /// The availability that the node should have now: the manifest's, or `Drained` from before a change
    /// restarts a process that workloads need until those components are healthy again.
    pub(super) fn effective_availability(&self, prepared: bool) -> Availability {
        let desired = self.manifest.availability;
        if !drains_before_changes(self.manifest) || desired == Availability::Drained {
            return desired;
        }
        let is_drained = |component: &&ComponentManifest| {
            let state = self.facts.components.get(&component.name);
            state.is_some_and(|state| state.availability_request.confirms(Availability::Drained))
        };
        let unhealthy = |component: &ComponentManifest| {
            self.decision.phase(&component.name).is_some_and(|phase| phase != Phase::Healthy)
        };
        let restarts = prepared && restarts_workload(self.manifest, self.facts, |_| true);
        let mut drained = with_workload(self.manifest).filter(is_drained);
        let stays_drained = drained.any(|component| {
            let listed = component.availability.iter().flat_map(|scripts| &scripts.uncordon_after);
            let listed = listed.filter_map(|name| self.manifest.component(name));
            with_dependencies(self.manifest, component).chain(listed).any(unhealthy)
        });
        if restarts || stays_drained { Availability::Drained } else { desired }
    }
}

/// Whether the baking change would restart a process that workloads need, and the node is not drained yet.
pub fn awaits_drain(manifest: &Manifest, facts: &NodeFacts) -> bool {
    let is_drained = |component: &ComponentManifest| {
        facts.components.get(&component.name).is_none_or(|state| {
            state.availability_request.confirms(Availability::Drained) && state.workload == Some(0)
        })
    };
    // After the release is activated, only components that read the node's own certificate still wait, because
    // its change activates no release. A change of secret files does.
    let switched = LazyCell::new(|| {
        facts.active.as_ref().is_some_and(|release| is_release_of(manifest, release))
            && facts.units_loaded.as_ref() == Some(&units_digest(manifest))
    });
    let waits = |component: &ComponentManifest| {
        !*switched || (component.credentials.is_some() && component.secrets.is_none())
    };
    drains_before_changes(manifest)
        && manifest.availability != Availability::Drained
        && restarts_workload(manifest, facts, waits)
        && !with_workload(manifest).all(is_drained)
}

/// Masters restart without a drain, because there may be no other node for their workloads.
fn drains_before_changes(manifest: &Manifest) -> bool {
    manifest.role != Role::Master && manifest.bake.as_ref().is_some_and(|policy| policy.drain_timeout > 0)
}

/// The components that support cordon and drain.
fn with_workload(manifest: &Manifest) -> impl Iterator<Item = &ComponentManifest> {
    manifest.components.iter().map(AsRef::as_ref).filter(|component| component.availability.is_some())
}

/// Returns `component` and its transitive dependencies.
fn with_dependencies<'a>(
    manifest: &'a Manifest,
    component: &'a ComponentManifest,
) -> impl Iterator<Item = &'a ComponentManifest> {
    let names = manifest.with_dependencies(&component.name);
    manifest.components.iter().map(AsRef::as_ref).filter(move |c| names.contains(&c.name))
}

/// Whether the baking change still has to restart a running process that the node's workloads depend on. Only
/// components that match `filter` are considered.
fn restarts_workload(
    manifest: &Manifest,
    facts: &NodeFacts,
    filter: impl Fn(&ComponentManifest) -> bool,
) -> bool {
    let restarts = |component: &ComponentManifest| {
        let is_outdated = |started: &Digest| *started != component.process_digest();
        component.unit.is_some()
            && filter(component)
            && facts.components.get(&component.name).is_some_and(|state| {
                state.unit.state == UnitState::Active
                    && state.unit.started_with.as_ref().is_some_and(is_outdated)
            })
    };
    facts.baking
        && with_workload(manifest)
            .filter(|component| facts.components.contains_key(&component.name))
            .any(|component| with_dependencies(manifest, component).any(restarts))
}
