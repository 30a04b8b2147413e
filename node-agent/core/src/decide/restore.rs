//! Restores a component's data from a snapshot. The process is stopped first and started again afterwards.
//! So are its dependents on the node, which may have cached the data that is replaced.
//!
//! ```text
//! snapshot missing ──Fetch──▶ running ──Stop──▶ stopped ──Restore──▶ restored (saved in the node state) ──Start──▶ ...
//! ```

use castrum_model::manifest::{Blob, ComponentManifest, RestoreManifest};
use castrum_model::names::ComponentName;
use castrum_model::status::Phase;

use super::Decider;
use crate::facts::{Action, ComponentFacts, UnitState};

/// The restore that the manifest requests, unless it has completed.
pub(crate) fn pending_restore<'a>(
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

    /// Schedules the next step of a restore: stop the dependents, stop the component's process, or else restore its data.
    pub(super) fn restore(
        &mut self,
        component: &ComponentManifest,
        state: &ComponentFacts,
        restore: &RestoreManifest,
        switched: bool,
    ) {
        let name = &component.name;
        if !switched {
            let note = "waits for its release to be activated before the restore";
            return self.set_phase(name, Phase::Waiting, Some(note.to_owned()));
        }

        let action = Action::Restore { component: name.clone(), id: restore.id.clone() };

        let has_running_dependents = self.stop_dependents(name);
        let note = match state.unit.state {
            _ if has_running_dependents => "stopping dependent components".to_owned(),
            UnitState::Active | UnitState::Activating => {
                self.schedule_with_note(Action::Stop { component: name.clone() }, "stopping for the restore")
            }
            UnitState::Deactivating => "the process is exiting for the restore".to_owned(),
            UnitState::Unknown => "systemd does not respond".to_owned(),
            UnitState::Inactive | UnitState::Failed => self.schedule_with_note(action, "restoring data"),
        };
        self.set_phase(name, Phase::Starting, Some(note));
    }

    /// Schedules a stop of each running dependent. Returns whether any has not stopped yet.
    fn stop_dependents(&mut self, dependency: &ComponentName) -> bool {
        let manifest = self.manifest;
        let facts = self.facts;
        let mut any_running = false;
        for dependent in manifest.dependents(dependency) {
            let has_unit = manifest.component(dependent).is_some_and(|component| component.unit.is_some());
            if !has_unit {
                continue;
            }

            let Some(state) = facts.components.get(dependent) else { continue };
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

    /// Schedules `action`. Returns the error of its last attempt, or else `note`.
    fn schedule_with_note(&mut self, action: Action, note: &str) -> String {
        let error = self.facts.error_of(&action);
        self.schedule(action);
        error.unwrap_or_else(|| note.to_owned())
    }
}
