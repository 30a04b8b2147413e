//! Decides which actions a node needs, in one pass over its manifest in boot order.

mod availability;
mod drain;
mod hooks;
mod live_config;
mod membership;
pub(crate) mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::availability::AvailabilityStatus;
use castrum_model::manifest::{Blob, ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Digest, Role, Timestamp};
use castrum_model::preflight::PreflightReport;
use castrum_model::status::{Phase, Verdict};
use serde::{Deserialize, Serialize};

use super::facts::{
    Action, ComponentFacts, NodeFacts, UnitState, backoff, config_name, desired_release, is_release_of,
    release_name, store_name, units_digest,
};
use crate::facts::is_running_current;

pub use drain::awaits_drain;

/// How long a process that crashed earlier must stay up to count as healthy, in milliseconds.
const MIN_UPTIME_AFTER_CRASH_MS: u64 = 3000;
/// How long a process without health checks must stay up to count as healthy, in milliseconds.
const MIN_UPTIME_WITHOUT_CHECKS_MS: u64 = 1000;

/// The actions that are due on a node, and the phase of each component.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[must_use]
pub struct Decision {
    /// The actions to run now. They do not depend on each other.
    pub actions: Vec<Action>,
    /// The phase of each component, including those that are being removed.
    pub phases: BTreeMap<ComponentName, ComponentProgress>,
    /// The progress of a cordon, drain or uncordon; `None` if the node is simply active.
    pub availability: Option<AvailabilityStatus>,
    /// When to decide again, unless an event comes first.
    pub wake_at: Option<Timestamp>,
}

impl Decision {
    pub(crate) fn phase(&self, component: &ComponentName) -> Option<Phase> {
        self.phases.get(component).map(|progress| progress.phase)
    }

    /// Whether this round found the component healthy.
    pub fn is_healthy(&self, component: &ComponentName) -> bool {
        self.phase(component) == Some(Phase::Healthy)
    }
}

/// The phase of one component, with an explanation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentProgress {
    pub phase: Phase,
    /// One line on what the component is waiting for, or why it fails.
    pub note: Option<String>,
}

/// Decides which actions move a node from `facts` towards `manifest`.
pub fn decide(manifest: &Manifest, facts: &NodeFacts, now: Timestamp) -> Decision {
    let draining = drain::awaits_drain(manifest, facts);
    let mut decider = Decider { manifest, facts, now, draining, decision: Decision::default() };

    if facts.authorized_keys.as_ref().is_some_and(|keys| *keys != manifest.authorized_keys) {
        decider.schedule(Action::AuthorizeKeys);
    }
    let is_blocked = decider.check_preflight();
    if is_blocked {
        return decider.decision;
    }

    let mut unprepared = BTreeSet::new();
    for component in &manifest.components {
        let is_prepared = decider.prepare(component);
        if !is_prepared {
            unprepared.insert(&component.name);
        }
    }

    let may_begin = unprepared.is_empty() && facts.hooks.before.is_none();
    let obsolete_removed = decider.remove_obsolete(may_begin);
    let has_credentials = decider.install_credentials();
    let may_switch = may_begin && obsolete_removed && has_credentials && !draining;
    let is_os_updated = may_switch && decider.update_os();
    // Whether the node has switched to the manifest's credentials, files and units. No process starts before that.
    let switched = is_os_updated && decider.activate();

    for component in &manifest.components {
        if !unprepared.contains(&component.name) {
            decider.run(component, switched, &unprepared);
        }
        decider.apply_live_config(component);
    }

    decider.reconcile_availability(decider.effective_availability(may_begin));
    decider.run_member_operations();
    decider.run_hook(unprepared.is_empty(), switched);
    if switched {
        decider.prefetch();
    }

    let is_up_to_date =
        |component: &Arc<ComponentManifest>| component.unit.is_none() || facts.is_running_current(component);
    if switched && decider.decision.actions.is_empty() && manifest.components.iter().all(is_up_to_date) {
        decider.collect_garbage();
    }
    decider.decision
}

struct Decider<'a> {
    manifest: &'a Manifest,
    facts: &'a NodeFacts,
    now: Timestamp,
    /// Whether the change waits for the node to drain.
    draining: bool,
    decision: Decision,
}

impl Decider<'_> {
    /// Schedules the preflight checks when the requirements change, and again while they block the
    /// installation. Returns whether they block it.
    fn check_preflight(&mut self) -> bool {
        let Some(preflight) = &self.manifest.preflight else { return false };
        let report =
            self.facts.preflight.as_ref().filter(|report| report.requirements_digest == preflight.digest);
        let is_fresh = self.facts.components.is_empty();
        let blocked = preflight_blocks_install(self.manifest, self.facts);
        if report.is_none() || blocked {
            self.schedule(Action::Preflight { requirements_digest: preflight.digest.clone(), is_fresh });
        }
        if blocked {
            let note =
                report.and_then(PreflightReport::summary).map(|failure| format!("preflight: {failure}"));
            let note = note.unwrap_or_else(|| "waits for the preflight checks".to_owned());
            for component in &self.manifest.components {
                self.set_phase(&component.name, Phase::Waiting, Some(note.clone()));
            }
        }
        blocked
    }

    /// Schedules the downloads, config, account and directories that the component needs before activation.
    /// Returns whether all were already in place.
    fn prepare(&mut self, component: &ComponentManifest) -> bool {
        let mut due = Vec::new();
        let mut phase = Phase::Preparing;
        let name = component.name.clone();

        if let Some(action) = component.bundle.as_ref().and_then(|blob| self.bundle_action(&name, blob)) {
            phase = Phase::Fetching;
            due.push(action);
        }
        if let Some(blob) = self.missing_snapshot(component) {
            phase = Phase::Fetching;
            due.push(Action::Fetch { component: name.clone(), blob: blob.clone() });
        }

        let missing_account = component.account.as_ref().filter(|name| !self.facts.accounts.contains(*name));
        // The account owns the secret files, so it must exist before they are written.
        if let Some(tree) = config_name(component)
            && !self.facts.configs.contains(&tree)
            && (component.secrets.is_none() || missing_account.is_none())
        {
            due.push(Action::Configure { component: name.clone(), tree });
        }
        if let Some(account) = missing_account {
            due.push(Action::CreateAccount { component: name.clone(), account: account.clone() });
        } else {
            // Directories are created after the account, which may own them.
            let paths = component.directories.iter().map(|directory| &directory.path);
            for path in paths.filter(|path| !self.facts.directories.contains(*path)) {
                due.push(Action::CreateDirectory { component: name.clone(), path: path.clone() });
            }
        }

        if due.is_empty() {
            return true;
        }
        let note = due.iter().find_map(|action| self.facts.error_of(action));
        for action in due {
            self.schedule(action);
        }
        self.set_phase(&name, phase, note);
        false
    }

    /// The download or the extraction of a bundle, whichever comes next. `None` once the bundle is unpacked.
    fn bundle_action(&self, component: &ComponentName, blob: &Blob) -> Option<Action> {
        if self.facts.stores.contains(&store_name(component, blob)) {
            None
        } else if self.facts.blobs.contains(&blob.digest) {
            Some(Action::Unpack { component: component.clone(), blob: blob.clone() })
        } else {
            Some(Action::Fetch { component: component.clone(), blob: blob.clone() })
        }
    }

    /// Schedules the bundles of the components that start later. A failure is retried only by the next manifest.
    fn prefetch(&mut self) {
        for (component, blob) in &self.manifest.prefetch {
            if let Some(action) = self.bundle_action(component, blob)
                && self.facts.error_of(&action).is_none()
            {
                self.schedule(action);
            }
        }
    }

    /// Stops the components that are no longer in the manifest, in reverse boot order, once the files of all
    /// others are `prepared`. Returns whether none is left.
    fn remove_obsolete(&mut self, prepared: bool) -> bool {
        let desired: BTreeSet<&ComponentName> = self.manifest.components.iter().map(|c| &c.name).collect();
        let facts = self.facts;
        let obsolete: Vec<_> = facts.components.iter().filter(|(name, _)| !desired.contains(name)).collect();
        let Some(last_wave) = obsolete.iter().map(|(_, installed)| installed.wave).max() else { return true };
        for (name, installed) in obsolete {
            let is_due = prepared && installed.wave == last_wave;
            let note = if is_due { "stopping" } else { "waits to be stopped" };
            self.set_phase(name, Phase::Waiting, Some(note.to_owned()));
            let component = name.clone();
            match installed.unit.state {
                UnitState::Inactive | UnitState::Failed if is_due => {
                    self.schedule(Action::Forget { component });
                }
                UnitState::Active | UnitState::Activating if is_due => {
                    self.schedule(Action::Stop { component });
                }
                _ => {}
            }
        }
        false
    }

    /// Schedules the installation of the manifest's certificates and keys, if they differ from the node's.
    /// Returns whether they are already installed.
    fn install_credentials(&mut self) -> bool {
        let Some(credentials) = &self.manifest.credentials else { return true };
        let is_current = self.facts.credentials.as_ref() == Some(&credentials.digest);
        if !is_current {
            self.schedule(Action::InstallCredentials { credentials: credentials.digest.clone() });
        }
        is_current
    }

    /// Schedules a pending OS update. Returns whether none is pending.
    fn update_os(&mut self) -> bool {
        if self.facts.os_update_pending {
            self.schedule(Action::UpdateOs);
        }
        !self.facts.os_update_pending
    }

    /// Schedules the next of two steps: activate the manifest's release, then make systemd reload its unit
    /// files. Returns whether both are already done.
    fn activate(&mut self) -> bool {
        let is_desired = |release: &String| is_release_of(self.manifest, release);
        let mut with_unit = self.manifest.components.iter().filter(|c| c.unit.is_some());
        let linked = with_unit.all(|c| self.facts.linked.contains(&c.name));
        let installed = self.manifest.components.iter().all(|c| self.facts.components.contains_key(&c.name));
        if !(self.facts.active.as_ref().is_some_and(is_desired) && linked && installed) {
            let existing = self.facts.releases.keys().find(|release| is_desired(release)).cloned();
            let release = existing.unwrap_or_else(|| release_name(self.manifest));
            self.schedule(Action::Activate { release });
            return false;
        }
        let units = units_digest(self.manifest);
        if self.facts.units_loaded.as_ref() == Some(&units) {
            return true;
        }
        self.schedule(Action::Reload { units });
        false
    }

    /// Schedules the component's next step (restore, start or restart), and sets its phase.
    fn run(&mut self, component: &ComponentManifest, switched: bool, unprepared: &BTreeSet<&ComponentName>) {
        let not_installed = ComponentFacts::default();
        let state = self.facts.components.get(&component.name).unwrap_or(&not_installed);
        if let Some(restore) = restore::pending_restore(component, state) {
            return self.restore(component, state, restore, switched);
        }
        if is_running_current(component, state) {
            return self.evaluate_running(component, state);
        }

        let name = &component.name;
        // Like a running process, an unchanged component without one is not affected by the changes of others.
        let is_unaffected =
            component.unit.is_none() && state.healthy_with.as_ref() == Some(&component.process_digest());
        if !switched && !is_unaffected {
            let note = match unprepared.first() {
                Some(other) => format!("waits for the files of `{other}`"),
                None if self.draining => "waits for the node to drain".to_owned(),
                None if self.facts.os_update_pending => {
                    let error = self.facts.error_of(&Action::UpdateOs);
                    error.unwrap_or_else(|| "waits for the OS update".to_owned())
                }
                None => "waits for its release to be activated".to_owned(),
            };
            let mut switch_attempts =
                self.facts.attempts.iter().filter(|attempt| attempt.action.switches_node());
            let note = switch_attempts.find_map(|attempt| attempt.error.clone()).unwrap_or(note);
            return self.set_phase(name, Phase::Waiting, Some(note));
        }

        if component.unit.is_none() {
            return self.run_without_unit(component, state);
        }

        let process = component.process_digest();
        let has_current_inputs = state.unit.started_with.as_ref() == Some(&process);
        match state.unit.state {
            UnitState::Unknown => {
                self.set_phase(name, Phase::Starting, Some("systemd does not respond".to_owned()));
            }
            UnitState::Deactivating => {
                self.set_phase(name, Phase::Starting, Some("the old process is exiting".to_owned()));
            }
            UnitState::Activating if has_current_inputs => {
                let is_failing = state.unit.restarts > 0 && state.healthy_with == Some(process);
                let phase = if is_failing { Phase::Failing } else { Phase::Starting };
                self.set_phase(name, phase, Some(restart_note(state, crate::crash_loop::NOT_READY)));
            }
            UnitState::Activating | UnitState::Active => {
                self.start(component, state, Action::Restart { component: name.clone(), process });
            }
            UnitState::Inactive | UnitState::Failed => {
                self.start(component, state, Action::Start { component: name.clone(), process });
            }
        }
    }

    /// Sets the phase of a component without a process. It waits for its dependencies to be healthy; once it
    /// has been healthy itself, they only need to run.
    fn run_without_unit(&mut self, component: &ComponentManifest, state: &ComponentFacts) {
        if matches!(state.unit.state, UnitState::Active | UnitState::Activating) {
            // A new manifest may remove the component's unit, and then the old process must stop.
            self.schedule(Action::Stop { component: component.name.clone() });
            let note = Some("stopping the old process".to_owned());
            return self.set_phase(&component.name, Phase::Starting, note);
        }
        let was_healthy = state.healthy_with.as_ref() == Some(&component.process_digest());
        let awaited = self.unmet_dependency(component, |other| {
            if was_healthy { self.facts.is_up(other) } else { self.is_healthy(other) }
        });
        match awaited {
            Some(note) => self.set_phase(&component.name, Phase::Waiting, Some(note)),
            None => self.evaluate_running(component, state),
        }
    }

    fn start(&mut self, component: &ComponentManifest, state: &ComponentFacts, action: Action) {
        let name = &component.name;
        if let Some(note) = self.unmet_dependency(component, |other| self.is_healthy(other)) {
            return self.set_phase(name, Phase::Waiting, Some(note));
        }
        if !self.is_live_config_written(component) {
            return self.set_phase(name, Phase::Waiting, Some("waits for its live config".to_owned()));
        }

        let failed = state.unit.state == UnitState::Failed;
        let tried = self.facts.attempt(&action).is_some();
        let was_healthy = state.healthy_with.is_some() && state.healthy_with == state.unit.started_with;
        let broken = failed || (state.unit.state == UnitState::Inactive && was_healthy && tried);
        let phase = if broken { Phase::Failing } else { Phase::Starting };
        let note = self.facts.error_of(&action).or_else(|| failed.then(|| "the unit failed".to_owned()));
        self.schedule(action);
        self.set_phase(name, phase, note);
    }

    /// Describes the first direct dependency that is missing from the manifest or fails `is_satisfied`.
    fn unmet_dependency(
        &self,
        component: &ComponentManifest,
        is_satisfied: impl Fn(&ComponentManifest) -> bool,
    ) -> Option<String> {
        component.requires.iter().find_map(|required| {
            let Some(other) = self.manifest.component(required) else {
                return Some(format!("waits for `{required}`, which is not installed on this node"));
            };
            if is_satisfied(other) {
                return None;
            }
            Some(match self.decision.phases.get(required) {
                Some(ComponentProgress { phase, note: Some(note) }) => {
                    format!("waits for `{required}`: {phase}: {note}")
                }
                Some(ComponentProgress { phase, note: None }) => format!("waits for `{required}`: {phase}"),
                None => format!("waits for `{required}`"),
            })
        })
    }

    /// Whether this round found the component healthy. Dependencies are evaluated before their dependents.
    fn is_healthy(&self, component: &ComponentManifest) -> bool {
        self.decision.is_healthy(&component.name)
    }

    fn evaluate_running(&mut self, component: &ComponentManifest, state: &ComponentFacts) {
        let name = &component.name;
        let was_healthy = state.healthy_with.as_ref() == Some(&component.process_digest());
        let Some(note) = unmet_check(component, state) else {
            return self.await_stable(component, state, was_healthy);
        };
        // A check that has not run yet is not a failure.
        let broken = component
            .health_checks()
            .any(|check| state.checks.get(&check.name).is_some_and(|result| result.verdict != Verdict::Ok));
        let phase = if was_healthy && broken { Phase::Failing } else { Phase::Settling };
        self.set_phase(name, phase, Some(note));
    }

    /// Marks a component whose checks pass as healthy. If its process has crashed before or has no health
    /// checks, first waits for a minimum uptime.
    fn await_stable(&mut self, component: &ComponentManifest, state: &ComponentFacts, was_healthy: bool) {
        let stable_time = stable_at(component, state);
        if stable_time <= self.now {
            return self.set_phase(&component.name, Phase::Healthy, None);
        }
        self.wake(stable_time);
        let phase = if was_healthy && state.unit.restarts > 0 { Phase::Failing } else { Phase::Settling };
        self.set_phase(&component.name, phase, Some(restart_note(state, "the process has just started")));
    }

    /// Schedules the deletion of unused blobs, and of releases other than the active and previous one.
    fn collect_garbage(&mut self) {
        let facts = self.facts;
        let generation =
            |release: &String| release.split('-').next().and_then(|text| text.parse::<u64>().ok());
        let others = facts.releases.keys().filter(|release| Some(*release) != facts.active.as_ref());
        let previous = others.max_by_key(|release| generation(release));
        let retained: BTreeSet<&String> = facts.active.iter().chain(previous).collect();
        let mut desired = desired_release(self.manifest);
        desired.stores.extend(self.manifest.prefetch.iter().map(|(name, blob)| store_name(name, blob)));
        for release in retained.iter().filter_map(|release| facts.releases.get(*release)) {
            desired.stores.extend(release.stores.iter().cloned());
            desired.configs.extend(release.configs.iter().cloned());
        }
        let stores: BTreeSet<_> = facts.stores.difference(&desired.stores).cloned().collect();
        let configs: BTreeSet<_> = facts.configs.difference(&desired.configs).cloned().collect();
        let releases: BTreeSet<_> =
            facts.releases.keys().filter(|release| !retained.contains(release)).cloned().collect();
        let blobs = self.unused_blobs();
        if !(stores.is_empty() && configs.is_empty() && releases.is_empty() && blobs.is_empty()) {
            self.schedule(Action::CollectGarbage { stores, configs, releases, blobs });
        }
    }

    /// The blobs that this node no longer needs. A master keeps all, because other nodes may fetch them; its
    /// artifact store deletes those that no node's manifest names.
    fn unused_blobs(&self) -> BTreeSet<Digest> {
        if self.manifest.role == Role::Master {
            return BTreeSet::new();
        }
        let bundles = self.manifest.components.iter().filter_map(|c| c.bundle.as_ref());
        let bundles = bundles.chain(self.manifest.prefetch.values());
        let desired: BTreeSet<&Digest> = bundles.map(|b| &b.digest).chain(&self.facts.pinned).collect();
        self.facts.blobs.iter().filter(|blob| !desired.contains(blob)).cloned().collect()
    }

    /// Schedules `action` now, or sets a wake-up for the end of its backoff.
    fn schedule(&mut self, action: Action) {
        let due =
            self.facts.attempt(&action).map(|attempt| attempt.last.plus(backoff(&action, attempt.count)));
        match due.filter(|due| *due > self.now) {
            Some(due) => self.wake(due),
            None => self.decision.actions.push(action),
        }
    }

    fn wake(&mut self, at: Timestamp) {
        self.decision.wake_at = Some(self.decision.wake_at.map_or(at, |wake| wake.min(at)));
    }

    fn set_phase(&mut self, component: &ComponentName, phase: Phase, note: Option<String>) {
        self.decision.phases.insert(component.clone(), ComponentProgress { phase, note });
    }
}

/// Whether preflight blocks the installation: no component is installed yet, and the preflight checks have
/// not run yet or found an error. Errors about peers that the manifest lists as failed do not count.
pub fn preflight_blocks_install(manifest: &Manifest, facts: &NodeFacts) -> bool {
    let Some(preflight) = &manifest.preflight else { return false };
    let report = facts.preflight.as_ref().filter(|report| report.requirements_digest == preflight.digest);
    facts.components.is_empty()
        && report.is_none_or(|report| report.errors_excluding(&manifest.failed_peers).next().is_some())
}

/// A note on how often systemd has restarted the process, or the argument `never_restarted` if never.
fn restart_note(state: &ComponentFacts, never_restarted: &str) -> String {
    match state.unit.restarts {
        0 => never_restarted.to_owned(),
        1 => "the process exited and was restarted once".to_owned(),
        times => format!("the process exited and was restarted {times} times"),
    }
}

/// Describes the first health check that has not passed.
fn unmet_check(component: &ComponentManifest, state: &ComponentFacts) -> Option<String> {
    component.health_checks().find_map(|check| match state.checks.get(&check.name) {
        Some(result) if result.verdict == Verdict::Ok => None,
        Some(result) => Some(format!("check `{}` is {}: {}", check.name, result.verdict, result.output)),
        None => Some(format!("check `{}` has not been run yet", check.name)),
    })
}

/// When the process will have been up for long enough to count as healthy; 0 if it need not wait.
fn stable_at(component: &ComponentManifest, state: &ComponentFacts) -> Timestamp {
    let min_uptime = match state.unit.restarts {
        _ if component.unit.is_none() || component.is_oneshot() => return Timestamp(0),
        0 if component.health_checks().next().is_some() => return Timestamp(0),
        0 => MIN_UPTIME_WITHOUT_CHECKS_MS,
        _ => MIN_UPTIME_AFTER_CRASH_MS,
    };
    state.unit.since.plus(min_uptime)
}
