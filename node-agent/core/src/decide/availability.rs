//! Cordon and drain: the node asks a master to set its availability in each component that runs workload.
//!
//! ```text
//!         the manifest changes              a master has set it             no task is left
//! active ──────────────────────▶ requested ─────────────────────▶ cordoned, or draining ─────────────▶ drained
//! ```
//!
//! The node repeats its request if the outcome of the last one is unknown, or if tasks still run after a
//! drain was granted.

use castrum_model::availability::{Availability, AvailabilityStatus};
use castrum_model::manifest::ComponentManifest;
use castrum_model::names::Role;

use super::Decider;
use crate::Action;

impl Decider<'_> {
    pub(super) fn reconcile_availability(&mut self, desired: Availability) {
        let manifest = self.manifest;
        // Skip masters: they run no workload, so there is nothing to cordon or drain.
        if manifest.role == Role::Master {
            return;
        }
        let mut status = AvailabilityStatus { desired, reached: true, workload: None, note: None };
        for component in manifest.components.iter().filter(|component| component.availability.is_some()) {
            self.reconcile_component_availability(component, &mut status);
        }
        if !(desired.is_active() && status.reached) {
            self.decision.availability = Some(status);
        }
    }

    fn reconcile_component_availability(
        &mut self,
        component: &ComponentManifest,
        status: &mut AvailabilityStatus,
    ) {
        let (name, desired) = (&component.name, status.desired);
        let Some(state) = self.facts.components.get(name).filter(|state| state.member) else {
            if !desired.is_active() {
                (status.reached, status.note) =
                    (false, Some(format!("the node is not a member of {name} yet")));
            }
            return;
        };
        let drained = desired == Availability::Drained;
        if drained {
            status.workload =
                status.workload.into_iter().chain(state.workload).reduce(|total, count| total + count);
        }
        let is_confirmed = state.availability_request.confirms(desired);
        // Also ask again if a drained node has tasks: an operator may have reactivated it outside Castrum.
        if !is_confirmed || (drained && state.workload.is_some_and(|count| count > 0)) {
            let action = Action::SetAvailability { component: name.clone(), desired };
            status.note = status.note.take().or_else(|| self.error_of(&action));
            self.schedule(action);
        }
        status.reached &= is_confirmed && (!drained || state.workload == Some(0));
    }
}

#[cfg(test)]
mod tests;
