//! Applies a component's live config: writes the files, then reloads the process if it is running and can reload.
//!
//! Neither step waits for a release, a drain or a dependency, and neither restarts anything.

use castrum_model::manifest::ComponentManifest;
use castrum_model::status::Phase;

use super::{ComponentProgress, Decider};
use crate::facts::{Action, UnitState};

impl Decider<'_> {
    pub(super) fn is_live_config_written(&self, component: &ComponentManifest) -> bool {
        self.facts.live_configs.get(&component.name) == component.live_config_digest().as_ref()
    }

    /// Schedules the next step. The component is not healthy until both are done, so that `apply` waits for them.
    pub(super) fn apply_live_config(&mut self, component: &ComponentManifest) {
        let name = &component.name;
        let state = self.facts.components.get(name);
        let is_outdated =
            state.is_some_and(|state| state.needs_reload && state.unit.state == UnitState::Active);
        let action = if !self.is_live_config_written(component) {
            Action::WriteLiveConfig { component: name.clone(), files: component.live_config_digest() }
        } else if is_outdated && component.is_reloadable() {
            Action::ReloadLiveConfig { component: name.clone(), files: component.live_config_digest() }
        } else {
            return;
        };
        let error =
            self.facts.error_of(&action).map(|error| format!("failed to apply its live config: {error}"));
        self.schedule(action);
        let Some(ComponentProgress { phase, note }) = self.decision.phases.get_mut(name) else { return };
        if *phase == Phase::Healthy {
            *phase = if error.is_some() { Phase::Failing } else { Phase::Settling };
            *note = Some("applying its live config".to_owned());
        }
        *note = error.or(note.take());
    }
}
