//! Reloads a running process instead of restarting it, if only reloadable files have changed.
//!
//! Only a process that was healthy with its current config is reloaded. Any other process is restarted, for
//! example when a failed reload is rolled back, because its internal state is unknown.

use castrum_model::manifest::ComponentManifest;

use super::Decider;
use crate::facts::{Action, ComponentFacts, UnitState};

/// After this many failed reloads the process is restarted, unless the change is baking: that rolls back.
const MAX_RELOAD_ATTEMPTS: u32 = 3;

impl Decider<'_> {
    /// Whether to apply the change with a reload instead of a restart.
    pub(super) fn should_reload(&self, component: &ComponentManifest, state: &ComponentFacts) -> bool {
        let is_reload = |action: &Action| matches!(action, Action::ReloadUnit { .. });
        let attempts_exhausted =
            self.facts.has_failed_repeatedly(&component.name, is_reload, MAX_RELOAD_ATTEMPTS);
        can_reload(component, state) && (self.facts.baking || !attempts_exhausted)
    }
}

/// Whether the process was healthy and differs from the manifest only in reloadable files.
pub(super) fn can_reload(component: &ComponentManifest, state: &ComponentFacts) -> bool {
    let restart_digest = component.restart_digest();
    restart_digest.is_some()
        && state.unit.state == UnitState::Active
        && state.unit.restart_digest == restart_digest
        && state.healthy_with == state.unit.started_with
}
