//! Tracks running actions, and records each one before it begins and after it ends.
//!
//! The agent can die, and another manifest can arrive, between the two.

use castrum_model::availability::AvailabilityRequest;
use castrum_model::names::ComponentName;
use castrum_model::preflight::{Measurements, PreflightReport, evaluate_requirements};

use super::{Backend, NodeMachine, Now, Round};
use crate::facts::{Action, Attempt, CompletedRestore, UnitSnapshot};
use crate::state::StartIntent;

impl<B: Backend> NodeMachine<B> {
    /// Whether no action is running.
    pub fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    /// Determines whether a unit was in fact started, for each start that reported an error or that a previous agent process
    /// requested.
    ///
    /// `unit` returns the current state of a component's unit, or `None` if that is not known yet.
    pub fn resolve_starts(
        &mut self,
        unit: impl Fn(&ComponentName) -> Option<UnitSnapshot>,
    ) -> Result<(), B::SaveError> {
        let is_unresolved =
            |name: &&ComponentName| self.state.components[*name].intent.is_some() && !self.is_starting(name);
        let unresolved = self.state.components.keys().filter(is_unresolved);
        let unresolved: Vec<_> = unresolved.filter_map(|name| Some((name.clone(), unit(name)?))).collect();
        for (name, unit) in unresolved {
            self.update_component(&name, |state| state.resolve_intent(&unit))?;
        }
        Ok(())
    }

    /// Records that one of the round's actions begins. Returns `false` if it has to wait for a later round. Otherwise the driver
    /// must perform it and call [`Self::finish_action`].
    pub fn begin_action(&mut self, round: &Round, action: &Action) -> Result<bool, B::SaveError> {
        // Postpone garbage collection during a bake: a rollback needs the files of the previous manifest.
        let deletes_too_early = self.bake.is_some() && matches!(action, Action::CollectGarbage { .. });
        if deletes_too_early || self.running.iter().any(|running| running.conflicts_with(action)) {
            return Ok(false);
        }
        self.record_intent(round, action)?;
        self.running.insert(action.clone());
        Ok(true)
    }

    /// Records the end of an action. A preflight passes its measurements in `result`; `None` counts as passed.
    ///
    /// Returns the error if the action failed, or if its success could not be saved. An action that this process did not begin is
    /// ignored.
    pub fn finish_action(
        &mut self,
        action: &Action,
        mut result: Result<Option<Measurements>, String>,
        now: Now,
    ) -> Option<String> {
        let action = self.running.take(action)?;
        if let Action::RunHook { run } = &action
            && let Err(error) = self.update(|state| state.hooks.finish(run, result.is_ok()))
        {
            result = Err(B::describe(&error));
        }
        let result = result.and_then(|measurements| match action {
            Action::Preflight { .. } => self.record_preflight(measurements.as_ref()),
            _ => self.record_success(&action).map_err(|error| B::describe(&error)),
        });
        let error = result.err();
        let count = self.attempts.get(&action).map_or(0, |attempt| attempt.count) + 1;
        let attempt = Attempt { action: action.clone(), count, last: now.monotonic, error: error.clone() };
        self.attempts.insert(action, attempt);
        error
    }

    pub(super) fn is_starting(&self, component: &ComponentName) -> bool {
        self.running.iter().any(|action| action.starts() && action.component() == Some(component))
    }

    fn record_intent(&mut self, round: &Round, action: &Action) -> Result<(), B::SaveError> {
        match action {
            Action::Preflight { .. } => {
                self.preflight_began = round.at;
                Ok(())
            }
            Action::Activate { .. } => self.update(|state| {
                for component in &round.manifest.components {
                    let state = state.components.entry(component.name.clone()).or_default();
                    state.wave = component.wave;
                    state.applied = Some(component.digest.clone());
                }
            }),
            Action::Start { component, process } | Action::Restart { component, process } => {
                let before = round.units.get(component).and_then(|unit| unit.invocation.clone());
                let intent = StartIntent { process: process.clone(), before };
                self.update_component(component, |state| {
                    state.intent = Some(intent);
                    state.needs_reload = false;
                })
            }
            Action::WriteLiveConfig { component, .. } => {
                self.update_component(component, |state| state.needs_reload = true)
            }
            Action::SetAvailability { component, desired } => self.update_component(component, |state| {
                // Repeating a granted request cannot change the availability, whatever its outcome.
                if state.availability_request != AvailabilityRequest::Granted(*desired) {
                    state.availability_request = AvailabilityRequest::Unconfirmed;
                }
            }),
            _ => Ok(()),
        }
    }

    fn record_success(&mut self, action: &Action) -> Result<(), B::SaveError> {
        match action {
            Action::Start { component, process } | Action::Restart { component, process } => {
                self.update_component(component, |state| state.record_start(process.clone()))
            }
            Action::ReloadLiveConfig { component, .. } => {
                self.update_component(component, |state| state.needs_reload = false)
            }
            Action::Reload { units } => self.update(|state| state.units_loaded = Some(units.clone())),
            Action::UpdateOs => self.update(|state| state.os_update_pending = false),
            Action::Restore { component, id } => self.record_restore(component, id),
            Action::ChangeMembers { component, serial } => {
                self.update_component(component, |state| state.last_member_operation = Some(*serial))
            }
            Action::SetAvailability { component, desired } => self.update_component(component, |state| {
                state.availability_request = AvailabilityRequest::Granted(*desired);
            }),
            Action::Forget { component } => self.update(|state| drop(state.components.remove(component))),
            _ => Ok(()),
        }
    }

    fn record_restore(&mut self, component: &ComponentName, id: &str) -> Result<(), B::SaveError> {
        let declared = self.manifest().and_then(|manifest| manifest.component(component));
        let Some(restore) = declared.and_then(|component| component.restore.as_ref()).filter(|r| r.id == id)
        else {
            // The manifest has changed meanwhile.
            return Ok(());
        };
        let restored = CompletedRestore { id: id.to_owned(), snapshot: restore.snapshot.digest.clone() };
        self.update_component(component, |state| state.restored = Some(restored))
    }

    /// Saves the preflight report, then returns an error if it blocks the installation, to cause a retry.
    fn record_preflight(&mut self, measurements: Option<&Measurements>) -> Result<(), String> {
        let Some(manifest) = self.manifest().cloned() else { return Ok(()) };
        let Some(preflight) = &manifest.preflight else { return Ok(()) };
        let previous =
            self.state.preflight.as_ref().filter(|report| report.requirements_digest == preflight.digest);
        let report = PreflightReport {
            requirements_digest: preflight.digest.clone(),
            at: self.preflight_began,
            attempt: previous.map_or(0, |report| report.attempt) + 1,
            failures: measurements
                .map_or_default(|measurements| evaluate_requirements(&preflight.requirements, measurements)),
            paths: measurements.map_or_default(|measurements| measurements.paths.clone()),
            // `write_status` computes this field.
            blocks_install: false,
        };
        let blocks = measurements.is_some_and(|measurements| measurements.is_fresh)
            && report.errors_excluding(&manifest.failed_peers).next().is_some();
        let failure = if blocks { report.summary() } else { None };
        self.update(|state| state.preflight = Some(report)).map_err(|error| B::describe(&error))?;
        failure.map_or(Ok(()), Err)
    }
}
