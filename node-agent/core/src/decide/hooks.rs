//! Schedules the [`PendingHooks`](crate::PendingHooks).

use castrum_model::hooks::HookStage;
use castrum_model::status::Phase;

use super::Decider;
use crate::Action;

impl Decider<'_> {
    /// Schedules `before` once the files are `prepared`, and `after` once the node has `switched` and is healthy. One
    /// component stays unhealthy until then, which makes the rollout wait.
    pub(super) fn run_hook(&mut self, prepared: bool, switched: bool) {
        let manifest = self.manifest;
        let facts = self.facts;
        let Some(run) = facts.hooks.next() else { return };
        let is_due = match run.stage {
            HookStage::Before => prepared,
            HookStage::After => switched && manifest.components.iter().all(|c| self.is_healthy(c)),
        };
        if !is_due {
            return;
        }

        let action = Action::RunHook { run: run.clone() };
        let note = match self.facts.error_of(&action) {
            Some(error) => format!("the `{}` hook failed: {error}", run.stage),
            None => format!("waits for the `{}` hook", run.stage),
        };
        self.schedule(action);

        let phases = self.decision.phases.values_mut();
        let mut waiting = phases.filter(|progress| progress.phase == Phase::Waiting).peekable();
        if waiting.peek().is_some() {
            waiting.for_each(|progress| progress.note = Some(note.clone()));
        } else if let Some(last) = manifest.components.last() {
            self.set_phase(&last.name, Phase::Settling, Some(note));
        }
    }
}
