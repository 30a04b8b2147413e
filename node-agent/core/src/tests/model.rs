//! A model of what each action does to all [`NodeFacts`], so that tests can run `decide` by itself until it converges.

use castrum_model::availability::AvailabilityRequest;
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, Timestamp};
use castrum_model::preflight::PreflightReport;

use crate::facts::{Action, CompletedRestore, NodeFacts, UnitState};

/// Applies the changes that `action` makes when it succeeds. Runs no checks; a start clears the check results
/// of the process and its dependents.
pub fn apply(manifest: &Manifest, facts: &mut NodeFacts, action: &Action) {
    crate::apply_to_files(manifest, facts, action);
    match action {
        Action::Preflight { requirements_digest, .. } => {
            let requirements_digest = requirements_digest.clone();
            let at = Timestamp(0);
            facts.preflight = Some(PreflightReport {
                requirements_digest,
                at,
                attempt: 1,
                failures: Vec::new(),
                paths: Vec::new(),
                blocks_install: false,
            });
        }
        Action::Activate { .. } => {
            for component in &manifest.components {
                facts.components.entry(component.name.clone()).or_default().wave = component.wave;
            }
        }
        Action::Reload { units } => facts.units_loaded = Some(units.clone()),
        Action::Start { component, process } | Action::Restart { component, process } => {
            record_start(facts, component, process);
            for dependent in manifest.dependents(component) {
                if let Some(state) = facts.components.get_mut(dependent) {
                    state.checks.clear();
                }
            }
        }
        Action::WriteLiveConfig { component, .. } | Action::ReloadLiveConfig { component, .. } => {
            if let Some(state) = facts.components.get_mut(component) {
                state.needs_reload = matches!(action, Action::WriteLiveConfig { .. });
            }
        }
        Action::Stop { component } => {
            if let Some(state) = facts.components.get_mut(component) {
                state.unit.state = UnitState::Inactive;
            }
        }
        Action::Forget { component } => {
            facts.components.remove(component);
        }
        Action::Restore { component, .. } => {
            record_restore(manifest, facts, component);
        }
        Action::ChangeMembers { component, serial } => {
            if let Some(state) = facts.components.get_mut(component) {
                state.last_member_operation = Some(*serial);
            }
        }
        Action::SetAvailability { component, desired } => {
            if let Some(state) = facts.components.get_mut(component) {
                state.availability_request = AvailabilityRequest::Granted(*desired);
            }
        }
        _ => {}
    }
}

fn record_restore(manifest: &Manifest, facts: &mut NodeFacts, component: &ComponentName) {
    let named = manifest.components.iter().find(|other| other.name == *component);
    let restore = named.and_then(|component| component.restore.as_ref());
    if let (Some(restore), Some(state)) = (restore, facts.components.get_mut(component)) {
        state.restored =
            Some(CompletedRestore { id: restore.id.clone(), snapshot: restore.snapshot.digest.clone() });
    }
}

fn record_start(facts: &mut NodeFacts, component: &ComponentName, process: &Digest) {
    let state = facts.components.entry(component.clone()).or_default();
    state.unit.state = UnitState::Active;
    state.unit.restarts = 0;
    state.needs_reload = false;
    state.unit.started_with = Some(process.clone());
    state.checks.clear();
}
