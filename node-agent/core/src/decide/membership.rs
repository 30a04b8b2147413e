//! Makes the node a member of a component's cluster, and moves it over when that cluster is bootstrapped again.
//!
//! ```text
//! no member ──Join──▶ member ──new epoch──▶ Stop the dependents ──▶ Leave ──▶ Join ──▶ Start the dependents
//! ```
//! Dependents are stopped because they use resources of the old cluster, such as its networks.

use castrum_model::manifest::ComponentManifest;
use castrum_model::names::ComponentName;
use castrum_model::planted;
use castrum_model::status::Phase;

use super::Round;
use crate::facts::{Action, HeldFacts, UnitState};

/// Whether the node is to become a member of what a component is for.
pub(super) fn is_due(component: &ComponentManifest, held: &HeldFacts) -> bool {
    let again = planted!(JoinsAgain) && held.checks.is_empty() && held.settled.is_some();
    component.membership.is_some() && (!held.member || again || is_left_behind(component, held))
}

/// Whether it has, or may have, a part in another founding. A component tells that it is a member, and not of which.
fn is_left_behind(component: &ComponentManifest, held: &HeldFacts) -> bool {
    let mut parts = held.member.then_some(held.founding).into_iter().chain(held.joining);
    component.membership.as_ref().is_some_and(|wanted| parts.any(|founding| founding != wanted.founding))
}

impl Round<'_> {
    /// Makes the node a member; what it is one of by an earlier founding is left first.
    pub(super) fn join(&mut self, component: &ComponentManifest, held: &HeldFacts, current: bool) {
        let name = component.name.clone();
        let left_behind = is_left_behind(component, held);
        if left_behind && current && self.clears(&component.name) {
            return self.say(
                &component.name,
                Phase::Joining,
                Some("what stands on it is stopped".to_owned()),
            );
        }
        let action =
            if left_behind { Action::Leave { component: name } } else { Action::Join { component: name } };
        let note = self.error_of(&action);
        if current {
            self.want(action);
        }
        self.say(&component.name, Phase::Joining, note);
    }

    /// Stops what stands on a component. True as long as something of it runs.
    pub(super) fn clears(&mut self, below: &ComponentName) -> bool {
        let (manifest, facts) = (self.manifest, self.facts);
        let mut runs = false;
        for above in manifest.standing_on(below) {
            let has_unit = manifest.components.iter().any(|c| c.name == *above && c.unit.is_some());
            let Some(held) = facts.components.get(above).filter(|_| has_unit) else { continue };
            match held.unit.state {
                UnitState::Inactive | UnitState::Failed => {}
                UnitState::Active | UnitState::Activating => {
                    runs = true;
                    self.want(Action::Stop { component: above.clone() });
                }
                UnitState::Deactivating | UnitState::Unknown => runs = true,
            }
        }
        runs
    }
}
