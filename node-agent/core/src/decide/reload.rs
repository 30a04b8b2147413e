//! Reloading: a process that runs is told to read its files again, where that is all that it takes.
//!
//! Only a process that was healthy with what it reads is told so. One that was not, as after a reload which a node goes back
//! from, is started anew: what it made of its files is not known.

use castrum_model::manifest::ComponentManifest;

use super::Round;
use crate::facts::{Action, HeldFacts, UnitState};

/// A process that could not be told so often is restarted, unless the node goes back.
const TRIES: u32 = 3;

impl Round<'_> {
    /// Whether the component's process takes up what has changed by reading its files again.
    pub(super) fn reloads(&self, component: &ComponentManifest, held: &HeldFacts) -> bool {
        let given_up = self.facts.attempts.iter().any(|attempt| {
            matches!(&attempt.action, Action::ReloadUnit { component: of, .. } if *of == component.name)
                && attempt.error.is_some()
                && attempt.count >= TRIES
        });
        takes_up(component, held) && (self.facts.on_probation || !given_up)
    }
}

/// Whether the process that runs differs from what it shall be by nothing but what a reload takes up.
pub(super) fn takes_up(component: &ComponentManifest, held: &HeldFacts) -> bool {
    let fixed = component.fixed_digest();
    fixed.is_some()
        && held.unit.state == UnitState::Active
        && held.unit.fixed == fixed
        && held.settled == held.unit.started_with
}
