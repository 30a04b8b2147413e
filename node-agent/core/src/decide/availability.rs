//! Cordon and drain: the node asks a master to set its availability in each component that runs workload.
//!
//! ```text
//!         the manifest changes              a master has set it             no workload is left
//! active ──────────────────────▶ requested ─────────────────────▶ cordoned, or draining ─────────────▶ drained
//! ```
//!
//! The node repeats its request if the outcome of the last one is unknown. The answer to a drain request counts
//! the remaining workloads, so the node also repeats that request until none is left.

use castrum_model::availability::{Availability, AvailabilityStatus};
use castrum_model::manifest::ComponentManifest;

use super::Decider;
use crate::Action;

impl Decider<'_> {
    pub(super) fn reconcile_availability(&mut self, desired: Availability) {
        let manifest = self.manifest;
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
        let name = &component.name;
        let desired = status.desired;
        let Some(state) = self.facts.components.get(name) else {
            if !desired.is_active() {
                status.reached = false;
                status.note = Some(format!("{name} is not installed yet"));
            }
            return;
        };

        let drained = desired == Availability::Drained;
        if drained && let Some(count) = state.workload {
            *status.workload.get_or_insert(0) += count;
        }

        let is_confirmed = state.availability_request.confirms(desired);
        // A drained node counts again from time to time: an operator may have reactivated it outside Castrum.
        if !is_confirmed || (drained && (state.workload != Some(0) || state.recount_workload)) {
            let action = Action::SetAvailability { component: name.clone(), desired };
            let blocker = if drained { state.drain_blocker.clone() } else { None };
            status.note = status.note.take().or_else(|| self.facts.error_of(&action)).or(blocker);
            self.schedule(action);
        }

        status.reached &= is_confirmed && (!drained || state.workload == Some(0));
    }
}

#[cfg(test)]
mod tests;
