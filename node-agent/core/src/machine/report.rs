//! Writes the result of a round into the node's status.

use castrum_model::manifest::ComponentManifest;
use castrum_model::names::{ComponentName, Digest, Timestamp};
use castrum_model::preflight::PreflightReport;
use castrum_model::status::{
    CheckResult, ComponentStatus, FailureOnset, NodeStatus, Phase, UNIT_CHECK, Verdict, main_log_line,
};

use super::{Backend, NodeMachine, Round};
use crate::bake::has_known_failure;
use crate::crash_loop::NOT_READY;
use crate::decide::{ComponentProgress, preflight_blocks_install};
use crate::facts::{UnitSnapshot, UnitState};

impl<B: Backend> NodeMachine<B> {
    /// Returns a deadline while a restarted agent must keep the previous status. Otherwise healthy components would appear
    /// unhealthy until their checks have run again. `pending` says whether a check or a workload count has no result yet.
    pub fn warming_up(&mut self, round: &Round, pending: bool, now: Timestamp) -> Option<Timestamp> {
        let unknown =
            round.facts.components.values().any(|installed| installed.unit.state == UnitState::Unknown);
        self.warm_up_until = self.warm_up_until.filter(|until| now < *until && (unknown || pending));
        self.warm_up_until
    }

    /// Writes the round into `status`, after its actions have begun. `now` is the wall clock.
    pub fn write_status(&self, round: &Round, status: &mut NodeStatus, now: Timestamp) {
        let Round { manifest, facts, decision, .. } = round;
        let components = decision.phases.iter().map(|(name, progress)| {
            let progress = self.with_crashes(name, progress);
            let unchanged = status.components.get(name).filter(|previous| previous.phase == progress.phase);
            let since = unchanged.map_or(now, |previous| previous.since);
            (name.clone(), self.component_status(round, name, &progress, since, now))
        });
        status.components = components.collect();
        status.generation = self.generation();
        status.content = Some(manifest.content.clone());
        status.rolled_back.clone_from(&self.state.rolled_back);
        status.updating_os = facts.os_update_pending;
        status.rollback_target = self.rollback_target();
        status.blobs.clone_from(&facts.blobs);
        status.preflight = facts.preflight.clone().map(|report| PreflightReport {
            blocks_install: preflight_blocks_install(manifest, facts),
            ..report
        });
        status.availability.clone_from(&decision.availability);
    }

    /// A component in a crash loop is not healthy between two crashes, and its note says how its process ends.
    fn with_crashes(&self, name: &ComponentName, progress: &ComponentProgress) -> ComponentProgress {
        let mut progress = progress.clone();
        if !self.crashes.is_looping(name) {
            return progress;
        }

        if progress.phase == Phase::Healthy {
            progress.phase = Phase::Failing;
        }
        if let Some(exit) = self.crashes.exit(name) {
            progress.note = Some(exit.to_owned());
        }
        progress
    }

    /// `phase_ms` is how long the component has been in its current phase.
    fn failure_onset(
        &self,
        round: &Round,
        component: &ComponentManifest,
        phase_ms: u64,
    ) -> Option<FailureOnset> {
        let Round { manifest, decision, .. } = round;
        if has_known_failure(manifest, decision, component) {
            return Some(FailureOnset::BeforeChange);
        }

        let has_failed = match decision.phase(&component.name)? {
            Phase::Failing => true,
            Phase::Waiting => {
                let dependencies = manifest.with_dependencies(&component.name);
                dependencies.iter().any(|name| decision.phase(name) == Some(Phase::Failing))
            }
            Phase::Starting | Phase::Settling => {
                phase_ms >= u64::from(manifest.bake.as_ref()?.ready_timeout) * 1000
            }
            _ => false,
        };
        (has_failed && self.bake.is_none()).then_some(FailureOnset::AfterChange)
    }

    fn component_status(
        &self,
        round: &Round,
        name: &ComponentName,
        progress: &ComponentProgress,
        since: Timestamp,
        now: Timestamp,
    ) -> ComponentStatus {
        let component = round.manifest.component(name);
        let state = self.state.components.get(name);
        let unit = round.units.get(name);

        let checked = component.is_some_and(|component| self.runs_checks(round, component));
        let installed = if checked { round.facts.components.get(name) } else { None };
        let mut checks = installed.map_or_default(|installed| installed.checks.clone());
        if let (Some(unit), Some(_)) = (unit, state)
            && component.map_or(unit.invocation.is_some(), |component| component.unit.is_some())
        {
            checks.insert(UNIT_CHECK.to_owned(), unit_check(unit, now));
        }

        let log = if progress.phase == Phase::Healthy { Vec::new() } else { self.crashes.log(name) };
        let reason = main_log_line(&log).map_or(NOT_READY, String::as_str);
        let note = progress.note.as_ref().map(|note| note.replace(NOT_READY, reason));

        let last_applied =
            || state.and_then(|state| state.applied.clone()).unwrap_or_else(|| Digest::of(b""));
        ComponentStatus {
            applied: component.map_or_else(last_applied, |component| component.digest.clone()),
            live_config: component.and_then(ComponentManifest::live_config_digest),
            phase: progress.phase,
            since,
            note,
            checks,
            restarts: unit.map_or(0, |unit| unit.restarts),
            crash_loop: self.crashes.is_looping(name),
            failure_onset: component
                .and_then(|component| self.failure_onset(round, component, now.since(since))),
            log,
            restored: state.and_then(|state| state.restored.as_ref()).map(|restored| restored.id.clone()),
            last_member_operation: state.and_then(|state| state.last_member_operation),
        }
    }
}

/// The result of the built-in check that the component's systemd unit is active.
fn unit_check(unit: &UnitSnapshot, now: Timestamp) -> CheckResult {
    let verdict = match unit.state {
        UnitState::Active => Verdict::Ok,
        UnitState::Inactive | UnitState::Failed => Verdict::Critical,
        UnitState::Activating | UnitState::Deactivating | UnitState::Unknown => Verdict::Unknown,
    };
    CheckResult { verdict, since: unit.since, at: now, output: unit.description.clone(), is_leader: false }
}
