//! Makes the node a member of a component's cluster, and moves it over when that cluster is bootstrapped again.
//!
//! ```text
//! no member ──Join──▶ member ──new epoch──▶ Stop the dependents ──▶ Leave ──▶ Join ──▶ Start the dependents
//! ```
//! Dependents are stopped because they use resources of the old cluster, such as its networks.

use castrum_model::manifest::ComponentManifest;
use castrum_model::names::ComponentName;
use castrum_model::status::Phase;

use super::Decider;
use crate::facts::{Action, ComponentFacts, UnitState};

/// Whether the node needs to join the component's cluster.
pub(super) fn needs_join(component: &ComponentManifest, state: &ComponentFacts) -> bool {
    component.membership.is_some() && (!state.member || has_stale_membership(component, state))
}

/// Whether the node is, or may be, a member of a different epoch. The component itself reports only
/// membership, not the epoch.
fn has_stale_membership(component: &ComponentManifest, state: &ComponentFacts) -> bool {
    let mut epochs = state.member.then_some(state.epoch).into_iter().chain(state.joining);
    component.membership.as_ref().is_some_and(|desired| epochs.any(|epoch| epoch != desired.epoch))
}

impl Decider<'_> {
    /// Joins the component's cluster. A member of an earlier epoch leaves first.
    pub(super) fn join(&mut self, component: &ComponentManifest, state: &ComponentFacts, switched: bool) {
        let name = component.name.clone();
        let is_stale = has_stale_membership(component, state);
        if is_stale && switched && self.stop_dependents(&component.name) {
            return self.set_phase(
                &component.name,
                Phase::Joining,
                Some("stopping dependent components".to_owned()),
            );
        }
        let action =
            if is_stale { Action::Leave { component: name } } else { Action::Join { component: name } };
        let note = self.error_of(&action);
        if switched {
            self.schedule(action);
        }
        self.set_phase(&component.name, Phase::Joining, note);
    }

    /// Stops the dependents of a component. Returns whether any is still running.
    pub(super) fn stop_dependents(&mut self, dependency: &ComponentName) -> bool {
        let (manifest, facts) = (self.manifest, self.facts);
        let mut any_running = false;
        for dependent in manifest.dependents(dependency) {
            let has_unit = manifest.components.iter().any(|c| c.name == *dependent && c.unit.is_some());
            let Some(state) = facts.components.get(dependent).filter(|_| has_unit) else { continue };
            match state.unit.state {
                UnitState::Inactive | UnitState::Failed => {}
                UnitState::Active | UnitState::Activating => {
                    any_running = true;
                    self.schedule(Action::Stop { component: dependent.clone() });
                }
                UnitState::Deactivating | UnitState::Unknown => any_running = true,
            }
        }
        any_running
    }
}
