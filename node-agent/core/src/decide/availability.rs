//! Cordon and drain: the node asks a master to set its availability in each component that runs workload.
//!
//! ```text
//!         the manifest wants it         a master has set it            no task runs here any more
//! active ──────────────────────▶ asked ─────────────────────▶ cordoned, or draining ─────────────▶ drained
//! ```
//! The node asks again if the outcome of its last request is unknown, or if tasks still run although it is drained.

use castrum_model::availability::{Availability, AvailabilityStatus};
use castrum_model::manifest::ComponentManifest;
use castrum_model::names::Role;

use super::Round;
use crate::{Action, HeldFacts};

impl Round<'_> {
    pub(super) fn attend(&mut self, want: Availability) {
        let manifest = self.manifest;
        // Masters take no workload in the first place.
        if manifest.role == Role::Master {
            return;
        }
        let mut said = AvailabilityStatus { want, reached: true, workload: None, note: None };
        for component in manifest.components.iter().filter(|component| component.availability.is_some()) {
            self.attend_to(component, &mut said);
        }
        if !(want.is_active() && said.reached) {
            self.decision.availability = Some(said);
        }
    }

    fn attend_to(&mut self, component: &ComponentManifest, said: &mut AvailabilityStatus) {
        let (name, want) = (&component.name, said.want);
        let Some(held) = self.facts.components.get(name).filter(|held| held.member) else {
            if !want.is_active() {
                (said.reached, said.note) = (false, Some(format!("it is not a member of {name} yet")));
            }
            return;
        };
        let drained = want == Availability::Drained;
        if drained {
            said.workload = match (said.workload, held.workload) {
                (None, count) | (count, None) => count,
                (Some(one), Some(other)) => Some(one + other),
            };
        }
        if !held.asked.is(want) || (drained && is_busy(held)) {
            let action = Action::Ask { component: name.clone(), want };
            said.note = said.note.take().or_else(|| self.error_of(&action));
            self.want(action);
        }
        said.reached &= held.asked.is(want) && (!drained || held.workload == Some(0));
    }
}

/// Whether workload runs here; where none should, somebody may have made the node active again.
fn is_busy(held: &HeldFacts) -> bool {
    held.workload.is_some_and(|count| count > 0)
}

#[cfg(test)]
mod tests;
