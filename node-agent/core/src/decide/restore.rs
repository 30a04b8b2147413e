//! Restores a component's data from a snapshot. The process is stopped first and started again afterwards.
//!
//! ```text
//! snapshot missing ──Fetch──▶ running ──Stop──▶ stopped ──Restore──▶ restored (saved in the node state) ──Start──▶ ...
//! ```
//!
//! A component without a process is restored while its dependencies keep running. The node that restores it
//! becomes a member of its cluster.

use castrum_model::manifest::{Blob, ComponentManifest, RestoreManifest};
use castrum_model::status::Phase;

use super::Decider;
use crate::facts::{Action, ComponentFacts, UnitState};

/// The restore that the manifest requests, unless it has completed.
pub(super) fn pending_restore<'a>(
    component: &'a ComponentManifest,
    state: &ComponentFacts,
) -> Option<&'a RestoreManifest> {
    let restored = state.restored.as_ref().map(|restored| &restored.id);
    component.restore.as_ref().filter(|restore| restored != Some(&restore.id))
}

impl Decider<'_> {
    /// The snapshot that the component needs and the node does not have.
    pub(super) fn missing_snapshot<'a>(&self, component: &'a ComponentManifest) -> Option<&'a Blob> {
        let not_installed = ComponentFacts::default();
        let state = self.facts.components.get(&component.name).unwrap_or(&not_installed);
        let restore = pending_restore(component, state)?;
        Some(&restore.snapshot).filter(|snapshot| !self.facts.blobs.contains(&snapshot.digest))
    }

    /// Stops the component and restores its data.
    pub(super) fn restore(
        &mut self,
        component: &ComponentManifest,
        state: &ComponentFacts,
        restore: &RestoreManifest,
        switched: bool,
    ) {
        if component.unit.is_none() && switched {
            return self.restore_without_unit(component, restore);
        }
        let name = component.name.clone();
        if !switched {
            let note = "waits for its release to be activated before the restore".to_owned();
            return self.set_phase(&component.name, Phase::Waiting, Some(note));
        }
        let (action, note) = match state.unit.state {
            UnitState::Active | UnitState::Activating => {
                (Some(Action::Stop { component: name }), "stopping for the restore")
            }
            UnitState::Deactivating => (None, "the process is exiting for the restore"),
            UnitState::Unknown => (None, "systemd does not respond"),
            UnitState::Inactive | UnitState::Failed => {
                let action = Action::Restore { component: name, id: restore.id.clone() };
                (Some(action), "restoring data")
            }
        };
        let error = action.as_ref().and_then(|action| self.error_of(action));
        if let Some(action) = action {
            self.schedule(action);
        }
        self.set_phase(&component.name, Phase::Starting, Some(error.unwrap_or_else(|| note.to_owned())));
    }

    fn restore_without_unit(&mut self, component: &ComponentManifest, restore: &RestoreManifest) {
        let stopped = || "stopping dependent components".to_owned();
        let awaited = self.unmet_dependency(component, |other| self.is_healthy(other));
        let awaited = awaited.or_else(|| self.stop_dependents(&component.name).then(stopped));
        let action = Action::Restore { component: component.name.clone(), id: restore.id.clone() };
        let note = if awaited.is_some() {
            awaited
        } else {
            let error = self.error_of(&action);
            self.schedule(action);
            error.or_else(|| Some("restoring data".to_owned()))
        };
        self.set_phase(&component.name, Phase::Joining, note);
    }
}
