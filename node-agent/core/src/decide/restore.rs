//! Replacing a component's data: its process is stopped for it, and started again when the data is laid down.
//!
//! ```text
//! snapshot missing ──Fetch──▶ running ──Stop──▶ stopped ──Restore──▶ laid down (written in the ledger) ──Start──▶ ...
//! ```
//! What has no process of its own is replaced in what it stands on, which runs on; whoever lays it down is a member of it.

use castrum_model::manifest::{Blob, ComponentManifest, RestoreManifest};
use castrum_model::status::Phase;

use super::Round;
use crate::facts::{Action, HeldFacts, UnitState};

/// What the component's data is to be replaced by, unless it was.
pub(super) fn due<'a>(component: &'a ComponentManifest, held: &HeldFacts) -> Option<&'a RestoreManifest> {
    let restored = held.restored.as_ref().map(|restored| &restored.id);
    component.restore.as_ref().filter(|restore| restored != Some(&restore.id))
}

impl Round<'_> {
    /// The snapshot that the component needs and the node does not have.
    pub(super) fn missing_snapshot<'a>(&self, component: &'a ComponentManifest) -> Option<&'a Blob> {
        let unheld = HeldFacts::default();
        let held = self.facts.components.get(&component.name).unwrap_or(&unheld);
        let restore = due(component, held)?;
        Some(&restore.snapshot).filter(|snapshot| !self.facts.blobs.contains(&snapshot.digest))
    }

    /// Stops what runs, and replaces its data.
    pub(super) fn restore(
        &mut self,
        component: &ComponentManifest,
        held: &HeldFacts,
        restore: &RestoreManifest,
        current: bool,
    ) {
        if component.unit.is_none() && current {
            return self.restore_within(component, restore);
        }
        let name = component.name.clone();
        if !current {
            let note = "its data is to be replaced; waits for the switch to its set".to_owned();
            return self.say(&component.name, Phase::Waiting, Some(note));
        }
        let (action, note) = match held.unit.state {
            UnitState::Active | UnitState::Activating => {
                (Some(Action::Stop { component: name }), "it is stopped, since its data is to be replaced")
            }
            UnitState::Deactivating => (None, "its process is ending, since its data is to be replaced"),
            UnitState::Unknown => (None, "the service manager does not answer"),
            UnitState::Inactive | UnitState::Failed => {
                let action = Action::Restore { component: name, id: restore.id.clone() };
                (Some(action), "its data is being replaced")
            }
        };
        let error = action.as_ref().and_then(|action| self.error_of(action));
        if let Some(action) = action {
            self.want(action);
        }
        self.say(&component.name, Phase::Starting, Some(error.unwrap_or_else(|| note.to_owned())));
    }

    fn restore_within(&mut self, component: &ComponentManifest, restore: &RestoreManifest) {
        let stopped = || "what stands on it is stopped".to_owned();
        let awaited = self.awaited(component, |other| self.is_healthy(other));
        let awaited = awaited.or_else(|| self.clears(&component.name).then(stopped));
        let action = Action::Restore { component: component.name.clone(), id: restore.id.clone() };
        let note = if awaited.is_some() {
            awaited
        } else {
            let error = self.error_of(&action);
            self.want(action);
            error.or_else(|| Some("its data is being replaced".to_owned()))
        };
        self.say(&component.name, Phase::Joining, note);
    }
}
